"""One side of a diff: a directory in a view, in the current state or at a pinned version."""

from __future__ import annotations

import msgspec

from nokv.errors import NameTooLong, ResultTooLarge, VersionNotPinned
from nokv.state.context import is_directory, load_dentry, load_usage, names_inside
from nokv.state.store import keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.pinned import Shard, Source
from nokv.state.store.records import (
    Dentry,
    Inode,
    body_of,
    decode_dentry,
    decode_inode,
)
from nokv.state.tree.inodes import xattrs_of
from nokv.state.tree.permissions import R, X, may, need
from nokv.state.tree.reserved import reserved_in
from nokv.state.tree.resolve import resolve
from nokv.state.tree.snapshot_access import visit
from nokv.state.views.lifecycle import grafts_of
from nokv.types.diffs import Seen
from nokv.types.limits import DEPTH_MAX
from nokv.types.values import At, Caller

Slot = tuple[int, bytes]
"""A name: (directory, name)."""

SEARCH_ROWS_MAX = 131_072
"""Limit of entries that one side of a page reads to find the names of files with several."""

Place = tuple[bytes, bool]
"""(Path below the side's root, whether the caller may read and search all directories on it)."""


class Look(msgspec.Struct, frozen=True, gc=False):
    """An inode as one side shows it."""

    inode: Inode
    slots: frozenset[Slot]
    """Its names below the side's root."""


class Side:
    """One side of a comparison. It caches everything it reads, for one page."""

    def __init__(
        self,
        shard: Shard,
        caller: Caller,
        address: At,
        version: int,
        *,
        may_be_closed: bool = False,
    ) -> None:
        if not 0 <= version < PRESENT:
            message = f"no version {version}"
            raise VersionNotPinned(message)
        self.shard = shard
        self.caller = caller
        self.source: Source = shard
        if version:
            self.source = visit(shard, caller, address.view, version)
        found = resolve(self.source, caller, 0, address)
        wanted = R | X if is_directory(found.inode) else R
        if not may_be_closed:
            need(found.inode, caller, wanted)
        self.view, self.root = found.view, found.ino
        self.version = version or PRESENT
        self._places: dict[int, Place | None] = {self.root: (b"", may(found.inode, caller, wanted))}
        self._looks: dict[int, Look | None] = {}
        reserved = reserved_in(self.source, self.view, self.root)
        if reserved is not None:
            self._places[reserved[1]] = self._looks[reserved[1]] = None
        self._searched: dict[int, dict[int, list[bytes]]] = {}
        self._search_left = SEARCH_ROWS_MAX
        self._grafts: dict[Slot, int] | None = None

    # ------------------------------------------------------------------ inodes and their names

    def inode(self, ino: int) -> Inode | None:
        """Return an inode, even if it is outside the side's root."""
        value = self.source.get(Family.INODE, keys.inode(self.view, ino))
        return None if value is None else decode_inode(body_of(value))

    def look(self, ino: int) -> Look | None:
        """Return an inode with its names below the root, or None if it has none there."""
        if ino not in self._looks:
            self._looks[ino] = self._look(ino)
        return self._looks[ino]

    def _look(self, ino: int) -> Look | None:
        inode = self.inode(ino)
        if inode is None:
            return None
        if ino == self.root:
            return Look(inode, frozenset())
        names = self._names(ino, inode)
        slots = frozenset(slot for slot in names if self.place(slot[0]) is not None)
        return Look(inode, slots) if slots else None

    def _names(self, ino: int, inode: Inode) -> list[Slot]:
        """Return every name of an inode. For a hard link, this searches its directories.

        Raises ResultTooLarge if the page has no room for so many entries.
        """
        if inode.name:
            return [(inode.parent, inode.name)]
        if not inode.parent:
            return []
        directories = {inode.parent}
        if not is_directory(inode):
            directories.update(d for d, _ in names_inside(self.source, self.view, ino))
        return [(d, name) for d in sorted(directories) for name in self._search(d).get(ino, ())]

    def _search(self, directory: int) -> dict[int, list[bytes]]:
        """Return the names in a directory by their inode, without grafts."""
        known = self._searched.get(directory)
        if known is not None:
            return known
        inode = self.inode(directory)
        self._search_left -= inode.children if inode is not None else 0
        if self._search_left < 0:
            message = f"the names of a file are searched for in over {SEARCH_ROWS_MAX} entries"
            raise ResultTooLarge(message, hint="compare a directory below, without that file")
        found: dict[int, list[bytes]] = {}
        prefix = keys.inode(self.view, directory)
        rows = self.source.scan(Family.DENTRY, prefix, keys.after_prefix(prefix))
        for key, value in rows:
            dentry = decode_dentry(body_of(value))
            if dentry.view is None:
                found.setdefault(dentry.inode, []).append(key[len(prefix) :])
        self._searched[directory] = found
        return found

    def entry(self, slot: Slot) -> Dentry | None:
        """Return the entry of a name, if its directory lies below the root."""
        if self.place(slot[0]) is None:
            return None
        return load_dentry(self.source, self.view, *slot)

    # ------------------------------------------------------------------ paths

    def place(self, directory: int) -> Place | None:
        """Return the position of a directory below the root, or None if it is not there.

        Raises NameTooLong for a directory deeper than DEPTH_MAX.
        """
        todo: list[tuple[int, Inode]] = []
        ino = directory
        while ino not in self._places:
            inode = self.inode(ino)
            if inode is None or not inode.parent or not is_directory(inode):
                self._places[ino] = None
                break
            todo.append((ino, inode))
            if len(todo) > DEPTH_MAX:
                message = f"inode {self.view}:{directory} lies over {DEPTH_MAX} directories deep"
                raise NameTooLong(message, hint="move the tree up")
            ino = inode.parent
        above = self._places[ino]
        for ino, inode in reversed(todo):
            if above is not None:
                (slot,) = self._names(ino, inode)
                readable = above[1] and may(inode, self.caller, R | X)
                above = join(above[0], slot[1]), readable
            self._places[ino] = above
        return above

    def leave_out(self, directories: list[int]) -> None:
        """Treat everything in these directories as if it were not below the root."""
        absent = {ino: None for ino, place in self._places.items() if place is None}
        self._places = {self.root: (b"", True), **absent, **dict.fromkeys(directories)}
        self._looks = {ino: None for ino, look in self._looks.items() if look is None}
        self._grafts = None

    def path(self, slot: Slot) -> bytes | None:
        """Return a name's path, or None if the caller may not read and search its directories."""
        place = self.place(slot[0])
        return join(place[0], slot[1]) if place is not None and place[1] else None

    # ------------------------------------------------------------------ contents of rows

    def seen(self, entry: Dentry) -> Seen:
        """Return the inode that an entry leads to, as a row of the diff shows it."""
        view = self.view if entry.view is None else entry.view
        self.source.enter(view)
        value = self.source.get(Family.INODE, keys.inode(view, entry.inode))
        assert value is not None, f"inode {view}:{entry.inode} is named and does not exist"
        return self._seen(view, entry.inode, decode_inode(body_of(value)))

    def seen_inode(self, ino: int, inode: Inode) -> Seen:
        """Return an inode of the side's own view, as a row of the diff shows it."""
        return self._seen(self.view, ino, inode)

    def _seen(self, view: int, ino: int, inode: Inode) -> Seen:
        size, entries = inode.size, 0
        if is_directory(inode):
            usage = load_usage(self.source, view, ino)
            size, entries = usage.size_bytes, usage.entries
        return Seen(
            view,
            ino,
            inode.mode >> 12,
            size,
            inode.generation,
            entries,
            inode.mode & 0o7777,
            inode.uid,
            inode.gid,
            inode.mtime_ns,
        )

    def xattrs(self, ino: int) -> tuple[tuple[bytes, bytes], ...]:
        """Return the extended attributes of an inode."""
        return xattrs_of(self.source, self.view, ino)

    # ------------------------------------------------------------------ views below it

    def grafts(self) -> dict[Slot, int]:
        """Return the names below the root that lead to other views, with these views."""
        if self._grafts is None:
            self._grafts = {}
            if not load_usage(self.source, self.view, self.root).grafts:
                return self._grafts
            for directory, name, view in _grafts(self.shard, self.view, self.version):
                entry = self.entry((directory, name))
                if entry is not None and entry.view == view:
                    self._grafts[directory, name] = view
        return self._grafts


def join(path: bytes, name: bytes) -> bytes:
    """Return the path of a name below a directory's path."""
    return path + b"/" + name if path else name


def _grafts(shard: Shard, view: int, version: int) -> list[tuple[int, bytes, int]]:
    """Return (directory, name, view) of all possible grafts in a view at a version.

    Snapshots record the views that they include. The current grafts serve the current state, and
    pins that do not belong to a snapshot.
    """
    found: set[tuple[int, bytes, int]] = set()
    if version != PRESENT:
        snapshot = shard.snapshot_at(version)
        nested = () if snapshot is None else snapshot.nested
        found.update((n.directory, n.name, n.view) for n in nested if n.in_view == view)
    found.update(grafts_of(shard, view))
    return sorted(found)
