"""Calculates the free space for df(1) and fallocate(2)."""

from __future__ import annotations

import errno
import sys
from typing import Final

from nokv.errors import Stale
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.reads import GetUsage, UsageReply
from nokv_fuse.live.context import Context
from nokv_fuse.values import Space, Who, os_error

BLOCK_BYTES: Final = 4096
BLOCKS: Final = 1 << 38
"""The size of a volume without a quota, 1 PiB: object stores have no limit to report."""


class StatFs(Context):
    """The operations that compare the usage with the quotas."""

    _snapshot_space: Space | None = None
    """Cached, because it never changes, and grep(1) and find(1) ask for it on each run."""

    async def statfs(self, who: Who, node: int) -> Space:
        """Return the space in a directory, as limited by the quotas of its ancestors."""
        del who
        if self.tree.snapshot:
            if self._snapshot_space is None:
                usage = await self.requests.read(GetUsage(self.nodes.root.at), UsageReply)
                self._snapshot_space = _space(
                    usage.bytes, usage.bytes, usage.entries, usage.entries
                )
            return self._snapshot_space
        room = await self._space_at(node)
        store_blocks = await self.requests.store_room_bytes() // BLOCK_BYTES
        return room._replace(available=min(room.free, store_blocks))

    async def _need_space(self, node: int, n_bytes: int) -> None:
        """Raise EDQUOT or ENOSPC unless a file can grow by so many bytes."""
        room = await self._space_at(node)
        if n_bytes > room.free * BLOCK_BYTES:
            raise os_error(errno.EDQUOT if room.blocks < BLOCKS else errno.ENOSPC)

    async def _space_at(self, node: int) -> Space:
        volume = await self.requests.count()
        room = _space(BLOCKS * BLOCK_BYTES, volume.bytes, BLOCKS, volume.files)
        for directory in self.tree.above(self.nodes.get(node)):
            try:
                quota = await self.requests.read(GetQuota(directory), QuotaReply)
            except Stale:
                if node not in self.table.files:
                    raise
                continue  # the directory of an open file was removed
            here = _space(
                *(quota.size_bytes_max or sys.maxsize, quota.size_bytes),
                *(quota.entries_max or sys.maxsize, quota.entries),
            )
            if here.free < room.free:
                room = room._replace(blocks=here.blocks, free=here.free)
            if here.files_free < room.files_free:
                room = room._replace(files=here.files, files_free=here.files_free)
        return room


def _space(limit_bytes: int, used_bytes: int, limit: int, used: int) -> Space:
    blocks, used_blocks = limit_bytes // BLOCK_BYTES, -(-used_bytes // BLOCK_BYTES)
    free = max(0, blocks - used_blocks)
    return Space(blocks, free, free, limit, max(0, limit - used), BLOCK_BYTES)
