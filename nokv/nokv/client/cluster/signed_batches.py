"""Asks a signer for the URLs of all waiting reads in one request. No read waits for later ones."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from itertools import accumulate, islice
from typing import Final

from nokv.concurrency.tasks import retrieve_error, shielded
from nokv.errors import NokvError
from nokv.types.limits import SIGNED_READS_MAX, TICKETS_MAX
from nokv.wire.codec import expect
from nokv.wire.rpc import GetForeign, GetObject, ObjectReply, ResponseBody, SignedReads, SignReads

FRESH_S: Final = 5.0
"""An older URL is not used. This is half of the shortest life that a signer gives one."""

_Read = GetObject | GetForeign
_Batch = asyncio.Task[tuple[float, dict[_Read, ObjectReply | None]]]
"""Returns the time of the answer, and the URLs."""


class Batches:
    """The reads of one store that have no URL yet. `call` sends a request to the signer."""

    def __init__(self, call: Callable[[SignReads], Awaitable[ResponseBody]]) -> None:
        self._call = call
        self._waiting: dict[_Read, None] = {}
        self._asked: dict[_Read, _Batch] = {}
        self._running: set[_Batch] = set()

    @contextmanager
    def announce(self, read: _Read) -> Iterator[None]:
        """Let a read join the next batch, until the end of the block."""
        self._waiting[read] = None
        try:
            yield
        finally:
            self._waiting.pop(read, None)
            self._asked.pop(read, None)

    async def take(self, read: _Read) -> ObjectReply | None:
        """Return the URL of a read, or raise the error of its batch. None: send it by itself."""
        if read in self._waiting:
            del self._waiting[read]
            if self._waiting and read not in self._asked:
                self._send([read, *islice(self._waiting, SIGNED_READS_MAX - 1)])
        if (batch := self._asked.get(read)) is None:
            return None
        try:
            answered_s, addresses = await shielded(batch)
        except NokvError:
            if self._asked.pop(read, None):  # its retry joins a new batch
                self._waiting[read] = None
            raise
        return addresses[read] if time.monotonic() - answered_s < FRESH_S else None

    def _send(self, reads: list[_Read]) -> None:
        async def ask() -> tuple[float, dict[_Read, ObjectReply | None]]:
            reply = expect(await self._call(SignReads(tuple(reads))), SignedReads)
            return time.monotonic(), dict(zip(reads, reply.addresses, strict=True))

        tickets = accumulate(len(one.tickets) if isinstance(one, GetObject) else 0 for one in reads)
        del reads[max(1, sum(count <= TICKETS_MAX for count in tickets)) :]
        self._running.add(batch := asyncio.create_task(ask()))
        batch.add_done_callback(self._running.discard)
        batch.add_done_callback(retrieve_error)
        for one in reads:
            self._waiting.pop(one, None)
            self._asked[one] = batch

    async def close(self) -> None:
        """Cancel the open requests."""
        for batch in self._running:
            batch.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
