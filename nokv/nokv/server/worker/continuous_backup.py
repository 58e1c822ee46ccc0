"""Writes the log and state images of one shard to the bucket (see `backup/DESIGN.md`).

A deposed leader's worker may continue: it ships only applied entries, under names of their own.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from nokv.backup.continuous.catalog import Stream, announce, announced, read_announcement, remove
from nokv.backup.continuous.damage import DamageFinder
from nokv.backup.continuous.layout import (
    LAST,
    Image,
    Keep,
    Listing,
    Segment,
    encode_segment,
    list_end,
    list_stream,
    parse_listing,
    part_name,
    segment_name,
)
from nokv.backup.continuous.marks import Mark, copies_of
from nokv.backup.format import PART_BYTES
from nokv.concurrency.tasks import shielded, twice_if_late
from nokv.errors import ForeignVolume, NokvError, NotPermitted, NotReady, ObjectStoreError
from nokv.objects.interface import LIST_NAMES_MAX, Data, ObjectStore
from nokv.server.config import WorkerConfig
from nokv.server.datadir import ClusterFile
from nokv.server.worker.backup_duties import VersionedNode
from nokv.types.formats import RETENTION_FORMAT
from nokv.types.reads import GetVolume, VolumeReply
from nokv.types.streams import LogEntry, Retention, Switch, held_for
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
LATE_S: Final = 2.0
LATE_BYTES_PER_S: Final = 1e6
"""A request is sent again after this time, plus that for its bytes at this rate."""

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
    """The continuous backup of the shard at `node`. `first` is shard 0 of the same node.

    `confirm` raises an error unless another replica of shard 0 has the settings of a status, and
    `check_intact` if the node's state is known to be damaged.
    """

    def __init__(
        self,
        node: OwnNode,
        first: OwnNode,
        store: ObjectStore,
        cluster: ClusterFile,
        config: WorkerConfig,
        *,
        confirm: Callable[[rpc.StreamStatus], Awaitable[None]],
        check_intact: Callable[[], Awaitable[None]],
        shard: int,
        now_s: Callable[[], float],
        wall_ns: Callable[[], int],
    ) -> None:
        self._node = node
        self._first = first
        self._confirm = confirm
        self._check_intact = check_intact
        self._confirmed: tuple[Switch, int] = Switch(), 0
        self._store = store
        self._cluster = cluster
        self._config = config
        self._shard = shard
        self._now_s = now_s
        self._wall_ns = wall_ns
        self._lock = asyncio.Lock()
        self._switch = Switch()
        self._folder = ""
        """The prefix of the stream's objects; empty until the switch is announced."""
        self._listing = parse_listing("", [])
        """Its intact objects at the last check, and the images and keeps since then."""
        self._finder = DamageFinder(store)
        self._shipped = 0
        """The bucket has this entry, and all since an image."""
        self._replay_s = 0.0
        """Estimated duration of a replay from the newest image."""
        self._apply_ns = 0
        """The shard's time for applying entries, as of the last segment."""
        self._read_due_s = self._list_due_s = self._image_due_s = self._rested_s = 0.0
        self._imaging: asyncio.Task[Image | None] | None = None
        self._problem = self._image_problem = ""
        self._tending: asyncio.Task[None] | None = None
        self._is_untidy = False
        """Whether the stream should be listed and pruned before the next sweep."""
        self._check_read = self._checked = 0
        """The last requested check for which objects were read, and the last that has passed."""
        self._damage = self._tending_problem = ""
        self._is_image_wanted = False
        self._keep_ns = self._unbroken_ns = 0
        """How long earlier states are retained, and since when the log in the bucket has no gap."""
        self._log_clock = (0, 0.0)
        """The time of the last applied entry, and when it was first seen."""
        self._copies: dict[str, Mark] = {}
        self.refusal = ""
        """Why ended streams cannot be deleted, or empty."""
        self.lost = ""
        """Why writes must be refused, because the bucket has a history that the state lacks."""

    async def run(self, is_gone: Callable[[], bool]) -> None:
        """Ship while the node leads, until cancelled."""
        pause_s = 0.0
        try:
            while True:
                try:
                    status = expect(await self._node.call(self._report()), rpc.StreamStatus)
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

    def _report(self) -> rpc.ReportStream:
        warning = self._damage or self._tending_problem or self.refusal
        earliest_ns = max(self._unbroken_ns, self.since_ns) if self._listing.keeps else 0
        upkeep = rpc.StreamUpkeep(
            self._checked, warning, earliest_ns, self.retention(), not self.holds_collector
        )
        problem = self._problem or self._image_problem
        return rpc.ReportStream(self._switch, self._shipped, problem, tuple(self._copies), upkeep)

    async def _round(self, status: rpc.StreamStatus, *, is_gone: bool) -> None:
        first = None if self._shard else status
        if self._shard:
            with suppress(NokvError, TimeoutError):
                async with asyncio.timeout(SWITCH_S):
                    first = await _status(self._first)
        if status.wall_ns != self._log_clock[0]:
            self._log_clock = status.wall_ns, self._now_s()
        async with self._lock:
            if first is not None:
                await self._follow(first, status.format)
                if first.switch.is_on and first.switch != status.switch:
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
                self._tend_if_due(status.check_due)
        if self._tending is not None and self._checked < status.check_due:
            await asyncio.wait([self._tending], timeout=RETRY_S)  # an operator waits for the report

    # ------------------------------------------------------------ for the collector

    async def check(self, *, flush: bool = False) -> Switch:
        """Return the present switch, once the bucket has it and shows no history beyond the state.

        With `flush`, also ship all applied entries. Raises NokvError.
        """
        await self._first.version()  # so that the switch is not an old one
        first, own = await _status(self._first), await _status(self._node)
        try:
            async with asyncio.timeout(CHECK_S), self._lock:
                await self._follow(first, own.format)
                await self._attach()
                if flush and self._switch.is_on:
                    await self._ship((await _status(self._node)).applied_index)
                    await self._record_keep()
                return self._switch
        except TimeoutError:
            message = "continuous backup is behind, so collection waits"
            raise NotReady(message, hint="see nokv backup status") from None

    @property
    def holds_collector(self) -> tuple[str, ...]:
        """The known clusters that were restored from the streams, and may need any object."""
        return tuple(who for who, one in self._copies.items() if one.stream != self._switch.number)

    def retention(self) -> Retention:
        """Return the earlier states that restores are known to need."""
        versions = {one.versions.get(self._shard, 0) for one in self._copies.values()} - {0}
        return Retention(self._keep_ns, tuple(sorted(versions)))

    @property
    def since_ns(self) -> int:
        """The earliest moment that the stream must reach."""
        wall_ns, seen_s = self._log_clock  # unlike this node's clock, a majority agrees with it
        return self._listing.retained_since(wall_ns + int((self._now_s() - seen_s) * 1e9))

    async def protect(self) -> Retention:
        """Return the only states before the present one that restores need. Raises NokvError."""
        if not self.holds_collector:
            await self.check(flush=True)
            keep_ns = self._keep_ns
            await self.look_for_copies()  # last, because a restore marks before it lists
            if not self.holds_collector:
                return Retention(keep_ns, self.retention().versions)
        raise NotPermitted(held_for(self.holds_collector, is_stopped=True))

    async def look_for_copies(self) -> None:
        """Find the clusters that were restored from this one's streams, and may still exist."""
        if self._switch.number:
            own = self._cluster
            self._copies = await copies_of(self._store, own.volume.volume, own.cluster)

    # ------------------------------------------------------------ finding the stream

    async def _follow(self, first: rpc.StreamStatus, state_format: int) -> None:
        """Take the settings from the status of shard 0."""
        if (first.switch, first.keep_ns) != self._confirmed:
            await self._confirm(first)
            self._confirmed = first.switch, first.keep_ns
        if first.switch.number > self._switch.number:
            await self._forget()
            self._switch = first.switch
        is_kept = self._switch.is_on and state_format >= RETENTION_FORMAT
        self._keep_ns = max(first.keep_ns, self._config.grace_ms * 10**6) if is_kept else 0

    async def _forget(self) -> None:
        for task in filter(None, (self._imaging, self._tending)):
            task.cancel()
            await asyncio.wait([task])
        self._imaging = self._tending = None
        self._listing, self._finder = parse_listing("", []), DamageFinder(self._store)
        self._copies, self._is_image_wanted = {}, False
        self._folder = self.lost = self.refusal = ""
        self._image_problem = self._tending_problem = self._damage = ""
        self._shipped = self._apply_ns = self._unbroken_ns = 0
        self._read_due_s = self._list_due_s = self._replay_s = 0.0

    async def _attach(self) -> None:
        """Announce the switch, and find the end of the stream. Raises ForeignVolume."""
        if self.lost:
            raise ForeignVolume(self.lost)
        if self._folder or not self._switch.number:
            return
        folder = (await twice_if_late(self._announce, LATE_S)).folder(self._shard)
        if self._switch.is_on:
            await self._find_end(folder)
        self._folder = folder

    async def _find_end(self, folder: str) -> None:
        self._listing = listing = await self._list(folder, is_whole=False)
        self._shipped = end.last if (end := listing.end()) else 0
        chain = listing.chain(listing.images[-1].last) if end else []
        self._replay_s = sum(SEGMENT_S + one.size_bytes / REPLAY_BYTES_PER_S for one in chain)

    async def _list(self, folder: str, *, is_whole: bool) -> Listing:
        if is_whole:
            listing = await list_stream(self._store, folder)
            pages = len(listing.sizes) // LIST_NAMES_MAX  # so that it costs one page a sweep
            self._list_due_s = self._now_s() + pages * self._config.sweep_interval_ms / 1000
        else:
            end = partial(list_end, self._store, folder, self._listing.sizes)
            listing = await twice_if_late(end, LATE_S)
        if (furthest := listing.furthest()) and not await self._has_applied(furthest):
            raise self._lose()
        return listing

    async def _announce(self) -> Stream:
        own, switch = self._cluster, self._switch
        before = await announced(self._store, own.cluster)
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
                try:
                    self._begin_image(await self._open_image())
                except NokvError:
                    # A former leader gets no image, but its successor may have stored one by now.
                    await self._find_end(self._folder)
                    raise
            await self._end_image()

    async def _put_segment(self) -> bool:
        """Ship the next entries. Return False if the log does not have them any more."""
        status = await _status(self._node)
        if not (last := await self._put_entries(self._shipped + 1, status.applied_index)):
            return False
        # A short command may do much work, so the estimate uses the time that the shard took.
        took_s = max(0, status.apply_ns - (self._apply_ns or status.apply_ns)) / 1e9
        self._replay_s += SEGMENT_S + took_s
        self._shipped, self._apply_ns = last, status.apply_ns
        return True

    async def _put_entries(self, first: int, wanted: int) -> int:
        """Store one segment, and return its last entry; 0 if the log lacks an entry."""
        entries, size = list[LogEntry](), 0
        while not entries or (size < SEGMENT_BYTES and first + len(entries) <= wanted):
            page = await self._read_log(first + len(entries))
            if not page.entries:
                return 0
            entries += page.entries
            size += sum(32 + 5 * len(e.commands) + sum(map(len, e.commands)) for e in page.entries)
        last = first + len(entries) - 1
        name = segment_name(self._folder, first, last, entries[-1].wall_ns, page.changed)
        await self._put(name, encode_segment(name, entries, page.fingerprint))
        return last

    async def _put(self, name: str, data: Data) -> None:
        late_s = LATE_S + len(data) / LATE_BYTES_PER_S
        await twice_if_late(partial(self._store.put, name, data), late_s)
        self._finder.stored(name, len(data))

    # ------------------------------------------------------------ images

    async def _renew_image(self, status: rpc.StreamStatus) -> None:
        """Take an image in the background if one is due."""
        if self._imaging is not None:
            if self._imaging.done():
                await self._end_image()
            return
        newest = self._listing.images[-1]
        has_past = self._shipped > self._listing.images[-2:][0].last
        due_s = self._rested_s if self._is_image_wanted else self._image_due_s
        if self._now_s() >= due_s and (
            self._replay_s > max(REPLAY_MIN_S, newest.size_bytes / LOAD_BYTES_PER_S)
            or newest.format < status.format
            or (has_past and self._wall_ns() > newest.taken_ns + IMAGE_AGE_NS)
            or self._image_problem
            or self._is_image_wanted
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
        image = await shielded(self._imaging)
        self._imaging = None
        if image is None:
            raise ObjectStoreError(self._image_problem)
        self._listing.images.append(image)
        self._shipped = max(self._shipped, image.last)
        self._is_image_wanted, self._is_untidy = False, True

    async def _put_image(self, image: rpc.ImageOpened) -> Image | None:
        taken_ns, part, names, offset, served_s = self._wall_ns(), bytearray(), list[str](), 0, 0.0
        try:
            while True:
                asked_s = self._now_s()
                reply = expect(await self._node.call(rpc.ReadBackup(0, offset)), rpc.BackupPieces)
                took_s, data = self._now_s() - asked_s, b"".join(reply.pieces)
                if not data or len(part) + len(data) > PART_BYTES:
                    name = part_name(self._folder, image, taken_ns, len(names))
                    names.append(name if data else name + LAST)
                    await self._put(names[-1], part)
                    part = bytearray()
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
            return None
        finally:
            self._image_due_s = self._now_s() + max(IMAGE_PAUSE_S, IMAGE_PAUSE_FACTOR * served_s)
            self._rested_s = self._now_s() + RETRY_S + served_s  # for an image that closes a gap
            with suppress(NokvError):
                await self._node.call(rpc.CloseBackup(0))
        numbers = image.index, taken_ns, image.wall_ns, image.changed, image.restored, image.format
        return Image(*numbers, tuple(names), offset)

    # ------------------------------------------------------------ checking and pruning

    def _tend_if_due(self, check_due: int) -> None:
        """Check and prune in the background: once a sweep, on request, and after an image."""
        if self._tending is not None:
            if not self._tending.done():
                return
            self._tending.result()
        reads = self._check_read < check_due
        if self._now_s() >= self._read_due_s:
            reads, self._read_due_s = True, self._now_s() + self._config.sweep_interval_ms / 1000
        if reads or self._is_untidy or not self._has_recorded_keep():
            self._is_untidy = False
            self._tending = asyncio.create_task(self._tend(check_due, reads=reads))

    async def _tend(self, check_due: int, *, reads: bool) -> None:
        try:
            if not self._has_recorded_keep():
                await self._node.version()  # without a majority, this must not hold the lock
                async with self._lock:
                    await self._record_keep()
            listing = await self._examine(reads=reads)
            self._check_read = check_due
            if not self._is_image_wanted:
                names = [*listing.superseded(self.since_ns), *self._finder.damaged]
                await self._check_intact()
                self._tending_problem = await remove(self._store, names)
                for name in () if self._tending_problem else names:
                    listing.sizes.pop(name, None)
                self._damage, self._checked = "", check_due
        except NokvError as error:
            if isinstance(error, ObjectStoreError):
                self._tending_problem = f"continuous backup cannot be checked: {error.message}"
            self._read_due_s = 0.0
            await asyncio.sleep(RETRY_MAX_S)

    async def _examine(self, *, reads: bool) -> Listing:
        """Find damage, close the gaps that the node's log can, and return the intact objects."""
        shipped, known, finder = self._shipped, {*self._listing.images}, self._finder
        listing = await self._list(self._folder, is_whole=self._now_s() >= self._list_due_s)
        finder.compare(listing.sizes)
        if reads:
            await finder.read_some()
        listing = listing.without(finder.damaged)
        async with self._lock:
            found = finder.take_news()
            if not (end := listing.end()) or end.last < shipped:
                self._shipped = 0
            if not self._shipped or (known and max(known) > listing.images[-1]):
                found.append(f"an object of {self._folder} is missing")
            for image in listing.images[-1:]:
                needed = *image.parts, *(one.name for one in listing.chain(image.last))
                found += (f"{name} is archived" for name in needed if name in finder.archived)
            if found:
                self._damage = f"continuous backup needs a repair: {found[0]}"
                self._is_image_wanted = True
                log.warning("%s", self._damage)
            images = sorted({*listing.images, *{*self._listing.images} - known})
            keeps = self._listing.keeps_since(self.since_ns)
            keeps = sorted({*listing.keeps, *keeps})
            self._listing = listing._replace(images=images, keeps=keeps)
        self._unbroken_ns = max((one.wall_ns for one in listing.after_gaps()), default=0)
        for keep in sorted({*keeps} - {*listing.keeps}):  # or the next leader prunes the history
            await self._store.put(keep.name(self._folder), b"\n")
        for gap in listing.gaps(shipped):
            first = gap.start
            while first in gap and (last := await self._put_entries(first, gap[-1])):
                first, self._is_untidy, self._list_due_s = last + 1, True, 0.0
        if not await read_announcement(self._store, self._cluster.cluster, self._switch.number):
            await self._announce()
        return listing

    def _has_recorded_keep(self) -> bool:
        keeps = self._listing.keeps
        return not self._keep_ns or (bool(keeps) and keeps[-1].keep_ns == self._keep_ns)

    async def _record_keep(self) -> None:
        """Store how long earlier states are retained. Call it after a linearizable read."""
        if not self._has_recorded_keep():
            keeps, from_ns = self._listing.keeps, (await _status(self._node)).wall_ns
            keep = Keep(keeps[-1].number + 1 if keeps else 0, from_ns, self._keep_ns)
            await twice_if_late(partial(self._store.put, keep.name(self._folder), b"\n"), LATE_S)
            keeps.append(keep)


async def _status(node: OwnNode) -> rpc.StreamStatus:
    return expect(await node.call(rpc.GetStream(is_local=True)), rpc.StreamStatus)
