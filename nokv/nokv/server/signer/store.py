"""The volume's store as the signer uses it: what it may sign there, and how it carries the rest."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from nokv.errors import (
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreError,
    ObjectStoreUnavailable,
)
from nokv.objects.layout import PROBES_PREFIX, verify
from nokv.objects.local import LocalStore
from nokv.objects.memory import MemoryStore
from nokv.objects.port import Data
from nokv.objects.presign import Presigner, probe
from nokv.objects.retry import RetryingStore, RetryPolicy
from nokv.objects.s3 import S3Store
from nokv.objects.volume import await_volume
from nokv.types.limits import SUM_BYTES
from nokv.types.values import StoredObject

log = logging.getLogger("nokv.signer")

LIFE_S_MAX: Final = 300
LIFE_S_MIN: Final = 10
"""If addresses could not last this long, the node carries all bytes."""
LIVES_IN_GRACE: Final = 3
"""An address ends after a third of the grace. The rest is for clocks and for a PUT that began."""

CLAIM_S: Final = 10.0
"""How long the signer waits for the worker's mark in a new store."""
PROBE_S: Final = 4.0
"""How long a request of a probe is retried."""
PUTS_MAX: Final = 32
PUT_S: Final = 60.0


class SignerStore:
    """Await `open` before each use. Requests are not retried, because clients do that."""

    def __init__(
        self, store: LocalStore | MemoryStore | S3Store, volume: str, grace_s: float
    ) -> None:
        self._store = store
        self._volume = volume
        self._life_s = int(min(LIFE_S_MAX, grace_s / LIVES_IN_GRACE))
        self._opening: asyncio.Task[None] | None = None
        self._is_open = False
        self.gets: Presigner | None = None
        """Signs GETs; None if the node carries them."""
        self.puts: Presigner | None = None
        self.is_conditional = False
        """Whether the store refuses to overwrite an object if it is asked to."""
        self._storing: dict[str, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(PUTS_MAX)

    async def open(self) -> None:
        """Probe the store at the first call, and keep the credentials current.

        Raises:
            ObjectStoreError: the store cannot be used now. The next call tries again.
        """
        if not self._is_open:
            if self._opening is None or self._opening.done():
                self._opening = asyncio.create_task(self._probe())
                self._opening.add_done_callback(_consume)
            await asyncio.shield(self._opening)
        if self.gets is not None:
            await self.gets.refresh()

    async def close(self) -> None:
        """Close the store."""
        tasks = [task for task in (self._opening, *self._storing.values()) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._store.close()

    async def _probe(self) -> None:
        store, patient = self._store, RetryingStore(self._store, RetryPolicy(PROBE_S))
        if not isinstance(store, MemoryStore):  # each process has its own
            await await_volume(patient, self._volume, CLAIM_S)
        self.is_conditional = await self._keeps_first(patient)
        if isinstance(store, S3Store) and self._life_s < LIFE_S_MIN:
            log.warning("this node carries all bytes of tokens, because worker.grace_ms is short")
        elif isinstance(store, S3Store):
            presigner = await asyncio.to_thread(Presigner, store, self._life_s)
            flaws = await probe(patient, presigner)
            self.gets = None if flaws.get else presigner
            self.puts = None if flaws.get or flaws.put else presigner
            if flaws.get or flaws.put:
                what, why = "all bytes" if flaws.get else "the uploads", flaws.get or flaws.put
                log.warning("this node carries %s of tokens, because the store %s", what, why)
            else:
                log.info("the store enforces signed addresses")
        self._is_open = True

    async def _keeps_first(self, patient: RetryingStore) -> bool:
        name = PROBES_PREFIX + secrets.token_hex(16)
        try:
            await self._store.create(name, b"1")
            await self._store.create(name, b"2")
            return await patient.get(name) == b"1"
        except ObjectStoreUnavailable:
            raise
        except ObjectStoreError:
            return False
        finally:
            with suppress(ObjectStoreError):
                await patient.delete([name])

    async def get(self, name: str, found: StoredObject, offset: int, length: int) -> Data:
        """Return bytes of an object, unverified."""
        is_whole = length == found.length  # without a range, an object that is too long is noticed
        data = await self._store.get(name, offset, None if is_whole else length)
        if len(data) != length:
            raise ObjectCorrupt(f"get {name}: {len(data)} bytes instead of {length}")
        return data

    async def get_masked(
        self,
        name: str,
        found: StoredObject,
        offset: int,
        length: int,
        runs: Sequence[tuple[int, int]],
    ) -> bytearray:
        """Return verified bytes of an object, with zeros outside the runs (start, end)."""
        first = offset // SUM_BYTES
        start, end = first * SUM_BYTES, -(-(offset + length) // SUM_BYTES) * SUM_BYTES
        data = memoryview(await self.get(name, found, start, min(end, found.length) - start))
        verify(name, data, first, found.sums)
        out = bytearray(length)
        for low, high in runs:
            out[low - offset : high - offset] = data[low - start : high - start]
        return out

    async def create(self, name: str, data: bytes) -> None:
        """Store an object unless it exists.

        It goes on if the caller is cancelled, and a second call waits for it. So even a store
        without conditions gets only one PUT of a name at a time from this process.
        """
        await self._slots.acquire()
        if name in self._storing:
            self._slots.release()
        else:
            self._storing[name] = asyncio.create_task(self._create(name, data))
            self._storing[name].add_done_callback(_consume)
        await asyncio.shield(self._storing[name])

    async def _create(self, name: str, data: bytes) -> None:
        try:
            async with asyncio.timeout(PUT_S):
                if self.is_conditional:
                    await self._store.create(name, data)
                    return
                try:
                    await self._store.head(name)
                except ObjectMissing:
                    await self._store.put(name, data)
        except TimeoutError:
            raise ObjectStoreUnavailable(f"put {name}: no answer in time") from None
        finally:
            del self._storing[name]
            self._slots.release()


def _consume(task: asyncio.Task[None]) -> None:
    """Mark a task's error as retrieved, because its callers may be gone."""
    if not task.cancelled():
        task.exception()
