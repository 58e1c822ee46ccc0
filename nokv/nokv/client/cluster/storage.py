"""The object store and the memory for bodies, which all shards of a client share."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Final

from nokv.client.cluster.node_routing import PATIENCE_S, Router, waiting_log
from nokv.objects.cache.disk import CacheSettings, DiskCache
from nokv.objects.cache.memory import BlockCache
from nokv.objects.cache.prefetched import Prefetched
from nokv.objects.cache.shared_settings import SharedCounts, find_shared
from nokv.objects.external.import_source import LoadSources, Sources
from nokv.objects.interface import AskVolume, Data, ObjectStore
from nokv.objects.memory_budget import ByteBudget
from nokv.objects.retry import Outcomes, RetryPolicy
from nokv.objects.stores.open import as_reached, open_store
from nokv.objects.transfer.foreign_pieces import GetPiece, Piece
from nokv.objects.transfer.hedging import Hedging
from nokv.objects.transfer.read import Announce, GetPart
from nokv.objects.transfer.read_ahead import ReadAhead
from nokv.objects.volume_marker import await_volume
from nokv.types.reads import VolumeReply
from nokv.types.sources import Source, decode_foreign

if TYPE_CHECKING:
    from nokv.client.cluster.presigned_store import RetryingSignedStore
    from nokv.objects.transfer.shared_cache import SharedCaches, SharedReads

CLAIM_S: Final = 10.0
"""A new cluster marks its object store within seconds. Clients wait this long for it."""


class Storage:
    """Opened at the first use. The numbers are those of `ClientConfig`.

    `given` is the object store, which the caller closes; None: open the volume's own.
    """

    def __init__(
        self,
        given: ObjectStore | None,
        deadline_s: float,
        read_bytes: int,
        upload_bytes: int,
        cache_bytes: int,
        disk: CacheSettings | None = None,
    ) -> None:
        self.outcomes: Final = Outcomes()
        self.retries: Final = RetryPolicy(deadline_s=deadline_s)
        self.ahead: Final = ReadAhead(read_bytes)
        self.read_budget: Final = ByteBudget(read_bytes)
        self.upload_budget = ByteBudget(upload_bytes)
        """Before its first upload, a client may get one that it shares with others."""
        cache = BlockCache(cache_bytes)
        self.cache: Final = cache if cache_bytes else None
        self.prefetched: Final = Prefetched(cache)
        self.hedging: Final = Hedging()
        self.disk = DiskCache(disk) if disk and disk.directory else None
        """Before the first use of the store, a mount may set the default cache."""
        self.shared_settings: Final = find_shared() if given is None else None
        self.shared_counts: Final = SharedCounts()
        self._shared: SharedCaches | None = None
        self._given = given
        self._store: ObjectStore | None = None
        self._signed: dict[Router, RetryingSignedStore] = {}
        self._opening = asyncio.Lock()

    async def signed_store(self, router: Router, rng: random.Random) -> ObjectStore:
        """Return the store through which a token uses one shard, unless the caller gave one.

        Raises:
            ObjectStoreError: no node can use the store.
        """
        from nokv.client.cluster.presigned_store import RetryingSignedStore, SignedStore

        assert router.caller is not None
        assert router.volume is not None
        if self.disk is not None:
            self.disk.folder.token = router.caller.token
        if self._given is not None:
            return await self.store(router.volume)
        if router not in self._signed:
            async with self._opening:
                if router not in self._signed:
                    if self.disk is not None:
                        await self.disk.open()
                    inner = SignedStore(router, rng)
                    store = RetryingSignedStore(inner, self.retries, self.outcomes, rng=rng)
                    try:
                        await store.open()
                    except BaseException:
                        await store.close()
                        raise
                    self._signed[router] = store
        return self._signed[router]

    async def shared_caches(self) -> SharedCaches | None:
        """Return the caches that machines share; None without any."""
        if (settings := self.shared_settings) is not None:
            from nokv.objects.transfer.shared_cache import SharedCaches

            async with self._opening:
                if self._shared is None:
                    counts = self.shared_counts
                    self._shared = await asyncio.to_thread(SharedCaches, settings, counts)
        return self._shared

    async def shared(self, router: Router, store: ObjectStore) -> SharedReads | None:
        """Return how a shard's objects are read from them."""
        if (caches := await self.shared_caches()) is None:
            return None
        from nokv.objects.transfer.shared_cache import SharedReads

        get_pass = self._signed[router].inner.get_pass if router in self._signed else None
        return SharedReads(caches, router.shard, store, get_pass)

    def get_part(self, router: Router) -> GetPart | None:
        """Return how a token reads, after `signed_store`; None if the client has a store."""
        return self._signed[router].get_part if router in self._signed else None

    def announce(self, router: Router) -> Announce | None:
        """Return how a token announces its reads; None as for `get_part`."""
        return self._signed[router].inner.announce if router in self._signed else None

    def get_piece(self, router: Router, load: LoadSources, known: tuple[Source, ...]) -> GetPiece:
        """Return how foreign objects are read: as by `get_part`, or with this process's keys."""
        if router in self._signed:
            return self._signed[router].get_piece

        sources = Sources(load, self.retries, known)

        async def get(piece: Piece, offset: int, length: int) -> Data:
            return await sources.get(decode_foreign(piece.data), piece.start + offset, length)

        return get

    async def leave(self, router: Router) -> None:
        """Close what `signed_store` has opened."""
        if router in self._signed:
            await self._signed.pop(router).close()

    async def store(self, volume: VolumeReply, ask: AskVolume | None = None) -> ObjectStore:
        """Return the volume's object store. `ask` reads the present record from shard 0.

        Raises:
            ForeignVolume: the store belongs to another volume.
            ObjectStoreError: the store cannot be used.
        """
        if self._store is None:
            async with self._opening:
                if self._store is None:
                    if self.disk is not None:
                        await self.disk.open()
                    store = self._given or open_store(
                        as_reached(volume),
                        self.retries,
                        self.outcomes,
                        kms_key=volume.kms_key or "",
                        ask=ask,
                    )
                    waiting = asyncio.get_running_loop().call_later(
                        PATIENCE_S, waiting_log.info, "waiting for the object store"
                    )
                    try:
                        patience_s = CLAIM_S if self._given is None else 0.0
                        await await_volume(store, volume.volume, patience_s)
                    except BaseException:
                        if self._given is None:
                            await store.close()
                        raise
                    finally:
                        waiting.cancel()
                    self._store = store
        return self._store

    async def close(self) -> None:
        """Close the caches, and the store unless the caller gave it."""
        if self.disk is not None:
            await self.disk.close()
        if self._shared is not None:
            await self._shared.close()
        if self._store is not None and self._given is None:
            await self._store.close()
