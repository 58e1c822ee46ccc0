"""The memory that all open files share: for unpublished bytes, and for blocks of published ones.

Prefetched files make room for both. Then blocks make room for each other and for writes, least
recently used first. Writes wait when they fill their part, or when programs wait for all blocks
that are left.
"""

from __future__ import annotations

import asyncio
import ctypes
from contextlib import suppress
from typing import Final

from nokv.concurrency.unused_memory import share_heap
from nokv.objects.cache.prefetched import Prefetched
from nokv.objects.interface import Data
from nokv.objects.transfer.hedging import Hedging
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, SUM_BYTES
from nokv_fuse.files.page_copies import PageCopies
from nokv_fuse.metadata.directory_cache import DirectoryCache

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
"""Parameters of mallopt(3)."""

KEPT_BYTES: Final = 2 * CHUNK_BYTES
"""Free memory that the process keeps, because new memory from the kernel costs much time. A large
file needs so much while one chunk is stored and the next one is written."""

READ_SHARE: Final = 4
"""Writes leave 1 / READ_SHARE of the memory to reads, so that reads never wait for a publish."""

RUN_BYTES_MIN: Final = 16 * BLOCK_BYTES

LINE_BYTES_PER_S: Final = 1e9
"""The rate that one reader should reach, however long a request takes."""

DISTANT_S: Final = 0.01
"""A store is distant if no recent GET was faster."""

IDLE_READS: Final = 4
"""With more waiting reads, the line is busy, and further GETs would only cost processor time."""


def reuse_blocks() -> None:
    """Let all threads of this process use the memory of earlier blocks for new ones."""
    libc = ctypes.CDLL(None)
    with suppress(AttributeError):  # musl has no such parameters
        libc.mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
        libc.mallopt(M_MMAP_THRESHOLD, 4 * BLOCK_BYTES)
    share_heap()


class Block:
    """Bytes [start, end) of a body, which a task fetches."""

    def __init__(
        self, places: dict[int, Block], start: int, end: int, data: asyncio.Task[Data]
    ) -> None:
        self.places: Final = places
        """The blocks of the same body, by the index of each sub-block in them."""
        self.start: Final = start
        self.end: Final = end
        self.data: Final = data
        self.length: Final = end - start
        self.left_bytes = self.length
        """The bytes that no program has read yet. The kernel caches the others."""
        self.is_ahead = True
        """Whether no program has asked for it yet."""
        self.readers = 0
        """Requests that wait for it."""

    @property
    def indices(self) -> range:
        """The sub-blocks."""
        return range(self.start // SUM_BYTES, -(-self.end // SUM_BYTES))


class Memory:
    """A limit for bytes, and the blocks in order of use.

    Args:
        limit_bytes: for everything together.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.written_bytes = 0
        """Unpublished bytes."""
        self.block_bytes = 0
        self.ahead_bytes = 0
        """Blocks that no program has asked for yet."""
        self.metadata = DirectoryCache(0)
        """The cached directories. Blocks use the remaining memory."""
        self.copies: Final = PageCopies()
        """Bases of mapped pages. They give way to writes, and leave some room for blocks."""
        self._blocks: dict[Block, None] = {}
        self._readers = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._prefetched = Prefetched(self)
        self._hedging = Hedging()

    def share(self, prefetched: Prefetched, hedging: Hedging) -> None:
        """Count the files that a client prefetches, and follow the delay that it measures."""
        prefetched.lender, self._prefetched, self._hedging = self, prefetched, hedging

    @property
    def spare_bytes(self) -> int:
        """The most that prefetched files may use: half of the memory, if it is free."""
        return min(self.limit_bytes // 2, self.free_bytes)

    def lend(self, n_bytes: int) -> None:
        """Make room for so many bytes of prefetched files."""
        self._drop_blocks(self.limit_bytes - self.metadata.n_bytes - self.written_bytes - n_bytes)

    @property
    def run_bytes(self) -> int:
        """The most that is read ahead for one run of a file."""
        in_flight_bytes = int(self._hedging.fastest_s(BLOCK_BYTES) * LINE_BYTES_PER_S)
        return min(max(RUN_BYTES_MIN, in_flight_bytes), self.free_bytes // 2)

    def resize(self, n_bytes: int) -> None:
        """Add to the limit. A negative number sets memory aside for another process."""
        self.limit_bytes += n_bytes
        self._make_room(0)

    @property
    def is_line_idle(self) -> bool:
        """Whether few reads wait for a distant store, so that only their delay matters."""
        return self._readers <= IDLE_READS and self._hedging.fastest_s(SUM_BYTES) >= DISTANT_S

    def progress(self) -> asyncio.Future[None]:
        """Return a future for the next start or end of a publish, or release of a block or lock."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        return waiter

    def progressed(self) -> None:
        """Resolve the futures of `progress`."""
        waiting, self._waiting = self._waiting, []
        for one in waiting:
            if not one.done():
                one.set_result(None)

    @property
    def free_bytes(self) -> int:
        """The memory that is free for read-ahead."""
        return self.limit_bytes - self.metadata.n_bytes - self.written_bytes - self.ahead_bytes

    def can_write(self, n_bytes: int) -> bool:
        """Return whether there is room for so many written bytes. Blocks give way to them.

        A single write may exceed the limit.
        """
        most = self.limit_bytes - self.limit_bytes // READ_SHARE
        if self.written_bytes and self.written_bytes + n_bytes > most:
            return False
        return self._make_room(n_bytes) or not (self.written_bytes or self._blocks)

    def can_read(self, n_bytes: int, *, ahead: bool) -> bool:
        """Return whether there is room for a new block. Others give way to it.

        A single one that a program waits for may exceed the limit.
        """
        return self._make_room(n_bytes) or not (ahead or self._blocks)

    def _make_room(self, n_bytes: int) -> bool:
        most = self.limit_bytes - self.metadata.n_bytes - self.written_bytes - n_bytes
        if self.copies.n_bytes:
            self.copies.shrink(most - self.limit_bytes // READ_SHARE // 2)
            most -= self.copies.n_bytes
        self._prefetched.shrink(most - self.block_bytes)
        self._drop_blocks(most)
        return self.block_bytes <= most

    def _drop_blocks(self, most: int) -> None:
        if self.block_bytes > most:
            for block in list(self._blocks):
                if not block.readers:
                    self.drop(block)
                    if self.block_bytes <= most:
                        break

    def add(self, block: Block) -> None:
        """Keep a block until programs have read all of it, or its memory is needed."""
        self._blocks[block] = None
        self.block_bytes += block.length
        self.ahead_bytes += block.length
        block.places.update(dict.fromkeys(block.indices, block))

    def use(self, block: Block) -> None:
        """Keep a block in memory until `used`."""
        block.readers += 1
        self._readers += 1
        if block in self._blocks:
            self._blocks[block] = self._blocks.pop(block)
            self._end_read_ahead(block)

    def used(self, block: Block, n_bytes: int) -> None:
        """Note that a request has got so many bytes of a block."""
        block.readers -= 1
        self._readers -= 1
        block.left_bytes -= n_bytes
        if block.left_bytes <= 0 and not block.readers:
            self.drop(block)
        if self._waiting:
            self.progressed()

    def drop(self, block: Block) -> None:
        """Forget a block. Requests that wait for it get their bytes all the same."""
        if block not in self._blocks:
            return
        del self._blocks[block]
        self._end_read_ahead(block)
        self.block_bytes -= block.length
        for index in block.indices:
            del block.places[index]
        if not block.readers:
            block.data.cancel()

    def _end_read_ahead(self, block: Block) -> None:
        """Stop counting a block as read-ahead."""
        if block.is_ahead:
            block.is_ahead = False
            self.ahead_bytes -= block.length
