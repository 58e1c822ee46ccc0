"""Upload numbers of a session. They are leased in blocks and identify uploads in flight."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from nokv.types.results import Leased

BLOCK_MIN: Final = 16
BLOCK_MAX: Final = 1024
"""Numbers per lease. The size doubles each time a block is used up."""
LEASE_TIMEOUT_S: Final = 30.0


class UploadNumbers:
    """Hands out the upload numbers of one session.

    A number is in flight from `take` until `settled`. That is when its publish was answered, or, if
    none was sent, when all its puts have ended.

    Args:
        lease: leases that many numbers from the cluster, with a timeout. It must pass them to
            `leased` before it returns, even if it is cancelled meanwhile.
    """

    def __init__(self, lease: Callable[[int, float], Awaitable[None]]) -> None:
        self._lease = lease
        self._next = 0
        """The next unused number; 0 before the first lease."""
        self._end = 0
        """One past the last leased number; never below `_next`."""
        self._block = BLOCK_MIN
        self._in_flight: set[int] = set()
        self._leasing = asyncio.Lock()

    @property
    def in_flight(self) -> int:
        """The count of numbers in flight."""
        return len(self._in_flight)

    @property
    def watermark(self) -> int:
        """The smallest number in flight, or the next unused one; 0 before the first lease."""
        return min(self._in_flight, default=self._next)

    async def take(self, timeout_s: float = LEASE_TIMEOUT_S) -> int:
        """Return a new number, which is now in flight.

        Raises:
            NokvError: the errors of the lease command.
        """
        if self._next == self._end:
            await self.fill(timeout_s)
        number = self._next
        self._next += 1
        self._in_flight.add(number)
        return number

    async def fill(self, timeout_s: float) -> None:
        """Lease numbers, unless some are left. Raises the errors of the lease command."""
        async with self._leasing:
            while self._next == self._end:
                await self._lease(self._block, timeout_s)

    def leased(self, block: Leased) -> None:
        """Add a leased block.

        Every block must arrive here, or the watermark would stop below it.
        """
        assert block.count > 0
        if block.first < self._end:
            return  # older than the current block, so its numbers were never used
        if block.first != self._end:
            self._next = block.first
        self._end = block.first + block.count
        self._block = min(BLOCK_MAX, self._block * 2)

    def settled(self, number: int) -> None:
        """Record that a number is no longer in flight."""
        self._in_flight.remove(number)
