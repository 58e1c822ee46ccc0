"""Let users update their own clones, even if others own the files.

The client chooses the steps, so they are not trusted. A step needs no rights only if it repeats a
change that the source has made since the base.

See docs/reference/rules.md: Merges.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from nokv.errors import NokvError, NotPermitted
from nokv.state.context import (
    S_IFMT,
    Context,
    enter,
    is_directory,
    is_regular,
    load_dentry,
    load_inode,
    need_inode,
    view_of,
)
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import PinnedSource, Source
from nokv.state.store.records import Inode, body_of, decode_value
from nokv.state.tree.permissions import (
    PERMISSIONS,
    SET_GID,
    SET_UID,
    R,
    X,
    in_group,
    may,
    need,
    permissions,
)
from nokv.state.tree.resolve import Found, resolve, resolve_parent
from nokv.state.tree.token_cover import Place
from nokv.state.views.touched import is_inside
from nokv.types.commands import (
    Link,
    MergeStep,
    RemoveXattr,
    Rename,
    RenameFlag,
    SetAttr,
    SetXattr,
)
from nokv.types.formats import CHOWN_FORMAT, RENAMED_TWINS_FORMAT
from nokv.types.merges import ASIDE_PREFIX, Bring, BringStaged, Refill, Region
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, At

_SET_ID = SET_UID | SET_GID


class _Twin(NamedTuple):
    """The inode of the base or the source that corresponds to one of the target."""

    region: int
    ino: int
    inode: Inode


class _Side:
    """The base or the source.

    It finds the twins of the inodes below `top`, whose names `name_of` returns. `otherwise` finds
    those that neither a number nor a name leads to; by default, those of renamed views.
    """

    def __init__(
        self,
        ctx: Context,
        regions: Sequence[Region],
        top: Place,
        name_of: Callable[[Place], tuple[Place, bytes]],
        otherwise: Callable[[Place], _Twin | None] | None = None,
    ) -> None:
        self._top, self._regions, self._name_of, self._otherwise = top, regions, name_of, otherwise
        self._follows_renames = ctx.counters.format >= RENAMED_TWINS_FORMAT
        self._roots: dict[tuple[int, int], int] = {}
        """(region, root inode) -> the region just below with that root; -1 if there are several."""
        for at, one in enumerate(regions[1:], 1):
            self._roots[one.above, one.inode] = -1 if (one.above, one.inode) in self._roots else at
        self._states = [PinnedSource(ctx.txn, one.version) for one in regions]
        self._inside = [{0: False, one.inode: True} for one in regions]
        self._grafts = {(one.above, one.directory, one.name): at for at, one in enumerate(regions)}
        self.known: dict[Place, tuple[int, _Twin | None]] = {}
        """Inode of the target -> the region to look in, and its twin. A rename outdates it."""

    def twin(self, place: Place) -> _Twin | None:
        """Return the inode with the same number, or else with the same name in the parent's twin.

        Raises _Outside for an inode that is not in the target.
        """
        if not self.known:
            self.known[self._top] = 0, self._load(0, self._regions[0].inode)
        way = []
        while place not in self.known:
            above, name = self._name_of(place)
            way.append((place, name, above[0] != place[0]))
            place = above
        region, found = self.known[place]
        for one, name, is_view in reversed(way):
            found = (None if is_view else self._load(region, one[1])) or self.entry(found, name)
            if found is None and self._follows_renames:
                if self._otherwise is not None:
                    found = self._otherwise(one)
                elif is_view:
                    found = self._load(self._roots.get((region, one[1]), -1), one[1])
            region = found.region if found else -1 if is_view else region
            self.known[one] = region, found
        return found

    def name_of(self, place: Place) -> tuple[Place, bytes]:
        """Return the directory and name of an own inode with one name, all as (region, inode)."""
        region = self._regions[place[0]]
        if place[1] == region.inode:
            return (region.above, region.directory), region.name
        found = self._load(*place)
        if found is None:
            raise _Outside
        return (place[0], found.inode.parent), found.inode.name

    def entry(self, directory: _Twin | None, name: bytes) -> _Twin | None:
        """Return what a directory has under a name."""
        if directory is None:
            return None
        graft = self._grafts.get((directory.region, directory.ino, name))
        if graft is not None:
            return self._load(graft, self._regions[graft].inode)
        dentry = load_dentry(self._states[directory.region], *self.place(directory), name)
        return None if dentry is None else self._load(directory.region, dentry.inode)

    def place(self, twin: _Twin) -> Place:
        """Return its (view, inode)."""
        return self._regions[twin.region].view, twin.ino

    def xattr(self, twin: _Twin, name: bytes) -> bytes | None:
        """Return an extended attribute or an ACL."""
        lists = twin.inode.acls
        if name in (ACCESS_LIST, DEFAULT_LIST):
            return (lists and (lists.access if name == ACCESS_LIST else lists.default)) or None
        row = self._states[twin.region].get(Family.XATTR, keys.xattr(*self.place(twin), name))
        return None if row is None else decode_value(body_of(row))

    def _load(self, region: int, ino: int) -> _Twin | None:
        if region < 0 or not self._regions[region].version:
            return None
        state, view = self._states[region], self._regions[region].view
        inode = load_inode(state, view, ino)
        if inode is None or not is_inside(state, view, ino, self._inside[region]):
            return None
        return _Twin(region, ino, inode)


class _Outside(Exception):
    """A step names an inode outside the target."""


def _name_of(source: Source, place: Place) -> tuple[Place, bytes]:
    """Return an inode's directory, and its name unless it ever had several. Raises _Outside."""
    record, inode = view_of(source, place[0]), load_inode(source, *place)
    if place[1] == record.root and record.holder is not None:
        return record.holder[:2], record.holder[2]
    if inode is None or not inode.parent:
        raise _Outside
    return (place[0], inode.parent), inode.name


class Update:
    """The changes between base and source that a merge into the caller's clone may repeat."""

    def __init__(
        self, ctx: Context, top: Place, base: Sequence[Region], source: Sequence[Region]
    ) -> None:
        self._ctx = ctx
        name_of = partial(_name_of, ctx.txn)
        self._base = _Side(ctx, base, top, name_of)
        self._source = _Side(ctx, source, top, name_of, self._through_base)
        self._successors = _Side(ctx, source, (0, base[0].inode), self._base.name_of)
        """Finds the source's twins of the base's inodes."""
        self._regranted: dict[Place, tuple[Inode, _Twin | None, _Twin]] = {}
        """An inode that has got rights which the caller could not set -> it before, its twins."""
        self._refilled: set[int] = set()
        """The generations that have the contents of their twins."""

    def _through_base(self, place: Place) -> _Twin | None:
        """Return the source's twin of an inode that the clone has renamed."""
        old = self._base.twin(place)
        if old is None or old.ino != place[1] or not (old.inode.name or is_directory(old.inode)):
            return None
        return self._successors.twin((old.region, old.ino))

    def need_whole(self) -> None:
        """Raise NotPermitted if the steps have repeated only a part of a change of rights.

        A new mode without the new owner, or without the new contents, could open a secret.
        """
        caller = self._ctx.caller
        for place, (before, old, (_, ino, new)) in self._regranted.items():
            now = load_inode(self._ctx.txn, *place)
            if now is not None and ino == place[1] and self._is_passed_on(before, now, new):
                continue
            if now is None or _rights(now) != _rights(new):
                raise _partly()
            if now.generation in self._refilled or _contents(now) == _contents(new):
                continue
            is_kept = old is not None and ino == place[1] and _contents(old.inode) == _contents(new)
            is_opened = permissions(now, caller) & ~permissions(before, caller) & _reading(now)
            if (is_opened and not is_kept) or (now.mode & _SET_ID and not is_directory(now)):
                raise _partly()

    def _is_passed_on(self, before: Inode, now: Inode, new: Inode) -> bool:
        """Whether a readable inode only follows the mode of the caller's twin, as after `chown`."""
        caller = self._ctx.caller
        if self._ctx.counters.format < CHOWN_FORMAT or new.uid != caller.uid:
            return False
        is_plain = is_directory(now) or (is_regular(now) and not now.mode & _SET_ID)
        follows = _rights(now) == (new.mode, before.uid, before.gid, new.acls)
        return is_plain and follows and may(before, caller, _reading(before))

    def repeats(self, step: MergeStep) -> bool:
        """Return whether the next step repeats a change. The caller must reach its addresses."""
        copies = isinstance(step, Refill) and step.is_staged and step.source != step.target
        if self._regranted and (copies or isinstance(step, Link | Rename)):
            raise _partly()  # it could use rights that `need_whole` does not see any more
        try:
            return self._repeats(step)
        except NokvError, _Outside:  # the step reports the error itself
            return False
        finally:
            if isinstance(step, Rename | Link):
                self._base.known.clear()
                self._source.known.clear()

    def _repeats(self, step: MergeStep) -> bool:
        match step:
            case Bring():
                return self._brings(step)
            case BringStaged():
                return self._may_name(
                    self._at(step.source, step.source_name), step.parent, step.name
                )
            case Link():
                return self._may_name(self._find(step.source), step.parent, step.name)
            case Rename():
                return self._renames(step)
            case Refill():
                return self._refills(step)
            case SetAttr():
                return self._sets(step)
            case SetXattr() | RemoveXattr():
                return self._sets_xattr(step)
        return self._may_remove(step.parent, step.name)

    def _find(self, at: At) -> Found:
        return resolve(self._ctx.txn, self._ctx.caller, self._ctx.session_id, at)

    def _directory(self, at: At) -> Place:
        found = resolve_parent(self._ctx.txn, self._ctx.caller, self._ctx.session_id, at)
        need(found.inode, self._ctx.caller, X)
        return found.view, found.ino

    def _at(self, parent: At, name: bytes) -> Found:
        view, directory = self._directory(parent)
        dentry = load_dentry(self._ctx.txn, view, directory, name)
        if dentry is None:
            raise _Outside
        place = enter(view, dentry)
        return Found(*place, need_inode(self._ctx.txn, *place), 0)

    # ------------------------------------------------------------ names

    def _entries(self, parent: At, name: bytes) -> tuple[bool, _Twin | None]:
        """Return whether the source has changed a name, and what it has there."""
        place = self._directory(parent)
        old, new = (side.entry(side.twin(place), name) for side in (self._base, self._source))
        return (old and old.ino) != (new and new.ino), new

    def _may_remove(self, parent: At, name: bytes) -> bool:
        return self._entries(parent, name)[0] or name.startswith(ASIDE_PREFIX)

    def _may_name(self, found: Found, parent: At, name: bytes) -> bool:
        is_changed, new = self._entries(parent, name)
        if not is_changed or new is None:
            return False
        return new.ino == found.ino or _kind(new.inode) == _kind(found.inode)

    def _brings(self, step: Bring) -> bool:
        is_changed, new = self._entries(step.parent, step.name)
        there = self._source.twin(self._directory(step.parent))
        if not is_changed or new is None or there is None:
            return False
        return (step.source, step.source_name) == (At(*self._source.place(there)), step.name)

    def _renames(self, step: Rename) -> bool:
        if step.flags != RenameFlag.NOREPLACE or not self._may_remove(
            step.source, step.source_name
        ):
            return False
        if step.target == step.source and step.target_name.startswith(ASIDE_PREFIX):
            return True
        moved = self._at(step.source, step.source_name)
        return self._may_name(moved, step.target, step.target_name)

    # ------------------------------------------------------------ contents and attributes

    def _twins(self, at: At) -> tuple[Found, _Twin | None, _Twin]:
        """Return an inode, and its twins in base and source.

        The caller may have given a name to any file. So a twin by name counts only for a file that
        has the owner and the type of the base's.
        """
        found = self._find(at)
        old, new = (side.twin((found.view, found.ino)) for side in (self._base, self._source))
        if new is None or (
            new.ino != found.ino and _kind((old or new).inode) != _kind(found.inode)
        ):
            raise _Outside
        return found, old, new

    def _refills(self, step: Refill) -> bool:
        found, old, new = self._twins(step.target)
        inode = found.inode
        if step.is_staged:  # with its own contents, a moved file gets the time of the merge
            return step.source == step.target
        is_changed = old is None or old.inode.generation != new.inode.generation
        is_open = may(new.inode, self._ctx.caller, R) and not inode.mode & _SET_ID
        is_safe = is_open or _rights(inode) == _rights(new.inode)
        if is_changed and is_safe and step.source == At(*self._source.place(new)):
            self._refilled.add(self._ctx.version)
        return self._ctx.version in self._refilled

    def _sets(self, step: SetAttr) -> bool:
        found, old, new = self._twins(step.target)
        caller = self._ctx.caller
        is_own = found.inode.uid == caller.uid and (step.uid, step.flags) == (None, None)
        has_rights = is_own and (step.gid is None or in_group(caller, step.gid))
        if has_rights or (step.size, step.atime_ns) != (None, None):
            return False
        wanted = step.mode, step.uid, step.gid, step.flags, step.mtime_ns
        before = _settable(old.inode) if old else (None,) * len(wanted)
        fields = zip(wanted, _settable(found.inode), before, _settable(new.inode), strict=True)
        if not all(one in (None, now) or one == its != was for one, now, was, its in fields):
            return False
        if wanted[:3] != (None, None, None):
            self._regranted.setdefault((found.view, found.ino), (found.inode, old, new))
        return True

    def _sets_xattr(self, step: SetXattr | RemoveXattr) -> bool:
        found, old, new = self._twins(step.target)
        value = step.value if isinstance(step, SetXattr) else None
        before = old and self._base.xattr(old, step.name)
        is_change = value == self._source.xattr(new, step.name) != before
        if not is_change or found.inode.uid == self._ctx.caller.uid:
            return False
        if step.name == ACCESS_LIST:
            self._regranted.setdefault((found.view, found.ino), (found.inode, old, new))
        return step.name in (ACCESS_LIST, DEFAULT_LIST) or step.name.startswith(b"user.")


def _partly() -> NotPermitted:
    message = "another user's file would get the source's owner and mode only in part"
    return NotPermitted(message, hint="let its owner merge it, or leave it out with --ignore")


def _reading(inode: Inode) -> int:
    """Return the permissions that show contents."""
    return R | X if is_directory(inode) else R


def _kind(inode: Inode) -> tuple[int, int]:
    return inode.mode & S_IFMT, inode.uid


def _rights(inode: Inode) -> tuple[object, ...]:
    return inode.mode, inode.uid, inode.gid, inode.acls


def _contents(inode: Inode) -> object:
    return inode.mtime_ns if is_directory(inode) else inode.sha256 or inode.generation


def _settable(inode: Inode) -> tuple[int, ...]:
    return inode.mode & PERMISSIONS, inode.uid, inode.gid, inode.flags, inode.mtime_ns
