"""The volume's store as the signer uses it: what it may sign there, and how it proxies the rest."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from nokv.concurrency.tasks import retrieve_error, shielded
from nokv.errors import (
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreUnavailable,
)
from nokv.objects.cache.passes import Passes
from nokv.objects.interface import Data
from nokv.objects.layout import PROBES_PREFIX, verify
from nokv.objects.retry import RetryingStore, RetryPolicy
from nokv.objects.stores.azure import AzureStore
from nokv.objects.stores.local import LocalStore
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.stores.s3 import S3Store
from nokv.objects.volume_marker import await_volume
from nokv.types.limits import SUM_BYTES
from nokv.types.values import StoredObject

if TYPE_CHECKING:
    from nokv.objects.presign import Presigner

log = logging.getLogger("nokv.signer")

LIFE_S_MAX: Final = 300
LIFE_S_MIN: Final = 10
"""If presigned URLs could not last this long, the node proxies all bytes."""
LIVES_IN_GRACE: Final = 3
"""A URL expires after a third of the grace. The rest is for clocks and for a PUT that began."""

CLAIM_S: Final = 10.0
"""How long the signer waits for the worker's mark in a new store."""
PROBE_S: Final = 4.0
"""How long a request of a probe is retried."""
TRUST_S: Final = 3600.0
DOUBT_S: Final = 300.0
"""When a store that is in use is probed again: after it has passed, and otherwise."""
AWAY_S: Final = 5.0
"""The same after a probe that found the store unavailable."""
PUTS_MAX: Final = 32
PUT_S: Final = 60.0


class SignerStore:
    """Await `open` before each use. Requests are not retried, because clients do that."""

    def __init__(
        self, store: LocalStore | MemoryStore | S3Store | AzureStore, volume: str, grace_s: float
    ) -> None:
        self._store = store
        self._volume = volume
        self._life_s = int(min(LIFE_S_MAX, grace_s / LIVES_IN_GRACE))
        self.passes: Final = Passes(store, max(LIFE_S_MIN, self._life_s))
        self._opening: asyncio.Task[None] | None = None
        self._verdict: str | None = None
        """Why the node proxies although the store is S3, or empty; None before a probe."""
        self._due_s = 0.0
        self.gets: Presigner | None = None
        """Signs GETs; None if the node proxies them."""
        self.puts: Presigner | None = None
        self.is_conditional = False
        """Whether the store stores only one of two objects that arrive with one name."""
        self._takes_conditions = True
        self._storing: dict[str, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(PUTS_MAX)

    async def open(self) -> None:
        """Probe the store at the first call and from time to time, and renew credentials.

        Raises:
            ObjectStoreError: the store cannot be used now. The next call tries again.
        """
        is_idle = self._opening is None or self._opening.done()
        if is_idle and time.monotonic() >= self._due_s:
            self._opening = asyncio.create_task(self._probe())
            self._opening.add_done_callback(retrieve_error)
        if self._verdict is None:
            assert self._opening is not None
            await shielded(self._opening)
        if self.puts is not None and isinstance(self._store, S3Store):
            await self._store.update_kms_key()
        if self.gets is not None:
            try:
                await self.gets.refresh()
            except ObjectStoreDenied as error:  # they have worked, so a renewal may only be late
                raise ObjectStoreUnavailable(error.message, hint=error.hint) from error

    async def close(self) -> None:
        """Close the store."""
        tasks = [task for task in (self._opening, *self._storing.values()) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._store.close()

    async def _probe(self) -> None:
        store, patient = self._store, RetryingStore(self._store, RetryPolicy(PROBE_S))
        if self._verdict is None and not isinstance(store, MemoryStore):  # each process has its own
            await await_volume(patient, self._volume, CLAIM_S)
        try:
            verdict = await self._try_s3(store, patient) if isinstance(store, S3Store) else ""
            self.is_conditional = self.puts is not None or await self._can_create(patient)
        except Exception as error:  # noqa: BLE001 - a store that fails the probe may still be read
            verdict = f"this node could not probe the store for tokens: {error}"
            if isinstance(error, ObjectStoreUnavailable):
                if self._verdict is None:
                    log.info("%s", verdict)
                    self._verdict = verdict
                self._due_s = time.monotonic() + AWAY_S
                return
        if verdict and verdict != self._verdict:
            log.warning("%s", verdict)
        self._verdict = verdict
        self._due_s = time.monotonic() + (DOUBT_S if verdict else TRUST_S)

    async def _try_s3(self, store: S3Store, patient: RetryingStore) -> str:
        """Decide what to sign, and return why the rest is proxied."""
        from nokv.objects.presign import Presigner, probe

        if self._life_s < LIFE_S_MIN:
            return "this node proxies all bytes of tokens, because worker.grace_ms is short"
        presigner = await asyncio.to_thread(Presigner, store, self._life_s)
        flaws = await probe(patient, presigner)
        self.gets = None if flaws.get else presigner
        self.puts = None if flaws.put else presigner
        what = "all bytes" if flaws.get else "the uploads"
        return flaws.put and f"this node proxies {what} of tokens, because the store {flaws.put}"

    async def _can_create(self, patient: RetryingStore) -> bool:
        """Return whether `create` works in a directory or a container."""
        if not isinstance(self._store, LocalStore | AzureStore):
            return False
        name = PROBES_PREFIX + secrets.token_hex(16)
        try:
            await self._store.create(name, b"1")
            await self._store.create(name, b"2")
            return await patient.get(name) == b"1"
        except ObjectStoreError:
            return False
        finally:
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

        It continues if the caller is cancelled, and a second call waits for it. So even a store
        without conditions gets only one PUT of a name at a time from this process.
        """
        await self._slots.acquire()
        if name in self._storing:
            self._slots.release()
        else:
            self._storing[name] = asyncio.create_task(self._create(name, data))
            self._storing[name].add_done_callback(retrieve_error)
        await shielded(self._storing[name])

    async def _create(self, name: str, data: bytes) -> None:
        try:
            async with asyncio.timeout(PUT_S):
                if self.is_conditional:
                    await self._store.create(name, data)
                    return
                try:
                    await self._store.head(name)
                except ObjectMissing:
                    await self._put_missing(name, data)
        except TimeoutError:
            raise ObjectStoreUnavailable(f"put {name}: no answer in time") from None
        finally:
            del self._storing[name]
            self._slots.release()

    async def _put_missing(self, name: str, data: bytes) -> None:
        """Send the condition unless the store refuses it, because another node may sign PUTs."""
        if self._takes_conditions:
            try:
                return await self._store.create(name, data)
            except ObjectStoreUnavailable:
                raise
            except ObjectStoreError as error:
                log.debug("a conditional put failed: %s", error)
        await self._store.put(name, data)
        self._takes_conditions = False
        return None
