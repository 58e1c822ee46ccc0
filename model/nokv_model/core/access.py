"""Names, permissions and path resolution: what a caller may reach, and the error otherwise."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    CrossesView,
    Immutable,
    InvalidArgument,
    IsADirectory,
    NameTooLong,
    NokvError,
    NotADirectory,
    NotFound,
    NotPermitted,
    NotSupported,
    OutsideRoot,
    PermissionDenied,
    Stale,
    TooManyLinks,
    VersionNotPinned,
)
from nokv.types.formats import LINUX_RIGHTS_FORMAT
from nokv.types.limits import NAME_BYTES_MAX, PATH_BYTES_MAX, SYMLINK_HOPS_MAX
from nokv.types.shards import Routed
from nokv.types.values import ROOT_INODE, At, Caller, InodeFlag
from nokv_model.core import acls
from nokv_model.core.tree import ROOT, Forest, Inode, Key

R, W, X = 4, 2, 1
STICKY, SETGID, SETUID = 0o1000, 0o2000, 0o4000
FROZEN = InodeFlag.IMMUTABLE | InodeFlag.APPEND


# ---------------------------------------------------------------- names and paths


def check_name(name: bytes) -> None:
    """Check a name to look up or create; raise NameTooLong or InvalidArgument."""
    _check_component(name)
    if name in {b".", b".."}:
        message = "'.' and '..' are not allowed as names"
        raise InvalidArgument(message)


def _check_component(name: bytes) -> None:
    if len(name) > NAME_BYTES_MAX:
        message = f"a name of {len(name)} bytes"
        raise NameTooLong(message)
    if not name or b"/" in name or b"\0" in name:
        message = "an empty name, or one with '/' or NUL"
        raise InvalidArgument(message)


def check_at(at: At) -> None:
    """Check an address without the state; raise NameTooLong or InvalidArgument."""
    if at.top < -1 or at.top > len(at.path):
        message = "the top of a path is one of its directories"
        raise InvalidArgument(message)
    for component in at.path:
        _check_component(component)
    if sum(map(len, at.path)) + len(at.path) - 1 > PATH_BYTES_MAX:
        message = "a path over its limit"
        raise NameTooLong(message)


# ---------------------------------------------------------------- permissions


class Merger(Caller, frozen=True):
    """A caller in the steps of a merge, who has r, w and x on the caller's own inodes."""


def is_root(caller: Caller) -> bool:
    """Return whether the caller is root, whom only inode flags restrict."""
    return caller.uid == 0


def in_group(caller: Caller, gid: int) -> bool:
    """Return whether the caller belongs to the group."""
    return gid == caller.gid or gid in caller.groups


def owns(caller: Caller, inode: Inode) -> bool:
    """Return whether the caller is the owner or root."""
    return is_root(caller) or caller.uid == inode.uid


def allowed(caller: Caller, inode: Inode, mask: int) -> bool:
    """Return whether mode bits or ACL grant the caller all of `mask` (R | W | X)."""
    if is_root(caller) or (isinstance(caller, Merger) and caller.uid == inode.uid):
        return True
    if inode.access_acl is not None:
        return acls.allowed(inode.access_acl, inode.uid, inode.gid, caller, mask)
    if caller.uid == inode.uid:
        bits = inode.mode >> 6
    elif in_group(caller, inode.gid):
        bits = inode.mode >> 3
    else:
        bits = inode.mode
    return bits & mask == mask


def require(caller: Caller, inode: Inode, mask: int) -> None:
    """Raise PermissionDenied unless the caller is granted all of `mask`."""
    if not allowed(caller, inode, mask):
        message = f"mode {inode.mode:o} of inode {inode.number} gives uid {caller.uid} no {mask:o}"
        raise PermissionDenied(message)


def require_flags_clear(inode: Inode, flags: int) -> None:
    """Raise Immutable if the inode has one of the flags."""
    if inode.flags & flags:
        message = f"inode {inode.number} has flags {inode.flags}"
        raise Immutable(message)


def require_regular(inode: Inode) -> None:
    """Raise unless the inode is a regular file."""
    if inode.is_directory:
        message = "it is a directory"
        raise IsADirectory(message)
    if not inode.is_regular:
        message = "only a regular file has a body"
        raise NotSupported(message)


def require_writable_file(caller: Caller, inode: Inode, flags: int) -> None:
    """Check that the caller may write to a regular file, which has none of the flags."""
    require_regular(inode)
    require(caller, inode, W)
    require_flags_clear(inode, flags)


def require_changeable(caller: Caller, parent: Inode, state_format: int) -> None:
    """Check that the caller may change the names in a directory."""
    require(caller, parent, W | X if state_format >= LINUX_RIGHTS_FORMAT else W)


def require_makeable(caller: Caller, parent: Inode, name: bytes, state_format: int) -> None:
    """Check that the caller may create `name` in `parent`."""
    require(caller, parent, X)
    if name in parent.entries:
        message = "the name is taken"
        raise AlreadyExists(message)
    require_writable_parent(caller, parent, state_format)


def require_writable_parent(caller: Caller, parent: Inode, state_format: int) -> None:
    """Check that the caller may create a name in `parent` that is known to be free."""
    require_changeable(caller, parent, state_format)
    require_flags_clear(parent, InodeFlag.IMMUTABLE)


def require_deletable(
    forest: Forest,
    caller: Caller,
    parent: Inode,
    name: bytes,
    state_format: int,
    *,
    by_maker: bool = False,
) -> Inode:
    """Check that the caller may remove `name` from `parent`; return its inode.

    With `by_maker`, the user who made a clone counts as its owner.
    """
    require(caller, parent, X)
    if name not in parent.entries:
        message = "no such name"
        raise NotFound(message)
    inode = forest.inodes[parent.entries[name]]
    require_deletable_entry(
        caller, parent, inode, state_format, made=by_maker and inode.maker == caller.uid
    )
    return inode


def require_deletable_entry(
    caller: Caller, parent: Inode, inode: Inode, state_format: int, *, made: bool = False
) -> None:
    """Check the same as `require_deletable`, for an inode already looked up."""
    require_changeable(caller, parent, state_format)
    if parent.mode & STICKY and not (made or owns(caller, inode) or owns(caller, parent)):
        message = "the directory is sticky, and neither it nor the entry is the caller's"
        raise NotPermitted(message)
    require_flags_clear(parent, FROZEN)
    require_flags_clear(inode, FROZEN)


def require_same_tree(forest: Forest, first: Inode, second: Inode) -> None:
    """Raise CrossesView unless both are in one view's own tree, or in one staged tree."""
    if forest.top(first) is not forest.top(second):
        message = "the two are in different trees"
        raise CrossesView(message)


def require_unstaged(forest: Forest, directory: Inode) -> None:
    """Raise CrossesView in a staged tree, which can contain neither views nor a trash."""
    if forest.owner_session(directory):
        message = "it is in a staged tree"
        raise CrossesView(message)


def require_depth(forest: Forest, directory: Inode) -> None:
    """Raise NameTooLong if a directory is more than DEPTH_MAX below the root of its tree."""
    if forest.is_too_deep(directory):
        message = f"inode {directory.number} is too deep"
        raise NameTooLong(message)


# ---------------------------------------------------------------- resolution


class Leaves(CrossesShard):
    """An address leads to another shard."""

    def __init__(self, to: Routed) -> None:
        super().__init__("the address leaves the shard")
        self.to = to


class Confined(NamedTuple):
    """The directory that a confined address cannot leave."""

    top: Key
    names: tuple[bytes, ...] | None
    """The absolute path that leads to it; None if the address does not say it."""


@dataclass
class Resolver:
    """Resolves addresses for one caller; a command can also reach its session's staged trees."""

    forest: Forest
    caller: Caller
    session: int = 0
    top: tuple[Key, tuple[bytes, ...]] | None = None
    """(inode, path) of a snapshot's directory, which only root's names lead out of."""
    trash: dict[tuple[int, int], int] | None = None
    """(view, id) -> who put it there, for reads of the present."""

    def start(self, view: int, number: int) -> Inode:
        """Return the inode of a handle; raise Stale if the caller can't reach it or it is gone."""
        inode = self.forest.inodes.get((view, number))
        if inode is not None:
            parent = self.forest.parent(inode)
            if parent is not None and parent[0] == view:
                require_depth(self.forest, self.forest.inodes[parent])
        if inode is None or self.forest.owner_session(inode) not in {0, self.session}:
            message = f"no inode {number} in view {view}"
            raise Stale(message)
        return inode

    def resolve(self, at: At) -> Inode:
        """Return the inode at an address; raises the errors of path_resolution(7)."""
        check_at(at)
        if not at.inode and at.path and not self.session and self.trash is not None:
            return self.trashed(at)
        start = self.start(at.view, at.inode)
        if start.shard:
            return self.beside(start, at)
        if at.top in {-1, len(at.path)}:
            return self.walk(start, list(at.path), 0, None, follow=at.follow)[0]
        # The part up to the top is an address of its own; the rest remains below it.
        inode, hops = self.walk(start, list(at.path[: at.top]), 0, None, follow=True)
        begin, names = self.top or (ROOT, ())
        confined = Confined(inode.key, (*names, *at.path[: at.top]) if start.key == begin else None)
        return self.walk(inode, list(at.path[at.top :]), hops, confined, follow=at.follow)[0]

    def beside(self, root: Inode, at: At) -> Inode:
        """Return what `..` and the rest of a path lead to from a directory on another shard."""
        if self.forest.pinned is not None or at.path[:1] != (b"..",):
            self.leave(root, at.path, follow=at.follow)
        if at.top == 0:
            raise _outside_root()
        [((view, number), _)] = root.names
        top = max(at.top - 1, -1)
        return self.resolve(replace(at, view=view, inode=number, path=at.path[1:], top=top))

    def leave(self, root: Inode, rest: Sequence[bytes], *, follow: bool) -> None:
        """Raise the error of a path that enters a directory on another shard."""
        raise self.left(root.shard, At(path=(b"%d" % root.view, *rest), follow=follow))

    def left(self, shard: int, at: At) -> NokvError:
        """Return the error of a path that continues in another shard."""
        if self.forest.pinned is not None:
            error = CrossesShard if shard else VersionNotPinned
            return error("only the other shard has snapshots of it")
        return Leaves(Routed(shard, at))

    def trashed(self, at: At) -> Inode:
        """Return the inode at an address in the trash; its path begins with the entry's id."""
        hidden, name = self.forest.hidden(at.view), at.path[0]
        if hidden is None or name not in hidden.entries:
            message = "no such entry"
            raise Stale(message)
        inode = self.forest.inodes[hidden.entries[name]]
        assert self.trash is not None
        if self.caller.uid not in (0, inode.uid, self.trash[at.view, int(name, 16)]):
            message = "the entry is another's"
            raise Stale(message)
        confined = Confined(inode.key, None) if at.path[1:] else None
        return self.walk(inode, list(at.path[1:]), 0, confined, follow=at.follow)[0]

    def walk(
        self,
        current: Inode,
        pending: list[bytes],
        hops: int,
        confined: Confined | None,
        *,
        follow: bool,
    ) -> tuple[Inode, int]:
        """Follow names from a directory; return the inode, and how many links it took."""
        while pending:
            name = pending.pop(0)
            if confined is not None and name == b".." and current.key == confined.top:
                self.need_search(current)
                raise _outside_root()
            child = self.step(current, name, pending, follow=follow)
            if child.shard:
                self.leave(child, pending, follow=follow)
            if not child.is_symlink or not (pending or follow):
                current = child
                continue
            hops += 1
            if hops > SYMLINK_HOPS_MAX:
                message = "too many symbolic links"
                raise TooManyLinks(message)
            names = _components(child.target)
            top = self.top
            if (
                top
                and is_root(self.caller)
                and not confined
                and tuple(names[: len(top[1])]) != top[1]
            ):
                top = None
            if child.target.startswith(b"/") and self.forest.shard and top is None:
                raise self.left(0, At(path=(*names, *pending), follow=follow))
            if child.target.startswith(b"/"):
                if confined is not None:
                    if confined.names is None or tuple(names[: len(confined.names)]) != (
                        confined.names
                    ):
                        raise _outside_root()
                    key, above = confined.top, confined.names
                else:
                    key, above = top or (ROOT, ())
                    if tuple(names[: len(above)]) != above:
                        raise _outside()
                current, names = self.forest.inode(key), names[len(above) :]
            pending = names + pending
        return current, hops

    def need_search(self, current: Inode) -> None:
        """Raise unless the caller may look up names in an inode."""
        if not current.is_directory:
            message = f"inode {current.number} is not a directory"
            raise NotADirectory(message)
        require(self.caller, current, X)

    def step(self, current: Inode, name: bytes, rest: Sequence[bytes], *, follow: bool) -> Inode:
        """Resolve one path component; `rest` follows it."""
        self.need_search(current)
        if name == b".":
            return current
        if name == b".." and self.top and current.key == self.top[0] and not is_root(self.caller):
            raise _outside()
        if name == b".." and (tree := self.forest.tree_of(current)):
            raise self.left(0, At(tree, ROOT_INODE, (b"..", *rest), follow))
        if name == b"..":
            above = self.forest.inode(self.forest.parent(current) or current.key)
            if above.view != current.view and self.forest.owner_session(above):
                message = f"view {current.view} is in a trash"
                raise Stale(message)
            return above
        if len(name) > NAME_BYTES_MAX:
            message = "a component of a link's target is too long"
            raise NameTooLong(message)
        if name not in current.entries:
            if self.forest.shard and self.forest.pinned is None and current.key == ROOT:
                message = "no such tree"
                raise CrossesShard(message)
            message = "no such name"
            raise NotFound(message)
        return self.forest.inode(current.entries[name])

    def parent(self, at: At) -> Inode:
        """Return the directory at an address; raise NotADirectory for any other inode."""
        inode = self.resolve(at)
        if not inode.is_directory:
            message = f"inode {inode.number} is not a directory"
            raise NotADirectory(message)
        return inode

    def exists(self, at: At) -> Inode | None:
        """Return the inode for a predicate, or None after NotFound and NotADirectory."""
        try:
            return self.resolve(at)
        except NotFound, NotADirectory:
            return None


def _outside() -> VersionNotPinned:
    return VersionNotPinned("the path leads out of the snapshot")


def _outside_root() -> OutsideRoot:
    return OutsideRoot("the path leads out of its top")


def _components(target: bytes) -> list[bytes]:
    """Split a link's target; a trailing '/' counts as a final '.'."""
    parts = [part for part in target.split(b"/") if part]
    return [*parts, b"."] if target.endswith(b"/") else parts


def reached(forest: Forest, at: At) -> Inode | None:
    """Return the inode that root finds at an address; None after any error."""
    try:
        return Resolver(forest, Caller()).resolve(at)
    except NokvError:
        return None
