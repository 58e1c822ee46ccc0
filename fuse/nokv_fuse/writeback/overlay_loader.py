"""Loads the missing parts of the overlay from the cluster."""

from __future__ import annotations

import asyncio
import errno
from itertools import chain
from typing import Final

from nokv.client.inner import Core, Options
from nokv.errors import NotFound
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.reads import UNCOUNTED, BytesReply, ReadLink
from nokv.types.values import At, Attr
from nokv_fuse.cluster import ROOT, Requests, ignore_error
from nokv_fuse.files.quotas import NO_LIMIT
from nokv_fuse.metadata.directory_cache import ENTRIES_PER_MISS
from nokv_fuse.metadata.listing import FIRST, read_pages
from nokv_fuse.writeback.fallbacks import NeedsCluster
from nokv_fuse.writeback.overlay import Inode, NotLoaded, Overlay, Part, QuotaBudget

AHEAD_ENTRIES: Final = 2000
"""Names that are read ahead after one listing."""


class Loader:
    """Fills overlays.

    Args:
        core, options: the client. The metadata cache would leave attributes out of listings.
        entries_max: the largest directory that is read whole.
        depth: the number of directories above the root of the view.
    """

    def __init__(self, core: Core, options: Options, entries_max: int, depth: int) -> None:
        self._requests = Requests(core, options)
        self._entries_max = entries_max
        self._depth = depth
        self._ahead: asyncio.Task[None] | None = None

    def read_ahead(self, overlay: Overlay, directory: Inode) -> None:
        """Begin to read the small directories below a listed one, as `rm -r` and find enter them.

        Later, each read would wait until the nodes have applied a batch.
        """
        if self._ahead is None or self._ahead.done():
            self._ahead = asyncio.create_task(self._read_below(overlay, directory))
            self._ahead.add_done_callback(ignore_error)

    async def _read_below(self, overlay: Overlay, directory: Inode) -> None:
        level, left = [directory], min(AHEAD_ENTRIES, self._entries_max)
        while level:
            above, level = level, []
            for one in filter(None, chain.from_iterable(one.names.values() for one in above)):
                is_unread = one.is_directory and not one.is_whole
                if is_unread and one.attr.view == overlay.root.view and one.attr.children < left:
                    left -= max(one.attr.children, ENTRIES_PER_MISS)
                    level.append(one)
            await asyncio.gather(*(self._names(overlay, one) for one in level))

    async def load(self, overlay: Overlay, missing_part: NotLoaded) -> None:
        """Read one part. Raises NeedsCluster if the cluster refuses, and EIO if it is down."""
        at = At(overlay.root.view, missing_part.number)
        try:
            match missing_part.part:
                case Part.ATTRIBUTES:
                    reply = await self._requests.attributes(at)
                    overlay.learn(reply.attr, reply.hole_bytes)
                case Part.NAME:
                    await self._name(overlay, overlay.inode(at.inode), missing_part.name)
                case Part.NAMES:
                    await self._names(overlay, overlay.inode(at.inode))
                case Part.QUOTAS:
                    above = overlay.above(overlay.inode(at.inode))
                    missing = [one for one in above if one.budgets is None]
                    await asyncio.gather(*(self._quotas(overlay, one) for one in missing))
                case Part.TARGET:
                    link = await self._requests.read(ReadLink(at), BytesReply)
                    overlay.inode(at.inode).target = link.data
        except NotLoaded:
            return  # a new overlay has begun since the request, which is tried again
        except OSError as error:
            if error.errno == errno.EIO:
                raise
            raise NeedsCluster from None

    async def _name(self, overlay: Overlay, directory: Inode, name: bytes) -> None:
        directory.misses += 1
        worth = max(FIRST, directory.misses * ENTRIES_PER_MISS)
        if directory.attr.children <= min(worth, self._entries_max):
            await self._names(overlay, directory)
            return
        try:
            reply, _ = await self._requests.look_up(directory.at, name, None, ROOT, with_map=False)
        except NotFound:
            overlay.learn_name(directory, name, None)
        else:
            overlay.learn_name(directory, name, overlay.learn(reply.attr, reply.hole_bytes))

    async def _names(self, overlay: Overlay, directory: Inode) -> None:
        if directory.attr.children > self._entries_max:
            raise NeedsCluster
        async for page in read_pages(self._requests.read, directory.at):
            for one in page.entries:
                assert one.attr or one.view != overlay.root.view, "an entry without attributes"
                attr = one.attr or Attr(one.view, one.inode, one.file_type << 12, *(0,) * 9)
                hole_bytes = 0 if one.hole_bytes == UNCOUNTED else one.hole_bytes
                overlay.learn_name(directory, one.name, overlay.learn(attr, hole_bytes))
            if directory.is_whole:  # a concurrent load has finished
                break
        directory.is_whole = True

    async def _quotas(self, overlay: Overlay, directory: Inode) -> None:
        at = directory.at
        steps = range(1 + self._depth if at == overlay.root else 1)
        places = [At(at.view, at.inode, (b"..",) * n) for n in steps]
        quotas = await asyncio.gather(
            *(self._requests.read(GetQuota(place), QuotaReply) for place in places)
        )
        if directory.budgets is None:
            limited = [one for one in quotas if one.entries_max or one.size_bytes_max]
            directory.budgets = tuple(map(_budget, limited))
            overlay.has_quotas |= bool(limited)


def _budget(quota: QuotaReply) -> QuotaBudget:
    """Return half of what is free, because others may write below the same quota."""
    entries = max(0, quota.entries_max - quota.entries) if quota.entries_max else NO_LIMIT
    n_bytes = max(0, quota.size_bytes_max - quota.size_bytes) if quota.size_bytes_max else NO_LIMIT
    return QuotaBudget(entries // 2, n_bytes // 2)
