"""`Diff`, by walking both trees completely. The state machine looks only at what has changed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from nokv.errors import InvalidArgument
from nokv.types.diffs import Changed, DiffKind, DiffRow, Seen
from nokv.types.values import Caller
from nokv_model.core import access
from nokv_model.core.access import R, X
from nokv_model.core.tree import Forest, Inode, Key, file_type

Slot = tuple[int, bytes]
"""(the number of a directory, a name in it)."""


class Side:
    """One state of a directory, down to the roots of other views."""

    def __init__(self, forest: Forest, top: Inode, caller: Caller, reserved: Key | None) -> None:
        access.require(caller, top, R | X if top.is_directory else R)
        self.forest, self.top, self._caller, self._reserved = forest, top, caller, reserved
        self.walk(set())

    def walk(self, skipped: set[int]) -> None:
        """Find all entries, except those in the skipped directories."""
        self.entries: dict[Slot, Inode] = {}
        self.slots: dict[int, list[Slot]] = defaultdict(list)
        """By `identity`."""
        self.prefixes: dict[int, bytes | None] = {self.top.number: b""}
        """The path of each directory; None if the caller may not list it."""
        directories = [self.top]
        for directory in directories:  # the loop extends it
            for name, key in directory.entries.items():
                if key == self._reserved:
                    continue
                slot, inode = (directory.number, name), self.forest.inode(key)
                self.entries[slot] = inode
                self.slots[self.identity(inode)].append(slot)
                if inode.is_directory and not self.is_view(inode) and inode.number not in skipped:
                    path, is_open = self.path(slot), access.allowed(self._caller, inode, R | X)
                    self.prefixes[inode.number] = path + b"/" if path and is_open else None
                    directories.append(inode)

    def is_view(self, inode: Inode) -> bool:
        """Return whether an inode is the root of another view."""
        return inode.view != self.top.view

    def identity(self, inode: Inode) -> int:
        """Return a number that is equal on both sides for one inode, or for one view."""
        return -inode.view if self.is_view(inode) else inode.number

    def path(self, slot: Slot) -> bytes | None:
        """Return the path of a name, or None if the caller may not see it."""
        prefix = self.prefixes.get(slot[0])
        return None if prefix is None else prefix + slot[1]

    def seen(self, one: Inode) -> Seen:
        """Return an inode as a row shows it."""
        entries, size = self.forest.usage(one) if one.is_directory else (0, one.size)
        rest = entries, one.mode & 0o7777, one.uid, one.gid, one.mtime_ns
        return Seen(*one.key, file_type(one.mode), size, one.generation, *rest)


class Comparison:
    """The differences between two sides."""

    def __init__(self, old: Side, new: Side) -> None:
        if old.top.number != new.top.number:
            raise InvalidArgument("two different directories")
        self._old, self._new = old, new
        self._entered = {one for one in old.entries.keys() & new.entries if self._is_entered(one)}
        for side in (old, new):
            tops = (side.entries[slot] for slot in self._entered)
            side.walk({one.number for one in tops if not side.is_view(one)})

    def rows(self) -> Iterator[DiffRow]:
        """Yield all rows, in no order."""
        old, new = self._old, self._new
        if what := _changed(old.top, new.top):
            yield DiffRow(DiffKind.MODIFIED, b"", old.seen(old.top), new.seen(new.top), what)
        for identity in filter(self._is_moved, list(old.slots)):
            yield from self._renamed(*old.slots[identity], *new.slots[identity])
        for slot in old.entries.keys() | new.entries:
            if slot[0] in old.prefixes and slot[0] in new.prefixes:
                yield from self._of_name(slot)

    def _is_moved(self, identity: int) -> bool:
        before, after = self._old.slots[identity], self._new.slots[identity]
        return len(before) == len(after) == 1 and before != after

    def _is_entered(self, slot: Slot) -> bool:
        """Return whether a name leads to two states of a directory, one of them in another view."""
        sides = [(side, side.entries[slot]) for side in (self._old, self._new)]
        return (
            len({inode.number for _, inode in sides}) == 1
            and any(side.is_view(inode) for side, inode in sides)
            and not any(self._is_moved(side.identity(inode)) for side, inode in sides)
        )

    def _of_name(self, slot: Slot) -> Iterator[DiffRow]:
        before, after = self._unmoved(self._old, slot), self._unmoved(self._new, slot)
        if before is None or after is None:
            yield from self._one_sided(slot if before else None, slot if after else None)
        elif slot in self._entered:
            yield from self._two_sided(DiffKind.ENTERED, slot, slot)
        elif file_type(before.mode) != file_type(after.mode):
            yield from self._two_sided(DiffKind.TYPE, slot, slot, Changed.DATA)
        elif before.is_directory and self._old.identity(before) != self._new.identity(after):
            yield from self._one_sided(slot, slot)
        elif what := _changed(before, after):
            yield from self._two_sided(DiffKind.MODIFIED, slot, slot, what)

    def _unmoved(self, side: Side, slot: Slot) -> Inode | None:
        inode = side.entries.get(slot)
        return None if inode is None or self._is_moved(side.identity(inode)) else inode

    def _renamed(self, slot: Slot, to: Slot) -> Iterator[DiffRow]:
        if not (self._old.path(slot) and self._new.path(to)):
            yield from self._one_sided(slot, to)
            return
        before, after = self._old.entries[slot], self._new.entries[to]
        is_view = self._old.is_view(before)
        [row] = self._two_sided(
            DiffKind.RENAMED, slot, to, 0 if is_view else _changed(before, after)
        )
        yield row
        yield DiffRow(DiffKind.LEFT, row.old_path, row.before, row.after, 0, row.path)
        if is_view:
            yield from self._two_sided(DiffKind.ENTERED, slot, to)

    def _one_sided(self, deleted: Slot | None, added: Slot | None) -> Iterator[DiffRow]:
        old, new = self._old, self._new
        if deleted and (path := old.path(deleted)):
            yield DiffRow(DiffKind.DELETED, path, before=old.seen(old.entries[deleted]))
        if added and (path := new.path(added)):
            yield DiffRow(DiffKind.ADDED, path, after=new.seen(new.entries[added]))

    def _two_sided(self, kind: DiffKind, slot: Slot, to: Slot, what: int = 0) -> Iterator[DiffRow]:
        old, new = self._old, self._new
        old_path, path = old.path(slot), new.path(to)
        if old_path and path and not (kind == DiffKind.ENTERED and new.entries[to].shard):
            seen = old.seen(old.entries[slot]), new.seen(new.entries[to])
            yield DiffRow(kind, path, *seen, what, b"" if kind == DiffKind.MODIFIED else old_path)


def _changed(old: Inode, new: Inode) -> int:
    """Return the `Changed` flags for two inodes of one type."""

    def differ(*fields: str) -> bool:
        return any(getattr(old, one) != getattr(new, one) for one in fields)

    is_rewritten = differ("number", "generation")
    is_known = any(getattr(old, one) and not differ(one) for one in ("sha256", "imported"))
    has_other_bytes = old.is_regular and old.size > 0 and is_rewritten and not is_known
    is_data = differ("size", "target", "rdev") or has_other_bytes
    is_touched = differ("mtime_ns") and not (old.is_directory or is_rewritten or is_data)
    is_set = is_touched or differ("mode", "uid", "gid", "flags", "access_acl", "default_acl")
    parts = {Changed.DATA: is_data, Changed.ATTRIBUTES: is_set, Changed.XATTRS: differ("xattrs")}
    return sum(part for part, has_changed in parts.items() if has_changed)
