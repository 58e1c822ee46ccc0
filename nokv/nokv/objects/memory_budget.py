"""A limit on the memory that all transfers in flight use together."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class ByteBudget:
    """A counting semaphore over bytes, in first-come, first-served order.

    The order prevents small requests from starving a large one. Uploads and reads need separate
    budgets: an upload keeps its share while it waits for its source, and the source may be a read.
    """

    def __init__(self, limit_bytes: int) -> None:
        assert limit_bytes > 0
        self.limit_bytes = limit_bytes
        self.held_bytes = 0
        """Bytes in use. They exceed `limit_bytes` only after `resize`."""
        self.peak_bytes = 0
        """Highest value of `held_bytes` so far."""
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    async def acquire(self, n_bytes: int) -> None:
        """Wait until `n_bytes` are free, then take them. `n_bytes` is at most `limit_bytes`."""
        assert 0 <= n_bytes <= self.limit_bytes, f"{n_bytes} of {self.limit_bytes} bytes"
        if not self._waiting and self.held_bytes + n_bytes <= self.limit_bytes:
            self._take(n_bytes)
            return
        granted = asyncio.get_running_loop().create_future()
        self._waiting.append((n_bytes, granted))
        try:
            await granted
        except asyncio.CancelledError:
            if granted.done() and not granted.cancelled():
                self.release(n_bytes)  # granted and cancelled in the same loop iteration
            else:
                self._waiting.remove((n_bytes, granted))
                self._grant()
            raise

    def release(self, n_bytes: int) -> None:
        """Return `n_bytes` to the budget."""
        assert 0 <= n_bytes <= self.held_bytes
        self.held_bytes -= n_bytes
        self._grant()

    def resize(self, limit_bytes: int) -> None:
        """Change the limit. Bytes that are in use remain so, even above the limit."""
        assert limit_bytes > 0
        self.limit_bytes = limit_bytes
        self._grant()

    @asynccontextmanager
    async def hold(self, n_bytes: int) -> AsyncIterator[None]:
        """Take `n_bytes` for the duration of a block."""
        await self.acquire(n_bytes)
        try:
            yield
        finally:
            self.release(n_bytes)

    def _take(self, n_bytes: int) -> None:
        self.held_bytes += n_bytes
        assert self.held_bytes <= self.limit_bytes
        self.peak_bytes = max(self.peak_bytes, self.held_bytes)

    def _grant(self) -> None:
        while self._waiting:
            n_bytes, granted = self._waiting[0]
            if granted.cancelled():
                return  # its waiter runs next, removes itself and calls this again
            if self.held_bytes + n_bytes > self.limit_bytes:
                return
            self._waiting.popleft()
            self._take(n_bytes)
            granted.set_result(None)
