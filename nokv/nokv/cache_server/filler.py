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

from nokv.errors import NokvError, ObjectCorrupt, ObjectMissing, ObjectUnreadable
from nokv.objects.interface import ObjectStore
from nokv.objects.transfer.hedging import Hedging
from nokv.types.limits import BLOCK_BYTES

log = logging.getLogger("nokv.cache")

FILLS_MAX: Final = 128
OUTCOMES: Final = ("hit", "miss", "bypassed", "refused", "failed")


class Filler:
    """Fetches objects, as long as that pays.

    A shuffled dataset that exceeds the cache would cost a whole object for each sample. So beyond
    the cache's size, the filler fetches only as many bytes as clients ask for. It sends the other
    misses to the bucket, unless they want most of their object.
    """

    def __init__(self, store: ObjectStore, folder: Path, size_bytes: int) -> None:
        self.requests: Final = Counter(dict.fromkeys(OUTCOMES, 0))
        self.hit_bytes = self.fills = self.filled_bytes = 0
        self._store = store
        self._folder = folder
        self._size_bytes = self._credit_bytes = size_bytes
        self._slots = asyncio.Semaphore(FILLS_MAX)
        self._hedging = Hedging()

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
        is_admitted = "1" in map(request.headers.get, ("x-admit", "x-refill"))
        has_room = shutil.disk_usage(self._folder).free > 2 * BLOCK_BYTES
        if not (has_room and (is_admitted or self._credit_bytes > 0)):
            return web.Response(status=HTTPStatus.SEE_OTHER)
        try:
            async with self._slots:
                get = partial(self._store.get, request.path[1:])
                data = await self._hedging.run(get, BLOCK_BYTES)
        except (ObjectMissing, ObjectCorrupt, ObjectUnreadable):
            return web.Response(status=HTTPStatus.NOT_FOUND)
        except NokvError as error:
            log.warning("%s", error)
            return web.Response(status=HTTPStatus.BAD_GATEWAY)
        self.fills += 1
        self.filled_bytes += len(data)
        self._credit_bytes = max(-FILLS_MAX * BLOCK_BYTES, self._credit_bytes - len(data))
        return web.Response(body=bytes(data))
