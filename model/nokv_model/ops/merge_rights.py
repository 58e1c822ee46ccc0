"""The steps that need no rights when a user updates the own clone."""

from __future__ import annotations

from dataclasses import dataclass, field

from nokv.errors import NokvError, NotFound, NotPermitted
from nokv.types import commands as c
from nokv.types.formats import CHOWN_FORMAT
from nokv.types.merges import ASIDE_PREFIX, Bring, BringStaged, Refill
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, At
from nokv_model.core import access, acls
from nokv_model.core.access import SETGID, SETUID, R, X
from nokv_model.core.step import Step
from nokv_model.core.tree import Forest, Inode, Key, file_type


@dataclass
class Side:
    """The base or the source."""

    forest: Forest
    top: Key

    def entry(self, directory: Inode | None, name: bytes) -> Inode | None:
        """Return what has a name, or None."""
        key = directory.entries.get(name) if directory else None
        return self.forest.inodes[key] if key else None

    def twin(
        self, target: Side, inode: Inode, base: Side | None = None
    ) -> tuple[int, Inode | None]:
        """Return the view that matches that of an inode of the target, and the inode's twin."""
        if inode.key == target.top:
            return self.top[0], self.forest.inodes[self.top]
        if not inode.names:
            raise NotFound
        above, name = min(inode.names)
        outer, directory = self.twin(target, target.forest.inodes[above], base)
        view = outer if above[0] == inode.view else -1
        every = list(self.forest.walk(self.forest.inodes[self.top]))
        found = next((one for one in every if one.key == (view, inode.number)), None)
        found = found or self.entry(directory, name if len(inode.names) == 1 else b"")
        if found is None and base is not None:
            old = base.twin(target, inode)[1]
            if old is not None and old.number == inode.number and len(old.names) == 1:
                found = self.twin(base, old)[1]
        elif found is None and above[0] != inode.view:
            named = {key for one in every if one.view == outer for key in one.entries.values()}
            roots = [key for key in named if key[0] != outer and key[1] == inode.number]
            found = self.forest.inodes[roots[0]] if len(roots) == 1 else None
        return found.view if found else view, found


@dataclass
class Update:
    """The changes from a base to a source, for a target."""

    target: Key
    base: Side
    source: Side
    regranted: dict[Key, tuple[Inode, Inode | None, Inode]] = field(default_factory=dict)
    """Inodes that got other rights: as they were, and their twins."""
    refills: set[int] = field(default_factory=set)

    def require_whole(self, step: Step) -> None:
        """Raise NotPermitted if an inode has got only a part of its twin's rights and contents."""
        for key, (before, old, new) in self.regranted.items():
            now = step.forest.inodes.get(key)
            if now is not None and _is_passed_on(step, before, now, new):
                continue
            if now is None or _rights(now) != _rights(new):
                raise NotPermitted
            if now.generation in self.refills or _contents(now) == _contents(new):
                continue
            is_other = old is None or new.number != now.number or _contents(old) != _contents(new)
            is_opened = any(
                access.allowed(step.caller, now, bit) > access.allowed(step.caller, before, bit)
                for bit in ((R, X) if now.is_directory else (R,))
            )
            if (is_other and is_opened) or (now.mode & (SETUID | SETGID) and not now.is_directory):
                raise NotPermitted

    def repeats(self, step: Step, op: c.MergeStep) -> bool:
        """Return whether a step repeats one of the changes."""
        is_copy = isinstance(op, Refill) and op.is_staged and op.source != op.target
        if self.regranted and (is_copy or isinstance(op, c.Link | c.Rename)):
            raise NotPermitted
        try:
            if isinstance(op, Refill | c.SetAttr | c.SetXattr | c.RemoveXattr):
                return self._of_inode(step, op)
            if isinstance(op, c.Unlink | c.Rmdir | c.RemoveTree):
                return self._takes(step, op.parent, op.name)
            return self._adds(step, op)
        except NokvError:
            return False

    def _twins(self, step: Step, inode: Inode) -> list[Inode | None]:
        target = Side(step.forest, self.target)
        return [self.base.twin(target, inode)[1], self.source.twin(target, inode, self.base)[1]]

    def _named(self, step: Step, parent: At, name: bytes) -> tuple[bool, Inode | None]:
        """Return whether a name has changed, and its inode in the source."""
        above = self._twins(step, _searched(step, parent))
        old, new = self.base.entry(above[0], name), self.source.entry(above[1], name)
        return (old and old.number) != (new and new.number), new

    def _takes(self, step: Step, parent: At, name: bytes) -> bool:
        return self._named(step, parent, name)[0] or name.startswith(ASIDE_PREFIX)

    def _adds(self, step: Step, op: Bring | BringStaged | c.Link | c.Rename) -> bool:
        if isinstance(op, c.Rename):
            parent, name = op.target, op.target_name
            if op.flags != c.RenameFlag.NOREPLACE or not self._takes(
                step, op.source, op.source_name
            ):
                return False
            if parent == op.source and name.startswith(ASIDE_PREFIX):
                return True
        else:
            parent, name = op.parent, op.name
        is_changed, new = self._named(step, parent, name)
        if not is_changed or new is None:
            return False
        if isinstance(op, Bring):
            there = self._twins(step, _searched(step, parent))[1]
            return there is not None and (op.source, op.source_name) == (At(*there.key), name)
        if isinstance(op, c.Link):
            inode: Inode | None = step.resolver.resolve(op.source)
        else:
            inode = Side(step.forest, self.target).entry(_searched(step, op.source), op.source_name)
        return inode is not None and (inode.number == new.number or _kind(inode) == _kind(new))

    def _of_inode(self, step: Step, op: Refill | c.SetAttr | c.SetXattr | c.RemoveXattr) -> bool:
        inode = step.resolver.resolve(op.target)
        old, new = self._twins(step, inode)
        if new is None or (new.number != inode.number and _kind(old or new) != _kind(inode)):
            return False
        if isinstance(op, Refill):
            is_new = old is None or old.generation != new.generation
            is_open = access.allowed(step.caller, new, R) and not inode.mode & (SETUID | SETGID)
            is_twin = op == Refill(At(*new.key), op.target)
            if is_twin and is_new and (is_open or _rights(inode) == _rights(new)):
                self.refills.add(step.version)
            return step.version in self.refills or (op.is_staged and op.source == op.target)
        may = inode.uid == step.caller.uid
        if isinstance(op, c.SetAttr):
            may &= op.uid is op.flags is None
            may &= op.gid is None or access.in_group(step.caller, op.gid)
            repeats, grants = _sets(op, inode, old, new), {op.mode, op.uid, op.gid} != {None}
        else:
            value, grants = getattr(op, "value", None), op.name == ACCESS_LIST
            repeats = value == _xattr(new, op.name) != (old and _xattr(old, op.name))
            repeats &= op.name.startswith((b"user.", b"system."))
        if repeats and grants and not may:
            self.regranted.setdefault(inode.key, (inode.copy(), old, new))
        return repeats and not may


def _sets(op: c.SetAttr, inode: Inode, old: Inode | None, new: Inode) -> bool:
    if op.size is not None or op.atime_ns is not None:
        return False
    for name in ("mode", "uid", "gid", "flags", "mtime_ns"):
        mask, value = 0o7777 if name == "mode" else -1, getattr(op, name)
        now, was, its = (one and getattr(one, name) & mask for one in (inode, old, new))
        if value not in (None, now) and not value == its != was:
            return False
    return True


def _searched(step: Step, at: At) -> Inode:
    directory = step.resolver.parent(at)
    access.require(step.caller, directory, X)
    return directory


def _is_passed_on(step: Step, before: Inode, now: Inode, new: Inode) -> bool:
    """Return whether a readable inode keeps its owner, and gets the mode of the caller's twin."""
    return (
        step.state.format >= CHOWN_FORMAT
        and (new.number, new.uid) == (now.number, step.caller.uid)
        and (now.uid, now.gid) == (before.uid, before.gid)
        and len({(one.mode, one.access_acl, one.default_acl) for one in (now, new)}) == 1
        and (now.is_directory or (now.is_regular and not now.mode & (SETUID | SETGID)))
        and access.allowed(step.caller, before, R | X if now.is_directory else R)
    )


def _rights(inode: Inode) -> object:
    return inode.mode, inode.uid, inode.gid, inode.access_acl, inode.default_acl


def _contents(inode: Inode) -> object:
    return inode.mtime_ns if inode.is_directory else inode.sha256 or inode.generation


def _kind(inode: Inode) -> tuple[int, int]:
    return file_type(inode.mode), inode.uid


def _xattr(inode: Inode, name: bytes) -> bytes | None:
    found = {ACCESS_LIST: inode.access_acl, DEFAULT_LIST: inode.default_acl}.get(name)
    return acls.value_of(found) if found else inode.xattrs.get(name)
