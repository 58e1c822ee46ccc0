"""Answers the misses of nginx with whole objects from the bucket."""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections import Counter
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

from aiohttp import web

from nokv.concurrency.tasks import cancel_and_wait, retrieve_error
from nokv.errors import NokvError, ObjectCorrupt, ObjectMissing, ObjectUnreadable
from nokv.objects.interface import ObjectStore
from nokv.objects.retry import Outcomes
from nokv.objects.transfer.hedging import Hedging
from nokv.types.limits import BLOCK_BYTES

log = logging.getLogger("nokv.cache")

FILLS_MAX: Final = 128
PATIENCE_S: Final = 5.0
"""A request that has waited so long for the bucket gets status 425, before nginx gives it up."""
UNCLAIMED_S: Final = 2.0
"""How long a fetched object waits for the next request after that."""
OUTCOMES: Final = ("hit", "miss", "bypassed", "refused", "failed")


class Filler:
    """Fetches objects, as long as that pays.

    A shuffled dataset that exceeds the cache would cost a whole object for each sample. So beyond
    the cache's size, the filler fetches only as many bytes as clients ask for. It sends the other
    misses to the bucket, unless they want most of their object.

    `outcomes` are those of the store's attempts.
    """

    def __init__(
        self, store: ObjectStore, outcomes: Outcomes, folder: Path, size_bytes: int
    ) -> None:
        self.requests: Final = Counter(dict.fromkeys(OUTCOMES, 0))
        self.hit_bytes = self.fills = self.filled_bytes = 0
        self._store = store
        self._outcomes = outcomes
        self._folder = folder
        self._size_bytes = self._credit_bytes = size_bytes
        self._slots = asyncio.Semaphore(FILLS_MAX)
        self._fills: dict[str, asyncio.Task[bytes]] = {}
        """By object. Each has a slot, and outlives a request that it keeps waiting too long."""
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._hedging = Hedging()

    async def close(self) -> None:
        """Cancel the fills."""
        await cancel_and_wait(*self._fills.values())

    def count(self, line: bytes) -> None:
        """Count a line of nginx's access log."""
        match line.split():
            case [b"206" | b"303" as status, source, length]:
                self._credit_bytes = min(self._size_bytes, self._credit_bytes + int(length))
                outcome = "hit" if source == b"HIT" else "miss" if status == b"206" else "bypassed"
                self.requests[outcome] += 1
                if outcome == "hit":
                    self.hit_bytes += int(length)
            case [status, *_] if status != b"425":
                self.requests["refused" if status == b"403" else "failed"] += 1

    async def answer(self, request: web.BaseRequest) -> web.Response:
        """Return an object with its length. Without that, nginx would ignore the client's range."""
        name = request.path[1:]
        is_admitted = name in self._fills or "1" in map(
            request.headers.get, ("x-admit", "x-refill")
        )
        has_room = shutil.disk_usage(self._folder).free > 2 * BLOCK_BYTES
        if not (has_room and (is_admitted or self._credit_bytes > 0)):
            return web.Response(status=HTTPStatus.SEE_OTHER)
        try:
            async with asyncio.timeout(PATIENCE_S):
                fill = self._fills.get(name) or await self._begin(name)
                await asyncio.wait([fill])
        except TimeoutError:
            reason = self._outcomes.error or "the bucket is slow"
            return web.Response(status=HTTPStatus.TOO_EARLY, text=reason)
        self._forget(name, fill)
        try:
            return web.Response(body=fill.result())
        except ObjectMissing, ObjectCorrupt, ObjectUnreadable:
            return web.Response(status=HTTPStatus.NOT_FOUND)
        except NokvError as error:
            log.warning("%s", error)
            return web.Response(status=HTTPStatus.BAD_GATEWAY, text=error.message)

    async def _begin(self, name: str) -> asyncio.Task[bytes]:
        await self._slots.acquire()
        if name in self._fills:
            self._slots.release()
        else:
            self._fills[name] = asyncio.create_task(self._fetch(name))
            self._fills[name].add_done_callback(partial(self._ended, name))
        return self._fills[name]

    def _ended(self, name: str, fill: asyncio.Task[bytes]) -> None:
        retrieve_error(fill)
        self._timers[name] = fill.get_loop().call_later(UNCLAIMED_S, self._forget, name, fill)

    def _forget(self, name: str, fill: asyncio.Task[bytes]) -> None:
        if self._fills.get(name) is fill:
            del self._fills[name]
            self._timers.pop(name).cancel()  # or it would keep the bytes in memory
            self._slots.release()

    async def _fetch(self, name: str) -> bytes:
        data = await self._hedging.run(partial(self._store.get, name), BLOCK_BYTES)
        self.fills += 1
        self.filled_bytes += len(data)
        self._credit_bytes = max(-FILLS_MAX * BLOCK_BYTES, self._credit_bytes - len(data))
        return bytes(data)
