"""Rewrites packs that are mostly dead. The collector then deletes the old ones.

No record leads from a pack to its files, so a survey reads the maps of all files. It runs only
after holds of packs have ended. An outdated survey cannot harm a file (`state/ops/gc/repack.py`).
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from functools import partial
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.files.upload import begin_upload
from nokv.client.fs import AsyncClient
from nokv.client.space.survey import Survey, Surveyed, surveying
from nokv.concurrency.tasks import in_parallel
from nokv.errors import GenerationMismatch, ObjectCorrupt, ObjectMissing, ObjectUnreadable
from nokv.paging import Pages
from nokv.server.config import WorkerConfig
from nokv.server.worker.garbage_collector import Node
from nokv.types.gc import Why
from nokv.types.space import (
    DEAD,
    REPACK_MAX,
    HoldsReply,
    ListHolds,
    ListPins,
    PinsReply,
    Range,
    Repack,
    is_sparse,
    joined,
)
from nokv.types.values import StoredChunk, StoredExtent
from nokv.wire.codec import checked

log = logging.getLogger("nokv.collector")

PARALLEL: Final = 4
"""Packs that are rewritten at a time."""
SURVEYED_PER_S: Final = 2_000
"""A survey is followed by a rest, so that surveys examine at most so many extents on average."""
RETRY_MAX_S: Final = 3600.0
"""The rest after a failure doubles up to this."""
CLONES_S: Final = 60.0
"""How often it asks whether the clones still exist for which it has left a pack."""

_PRIVATE_COPY: Final = re.compile(rb"/(\.nokv|\d+)(/token-\w+)?/run-\d+/")
"""How the path of a private copy begins in its shard."""

Connect = Callable[[], AbstractAsyncContextManager[AsyncClient]]


class PackRewriter:
    """The rewriter of one shard. Its rounds raise NokvError if they fail.

    Args:
        node, shard: where it surveys.
        connect: returns a client with the admin secret, whose session uploads the new packs.
        config: the grace period and the rate.
        now_s: a monotonic clock.
        pace: waits until the node may examine more extents, after this many.
        protect: raises an error while the collector may delete nothing.
    """

    def __init__(
        self,
        node: Node,
        shard: int,
        connect: Connect,
        config: WorkerConfig,
        *,
        now_s: Callable[[], float],
        pace: Callable[[int], Awaitable[None]],
        protect: Callable[[], Awaitable[object]],
    ) -> None:
        self._node, self._shard, self._connect, self._config = node, shard, connect, config
        self._now_s, self._pace, self._protect = now_s, pace, protect
        self._running: Final = asyncio.Lock()
        self._hurry: Final = asyncio.Event()
        """Set while an operator waits."""
        self._after = b""
        """The end of the drop queue when it was last read; empty before the first survey."""
        self._stamp: object = None
        self._changed_s: float | None = None
        """The time of the first change since the last survey."""
        self._awaited: set[tuple[int, int]] = set()
        """The pins of clones for which the last round has left packs."""
        self._rested_s = self._retry_s = self._asked_s = 0.0
        self.packs = 0
        """Rewritten packs."""
        self.problem = ""
        """Why the last round has left a pack."""

    async def run_if_due(self, stamp: object) -> None:
        """Run a round at the configured rate if holds have ended, and removals have paused.

        `stamp` must change when shared holds may have been collected.
        """
        async with self._running:
            if self._now_s() < self._rested_s:
                return
            is_removing = await self._have_holds_ended() or stamp != self._stamp
            self._stamp, now_s = stamp, self._now_s()
            if self._changed_s is None:
                self._changed_s = now_s if is_removing or await self._have_clones_ended() else None
                return
            if not is_removing or now_s - self._changed_s > self._config.grace_ms / 1000:
                await self._round()

    async def run_now(self) -> None:
        """Run a round at full speed, after the one that may be running."""
        self._hurry.set()
        try:
            async with self._running:
                await self._round()
        finally:
            self._hurry.clear()

    def _pages(self, after: bytes) -> Pages[bytes, HoldsReply]:
        return Pages(lambda at: self._node.read(ListHolds(at, packs=True), HoldsReply), after)

    async def _have_holds_ended(self) -> bool:
        """Return whether the drop queue has new rows of packs, and skip the rest of them."""
        if self._after:
            async for page in self._pages(self._after):
                self._after = page.end if page.rows else page.after
                if page.rows:
                    return True
                await self._pace(page.examined)
        return False

    async def _clones(self) -> set[tuple[int, int]]:
        """Return the pins (view, version) of clones, but not of private copies, which expire."""
        pages = Pages(lambda after: self._node.read(ListPins(after), PinsReply), b"")
        return {
            (row.view, row.version)
            async for page in pages
            for row in page.rows
            if row.why == Why.CLONE and row.path and not _PRIVATE_COPY.match(row.path)
        }

    async def _have_clones_ended(self) -> bool:
        if not self._awaited or self._now_s() < self._asked_s + CLONES_S:
            return False
        self._asked_s = self._now_s()
        return not self._awaited <= await self._clones()

    async def _round(self) -> None:
        examined, end, self.problem = 0, b"", ""
        self._retry_s = min(2 * self._retry_s + 1, RETRY_MAX_S)
        try:
            with surveying() as survey:
                async for page in self._pages(b""):
                    survey.add(page)
                    examined, end = examined + page.examined, end or page.end
                    await self._pace(page.examined)
                await self._rewrite_all(survey)
            self._after, self._changed_s, self._retry_s = end, None, 0.0
        finally:
            self._rested_s = self._now_s() + self._retry_s + examined / SURVEYED_PER_S

    async def _rewrite_all(self, survey: Survey) -> None:
        async with AsyncExitStack() as stack:
            core, self._awaited = None, set()
            async for batch in _batches(survey, await self._clones(), self._awaited):
                if core is None:
                    await self._protect()
                    fs = await stack.enter_async_context(self._connect())
                    core = await fs.core.shards.core(self._shard)
                await in_parallel(batch, partial(self._rewrite, core), PARALLEL)
                if not self._hurry.is_set():
                    n_bytes = sum(one.object.length for one in batch)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(n_bytes / self._config.rewrite_bytes_per_s):
                            await self._hurry.wait()

    async def _rewrite(self, core: Core, found: Surveyed) -> None:
        old, ranges = found.object, _to_copy(found)
        first, length = ranges[0][0], ranges[-1][1] - ranges[0][0]
        span = StoredChunk((old,), (StoredExtent(first, length, 0, first, 0, b""),))
        try:
            data = await (await core.reader()).uncached().view({0: span}, first, length)
        except ObjectMissing:  # its last files were removed meanwhile; fsck reports a real loss
            return
        except (ObjectCorrupt, ObjectUnreadable) as error:
            if not self.problem:
                self.problem = f"a pack cannot be rewritten: {error}"
                log.warning("%s", self.problem)
            return
        upload = await begin_upload(core, core.config.deadline_s)
        try:
            copied = b"".join(data[start - first : end - first] for start, end in ranges)
            await upload.upload(copied, inline=False, sha256=False)
            assert upload.body is not None
            (part,) = upload.body.chunks[0].parts
            assert part.length == len(copied), "a pack has no holes"
            chunks = tuple(sorted(found.chunks))
            op = Repack((old.session, old.upload), ranges, upload.number, part.sums, chunks)
            with suppress(GenerationMismatch):
                checked(await upload.publish(op))
                self.packs += 1
        finally:
            await upload.release()


def _to_copy(found: Surveyed) -> tuple[Range, ...]:
    """Return the ranges that files have, also those in the trash."""
    uses = found.uses.items()
    return joined(one for use, ranges in uses if use.is_live or use.in_trash for one in ranges)


async def _batches(
    survey: Survey, clones: set[tuple[int, int]], awaited: set[tuple[int, int]]
) -> AsyncIterator[list[Surveyed]]:
    """Yield the packs to rewrite.

    Retained bytes count as used, and do not forbid a rewrite: under a schedule of backups, a pin
    always retains the remaining files and those that were removed last. But one of `clones`
    would retain the old pack without a time limit, so it is added to `awaited` instead.
    """
    batch = []
    async for found in survey.objects():
        used = joined(one for use, ranges in found.uses.items() if use != DEAD for one in ranges)
        fits = 0 < len(found.chunks) <= REPACK_MAX and len(_to_copy(found)) <= REPACK_MAX
        if fits and is_sparse(found.object, used):
            spans = [use.pins for use in found.uses if use.pins and use.is_origin]
            pins = {
                pin
                for view, low, high in spans
                for pin in clones
                if (view, low) <= pin <= (view, high)
            }
            awaited |= pins
            if not pins:
                batch.append(found)
        if len(batch) == PARALLEL:
            yield batch
            batch = []
    if batch:
        yield batch
