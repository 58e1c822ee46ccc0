"""Moves inline bytes above the volume's `inline_max` from the metadata to packs.

They come from appends, from fsync(2), and from mounts that ended before they moved their files.
No index lists them, so a survey reads all chunk records. It runs only after files have changed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.files.upload import uploading
from nokv.errors import GenerationMismatch
from nokv.paging import Pages
from nokv.server.worker.garbage_collector import Node
from nokv.server.worker.pack_rewriter import Connect
from nokv.types.inline import InlineReply, ListInline, MoveInline
from nokv.types.limits import UINT63_MAX
from nokv.wire.codec import checked

SURVEYED_PER_S: Final = 2_000
"""A survey is followed by a rest, so that surveys examine at most so many records on average."""


class InlineMover:
    """The mover of one shard. Its arguments and errors are those of `PackRewriter`."""

    def __init__(
        self,
        node: Node,
        shard: int,
        connect: Connect,
        inline_max: int,
        *,
        now_s: Callable[[], float],
        pace: Callable[[int], Awaitable[None]],
    ) -> None:
        self._node, self._shard, self._connect = node, shard, connect
        self._inline_max, self._now_s, self._pace = inline_max, now_s, pace
        self._running: Final = asyncio.Lock()
        self._seen: InlineReply | None = None
        """The state at the previous call."""
        self._surveyed: object = None
        """The stamp of the newest state whose bytes were all moved."""
        self._rested_s = 0.0

    async def run_if_due(self) -> None:
        """Move the chunks that nobody has written since the previous call."""
        now = await self._node.read(ListInline(self._inline_max, 0, limit=0), InlineReply)
        seen, self._seen = self._seen, now
        if seen is not None and seen.stamp != self._surveyed and self._now_s() >= self._rested_s:
            await self.run_now(seen.version)
            self._surveyed = seen.stamp

    async def run_now(self, until: int = UINT63_MAX) -> None:
        """Move the chunks that were last written at or before a version."""

        def read(after: bytes) -> Awaitable[InlineReply]:
            return self._node.read(ListInline(self._inline_max, until, after), InlineReply)

        async with self._running, AsyncExitStack() as stack:
            core, examined = None, 0
            async for page in Pages(read, b""):
                examined += page.examined
                self._rested_s = self._now_s() + examined / SURVEYED_PER_S
                if page.rows:
                    if core is None:
                        fs = await stack.enter_async_context(self._connect())
                        core = await fs.core.shards.core(self._shard)
                    await _move(core, page)
                await self._pace(page.examined)


async def _move(core: Core, page: InlineReply) -> None:
    async with uploading(core, core.options) as upload:
        packed = b"".join(data for _, _, data in page.rows)
        await upload.upload(packed, inline=False, sha256=False)
        assert upload.body is not None
        (part,) = upload.body.chunks[0].parts
        assert part.length == len(packed), "a pack has no holes"
        ranges = tuple((key, start, start + len(data)) for key, start, data in page.rows)
        with suppress(GenerationMismatch):
            checked(
                await upload.publish(MoveInline(page.version, ranges, upload.number, part.sums))
            )
