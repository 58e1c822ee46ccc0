"""Reads from the cluster what the image of a delegated view lacks."""

from __future__ import annotations

import asyncio
import errno
from itertools import chain
from typing import Final

from nokv.client.inner import Core, Options
from nokv.errors import NotFound
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.reads import UNCOUNTED, BytesReply, DirPage, ReadDir, ReadLink
from nokv.types.values import At, Attr
from nokv_fuse.cluster import ROOT, Requests, note_error
from nokv_fuse.files.quotas import NO_LIMIT
from nokv_fuse.metadata.directories import ENTRIES_PER_MISS
from nokv_fuse.metadata.listing import FIRST, PAGE_PLUS
from nokv_fuse.writeback.detours import Hard
from nokv_fuse.writeback.image import Image, Inode, Part, Room, Unknown

AHEAD_ENTRIES: Final = 2000
"""Names that are read ahead after one listing."""


class Loader:
    """Fills images.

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

    def read_ahead(self, image: Image, directory: Inode) -> None:
        """Begin to read the small directories below a listed one, as `rm -r` and find enter them.

        Later, each read would wait until the nodes have applied a batch.
        """
        if self._ahead is None or self._ahead.done():
            self._ahead = asyncio.create_task(self._read_below(image, directory))
            self._ahead.add_done_callback(note_error)

    async def _read_below(self, image: Image, directory: Inode) -> None:
        level, left = [directory], min(AHEAD_ENTRIES, self._entries_max)
        while level:
            above, level = level, []
            for one in filter(None, chain.from_iterable(one.names.values() for one in above)):
                is_unread = one.is_directory and not one.is_whole
                if is_unread and one.attr.view == image.root.view and one.attr.children < left:
                    left -= max(one.attr.children, ENTRIES_PER_MISS)
                    level.append(one)
            await asyncio.gather(*(self._names(image, one) for one in level))

    async def load(self, image: Image, unknown: Unknown) -> None:
        """Read one part. Raises Hard if the cluster refuses, and EIO if it does not answer."""
        at = At(image.root.view, unknown.number)
        try:
            match unknown.part:
                case Part.ATTRIBUTES:
                    reply = await self._requests.attributes(at)
                    image.learn(reply.attr, reply.hole_bytes)
                case Part.NAME:
                    await self._name(image, image.inode(at.inode), unknown.name)
                case Part.NAMES:
                    await self._names(image, image.inode(at.inode))
                case Part.QUOTAS:
                    above = image.above(image.inode(at.inode))
                    missing = [one for one in above if one.rooms is None]
                    await asyncio.gather(*(self._quotas(image, one) for one in missing))
                case Part.TARGET:
                    link = await self._requests.read(ReadLink(at), BytesReply)
                    image.inode(at.inode).target = link.data
        except Unknown:
            return  # a new image has begun since the request, which is tried again
        except OSError as error:
            if error.errno == errno.EIO:
                raise
            raise Hard from None

    async def _name(self, image: Image, directory: Inode, name: bytes) -> None:
        directory.misses += 1
        worth = max(FIRST, directory.misses * ENTRIES_PER_MISS)
        if directory.attr.children <= min(worth, self._entries_max):
            await self._names(image, directory)
            return
        try:
            reply, _ = await self._requests.look_up(directory.at, name, None, ROOT, with_map=False)
        except NotFound:
            image.learn_name(directory, name, None)
        else:
            image.learn_name(directory, name, image.learn(reply.attr, reply.hole_bytes))

    async def _names(self, image: Image, directory: Inode) -> None:
        if directory.attr.children > self._entries_max:
            raise Hard
        after, more = b"", True
        while more and not directory.is_whole:
            request = ReadDir(directory.at, after, PAGE_PLUS, plus=True)
            page = await self._requests.read(request, DirPage)
            for one in page.entries:
                assert one.attr or one.view != image.root.view, "an entry without attributes"
                attr = one.attr or Attr(one.view, one.inode, one.file_type << 12, *(0,) * 9)
                hole_bytes = 0 if one.hole_bytes == UNCOUNTED else one.hole_bytes
                image.learn_name(directory, one.name, image.learn(attr, hole_bytes))
            after, more = page.after, page.more
        directory.is_whole = True

    async def _quotas(self, image: Image, directory: Inode) -> None:
        at = directory.at
        steps = range(1 + self._depth if at == image.root else 1)
        places = [At(at.view, at.inode, (b"..",) * n) for n in steps]
        quotas = await asyncio.gather(
            *(self._requests.read(GetQuota(place), QuotaReply) for place in places)
        )
        if directory.rooms is None:
            limited = [one for one in quotas if one.entries_max or one.size_bytes_max]
            directory.rooms = tuple(map(_room, limited))
            image.has_quotas |= bool(limited)


def _room(quota: QuotaReply) -> Room:
    """Return half of what is free, because others may write below the same quota."""
    entries = max(0, quota.entries_max - quota.entries) if quota.entries_max else NO_LIMIT
    n_bytes = max(0, quota.size_bytes_max - quota.size_bytes) if quota.size_bytes_max else NO_LIMIT
    return Room(entries // 2, n_bytes // 2)
