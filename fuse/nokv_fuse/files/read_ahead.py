"""Reads the published bytes of an open file, and what programs will probably read next.

The kernel reads for all programs together, also after page faults. So the place in the file counts,
not the handle: a request that begins where an earlier one ended continues its run. The longer the
run, the more is read ahead.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import Final, Protocol

from nokv.concurrency.tasks import shielded
from nokv.errors import Stale
from nokv.objects.interface import Data
from nokv.types.limits import BLOCK_BYTES, SUM_BYTES
from nokv_fuse.cluster import ignore_error
from nokv_fuse.files.memory import Block, Memory
from nokv_fuse.values import READ_AHEAD_BYTES

WHOLE_BYTES: Final = 2 * SUM_BYTES
"""A file up to this size is fetched to its end, because a second request would take longer."""

LIBRARY_BYTES: Final = 8 * BLOCK_BYTES
"""So is a program or shared library up to this size: its page faults would wait one by one."""

TWIN_S: Final = 0.001
"""How long the first request of a page fault waits for the second."""

RUNS: Final = 64
"""How many runs a file remembers."""

SCATTERED_RUNS: Final = 4
"""A file is read at random after so many short runs in a row."""

PIECE_BYTES: Final = 2 * SUM_BYTES
"""The GETs of a random read. Smaller ones would cost more processor time than they save."""

WIDENED_MEMORIES: Final = 4
"""Page faults get wider windows in a file of up to so many times the memory. In a larger one, the
bytes would be dropped before a later fault could use them."""

GIVEN: Final = 1 << 16
"""The most sub-blocks that a file tracks as cached by the kernel: 16 GiB."""


class Body(Protocol):
    """The part of `OpenBody` that a reader uses."""

    @property
    def size(self) -> int:
        """The size in bytes."""

    @property
    def is_inline(self) -> bool:
        """Whether the map contains all bytes."""

    def inline(self, offset: int, length: int) -> Data:
        """Return a range of such a body."""

    async def view(self, offset: int, length: int) -> Data:
        """Return a range of bytes."""

    def close(self) -> None:
        """Release the body."""


class BodyReader[B: Body]:
    """The bytes of one generation of a file.

    Args:
        body: the file, closed by `close`.
        memory: for blocks that were read and not used yet.
    """

    def __init__(self, body: B, memory: Memory) -> None:
        self.body: Final = body
        self._memory = memory
        self._blocks: dict[int, Block] = {}
        """By the index of each sub-block."""
        self._runs: dict[int, int] = {}
        """The length of each run by its end."""
        self._given: set[int] = set()
        """The sub-blocks that the kernel has. They are not read ahead again."""
        self._closed = False

    @property
    def has_blocks(self) -> bool:
        """Whether fetched bytes wait for a `read`."""
        return bool(self._blocks)

    def close(self) -> None:
        """Drop what was read ahead, and close the body. Reads in progress may raise Stale."""
        self._closed = True
        for block in set(self._blocks.values()):
            self._memory.drop(block)
        self.body.close()

    async def read(self, offset: int, length: int) -> Data:
        """Return a range of bytes, which ends at the end of the file. Raises as `OpenBody.read`."""
        end = min(offset + length, self.body.size)
        if offset >= end:
            return b""
        if self.body.is_inline:
            return self.body.inline(offset, end - offset)
        run = self._runs.pop(offset, 0)
        self._runs[end] = run + end - offset
        if len(self._runs) > RUNS:
            del self._runs[next(iter(self._runs))]
        if self._runs[end] > READ_AHEAD_BYTES:  # more than the window of one page fault
            self._join_next(end)
        if offset // SUM_BYTES in self._given or len(self._given) > GIVEN:
            self._given.clear()  # the kernel has dropped pages
        precedes_fault = False
        if self._is_scattered() and self._memory.is_line_idle:
            precedes_fault = not run and await self._precedes_fault(offset, end)
            if not precedes_fault:
                self._begin_pieces(offset, end)
        elif run and not self._may_be_fault(offset, run):
            self._go_ahead(offset, end + 2 * self._runs[end])
        self._begin_all(offset, self.body.size if self.body.size <= WHOLE_BYTES else end)
        part = await self._part(offset, end)
        if precedes_fault:
            self._widen(offset)
        is_library = (
            not offset and bytes(part[:4]) == b"\x7fELF" and self.body.size <= LIBRARY_BYTES
        )
        if is_library and not self._closed:
            self._begin_all(end, self._memory.run_bytes)
        return part if offset + len(part) == end else await self._complete(part, offset, end)

    async def _complete(self, part: memoryview, offset: int, end: int) -> Data:
        """Return [offset, end), which begins with `part`."""
        out = bytearray(part)
        while offset + len(out) < end:
            out += await self._part(offset + len(out), end)
        return out

    def _is_scattered(self) -> bool:
        """Return whether the latest runs are all short. Two windows may touch by chance."""
        if len(self._runs) < SCATTERED_RUNS:
            return False
        return max(islice(reversed(self._runs.values()), SCATTERED_RUNS)) < 2 * READ_AHEAD_BYTES

    async def _precedes_fault(self, offset: int, end: int) -> bool:
        """Return whether a request is the first half of a window, and let the second go first."""
        if end - offset != READ_AHEAD_BYTES // 2 or offset // SUM_BYTES in self._blocks:
            return False
        await asyncio.sleep(TWIN_S)
        return end not in self._runs

    def _begin_pieces(self, offset: int, end: int) -> None:
        """Begin to fetch [offset, end) in parallel pieces, because each GET has a limited rate."""
        for start in range(offset - offset % SUM_BYTES, end, PIECE_BYTES):
            self._begin_all(start, min(start + PIECE_BYTES, end))

    def _widen(self, offset: int) -> None:
        """Begin to fetch bytes before a window. A fault behind it would still lack its own half."""
        if not self._closed and self.body.size <= WIDENED_MEMORIES * self._memory.limit_bytes:
            self._begin_all(offset - min(READ_AHEAD_BYTES // 2, offset % BLOCK_BYTES), offset)

    def _join_next(self, end: int) -> None:
        """Continue a run behind an earlier one that it has reached, which the kernel will skip.

        A model's tensors are read like this: `layer.2` lies between `layer.19` and `layer.20`. And
        on some processors, `memcpy` touches the end of a tensor before the rest.
        """
        reached = {end}
        for later, length in sorted(self._runs.items()):
            if (start := later - length) in reached:
                self._runs[later] += self._runs[start]
                reached.add(later)

    def _may_be_fault(self, offset: int, run: int) -> bool:
        """Return whether a run may consist of the requests around one page fault.

        Those arrive together, and the first one usually covers half of the kernel's window.
        """
        if run >= min(READ_AHEAD_BYTES, offset):
            return False
        first = self._blocks.get((offset - run) // SUM_BYTES)
        return run == READ_AHEAD_BYTES // 2 or (first is not None and first.readers > 0)

    async def _part(self, offset: int, end: int) -> memoryview:
        """Return bytes from `offset` on, up to `end` or the end of a block."""
        memory = self._memory
        while (block := self._blocks.get(offset // SUM_BYTES)) is None:
            if self._begin(offset, end, ahead=False) is None:
                await memory.progress()
        memory.use(block)
        n_bytes = 0
        try:
            data = await shielded(block.data)
            n_bytes = min(end, block.end) - offset
        except Exception:
            memory.drop(block)  # the next request tries again
            raise
        finally:
            memory.used(block, n_bytes)
        end = offset + n_bytes
        last = -(-end // SUM_BYTES) if end == self.body.size else end // SUM_BYTES
        self._given.update(range(-(-offset // SUM_BYTES), last))
        if block.left_bytes <= 0:  # by requests that may be smaller than a sub-block
            self._given.update(block.indices)
        return memoryview(data)[offset - block.start :][:n_bytes]

    def _go_ahead(self, offset: int, end: int) -> None:
        """Begin to fetch [offset, end) as far as there is free memory."""
        end = min(end, offset + self._memory.run_bytes)
        if end - offset > BLOCK_BYTES:
            end -= end % BLOCK_BYTES  # whole objects are cheaper than parts
        self._begin_all(offset, end)

    def _begin_all(self, offset: int, end: int) -> None:
        """Begin to fetch all missing parts of [offset, end) at once, if they fit."""
        while offset < min(end, self.body.size):
            if offset // SUM_BYTES in self._given:
                offset += SUM_BYTES - offset % SUM_BYTES
                continue
            block = self._blocks.get(offset // SUM_BYTES) or self._begin(offset, end, ahead=True)
            if block is None:
                return
            offset = block.end

    def _begin(self, offset: int, end: int, *, ahead: bool) -> Block | None:
        """Begin to fetch the sub-blocks of [offset, end), up to the end of a block of the file.

        Return None if there is no memory for them.
        """
        if self._closed:
            message = "the file was closed, or has a newer generation"
            raise Stale(message)
        start = offset - offset % SUM_BYTES
        end = min(end + -end % SUM_BYTES, start - start % BLOCK_BYTES + BLOCK_BYTES, self.body.size)
        for index in range(start // SUM_BYTES + 1, -(-end // SUM_BYTES)):
            if index in self._blocks or index in self._given:
                end = index * SUM_BYTES
                break
        if not self._memory.can_read(end - start, ahead=ahead):
            return None
        data = asyncio.get_running_loop().create_task(self.body.view(start, end - start))
        data.add_done_callback(ignore_error)
        block = Block(self._blocks, start, end, data)
        self._memory.add(block)
        return block
