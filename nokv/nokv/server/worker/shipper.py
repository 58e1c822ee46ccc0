"""Writes the log and state images of one shard to the bucket (see `backup/DESIGN.md`).

A deposed leader's worker may continue: it ships only applied entries, under names of their own.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from nokv.backup.format import PART_BYTES
from nokv.backup.manage import delete_all
from nokv.backup.streams.catalog import Stream, announce, announced, copies_of
from nokv.backup.streams.layout import (
    LAST,
    Image,
    Listing,
    Segment,
    encode_segment,
    list_stream,
    part_name,
    segment_name,
)
from nokv.errors import ForeignVolume, NokvError, NotPermitted, NotReady, ObjectStoreError
from nokv.objects.interface import ObjectStore
from nokv.server.datadir import ClusterFile
from nokv.server.worker.backup_duties import VersionedNode
from nokv.types.reads import GetVolume, VolumeReply
from nokv.types.streams import LogEntry, Switch, held_for
from nokv.wire import rpc
from nokv.wire.codec import expect

log = logging.getLogger("nokv.backup")

SEGMENT_BYTES: Final = 3 * 1024 * 1024
"""A segment ends after this size. With the largest entry, it still fits into an object."""
RETRY_S: Final = 0.25
RETRY_MAX_S: Final = 2.0
SWITCH_S: Final = 1.0
"""How long a further shard waits for shard 0, before it continues with the known switch."""
CHECK_S: Final = 15.0
"""How long the collector waits for the bucket in one round."""
COPIES_S: Final = 5.0
"""How often the marks of restored clusters are listed while they stop the collector."""
LIST_S: Final = 600.0
"""How often the stream is listed, so that an object that has vanished is replaced."""

# Rough speeds of a restore. They decide only when an image is taken.
LOAD_BYTES_PER_S: Final = 30e6
REPLAY_BYTES_PER_S: Final = 2e6
SEGMENT_S: Final = 0.005
REPLAY_MIN_S: Final = 3.0
"""A shorter replay is not worth an image."""

IMAGE_PAUSE_S: Final = 30.0
IMAGE_PAUSE_FACTOR: Final = 10
"""The pause after an image, in multiples of the time for which the shard's process served it."""
IMAGE_AGE_NS: Final = 86_400 * 10**9
"""Age at which an image is replaced, so that deleted data leaves the bucket."""


class OwnNode(VersionedNode, Protocol):
    """A connection to one shard of the worker's node."""

    async def call(self, body: rpc.RequestBody) -> rpc.ResponseBody:
        """Send one request."""
        ...


class Shipper:
    """The continuous backup of the shard at `node`. `first` is shard 0 of the same node."""

    def __init__(
        self,
        node: OwnNode,
        first: OwnNode,
        store: ObjectStore,
        cluster: ClusterFile,
        *,
        shard: int,
        now_s: Callable[[], float],
        wall_ns: Callable[[], int],
    ) -> None:
        self._node = node
        self._first = first
        self._store = store
        self._cluster = cluster
        self._shard = shard
        self._now_s = now_s
        self._wall_ns = wall_ns
        self._lock = asyncio.Lock()
        self._switch = Switch()
        self._folder = ""
        """The prefix of the stream's objects; empty until the switch is announced."""
        self._listing = Listing([], [], [])
        self._shipped = 0
        """The bucket has this entry, and all since an image."""
        self._replay_s = 0.0
        """Estimated duration of a replay from the newest image."""
        self._apply_ns = 0
        """The shard's time for applying entries, as of the last segment."""
        self._list_due_s = self._image_due_s = self._rested_s = self._copies_due_s = 0.0
        self._imaging: asyncio.Task[None] | None = None
        self._problem = self._image_problem = ""
        self._copies: tuple[str, ...] = ()
        self.lost = ""
        """Why writes must be refused, because the bucket has a history that the state lacks."""

    async def run(self, is_gone: Callable[[], bool]) -> None:
        """Ship while the node leads, until cancelled."""
        pause_s = 0.0
        try:
            while True:
                problem = self._problem or self._image_problem
                report = rpc.ReportStream(self._switch, self._shipped, problem, self._copies)
                try:
                    status = expect(await self._node.call(report), rpc.StreamStatus)
                    await self._round(status, is_gone=is_gone())
                except NokvError as error:
                    if isinstance(error, ObjectStoreError) and not self._problem:
                        log.info("continuous backup fails: %s", error)
                    self._problem = error.message
                    longest_s = RETRY_MAX_S if isinstance(error, ObjectStoreError) else RETRY_S
                    pause_s = min(2 * pause_s or RETRY_S / 8, longest_s)
                    await asyncio.sleep(pause_s)
                else:
                    self._problem, pause_s = "", 0.0
        finally:
            await self._forget()

    async def _round(self, status: rpc.StreamStatus, *, is_gone: bool) -> None:
        switch = status.switch
        if self._shard:
            with suppress(NokvError, TimeoutError):
                async with asyncio.timeout(SWITCH_S):
                    switch = (await _status(self._first)).switch
        async with self._lock:
            await self._follow(switch)
            if switch.is_on and switch != status.switch:
                return  # report it first, so that the shard measures its lag
            if is_gone or not status.is_shipping:
                await self._forget()
                if is_gone:
                    raise ForeignVolume("another cluster has the volume")
                return
            await self._attach()
            if self._switch.is_on:
                await self._ship(status.due_index)
                await self._renew_image(status)
        if self._copies and self._now_s() >= self._copies_due_s:
            await self.look_for_copies()

    async def check(self, *, flush: bool = False) -> Switch:
        """Return the present switch, once the bucket has it and shows no history beyond the state.

        With `flush`, also ship all applied entries. Raises NokvError.
        """
        await self._first.version()  # so that the switch is not an old one
        switch = (await _status(self._first)).switch
        try:
            async with asyncio.timeout(CHECK_S), self._lock:
                await self._follow(switch)
                await self._attach()
                if flush and self._switch.is_on:
                    await self._ship((await _status(self._node)).applied_index)
                return self._switch
        except TimeoutError:
            message = "continuous backup is behind, so collection waits"
            raise NotReady(message, hint="see nokv backup status") from None

    @property
    def holds_collector(self) -> bool:
        """Whether a cluster that was restored from the streams is known to exist."""
        return bool(self._copies)

    async def protect(self) -> None:
        """Return when no restore needs what the present state has freed. Raises NokvError."""
        if not self._copies:
            await self.check(flush=True)
            await self.look_for_copies()  # last, because a restore marks before it lists
        if self._copies:
            raise NotPermitted(held_for(self._copies))

    async def look_for_copies(self) -> None:
        """Find the clusters that were restored from this one's streams, and may still exist."""
        if self._switch.number:
            own = self._cluster
            self._copies = await copies_of(self._store, own.volume.volume, own.cluster)
            self._copies_due_s = self._now_s() + COPIES_S

    # ------------------------------------------------------------ finding the stream

    async def _follow(self, switch: Switch) -> None:
        if switch.number > self._switch.number:
            await self._forget()
            self._switch = switch

    async def _forget(self) -> None:
        if self._imaging is not None:
            self._imaging.cancel()
            await asyncio.wait([self._imaging])
        self._imaging, self._copies = None, ()
        self._folder = self.lost = self._image_problem = ""
        self._shipped = self._apply_ns = 0
        self._list_due_s = self._replay_s = 0.0

    async def _attach(self) -> None:
        """Announce the switch, and find the end of the stream. Raises ForeignVolume."""
        if self.lost:
            raise ForeignVolume(self.lost)
        is_due = self._switch.is_on and self._now_s() >= self._list_due_s
        if is_due or (self._switch.number and not self._folder):
            self._folder = (await self._announce()).folder(self._shard)
        if not is_due:
            return
        listing = await list_stream(self._store, self._folder)
        if (furthest := listing.furthest()) and not await self._has_applied(furthest):
            raise self._lose()
        await delete_all(self._store, listing.superseded())
        self._listing, self._list_due_s = listing, self._now_s() + LIST_S
        self._shipped = end.last if (end := listing.end()) else 0
        chain = listing.chain(listing.images[-1].last) if end else []
        listed_s = sum(SEGMENT_S + one.size_bytes / REPLAY_BYTES_PER_S for one in chain)
        self._replay_s = self._replay_s or listed_s

    async def _announce(self) -> Stream:
        own, switch = self._cluster, self._switch
        before = (await announced(self._store, own.cluster)).get(own.cluster)
        if before is not None and before.number == switch.number:
            return before
        epoch = (await self._first.read(GetVolume(), VolumeReply)).owner_epoch
        newest = (await _status(self._first)).switch.number
        if before is not None and (before.epoch != epoch or before.number > newest):
            raise self._lose()
        stream = Stream(
            cluster=own.cluster,
            number=switch.number,
            is_on=switch.is_on,
            epoch=epoch,
            volume=own.volume,
        )
        await announce(self._store, stream)
        return stream

    async def _has_applied(self, end: Image | Segment) -> bool:
        """Return whether the shard's history has the last entry of an object."""
        if (await _status(self._node)).applied_index < end.last:
            await self._node.version()  # a newer leader may have shipped it
            if (await _status(self._node)).applied_index < end.last:
                return False
        entries = (await self._read_log(end.last)).entries
        return not entries or entries[0].wall_ns in {0, end.wall_ns}

    def _lose(self) -> ForeignVolume:
        self.lost = (
            "the nodes have lost data: the continuous backup has changes that their state lacks."
            " Stop them, and restore it: nokv backup restore bucket:latest. To give up those"
            " changes instead: nokv backup continuous on --new"
        )
        log.error("%s; nothing is collected, and writes are refused", self.lost)
        return ForeignVolume(self.lost)

    # ------------------------------------------------------------ segments

    async def _read_log(self, first_index: int) -> rpc.LogPage:
        return expect(await self._node.call(rpc.ReadLog(first_index)), rpc.LogPage)

    async def _ship(self, index: int) -> None:
        """Bring the bucket up to an applied entry, with an image if the log has a gap."""
        while self._shipped < max(index, 1):
            if self._shipped and await self._put_segment():
                continue
            if self._imaging is None:
                await asyncio.sleep(self._rested_s - self._now_s())
                self._begin_image(await self._open_image())
            await self._end_image()

    async def _put_segment(self) -> bool:
        """Ship the next entries. Return False if the log does not have them any more."""
        status, first = await _status(self._node), self._shipped + 1
        entries, size = list[LogEntry](), 0
        while not entries or (
            size < SEGMENT_BYTES and first + len(entries) <= status.applied_index
        ):
            page = await self._read_log(first + len(entries))
            if not page.entries:
                return False
            entries += page.entries
            size += sum(32 + 5 * len(e.commands) + sum(map(len, e.commands)) for e in page.entries)
        last = first + len(entries) - 1
        name = segment_name(self._folder, first, last, entries[-1].wall_ns, page.changed)
        await self._store.put(name, encode_segment(name, entries, page.fingerprint))
        # A short command may do much work, so the estimate uses the time that the shard took.
        took_s = max(0, status.apply_ns - (self._apply_ns or status.apply_ns)) / 1e9
        self._replay_s += SEGMENT_S + took_s
        self._shipped, self._apply_ns = last, status.apply_ns
        return True

    # ------------------------------------------------------------ images

    async def _renew_image(self, status: rpc.StreamStatus) -> None:
        """Take an image in the background if one is due, and prune after it."""
        if self._imaging is not None:
            if self._imaging.done():
                await self._end_image()
            return
        newest = self._listing.images[-1]
        has_past = self._shipped > self._listing.images[-2:][0].last
        if self._now_s() >= self._image_due_s and (
            self._replay_s > max(REPLAY_MIN_S, newest.size_bytes / LOAD_BYTES_PER_S)
            or newest.format < status.format
            or (has_past and self._wall_ns() > newest.taken_ns + IMAGE_AGE_NS)
            or self._image_problem
        ):
            image = await self._open_image()
            # The previous image needs all segments up to this one, in case this one is damaged.
            while self._shipped < image.index and await self._put_segment():
                pass
            self._begin_image(image)

    async def _open_image(self) -> rpc.ImageOpened:
        return expect(await self._node.call(rpc.OpenImage()), rpc.ImageOpened)

    def _begin_image(self, image: rpc.ImageOpened) -> None:
        self._imaging, self._replay_s = asyncio.create_task(self._put_image(image)), 0.0

    async def _end_image(self) -> None:
        assert self._imaging is not None
        await asyncio.shield(self._imaging)
        self._imaging, self._list_due_s = None, 0.0
        await self._attach()
        if self._image_problem:
            raise ObjectStoreError(self._image_problem)

    async def _put_image(self, image: rpc.ImageOpened) -> None:
        taken_ns, part, number, offset, served_s = self._wall_ns(), bytearray(), 0, 0, 0.0
        try:
            while True:
                asked_s = self._now_s()
                reply = expect(await self._node.call(rpc.ReadBackup(0, offset)), rpc.BackupPieces)
                took_s, data = self._now_s() - asked_s, b"".join(reply.pieces)
                if not data or len(part) + len(data) > PART_BYTES:
                    name = part_name(self._folder, image, taken_ns, number)
                    await self._store.put(name if data else name + LAST, part)
                    part, number = bytearray(), number + 1
                if not data:
                    break
                if offset:
                    served_s += took_s
                    await asyncio.sleep(took_s)  # leave the shard's process to its clients
                part += data
                offset += len(data)
            self._image_problem = ""
        except NokvError as error:
            self._image_problem = f"no state image can be stored: {error.message}"
        finally:
            self._image_due_s = self._now_s() + max(IMAGE_PAUSE_S, IMAGE_PAUSE_FACTOR * served_s)
            self._rested_s = self._now_s() + RETRY_S + served_s  # for an image that closes a gap
            with suppress(NokvError):
                await self._node.call(rpc.CloseBackup(0))


async def _status(node: OwnNode) -> rpc.StreamStatus:
    return expect(await node.call(rpc.GetStream(is_local=True)), rpc.StreamStatus)
