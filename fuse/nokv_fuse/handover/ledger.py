"""The ledger: a log of rows in memory that outlives the process which writes it.

It consists of two files. Each begins with a checkpoint, which has all rows. A new checkpoint goes
to the other file, so the process may die at any moment. A frame counts only if it is whole.
"""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from nokv.errors import ConfigError
from nokv.host.mounts import memfd_create
from nokv_fuse.handover import rows
from nokv_fuse.handover.rows import Row
from nokv_fuse.values import TREE_BITS

VERSION: Final = 1

SLACK_BYTES: Final = 1 << 20
GROWTH: Final = 3
"""A file may grow to so many times its checkpoint, plus SLACK_BYTES."""

_HEAD: Final = struct.Struct("<QQ")
"""The version, and the number of the checkpoint."""
_FRAME: Final = struct.Struct("<Q")
_encode: Final = msgspec.msgpack.Encoder().encode


@dataclass
class Tables:
    """The last row about each object. Handles are found by their tree and number."""

    checkpoint: int
    """Its number, which grows with each process."""
    start: rows.Start
    risks: rows.Risks
    nodes: dict[int, rows.NodeRow] = field(default_factory=dict)
    last: dict[int, int] = field(default_factory=dict)
    """The highest node id of each tree."""
    files: dict[int, rows.FileRow] = field(default_factory=dict)
    handles: dict[tuple[int, int], rows.HandleRow] = field(default_factory=dict)
    listings: dict[tuple[int, int], rows.ListingRow] = field(default_factory=dict)
    snapshots: rows.SnapshotsRow | None = None
    trees: dict[int, rows.TreeRow] = field(default_factory=dict)

    def apply(self, row: Row) -> None:
        """Apply a row to the tables."""
        match row:
            case rows.NodeRow() | rows.Forgotten():
                tree = row.id >> TREE_BITS
                self.last[tree] = max(self.last.get(tree, 0), row.id)
                if isinstance(row, rows.NodeRow):
                    self.nodes[row.id] = row
                else:
                    self.nodes.pop(row.id, None)
            case rows.FileRow():
                if row.body is None and row.node in self.files:
                    row.body = self.files[row.node].body
                self.files[row.node] = row
            case rows.FileClosed():
                self.files.pop(row.node, None)
            case rows.HandleRow():
                self.handles[row.node >> TREE_BITS, row.number] = row
            case rows.HandleClosed():
                self.handles.pop((row.node >> TREE_BITS, row.number), None)
            case rows.ListingRow():
                first = self.listings.setdefault((row.node >> TREE_BITS, row.number), row)
                first.names[row.start :] = row.names
            case rows.ListingClosed():
                self.listings.pop((row.node >> TREE_BITS, row.number), None)
            case rows.SnapshotsRow():
                self.snapshots = row
            case rows.TreeRow():
                self.trees[row.number] = row
            case rows.Risks():
                self.risks = row
            case rows.Start():
                self.start = row


def new_file() -> int:
    """Return the descriptor of an empty file in memory."""
    return memfd_create("nokv-ledger")


class Ledger:
    """Reads and writes two files. Only one process writes at a time."""

    def __init__(self, files: Sequence[int]) -> None:
        self.files: Final = tuple(files)
        self._number = 0
        self._present = 0
        self._memory: mmap.mmap | None = None
        """The current file. A system call for each frame would cost twice as much."""

    def append(self, changed: list[Row]) -> bool:
        """Add rows, all or none. Return False if that needs a checkpoint."""
        memory, data = self._memory, _encode(changed)
        if memory is None or memory.tell() + _FRAME.size + len(data) > len(memory):
            return False
        _write(memory, data)
        return True

    def checkpoint(self, everything: list[Row]) -> None:
        """Replace all rows. The first two are `Start` and `Risks`."""
        data, before = _encode(everything), self.files[self._present]
        self._present, self._number = 1 - self._present, self._number + 1
        fd, size = self.files[self._present], GROWTH * len(data) + SLACK_BYTES
        os.ftruncate(fd, 0)
        os.pwrite(fd, _HEAD.pack(VERSION, self._number), 0)
        os.ftruncate(fd, size)
        self._memory = mmap.mmap(fd, size)
        self._memory.seek(_HEAD.size)
        _write(self._memory, data)
        os.ftruncate(before, 0)

    def read(self) -> Tables:
        """Return what the ledger has. Its writer may be alive, but the result is then outdated.

        Raises:
            ConfigError: this build cannot read it.
        """
        found: list[tuple[int, int, list[memoryview]]] = []
        for _ in range(3):  # a checkpoint can cross the reads of both files
            for index, fd in enumerate(self.files):
                data = memoryview(os.pread(fd, os.fstat(fd).st_size, 0))
                if len(data) < _HEAD.size:
                    continue
                version, number = _HEAD.unpack_from(data)
                if version != VERSION:
                    message = f"the mount's tables have version {version}, not {VERSION}"
                    raise ConfigError(message, hint="unmount it, and mount it again")
                if frames := list(_frames(data[_HEAD.size :])):
                    found.append((number, index, frames))
            if found:
                break
        self._number, self._present, frames = max(found, key=lambda one: one[0])
        decode = msgspec.msgpack.Decoder(list[Row]).decode
        start, risks, *first = decode(frames[0])
        assert isinstance(start, rows.Start)
        assert isinstance(risks, rows.Risks)
        tables = Tables(self._number, start, risks)
        for batch in (first, *map(decode, frames[1:])):
            for row in batch:
                tables.apply(row)
        return tables


def _write(memory: mmap.mmap, data: bytes) -> None:
    """Append a frame. It counts once its length has replaced the zeros."""
    start = memory.tell()
    memory.seek(start + _FRAME.size)
    memory.write(data)
    memory[start : start + _FRAME.size] = _FRAME.pack(len(data))


def _frames(data: memoryview) -> Iterator[memoryview]:
    """Yield the whole frames."""
    while len(data) >= _FRAME.size:
        end = _FRAME.size + _FRAME.unpack_from(data)[0]
        if not _FRAME.size < end <= len(data):
            return
        yield data[_FRAME.size : end]
        data = data[end:]
