"""Read ahead: run reads before their results are wanted, within one memory limit."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from typing import NoReturn, TypeVar

T = TypeVar("T")


class ReadAhead:
    """The memory limit of all sequences of reads that share it.

    A sequence may hold as many bytes as all sequences together leave free, so the first one gets
    half. It may always run one read, so sequences never wait for each other.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.held_bytes = 0
        """Bytes that are being read, or that wait for their consumer."""

    async def run(
        self, reads: AsyncIterator[tuple[int, Callable[[], Awaitable[T]]]], count: int
    ) -> AsyncGenerator[T]:
        """Yield the results of `reads` in their order. Run up to `count` in advance.

        Each item has the size of the result in bytes. An error of a read, or of `reads` itself, is
        raised in its turn.
        """

        async def following() -> tuple[int, Callable[[], Awaitable[T]]] | None:
            try:
                return await anext(reads, None)
            except Exception as error:  # noqa: BLE001  raised below, after the results before it
                return 0, partial(_fail, error)

        running: deque[asyncio.Future[T]] = deque()
        sizes: deque[int] = deque()
        coming = await following()
        try:
            while running or coming is not None:
                while coming is not None and len(running) < count:
                    n_bytes, read = coming
                    if running and sum(sizes) + n_bytes > self.limit_bytes - self.held_bytes:
                        break
                    running.append(asyncio.ensure_future(read()))
                    sizes.append(n_bytes)
                    self.held_bytes += n_bytes
                    coming = await following()
                await running[0]
                self.held_bytes -= sizes.popleft()
                yield running.popleft().result()  # without a name, which would keep it in memory
        finally:
            self.held_bytes -= sum(sizes)
            for one in running:
                one.cancel()
            await asyncio.gather(*running, return_exceptions=True)


async def _fail(error: Exception) -> NoReturn:
    raise error
