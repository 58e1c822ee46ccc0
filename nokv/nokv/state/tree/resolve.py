"""Resolve an address to an inode, like path_resolution(7) within a view.

`source` can be the store, the transaction of an entry, or a pinned version.

See docs/reference/rules.md: names.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from nokv.errors import (
    CrossesShard,
    NameTooLong,
    NokvError,
    NotADirectory,
    NotFound,
    OutsideRoot,
    PermissionDenied,
    Remedy,
    Stale,
    TooManyLinks,
    VersionNotPinned,
)
from nokv.state.context import (
    DIRECTORY,
    READER,
    S_IFMT,
    SYMLINK,
    above,
    enter,
    is_directory,
    load_dentry,
    load_inode,
    local,
    name_of,
    need_inode,
    root_of,
    view_of,
)
from nokv.state.store import keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import PinnedSource, Source, Top, shard_of
from nokv.state.store.printable import printable, printable_at
from nokv.state.store.records import (
    BORN_BYTES,
    Inode,
    body_of,
    born_of,
    decode_dentry,
    decode_inode,
    decode_trash_entry,
)
from nokv.state.tree.moment_access import MomentSource, need_still
from nokv.state.tree.parents import home
from nokv.state.tree.path_cache import Trail
from nokv.state.tree.permissions import X, as_owner, may
from nokv.state.tree.reachability import is_left_to_owner
from nokv.state.tree.shard_border import Border
from nokv.state.tree.token_cover import Above, Cover, Place, cover_of, has_open_name
from nokv.types.limits import NAME_BYTES_MAX, SYMLINK_HOPS_MAX
from nokv.types.shards import Routed, entry_at, tree_at
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Caller

_NO_INODE = "inode {}:{} does not exist"
_INODE = Family.INODE
_DENTRY = Family.DENTRY


class Found(msgspec.Struct, frozen=True, gc=False):
    """The inode that an address leads to."""

    view: int
    ino: int
    inode: Inode
    version: int
    """Version of the command that last wrote the record."""


def resolve(source: Source, caller: Caller, session_id: int, at: At) -> Found:
    """Return the inode at an address, whose path was checked before (`arguments.check_at`).

    `session_id` gives access to the session's own staged trees, and READER to the caller's trash.

    Raises Stale, NotADirectory, PermissionDenied, NotFound, TooManyLinks, NameTooLong or
    OutsideRoot. A token finds only what lies in its scopes; at a directory above them, Above.
    """
    in_trash = session_id == READER and not at.inode and at.path and source.at_version == PRESENT
    if in_trash:
        at = _trashed(source, caller, at)
    view, ino = at.view, at.inode
    cover = None if caller.grant is None else cover_of(source, caller)
    if cover is not None and not _is_covered(source, caller, cover, (view, ino)):
        return _from_above(source, caller, session_id, at, cover)
    source.enter(view)
    root = root_of(source, view, in_trash=bool(in_trash))
    value = source.get(_INODE, keys.pack2(view, ino)) if 0 < ino < 2**64 else None
    if value is None:
        raise Stale(_NO_INODE, view, ino)
    if view and view_of(source, view).shard:
        return resolve(source, caller, session_id, _beside(source, at))
    inode = decode_inode(value[BORN_BYTES:])
    if ino != root and not in_trash:
        _check_tree(source, caller, session_id, at, inode, root)
    if cover is not None and not in_trash and source.at_version == PRESENT:
        _check_way(source, caller, cover, (view, ino), inode)
    if type(source) is MomentSource:
        source.need_way((view, ino), inode)
    if at.path:
        view, ino, value = _walk(source, caller, at, root, value, cover)
        inode = decode_inode(value[BORN_BYTES:])
    return Found(view, ino, local(source, view, ino, inode), born_of(value))


def _beside(source: Source, at: At) -> At:
    """Return the address of a path that leads up from a directory on another shard.

    Raises Border for any other path.
    """
    if at.path[:1] != (b"..",) or source.at_version != PRESENT:
        _need_here(source, at, at.view, list(reversed(at.path)))
    if at.top == 0:
        raise _outside_root(at)
    holder = view_of(source, at.view).holder
    assert holder is not None, f"placed directory {at.view} has no name"
    view, inode, _ = holder
    return replace(at, view=view, inode=inode, path=at.path[1:], top=max(at.top - 1, -1))


def _need_here(source: Source, at: At, view: int, todo: list[bytes]) -> None:
    """Raise CrossesShard if a view's contents are on another shard; for the present, Border.

    `todo` is the rest of the path.
    """
    shard = view_of(source, view).shard
    if shard and source.at_version != PRESENT:
        path = printable(path_of(shard_of(source), view, ROOT_INODE))
        message = "{} is on shard {}, and only snapshots of itself show its contents"
        raise CrossesShard(message, path, shard, hint=Remedy.PIN_PLACED)
    if shard:
        raise Border(Routed(shard, tree_at(view, tuple(reversed(todo)), follow=at.follow)))


def leads_to(source: Source, caller: Caller, at: At, inode: Place) -> bool:
    """Return whether an address leads to an inode. Only a token's scopes limit the search."""
    try:
        found = resolve(source, Caller() if caller.grant is None else as_owner(caller), 0, at)
    except NokvError:
        return False
    return (found.view, found.ino) == inode


def resolve_parent(source: Source, caller: Caller, session_id: int, at: At) -> Found:
    """Return the directory at an address. Also raises NotADirectory for any other inode."""
    found = resolve(source, caller, session_id, at)
    if not is_directory(found.inode):
        raise NotADirectory("{} is not a directory", printable_at(at))
    return found


def _trashed(source: Source, caller: Caller, at: At) -> At:
    """Return the address of what an entry of the trash holds. The path begins with the entry's id.

    Raises Stale unless the caller could restore the entry.
    """
    record = source.view(at.view) if 0 <= at.view < 2**64 else None
    trash, name = 0 if record is None else record.trash, at.path[0]
    dentry = load_dentry(source, at.view, trash, name) if trash else None
    if dentry is not None:
        row = source.get(Family.XATTR, keys.xattr(at.view, trash, name))
        assert row is not None, f"entry {name!r} of the trash of view {at.view} came from nowhere"
        view, ino = enter(at.view, dentry)
        entry, inode = decode_trash_entry(body_of(row)), need_inode(source, view, ino)
        remover, cover = entry.uid, cover_of(source, caller)
        if cover is None:
            is_own = caller.uid in (0, remover, inode.uid)
        else:
            is_own = caller.uid == remover and cover.reaches(caller, at.view)
        if is_own or is_left_to_owner(source, caller, at.view, entry, inode):
            return At(view, ino, at.path[1:], at.follow, 0)
    message = f"the trash of view {at.view} has no entry '{printable(name)}' of uid {caller.uid}"
    raise Stale(message, hint="list the trash: nokv trash list")


def _check_tree(
    source: Source, caller: Caller, session_id: int, at: At, inode: Inode, root: int
) -> None:
    """Raise Stale for an inode outside the view's tree and outside the session's staged trees."""
    view, ino = at.view, at.inode
    _, top = home(source, view, ino, inode, root)
    if top == root:
        return
    detached = load_inode(source, view, top)
    stage = 0 if detached is None else detached.stage  # a clone has deleted its record already
    of_origin = top < view_of(source, view).first_inode  # a clone has no part of its stages
    if not stage or stage != session_id or of_origin:
        message = "inode {}:{} was removed, or is staged by another session"
        # A clone inherits the records outside its root too. A token must not learn which exist.
        raise Stale(message if caller.grant is None else _NO_INODE, view, ino)


def _walk(
    source: Source, caller: Caller, at: At, root: int, value: bytes, cover: Cover | None
) -> tuple[int, int, bytes]:
    """Walk the path of `at` from its inode, and return the last view, inode and record.

    `value` is the record of that inode; empty if it lies above the scopes of the token's `cover`.
    """
    view, ino, todo, hops = at.view, at.inode, list(reversed(at.path)), 0
    top: tuple[int, int] | None = None
    """The directory that the rest of the path cannot leave."""
    if not value or (len(todo) > 1 and cover is None and getattr(source, "trail", None)):
        (view, ino), top = _skip(source, caller, cover, at, todo)
        root, value = root_of(source, view, in_trash=True), _record(source, view, ino)
    entered: dict[int, tuple[int, int]] = {}
    """The directory of the graft through which the walk entered each view."""
    n_confined = len(at.path) - at.top if at.top >= 0 else 0
    inode = decode_inode(body_of(value))
    while todo:
        if len(todo) == n_confined and top is None:
            top = view, ino
        name = todo.pop()
        if inode.mode & S_IFMT != DIRECTORY or not may(inode, caller, X):
            raise _unsearchable(at, inode, caller, name)
        directory = view, ino
        need_still(source, directory, X)
        if name == b"..":
            _check_up(source, at, directory, top, todo)
            view, ino = _up(source, view, ino, inode, root, entered)
            if cover is not None:
                (view, ino), top = _descend(source, caller, cover, at, (view, ino), todo, top)
        elif name != b".":
            view, ino = _step(source, at, view, ino, name, todo)
        if (view, ino) != directory:
            if view != directory[0]:
                if name != b"..":
                    entered[view] = directory
                source.enter(view)
                root = root_of(source, view)
            value = _record(source, view, ino)
            if not todo and not at.follow:
                return view, ino, value
            inode = decode_inode(body_of(value))
            if inode.mode & S_IFMT == SYMLINK:
                hops += 1
                if hops > SYMLINK_HOPS_MAX:
                    message = "{}: more than {} symbolic links"
                    raise TooManyLinks(message, printable_at(at), SYMLINK_HOPS_MAX)
                names = _components(inode.target)
                absolute = inode.target.startswith(b"/")
                view, ino = _base(source, at, names, top, todo) if absolute else directory
                todo += names
                if cover is not None and absolute:
                    (view, ino), top = _descend(source, caller, cover, at, (view, ino), todo, top)
                source.enter(view)
                root = root_of(source, view, in_trash=True)
                value = _record(source, view, ino)
                inode = decode_inode(body_of(value))
    return view, ino, value


def _skip(
    source: Source, caller: Caller, cover: Cover | None, at: At, todo: list[bytes]
) -> tuple[Place, Place | None]:
    """Take from `todo` the names that lead into a token's scope, or along the trail.

    Return where they lead, and the `top` of the walk if they have passed it.
    """
    if cover is not None:
        return _descend(source, caller, cover, at, (at.view, at.inode), todo, None)
    trail: Trail = source.trail  # type: ignore[attr-defined]
    places = trail.follow(source, caller, at)
    del todo[len(todo) - len(places) + 1 :]
    return places[-1], places[at.top] if 0 <= at.top < len(places) else None


def _record(source: Source, view: int, ino: int) -> bytes:
    value = source.get(_INODE, keys.pack2(view, ino))
    assert value is not None, f"inode {view}:{ino} is named and does not exist"
    return value


def _unsearchable(at: At, inode: Inode, caller: Caller, name: bytes) -> NokvError:
    """Return the error for a name that cannot be looked up in an inode."""
    if inode.mode & S_IFMT != DIRECTORY:
        message = "{}: the path component before '{}' is not a directory"
        return NotADirectory(message, printable_at(at), printable(name))
    message = "{}: permission denied: uid {} may not search the directory of '{}'"
    return PermissionDenied(message, printable_at(at), caller.uid, printable(name))


def _check_up(
    source: Source,
    at: At,
    directory: tuple[int, int],
    top: tuple[int, int] | None,
    todo: list[bytes],
) -> None:
    """Raise an error if `..` leads out of the top of the address, the snapshot or this shard."""
    if directory == top:
        raise _outside_root(at)
    if type(source) is MomentSource:
        source.need_way(directory, need_inode(source, *directory), as_stranger=True)
    if source.top is not None and source.top.is_closed and directory == source.top.place:
        raise _outside(at)
    if source.number and _directory_of(source, *directory) == (ROOT_VIEW, ROOT_INODE):
        name = name_of(source, *directory)
        if name.isdigit():  # the cluster has a directory beside the placed ones
            if source.at_version != PRESENT:
                raise _outside(at)
            path = (b"..", *reversed(todo))
            raise Border(Routed(0, entry_at(int(name), path, follow=at.follow)))


def _directory_of(source: Source, view: int, ino: int) -> tuple[int, int]:
    """Return the (view, directory) that has the name of a directory."""
    holder = above(source, view) if ino == view_of(source, view).root else None
    return (view, need_inode(source, view, ino).parent) if holder is None else holder[:2]


def _up(
    source: Source,
    view: int,
    ino: int,
    inode: Inode,
    root: int,
    entered: dict[int, tuple[int, int]],
) -> tuple[int, int]:
    """Return where `..` leads. From the root of a view, that is the directory of its graft.

    Raises Stale if the graft is in a trash, or was elsewhere at this version, unless the walk came
    through it.
    """
    if ino != root:
        return view, inode.parent or ino
    holder = above(source, view)
    if holder is None:
        return view, ino
    if view in entered:
        return entered[view]
    directory = holder[:2]
    source.enter(directory[0])
    dentry = load_dentry(source, *holder)
    if dentry is None or enter(directory[0], dentry) != (view, ino):
        message = f"view {view} was elsewhere at version {source.at_version}"
        raise Stale(message, hint="go there by a path from above")
    if not _is_shown(source, *directory):
        message = f"view {view} lies in the trash"
        raise Stale(message, hint="restore it: nokv trash restore")
    return directory


def _is_shown(source: Source, view: int, directory: int) -> bool:
    """Whether a directory lies below its view's root, at any depth, and not in the view's trash."""
    root = root_of(source, view, in_trash=True)
    while directory not in (root, 0):
        directory = need_inode(source, view, directory).parent
    return directory == root


def _base(
    source: Source, at: At, names: list[bytes], top: tuple[int, int] | None, todo: list[bytes]
) -> tuple[int, int]:
    """Return the directory where an absolute link's target starts.

    This is the top of a confined address, or the directory of the snapshot that is read. Its path
    is removed from the end of `names`. So a link leads to the same file however it is reached, or
    it is refused. Shard 0 has the root for all others, which therefore raise Border.
    """
    shown = source.top
    may_leave = shown is not None and not shown.is_closed and top is None
    if may_leave and shown and tuple(names[::-1][: len(shown.path)]) != shown.path:
        shown = None
    if source.number and shown is None:
        if source.at_version != PRESENT:
            raise _outside(at)
        path = (*reversed(names), *reversed(todo))
        raise Border(Routed(0, At(path=path, follow=at.follow)))
    place, path, _ = shown or Top((ROOT_VIEW, ROOT_INODE), ())
    if top is not None:
        if (at.view, at.inode) != place:
            raise _outside_root(at)
        place, path = top, path + at.path[: at.top]
    for name in path:
        if not names or names.pop() != name:
            raise _outside(at) if top is None else _outside_root(at)
    return place


def _outside_root(at: At) -> OutsideRoot:
    top = printable_at(replace(at, path=at.path[: at.top]))
    return OutsideRoot("{} leads out of {}", printable_at(at), top)


def _outside(at: At) -> VersionNotPinned:
    return VersionNotPinned(
        "{} leads out of the snapshot", printable_at(at), hint="read the live tree"
    )


def _step(
    source: Source, at: At, view: int, directory: int, name: bytes, todo: list[bytes]
) -> tuple[int, int]:
    if len(name) > NAME_BYTES_MAX:  # only a link's target can hold such a name
        message = f"a link leads through a name of {len(name)} bytes"
        raise NameTooLong(message)
    value = source.get(_DENTRY, keys.pack2(view, directory) + name)
    here = not source.number or source.at_version != PRESENT
    if value is None and not here and (view, directory) == (ROOT_VIEW, ROOT_INODE):
        message = f"directory {printable(name)} of shard 0 was removed, or is not made yet"
        raise CrossesShard(message)
    if value is None:
        raise _missing(at, name)
    dentry = decode_dentry(body_of(value))
    if dentry.view is not None:
        if type(source) is MomentSource:  # the view may no longer exist
            source.enter(dentry.view)
        _need_here(source, at, dentry.view, todo)
    return enter(view, dentry)


def _missing(at: At, name: bytes) -> NotFound:
    if at.path[-1:] == (name,):
        return NotFound("{}: no such file or directory", printable_at(at))
    message = "{}: no such file or directory ('{}' does not exist)"
    return NotFound(message, printable_at(at), printable(name))


def _components(target: bytes) -> list[bytes]:
    """Return the names in a link's target, last one first."""
    names = [name for name in target.split(b"/") if name]
    if target.endswith(b"/"):
        names.append(b".")
    names.reverse()
    return names


# ---------------------------------------------------------------- tokens


def _is_covered(source: Source, caller: Caller, cover: Cover, place: Place) -> bool:
    """Whether an inode lies in a scope, or in what the token may read of a pinned version."""
    view, ino = place
    if not isinstance(source, PinnedSource):
        return cover.has(view)
    for top in source.tops(view) if 0 < ino < 2**64 else ():
        inode = load_inode(source, view, ino)
        if inode is not None and has_open_name(source, caller, place, inode, top):
            return True
    return False


def _check_way(source: Source, caller: Caller, cover: Cover, place: Place, inode: Inode) -> None:
    """Raise PermissionDenied for an inode in a closed directory: numbers can be guessed."""
    root = root_of(source, place[0])
    is_open = inode.stage or has_open_name(source, caller, place, inode, root)
    if not (is_open and cover.reaches(caller, place[0])):
        message = "permission denied: uid {} may not search a directory above inode {}:{}"
        raise PermissionDenied(message, caller.uid, *place)


def _from_above(source: Source, caller: Caller, session_id: int, at: At, cover: Cover) -> Found:
    """Resolve an address that begins outside the scopes. Only their ancestors exist there."""
    if (at.view, at.inode) not in cover.ways:
        if isinstance(source, PinnedSource) and not any(source.tops(at.view)):
            raise _not_pinned(source, at.view)
        raise Stale(_NO_INODE, at.view, at.inode)
    if view_of(source, at.view).shard:
        return resolve(source, caller, session_id, _beside(source, at))
    view, ino, value = _walk(source, caller, at, 0, b"", cover)
    return Found(view, ino, local(source, view, ino, decode_inode(body_of(value))), born_of(value))


def _descend(
    source: Source,
    caller: Caller,
    cover: Cover,
    at: At,
    place: Place,
    todo: list[bytes],
    top: Place | None,
) -> tuple[Place, Place | None]:
    """Follow the names in `todo` through the present ancestors of the scopes, into a scope.

    Return where that ends, and the new `top` of the walk. A covered place remains as it is.
    """
    while not _is_covered(source, caller, cover, place):
        if place not in cover.ways or cover.has(place[0]):
            raise _not_pinned(source, place[0])
        if not todo:
            raise Above(place, printable_at(at))
        if at.top >= 0 and len(todo) == len(at.path) - at.top and top is None:
            top = place
        name = todo.pop()
        if name == b"..":
            if source.at_version != PRESENT:
                raise _outside(at)
            _check_up(source, at, place, top, todo)
            place = cover.parents.get(place, place)
        elif name in cover.ways[place]:
            place = cover.ways[place][name]
            _need_here(source, at, place[0], todo)
        elif name != b".":
            raise _missing(at, name)
    return place, top


def _not_pinned(source: Source, view: int) -> VersionNotPinned:
    return VersionNotPinned(f"view {view} is not pinned at version {source.at_version}")
