"""Find out whether a file is known to be damaged, before an equal one is skipped."""

from __future__ import annotations

import asyncio

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.read import WINDOW_CHUNKS, fetch_map
from nokv.errors import ObjectCorrupt, ObjectMissing, PermissionDenied, Stale
from nokv.objects.transfer.read import plan_read
from nokv.types.limits import CHUNK_BYTES
from nokv.types.shards import shard_of
from nokv.types.values import At


class KnownDamage:
    """The damage for one operation. Without damage, it costs one read for each shard."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._lists: dict[int, frozenset[int]] = {}
        self._asking = asyncio.Lock()

    async def affects(self, options: Options, file: At, size: int) -> bool:
        """Return whether a file, given by its handle, needs a damaged object."""
        home = await self._core.shards.core(shard_of(file.view, file.inode))
        async with self._asking:
            if home.shard not in self._lists:
                self._lists[home.shard] = await home.damaged()
        damaged, step = self._lists[home.shard], WINDOW_CHUNKS * CHUNK_BYTES
        try:
            for offset in range(0, size if damaged else 0, step):
                chunks = (await fetch_map(home, options, file, offset, step)).chunks
                await (await home.reader()).check_intact([plan_read(chunks, offset, step)], damaged)
        except ObjectCorrupt, ObjectMissing:
            return True
        except PermissionDenied, Stale:
            pass
        return False
