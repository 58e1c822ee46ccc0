"""Bytes at positions of a file, with holes between them: in memory, or in a local file."""

from __future__ import annotations

import os
import tempfile
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from io import FileIO
from typing import Protocol

from nokv.objects.interface import Data
from nokv.types.limits import BLOCK_BYTES


class Ranges(Protocol):
    """Bytes at positions of a file."""

    @property
    def memory_bytes(self) -> int:
        """Bytes of memory in use."""
        ...

    def __len__(self) -> int:
        """Return the number of separate ranges."""
        ...

    def write(self, offset: int, data: Data) -> None:
        """Store bytes over earlier ones."""
        ...

    def cut(self, size: int) -> None:
        """Discard the bytes from `size` on."""
        ...

    def copy_to(self, out: bytearray, offset: int) -> None:
        """Copy what is stored from `offset` on to its place in `out`."""
        ...

    def cover(self, offset: int, length: int) -> bool:
        """Return whether ranges contain all these bytes."""
        ...

    def bytes_from(self, offset: int) -> int:
        """Return how many bytes are stored from `offset` on."""
        ...

    def spans(self, offset: int, length: int) -> list[tuple[int, int]]:
        """Return start and end of each range that has some of these bytes."""
        ...


class MemoryRanges:
    """Ranges in memory. Each lies in one block of the file, so an upload needs no copy."""

    def __init__(self) -> None:
        self.memory_bytes = 0
        self._starts: list[int] = []
        self._parts: list[bytearray] = []
        """The bytes of each range. Ranges ascend and are disjoint."""

    def __len__(self) -> int:
        """Return the number of separate ranges."""
        return len(self._starts)

    def __iter__(self) -> Iterator[tuple[int, memoryview]]:
        """Yield each range as (offset, bytes). Do not change the ranges while a view exists."""
        for start, part in zip(self._starts, self._parts, strict=True):
            yield start, memoryview(part)

    def spans(self, offset: int, length: int) -> list[tuple[int, int]]:
        """Return start and end of each range that has some of these bytes."""
        starts, parts = self._starts, self._parts
        near = range(max(0, bisect_right(starts, offset) - 1), bisect_left(starts, offset + length))
        found = ((starts[at], starts[at] + len(parts[at])) for at in near)
        return [one for one in found if one[1] > offset]

    def write(self, offset: int, data: Data) -> None:
        """Copy bytes over earlier ones."""
        rest = memoryview(data)
        while rest:
            room = BLOCK_BYTES - offset % BLOCK_BYTES
            self._write_in_block(offset, rest[:room])
            offset, rest = offset + room, rest[room:]

    def _write_in_block(self, offset: int, data: memoryview) -> None:
        starts, parts = self._starts, self._parts
        end = offset + len(data)
        at = bisect_right(starts, offset) - 1
        before_end = starts[at] + len(parts[at]) if at >= 0 else -1
        if offset < before_end or (offset == before_end and offset % BLOCK_BYTES):
            self.memory_bytes -= len(parts[at])
            if offset == before_end:
                parts[at] += data  # an assignment to a slice would copy twice
            else:
                parts[at][offset - starts[at] : end - starts[at]] = data
        else:
            at += 1
            starts.insert(at, offset)
            parts.insert(at, bytearray(data))
        self.memory_bytes += len(parts[at])
        at += 1
        while at < len(starts) and starts[at] < end:
            covered = min(end - starts[at], len(parts[at]))
            self.memory_bytes -= covered
            if covered < len(parts[at]):
                del parts[at][:covered]
                starts[at] = end
            else:
                del starts[at], parts[at]

    def cut(self, size: int) -> None:
        """Discard the bytes from `size` on."""
        while self._starts and self._starts[-1] >= size:
            self._starts.pop()
            self.memory_bytes -= len(self._parts.pop())
        if self._starts and (kept := size - self._starts[-1]) < len(self._parts[-1]):
            self.memory_bytes -= len(self._parts[-1]) - kept
            self._parts[-1] = self._parts[-1][:kept]  # a cancelled upload may still have a view

    def copy_to(self, out: bytearray, offset: int) -> None:
        """Copy what is stored from `offset` on to its place in `out`."""
        end = offset + len(out)
        for at in range(max(0, bisect_right(self._starts, offset) - 1), len(self._starts)):
            start, part = self._starts[at], self._parts[at]
            first, last = max(start, offset), min(start + len(part), end)
            if start >= end:
                break
            if first < last:
                out[first - offset : last - offset] = part[first - start : last - start]

    def cover(self, offset: int, length: int) -> bool:
        """Return whether ranges contain all these bytes."""
        end = offset + length
        for at in range(max(0, bisect_right(self._starts, offset) - 1), len(self._starts)):
            if self._starts[at] > offset:
                break
            offset = max(offset, self._starts[at] + len(self._parts[at]))
            if offset >= end:
                return True
        return False

    def bytes_from(self, offset: int) -> int:
        """Return how many bytes are stored from `offset` on."""
        ranges = zip(self._starts, map(len, self._parts), strict=True)
        return sum(max(0, start + length - max(start, offset)) for start, length in ranges)


class DiskRanges:
    """Ranges in a local file without a name. Methods raise OSError if its disk is full."""

    memory_bytes = 0

    def __init__(self) -> None:
        self._file: FileIO | None = None
        self._starts: list[int] = []
        self._ends: list[int] = []

    def __len__(self) -> int:
        """Return the number of separate ranges."""
        return len(self._starts)

    def write(self, offset: int, data: Data) -> None:
        """Store bytes over earlier ones."""
        if self._file is None:
            self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - until `close`
        end, rest = offset + len(data), memoryview(data)
        while rest:
            rest = rest[os.pwrite(self._file.fileno(), rest, end - len(rest)) :]
        first, last = bisect_left(self._ends, offset), bisect_right(self._starts, end)
        if first < last:
            offset, end = min(offset, self._starts[first]), max(end, self._ends[last - 1])
        self._starts[first:last], self._ends[first:last] = [offset], [end]

    def cut(self, size: int) -> None:
        """Discard the bytes from `size` on."""
        kept = bisect_left(self._starts, size)
        del self._starts[kept:], self._ends[kept:]
        if kept:
            self._ends[-1] = min(self._ends[-1], size)
        if self._file is not None:
            self._file.truncate(self._ends[-1] if kept else 0)

    def copy_to(self, out: bytearray, offset: int) -> None:
        """Copy what is stored from `offset` on to its place in `out`."""
        if self._file is None:
            return
        end = offset + len(out)
        for at in range(bisect_right(self._ends, offset), bisect_left(self._starts, end)):
            first, last = max(self._starts[at], offset), min(self._ends[at], end)
            view = memoryview(out)[first - offset : last - offset]
            while view:
                view = view[os.preadv(self._file.fileno(), [view], last - len(view)) :]

    def cover(self, offset: int, length: int) -> bool:
        """Return whether one range contains all these bytes."""
        at = bisect_right(self._starts, offset) - 1
        return at >= 0 and offset + length <= self._ends[at]

    def bytes_from(self, offset: int) -> int:
        """Return how many bytes are stored from `offset` on."""
        ranges = zip(self._starts, self._ends, strict=True)
        return sum(max(0, end - max(start, offset)) for start, end in ranges)

    def close(self) -> None:
        """Delete the local file."""
        if self._file is not None:
            self._file.close()

    def spans(self, offset: int, length: int) -> list[tuple[int, int]]:
        """Return start and end of each range that has some of these bytes."""
        first, last = bisect_right(self._ends, offset), bisect_left(self._starts, offset + length)
        return list(zip(self._starts[first:last], self._ends[first:last], strict=True))
