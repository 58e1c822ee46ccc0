"""Create, find and end views, which are branches of the namespace (clones and workspaces).

Each view has a list of its grafts (`keys.graft`). Walking up from a graft shows which directories
contain it. So a command on a tree pays for the views in it, never for its files.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain as iter_chain
from itertools import islice

import msgspec

from nokv.errors import CrossesShard, ResultTooLarge
from nokv.state.bodies.deletion_queue import drop_view
from nokv.state.context import (
    JOB_ORPHAN,
    JOB_VIEW,
    Context,
    ancestors_above,
    is_directory,
    load_inode,
    need_inode,
    root_of,
    view_of,
)
from nokv.state.store import graves, keys
from nokv.state.store.branches import VERSIONED
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable
from nokv.state.store.records import Dentry, Inode, Nested, Pin, Snapshot, View, Writer
from nokv.state.views.merge_bases import end_cloned
from nokv.state.views.pins import add_pin
from nokv.state.views.snapshots import Subject
from nokv.types.formats import (
    FREE_ERROR_TEXT_FORMAT,
    HISTORY_FORMAT,
    INHERITING_FORMAT,
    LASTING_TRASH_FORMAT,
)
from nokv.types.limits import NESTED_VIEWS_MAX, VIEW_DEPTH_MAX
from nokv.types.values import FileType

CLONE_PIN = 1 << 63
"""Added to a view's number, this gives the id of its pin on its origin. Other pin ids are
versions."""


# ---------------------------------------------------------------- finding views


def identity_of(source: Source, view: int, ino: int) -> tuple[int, int]:
    """Return the identity of a directory, which remains when its contents are replaced."""
    record, inode = view_of(source, view), load_inode(source, view, ino)
    if inode is not None and inode.replacement is not None and inode.replacement.view == view:
        return inode.replacement.identity
    return record.identity if view and ino == record.root else (view, ino)


def first_number(ino: int, inode: Inode) -> int:
    """Return the number of a directory's first inode, which all its copies share."""
    return ino if inode.replacement is None else inode.replacement.first_number


def depth_of(source: Source, view: int) -> int:
    """Return the number of origins below the view, each of which a lookup may have to read."""
    depth, record = 0, view_of(source, view)
    while record.origin is not None and not record.flat:
        record = view_of(source, record.origin)
        depth += 1
    return depth


def origin_at(source: Source, view: int, version: int) -> tuple[int, int]:
    """Return the (view, version) with the same contents, skipping views that changed nothing."""
    record = view_of(source, view)
    while record.origin is not None and not 0 < record.changed <= version:
        view, version = record.origin, record.origin_version
        record = view_of(source, view)
    return view, version


def is_live(source: Source, writer: Writer) -> bool:
    """Whether the holder's session has not ended."""
    return source.get(Family.META, keys.live(writer.session)) is not None


def is_incomplete(source: Source, record: View) -> bool:
    """Whether a view may lack changes that its holder has reported as done."""
    return record.incomplete or (record.writer is not None and not is_live(source, record.writer))


def grafts_of(
    source: Source, view: int, first: int = 0, end: int = 2**64 - 1
) -> Iterator[tuple[int, bytes, int]]:
    """Yield (directory, name, view) of each graft in the directories [first, end) of a view."""
    low, high = keys.graft(view, first, b""), keys.graft(view, end, b"")
    for key, value in source.scan(Family.META, low, high):
        _, directory, name = keys.graft_parts(key)
        yield directory, name, int.from_bytes(value, "big")


def nested_below(
    ctx: Context, view: int, ino: int, *, limit: int | None = None
) -> tuple[Nested, ...]:
    """Return the views below a directory, each after the view that contains it.

    Raises ResultTooLarge for more than `limit`; None: as many as one command may end or copy.
    """
    limit = NESTED_VIEWS_MAX if limit is None else limit
    count = ctx.usage(view, ino).grafts
    if not count:
        return ()
    if count > limit:
        message = f"{count} views below the directory; the limit is {limit}"
        raise ResultTooLarge(message, hint="take its subdirectories one by one")
    found: list[Nested] = []
    _collect(ctx, view, ino, found)
    assert len(found) == count, f"{len(found)} views below {view}:{ino}, which counts {count}"
    return tuple(found)


def need_room(ctx: Context, view: int, directory: int, more: int) -> None:
    """Raise ResultTooLarge if a tree that contains the directory has no room for `more` views.

    The limit applies to trees that end as a whole: each view above the directory, and the trash
    entry that contains it. A plain directory may contain any number, because its entries can be
    removed one by one.
    """
    for number, up in ancestors_above(ctx.txn, view, directory) if more > 0 else ():
        if up[-1] == root_of(ctx.txn, number, in_trash=True):
            if number:
                _need_room_in(ctx, number, up[-1], more)
        elif up[-1] == view_of(ctx.txn, number).trash and len(up) > 1:
            _need_room_in(ctx, number, up[-2], more)


def need_room_in_itself(
    ctx: Context, source: tuple[int, int], view: int, directory: int, more: int
) -> None:
    """Raise ResultTooLarge if copies into itself would give a directory too many views."""
    places = ancestors_above(ctx.txn, view, directory)
    if any(number == source[0] and source[1] in up for number, up in places):
        _need_room_in(ctx, *source, more)


def _need_room_in(ctx: Context, view: int, ino: int, more: int) -> None:
    count = ctx.usage(view, ino).grafts + more
    if count > NESTED_VIEWS_MAX:
        shows_path = ctx.counters.format >= FREE_ERROR_TEXT_FORMAT
        where = printable(path_of(ctx.txn, view, ino)) if shows_path else f"{view}:{ino}"
        message = "{} views below directory {}; the limit is {}"
        hint = "make it elsewhere, or remove some of them"
        raise ResultTooLarge(message, count, where, NESTED_VIEWS_MAX, hint=hint)


def _collect(ctx: Context, view: int, ino: int, found: list[Nested]) -> None:
    tops = [(view, ino)]
    for holder, top in tops:  # the loop extends this list
        inside = sorted(_grafts_below(ctx, holder, top))
        found.extend(Nested(number, holder, directory, name) for directory, name, number in inside)
        tops += [(number, root_of(ctx.txn, number)) for _, _, number in inside]


def _grafts_below(ctx: Context, view: int, top: int) -> list[tuple[int, bytes, int]]:
    """Return (directory, name, view) of the grafts of a view below one of its directories.

    Most directories below another one are younger and have higher numbers, so the search starts at
    `top`. In the worst case it reads all grafts of the view.
    """
    found: list[tuple[int, bytes, int]] = []
    left = ctx.usage(view, top).grafts
    # The trash also contains views. Its root has no parent (0).
    below = {0: False, root_of(ctx.txn, view, in_trash=True): False, top: True}
    younger, older = grafts_of(ctx.txn, view, top), grafts_of(ctx.txn, view, 0, top)
    for directory, name, number in iter_chain(younger, older):
        if not left:
            break
        if is_below(ctx.txn, view, directory, below):
            found.append((directory, name, number))
            left -= 1 + ctx.usage(number, root_of(ctx.txn, number)).grafts
    assert not left, f"{left} views below {view}:{top} are not found"
    return found


def is_below(source: Source, view: int, directory: int, below: dict[int, bool]) -> bool:
    """Whether a directory lies below another one, at any depth.

    `below` has the answers for that one and for the ends of the search, and gets all others.
    """
    path = []
    while directory not in below:
        path.append(directory)
        inode = load_inode(source, view, directory)
        directory = 0 if inode is None else inode.parent
    found = below[directory]
    below.update(dict.fromkeys(path, found))
    return found


# ---------------------------------------------------------------- grafts


def put_graft(ctx: Context, number: int, record: View) -> None:
    """Write a new or moved view, and the directory entry that leads to it (`record.holder`)."""
    assert record.holder is not None, f"view {number} without an entry"
    view, directory, name = record.holder
    ctx.store_view(number, record)
    ctx.txn.set_row(Family.META, keys.graft(view, directory, name), keys.pack(number))
    ctx.put_dentry(view, directory, name, Dentry(FileType.DIRECTORY, record.root, number))


def move_graft(ctx: Context, number: int, directory: int, name: bytes) -> None:
    """Record that a view's entry moved within the same view. The caller moves the entry itself.

    If two views change places, the second one takes over the index row of the first.
    """
    record = view_of(ctx.txn, number)
    assert record.holder is not None, f"view {number} has no entry"
    view = record.holder[0]
    _forget_graft(ctx, number, record)
    if ctx.counters.format >= HISTORY_FORMAT:
        before = record.trashed_from or record.holder
        if directory == view_of(ctx.txn, view).trash:
            record = msgspec.structs.replace(record, trashed_from=before)
        else:
            arrived = record.arrived if directory == before[1] else ctx.version
            record = msgspec.structs.replace(record, arrived=arrived, trashed_from=None)
    ctx.store_view(number, msgspec.structs.replace(record, holder=(view, directory, name)))
    ctx.txn.set_row(Family.META, keys.graft(view, directory, name), keys.pack(number))


def _forget_graft(ctx: Context, number: int, record: View) -> None:
    """Delete a view's row in the graft index, unless it already belongs to another view."""
    assert record.holder is not None, f"view {number} has no entry"
    key = keys.graft(*record.holder)
    if ctx.txn.get(Family.META, key) == keys.pack(number):
        ctx.txn.delete_row(Family.META, key)


# ---------------------------------------------------------------- copies


class Shown(msgspec.Struct, frozen=True):
    """The source of a copy: a directory at a version, with the views below it."""

    view: int
    ino: int
    version: int
    nested: tuple[Nested, ...]
    incomplete: tuple[int, ...] | None = None
    """As in `Snapshot`; None: the present marks count."""


def incomplete_in(source: Source, shown: Shown) -> tuple[int, ...]:
    """Return the views of a state that may lack changes."""
    if shown.incomplete is not None:
        return shown.incomplete
    views = shown.view, *(one.view for one in shown.nested)
    return tuple(view for view in views if is_incomplete(source, view_of(source, view)))


def line_of(source: Source, view: int) -> int:
    """Return the number that a view shares with those that continue it (`View.line`)."""
    return view_of(source, view).line or view


def subject_of(ctx: Context, view: int, ino: int, inode: Inode) -> Subject:
    """Return a directory as the subject of a snapshot. Raises ResultTooLarge."""
    nested = nested_below(ctx, view, ino)
    marked = None
    if ctx.counters.format >= INHERITING_FORMAT:
        marked = incomplete_in(ctx.txn, Shown(view, ino, 0, nested))
    return Subject(view, ino, inode.uid, identity_of(ctx.txn, view, ino), nested, marked)


def shown_by(snapshot: Snapshot) -> Shown:
    """Return what a copy of a snapshot shows."""
    return Shown(
        snapshot.view, snapshot.inode, snapshot.version, snapshot.nested, snapshot.incomplete
    )


class Copy(msgspec.Struct, frozen=True):
    """The views that a copy consists of, before they are written."""

    number: int
    views: tuple[tuple[int, View], ...]
    """(number, record), outermost view first."""


def plan_copy(
    ctx: Context,
    shown: Shown,
    holder: tuple[int, int, bytes],
    *,
    identity: tuple[int, int] | None = None,
    replaces: int | None = None,
    maker: int = 0,
    moved: bool = False,
    restorer: int | None = None,
) -> Copy:
    """Pin the origins of a copy, and return its views, which `make_copy` writes.

    Unless the version is pinned already, call this before the command writes anything.
    Raises ResultTooLarge.
    """
    number, source = _plan(ctx, shown.view, shown.version), view_of(ctx.txn, shown.view)
    inherits = ctx.counters.format >= INHERITING_FORMAT
    marked = set(incomplete_in(ctx.txn, shown) if inherits or moved else ())
    continues = moved or identity is not None
    before = source if identity is None else view_of(ctx.txn, replaces or holder[0])
    outer = View(
        shown.ino,
        ctx.version,
        *origin_at(ctx.txn, shown.view, shown.version),
        holder=holder,
        replaces=replaces,
        created_wall_ns=ctx.wall_ns,
        identity=(number, shown.ino) if identity is None else identity,
        first_inode=ctx.counters.next_inode,
        maker=maker,
        moved=moved,
        restorer=restorer,
        incomplete=shown.view in marked and (inherits or shown.ino == source.root),
        line=line_of(ctx.txn, replaces) if inherits and replaces else 0,
        token=ctx.caller.token,
        has_history=before.has_history or not continues,
    )
    copies = {shown.view: number}
    views = [(number, outer)]
    for one in shown.nested:
        source = view_of(ctx.txn, one.view)
        inner = _plan(ctx, one.view, shown.version)
        copies[one.view] = inner
        origin, version = origin_at(ctx.txn, one.view, shown.version)
        record = msgspec.structs.replace(
            outer,
            root=source.root,
            origin=origin,
            origin_version=version,
            holder=(copies[one.in_view], one.directory, one.name),
            replaces=None,
            identity=(inner, source.root),
            maker=source.maker,
            incomplete=one.view in marked,
            line=line_of(ctx.txn, one.view) if inherits else 0,
            has_history=source.has_history or not continues,
        )
        views.append((inner, record))
    return Copy(number, tuple(views))


def _plan(ctx: Context, view: int, version: int) -> int:
    need_here(ctx, view)
    origin, at = origin_at(ctx.txn, view, version)
    if depth_of(ctx.txn, origin) >= VIEW_DEPTH_MAX:
        message = f"a copy of a copy, {VIEW_DEPTH_MAX} times"
        hint = "try again shortly: the cluster flattens such copies"
        if ctx.counters.format >= FREE_ERROR_TEXT_FORMAT and view_of(ctx.txn, view).dead:
            hint = "copy its files instead: nokv cp -a --at SNAPSHOT PATH NEW"
        raise ResultTooLarge(message, hint=hint)
    number = ctx.new_view()
    add_pin(ctx, origin, at, CLONE_PIN | number, Pin(0, clone=number))
    return number


def make_copy(ctx: Context, copy: Copy) -> None:
    """Write the views of a copy and the directory entries that lead to them.

    The caller updates the directory of the outermost entry, and the usage above it.
    """
    for number, record in copy.views:
        put_graft(ctx, number, record)
        assert record.holder is not None
        if number != copy.number:  # the entry is inherited with its directory
            view, directory, _ = record.holder
            ctx.note_changed(view, need_inode(ctx.txn, view, directory).parent, directory)


# ---------------------------------------------------------------- ending trees and views


def detach_tree(
    ctx: Context, view: int, ino: int, inode: Inode, *, death: int | None = None
) -> None:
    """Detach a tree: handles below it become stale, and `Reap` deletes its records later.

    The caller has removed the name and subtracted the tree's usage from the parents. `death` is the
    version at which the records end in history. Without it, they end with this command, which then
    also ends the views below. Raises ResultTooLarge for too many views.
    """
    if death is None and is_directory(inode):
        kill_below(ctx, view, ino)
    ended = ctx.version if death is None else death
    graves.note(ctx.txn, view, ino, inode)
    orphan = msgspec.structs.replace(inode, parent=0, stage=0, name=b"")
    ctx.store_inode(view, ino, orphan)
    ctx.add_job(JOB_ORPHAN, view, ino, ended)


def detach(ctx: Context, holder: int, view: int, ino: int, inode: Inode) -> None:
    """Detach what a removed name in view `holder` led to: a directory, or a whole view.

    The caller has removed the name and subtracted its usage from the parents. Raises ResultTooLarge
    if there are more views below than one command may end.
    """
    if view == holder:
        detach_tree(ctx, view, ino, inode)
    else:
        kill(ctx, view)


def kill(ctx: Context, number: int) -> None:
    """Mark a view and all views nested in it as dead. The caller removes its directory entry."""
    record = view_of(ctx.txn, number)
    for one in nested_below(ctx, number, record.root):
        _kill_one(ctx, one.view)
    _kill_one(ctx, number)


def kill_below(ctx: Context, view: int, ino: int) -> None:
    """Mark the views below a directory as dead, before the directory is detached.

    Raises ResultTooLarge for more views than one command may end.
    """
    for one in nested_below(ctx, view, ino):
        _kill_one(ctx, one.view)


def kill_held(ctx: Context, number: int, limit: int) -> int:
    """Mark up to `limit` views that a dead view still contains as dead, and return how many.

    These were in its trash, which ended with it under state format 1. They die at the same version,
    and their own jobs end the views in them.
    """
    death = view_of(ctx.txn, number).dead
    held = [view for _, _, view in islice(grafts_of(ctx.txn, number), limit)]
    for view in held:
        need_here(ctx, view)
        _end(ctx, view, death)
    return len(held)


def displace_view(ctx: Context, number: int) -> None:
    """Mark a view as dead whose contents were on another shard. The caller removes its entry."""
    _end(ctx, number, ctx.version)


def need_here(ctx: Context, number: int) -> None:
    """Raise CrossesShard for a view whose contents are on another shard.

    Otherwise its tree there would lose its only name, or get a second one.
    """
    record = view_of(ctx.txn, number)
    if record.shard:
        path = path_of(ctx.txn, number, record.root)
        message = "{} is on shard {}"
        hint = "move it out of the way; when it is empty, nokv rmdir --shard removes it"
        raise CrossesShard(message, printable(path), record.shard, hint=hint)


def need_all_here(ctx: Context, view: int, ino: int) -> None:
    """Raise CrossesShard if a directory, or one below it, is on another shard."""
    if ctx.counters.newest_shard:
        for one in nested_below(ctx, view, ino, limit=2**63):
            need_here(ctx, one.view)


def _kill_one(ctx: Context, number: int) -> None:
    """Mark a view as dead. If its trash has entries, delete only the tree below its root."""
    need_here(ctx, number)
    end_cloned(ctx, number)
    record = view_of(ctx.txn, number)
    if not record.trash or ctx.counters.format < LASTING_TRASH_FORMAT:
        _end(ctx, number, ctx.version)
        return
    root = need_inode(ctx.txn, number, record.root)
    detach_tree(ctx, number, record.root, root, death=ctx.version)
    _forget_graft(ctx, number, record)
    ctx.store_view(number, msgspec.structs.replace(view_of(ctx.txn, number), dead=ctx.version))


def _end(ctx: Context, number: int, death: int) -> None:
    record = view_of(ctx.txn, number)
    assert number, "the live tree does not end"
    assert not record.dead, f"view {number} died at {record.dead}"
    if record.trash_cluster_ns is not None:
        ctx.counters.trashes -= 1
        ctx.txn.delete_row(Family.META, keys.trash_of(record.trash_cluster_ns, number))
    _forget_graft(ctx, number, record)
    ended = msgspec.structs.replace(record, dead=death, trash=0, trash_cluster_ns=None)
    delete_records(ctx, number, ended, death)


def delete_records(ctx: Context, number: int, record: View, death: int) -> None:
    """Write a dead view that has no trash, and queue the deletion of its records at `death`."""
    drop_view(ctx, number, record, death)
    ctx.add_job(JOB_VIEW, number, death)


def end_view(ctx: Context, number: int) -> None:
    """Delete a dead view if nothing pins it, refers to it or depends on it.

    Otherwise the view remains, and its last dependency re-queues this (`Context.view_may_end`).
    """
    record = ctx.txn.view(number)
    if record is None or not record.dead or record.drops or ctx.txn.pins(number):
        return
    start, end = keys.pack(number), keys.pack(number + 1)
    families = (Family.HISTORY, *VERSIONED)
    if any(True for family in families for _ in ctx.txn.own_scan(family, start, end)):
        return
    if any(graves.unneeded(ctx.txn, number)):
        return
    release_origin(ctx, number, record)
    if record.scope and ctx.txn.get(Family.META, keys.scope(record.scope)) == keys.pack(number):
        ctx.txn.delete_row(Family.META, keys.scope(record.scope))
        ctx.txn.delete_row(Family.META, keys.granted(record.scope))
    ctx.txn.delete_view(number)


def release_origin(ctx: Context, number: int, record: View) -> None:
    """Delete a view's pin on its origin. Does nothing for a view without an origin."""
    if record.origin is None:
        return
    ctx.end_pin(record.origin, record.origin_version, CLONE_PIN | number)
