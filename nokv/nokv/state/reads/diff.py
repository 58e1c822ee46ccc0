"""Compare two states of one directory, at a cost that depends on the changes.

No tree is walked. TOUCHED rows list every inode that a view changed after a pin. Other differences
lie in the own records of views that only one of the states uses. Each inode found this way is
compared on its own: names, path and attributes. So a page does not depend on the pages before it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from nokv.errors import InvalidArgument, ResultTooLarge
from nokv.state.arguments import check_at
from nokv.state.context import is_directory, is_regular, view_of
from nokv.state.reads.diff_side import Look, Side, Slot
from nokv.state.store import keys
from nokv.state.store.records import Dentry, Inode
from nokv.state.store.txn import Txn
from nokv.state.views.changed_inodes import Span, changed_inodes, related
from nokv.types.diffs import Changed, Diff, DiffKind, DiffReply, DiffRow, Seen
from nokv.types.limits import NAME_BYTES_MAX, PAGE_MAX
from nokv.types.values import Caller, FileType

_GRAFT = b"\x00"
_INODE = b"\x01"
"""The first bytes of cursors. Names that lead to views come first, then inodes, in key order."""

_CURSOR_BYTES = 1 + 8
SKIPS = 16
"""Skipping this many inodes costs as much as comparing one."""

_LAST = 2**64 - 1
_DIRECTORY = FileType.DIRECTORY


def diff(txn: Txn, caller: Caller, request: Diff) -> DiffReply:
    """Answer `Diff`.

    Raises InvalidArgument if the sides are not two states of one directory, VersionNotPinned, and
    the errors of resolving the sides. Raises ResultTooLarge if the names of one file have to be
    searched for in more than SEARCH_ROWS_MAX entries.
    """
    check_at(request.at)
    check_at(request.to)
    if not 1 <= request.limit <= PAGE_MAX:
        message = f"a page of {request.limit} inodes; 1 to {PAGE_MAX} are possible"
        raise InvalidArgument(message)
    start = _read_cursor(request.after)
    shard = txn.present
    left = Side(shard, caller, request.at, request.at_version)
    right = Side(shard, caller, request.to, request.to_version)
    if left.root != right.root:
        message = "the two paths are not versions of the same file or directory"
        hint = "compare one with its snapshot or clone, or compare their directories"
        raise InvalidArgument(message, hint=hint)
    pages = _Page(left, right)
    left_over, after, present = request.limit * SKIPS, request.after, txn.counters.version
    for cursor, examine in pages.candidates(*start):
        # The cursor of a view has its name, which may lie in a directory that is closed to a token.
        if left_over <= 0 and (caller.grant is None or not after.startswith(_GRAFT)):
            return DiffReply(tuple(pages.rows), more=True, after=after, version=present)
        rows = len(pages.rows)
        try:
            if examine is not None:
                examine()
        except ResultTooLarge:
            if after == request.after:  # not even an empty page has room for it
                raise
            del pages.rows[rows:]
            return DiffReply(tuple(pages.rows), more=True, after=after, version=present)
        left_over -= 1 if examine is None else SKIPS
        after = cursor
    return DiffReply(tuple(pages.rows), more=False, after=b"", version=present)


def _read_cursor(after: bytes) -> tuple[Slot | None, int]:
    """Return the position of a cursor: the last name that led to a view, and the last inode."""
    kind, number, name = after[:1], after[1:_CURSOR_BYTES], after[_CURSOR_BYTES:]
    if not after:
        return (0, b""), 0
    ino = int.from_bytes(number, "big")
    if len(after) >= _CURSOR_BYTES and kind == _GRAFT and len(name) <= NAME_BYTES_MAX:
        return (ino, name), 0
    if len(after) == _CURSOR_BYTES and kind == _INODE and ino < _LAST:
        return None, ino
    message = "a cursor that no page answered"
    raise InvalidArgument(message)


# ---------------------------------------------------------------- comparing


class _Page:
    """The rows of one page."""

    def __init__(self, left: Side, right: Side) -> None:
        self.left, self.right = left, right
        self.rows: list[DiffRow] = []
        self._span = Span(left.shard, (left.view, left.version), (right.view, right.version))
        self._leave_out_entered()

    def _leave_out_entered(self) -> None:
        """Hide the contents of directories that one side has in its view, the other in another.

        The client compares those by themselves. A file that left one before its rollback is then
        an addition, and no rename: the directory has it too.
        """
        entered: dict[Side, list[int]] = {self.left: [], self.right: []}
        for slot in {**self.left.grafts(), **self.right.grafts()}:
            left, right = self.left.entry(slot), self.right.entry(slot)
            if left is None or right is None or (left.view is None) == (right.view is None):
                continue
            if self._same(left, right):
                entered[self.left if left.view is None else self.right].append(left.inode)
        for side, directories in entered.items():
            if directories:
                side.leave_out(directories)

    def candidates(
        self, slot: Slot | None, ino: int
    ) -> Iterator[tuple[bytes, Callable[[], None] | None]]:
        """Yield (cursor, function that adds the rows) for each candidate after the given position.

        The function is None for an inode that cannot differ.
        """
        if slot is not None:
            for one in sorted(s for s in {**self.left.grafts(), **self.right.grafts()} if s > slot):
                cursor = _GRAFT + keys.pack(one[0]) + one[1]
                yield cursor, partial(self._graft, one)
        for number, may_differ in changed_inodes(self.left.shard, self._span, ino):
            cursor = _INODE + keys.pack(number)
            yield cursor, partial(self._inode, number) if may_differ else None

    def _add(
        self,
        kind: DiffKind,
        path: bytes | None,
        before: Seen | None,
        after: Seen | None,
        what: int = 0,
        old_path: bytes | None = b"",
    ) -> None:
        """Add a row, if the caller may see both of its paths."""
        if path is not None and old_path is not None:
            self.rows.append(DiffRow(kind, path, before, after, what, old_path))

    # ------------------------------------------------------------------ inodes

    def _inode(self, ino: int) -> None:
        left, right = self.left.look(ino), self.right.look(ino)
        if left is None and right is None:
            return
        if left is not None and right is not None:
            self._both(ino, left, right)
            return
        for slot in sorted(left.slots if left is not None else ()):
            self._lost(Dentry(0, ino), slot)
        for slot in sorted(right.slots if right is not None else ()):
            self._gained(Dentry(0, ino), slot)

    def _both(self, ino: int, left: Look, right: Look) -> None:
        what, moved = self._what(ino, left.inode, ino, right.inode), self._moved(ino)
        if what or moved:
            before = self.left.seen_inode(ino, left.inode)
            after = self.right.seen_inode(ino, right.inode)
            if ino == self.left.root:
                self._add(DiffKind.MODIFIED, b"", before, after, what)
            elif moved:
                (slot,), (to,) = left.slots, right.slots
                self._renamed(slot, to, before, after, what)
                return
            for slot in sorted(left.slots & right.slots):
                if self.left.path(slot) is not None:
                    self._add(DiffKind.MODIFIED, self.right.path(slot), before, after, what)
        for slot in sorted(left.slots - right.slots):
            self._lost(Dentry(0, ino), slot)
        for slot in sorted(right.slots - left.slots):
            self._gained(Dentry(0, ino), slot)

    def _what(self, ino: int, left: Inode, other: int, right: Inode) -> int:
        """Return what differs between two inodes (`Changed`).

        Effects of a directory's entries are left out, and the mtime of equal contents that were
        written again.
        """
        what, directory = 0, is_directory(left)
        kept = ino == other and left.generation == right.generation
        if not directory and not (kept and left.size == right.size) and not _equal(left, right):
            what |= Changed.DATA
        touched = kept and not directory and not what and left.mtime_ns != right.mtime_ns
        if touched or _attributes(left) != _attributes(right):
            what |= Changed.ATTRIBUTES
        if left.xattr_bytes != right.xattr_bytes or (
            left.xattr_bytes and self.left.xattrs(ino) != self.right.xattrs(other)
        ):
            what |= Changed.XATTRS
        return what

    def _moved(self, ino: int) -> bool:
        """Whether an inode has one name on each side, and these names differ."""
        if ino == self.left.root:
            return False
        left, right = self.left.look(ino), self.right.look(ino)
        if left is None or right is None or left.slots == right.slots:
            return False
        return len(left.slots) == len(right.slots) == 1

    def _renamed(self, slot: Slot, to: Slot, before: Seen, after: Seen, what: int) -> None:
        old, new = self.left.path(slot), self.right.path(to)
        if old is None:
            self._add(DiffKind.ADDED, new, None, after)
        elif new is None:
            self._add(DiffKind.DELETED, old, before, None)
        else:
            self._add(DiffKind.RENAMED, new, before, after, what, old)
            self._add(DiffKind.LEFT, old, before, after, 0, new)

    # ------------------------------------------------------------------ names

    def _lost(self, entry: Dentry, slot: Slot) -> None:
        """Report a name that now leads to something else or is gone."""
        if self.right.place(slot[0]) is None:
            return  # its directory is reported as deleted
        shown, other = self.left.entry(slot), self.right.entry(slot)
        assert shown is not None, f"{slot} showed {entry.inode}, and is not there"
        if other is not None and (self._same(shown, other) or self._replaced(shown, other)):
            return
        self._add(DiffKind.DELETED, self.left.path(slot), self.left.seen(shown), None)

    def _gained(self, entry: Dentry, slot: Slot) -> None:
        """Report a name that is new or led to something else before."""
        if self.left.place(slot[0]) is None:
            return  # its directory is reported as added
        other, shown = self.left.entry(slot), self.right.entry(slot)
        assert shown is not None, f"{slot} shows {entry.inode}, and is not there"
        after = self.right.seen(shown)
        if other is not None and self._same(other, shown):
            return
        if other is None or not self._replaced(other, shown):
            self._add(DiffKind.ADDED, self.right.path(slot), None, after)
            return
        before, old = self.left.seen(other), self.left.path(slot)
        if old is None:
            return
        if other.file_type != shown.file_type:
            self._add(DiffKind.TYPE, self.right.path(slot), before, after, Changed.DATA, old)
            return
        one, two = self.left.inode(other.inode), self.right.inode(shown.inode)
        assert one is not None, f"inode {other.inode} is named and does not exist"
        assert two is not None, f"inode {shown.inode} is named and does not exist"
        what = self._what(other.inode, one, shown.inode, two)
        if what:
            self._add(DiffKind.MODIFIED, self.right.path(slot), before, after, what)

    def _same(self, left: Dentry, right: Dentry) -> bool:
        """Whether two entries, at least one of them a graft, are two versions of one directory."""
        if left.view is None and right.view is None:
            return False
        if left.inode != right.inode or not left.file_type == right.file_type == _DIRECTORY:
            return False
        if self._is_elsewhere(left, self.right) or self._is_elsewhere(right, self.left):
            return False  # the other entry is a clone of it
        one = self.left.view if left.view is None else left.view
        two = self.right.view if right.view is None else right.view
        shard = self.left.shard
        return related(shard, (one, self.left.version), (two, self.right.version))

    def _is_elsewhere(self, entry: Dentry, other: Side) -> bool:
        """Whether the other side has the directory of an entry under another name."""
        if entry.view is None:
            return other.look(entry.inode) is not None
        return self._graft_moved(entry.view) is not None

    def _replaced(self, left: Dentry, right: Dentry) -> bool:
        """Whether one entry replaced the other: neither has moved, and not both are directories."""
        if left.file_type == right.file_type == _DIRECTORY:
            return False
        return not self._entry_moved(left) and not self._entry_moved(right)

    def _entry_moved(self, entry: Dentry) -> bool:
        if entry.view is None:
            return self._moved(entry.inode)
        return self._graft_moved(entry.view) is not None

    # ------------------------------------------------------------------ views

    def _graft_moved(self, view: int) -> tuple[Slot, Slot] | None:
        """Return both names of a view that has different names on the two sides, else None."""
        slot = next((s for s, v in self.left.grafts().items() if v == view), None)
        to = next((s for s, v in self.right.grafts().items() if v == view), None)
        return (slot, to) if slot is not None and to is not None and slot != to else None

    def _graft(self, slot: Slot) -> None:
        """Report a name that leads to a view on at least one side."""
        left, right = self.left.entry(slot), self.right.entry(slot)
        if left is not None and right is not None and self._same(left, right):
            self._entered(slot, slot)
            return
        if left is not None and left.view is not None and self._graft_moved(left.view) is None:
            self._lost(left, slot)
        if right is None or right.view is None:
            return
        moved = self._graft_moved(right.view)
        if moved is None:
            self._gained(right, slot)
            return
        before = self.left.entry(moved[0])
        assert before is not None, f"view {right.view} is not at {moved[0]}"
        self._renamed(*moved, self.left.seen(before), self.right.seen(right), 0)
        self._entered(*moved)

    def _entered(self, slot: Slot, to: Slot) -> None:
        left, right = self.left.entry(slot), self.right.entry(to)
        assert left is not None, f"nothing at {slot}"
        assert right is not None, f"nothing at {to}"
        if right.view is not None and view_of(self.right.shard, right.view).shard:
            return  # only its own shard has earlier states of it
        before, after = self.left.seen(left), self.right.seen(right)
        self._add(DiffKind.ENTERED, self.right.path(to), before, after, 0, self.left.path(slot))


def _equal(left: Inode, right: Inode) -> bool:
    """Whether two inodes of one type, but no directories, certainly have the same contents."""
    if (left.size, left.target, left.rdev) != (right.size, right.target, right.rdev):
        return False
    if not (is_regular(left) and left.size):
        return True
    return left.sha256 == right.sha256 != b"" or left.imported == right.imported != b""


def _attributes(inode: Inode) -> tuple[object, ...]:
    return inode.mode, inode.uid, inode.gid, inode.flags, inode.acls


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {Diff: diff}
