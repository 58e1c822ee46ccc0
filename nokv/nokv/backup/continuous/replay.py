"""Rebuilds the states of a volume's shards from its continuous backup, and from a survivor."""

from __future__ import annotations

import asyncio
import io
import shutil
import time
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, Protocol

import msgspec

from nokv.backup.continuous.catalog import NAME, Stream, listings
from nokv.backup.continuous.layout import (
    Image,
    Listing,
    Segment,
    decode_segment,
    parse_listing,
)
from nokv.backup.continuous.marks import Mark
from nokv.backup.format import Head, ShardImage
from nokv.client.shard_placement import reserved_at
from nokv.errors import (
    BackupDamaged,
    BackupGone,
    DataDirectoryError,
    NotSupported,
    ObjectCorrupt,
    ObjectMissing,
)
from nokv.kv.errors import ImageDamaged, ImageNewer
from nokv.kv.image import LmdbImageSink, read_pieces
from nokv.kv.lmdb_store import DIRTY_BYTES_MAX, LmdbKV
from nokv.objects.interface import ObjectStore
from nokv.progress import report_count, report_step
from nokv.state.machine import Incompatible, StateMachine
from nokv.state.ops.backup import relied_on
from nokv.state.store.records import Position
from nokv.times import moment_text
from nokv.types.formats import RETENTION_FORMAT
from nokv.types.shards import ListPlaced, PlacedReply
from nokv.types.streams import NEWEST, LogEntry
from nokv.types.values import Caller

SEGMENTS_AT_ONCE: Final = 16
"""Segments that are fetched together."""
LISTING_S: Final = 10.0
"""How long the stream of a running cluster is listed until it is the same twice."""


class Reached(msgspec.Struct, frozen=True):
    """How far the history of a shard was replayed."""

    shard: int
    index: int = 0
    """0 if the bucket has no state of it."""
    version: int = 0
    until_ns: int = 0
    """The time of its last entry, or the requested moment if it has later ones; ns since 1970."""
    lost: str = ""
    """The damage that hides its later history, or empty."""
    survivor_entries: int = 0
    """How many of its entries a surviving node has added to those of the bucket."""

    def __str__(self) -> str:
        """Describe it for the operator."""
        until = moment_text(self.until_ns - self.until_ns % 10**9)
        has = f"has every change until {until}" if self.index else "is empty"
        if self.survivor_entries:
            has += f", with {self.survivor_entries} log entries from the survivor"
        return f"shard {self.shard} {has}" + (self.lost and f"; the rest is lost: {self.lost}")


class Replica(Protocol):
    """One shard of a node that has survived its cluster."""

    @property
    def base_index(self) -> int:
        """The entry before the first one of its log."""
        ...

    @property
    def last_index(self) -> int:
        """The last entry of its log, committed or not."""
        ...

    def term_at(self, index: int) -> int:
        """Return the term of an entry, from `base_index` on."""
        ...

    def entry(self, index: int) -> LogEntry:
        """Return an entry after `base_index`."""
        ...

    def copy_state(self, path: Path) -> None:
        """Create a store with a state from `base_index` on. Raises DataDirectoryError."""
        ...


def contradicts(replica: Replica, index: int, wall_ns: int, term: int = 0) -> bool:
    """Return whether a log has another history than a committed entry, whose term may be unknown.

    The time counts too, because disks that were set back repeat terms.
    """
    if index < replica.base_index:
        return term > replica.term_at(replica.base_index)
    if index > replica.last_index:
        return False
    if term not in {0, replica.term_at(index)}:
        return True
    return index > replica.base_index and replica.entry(index).wall_ns not in {0, wall_ns}


def _contradicts_state(replica: Replica, path: Path) -> bool:
    with closing(LmdbKV(path)) as kv:
        machine = StateMachine(kv)
        at = machine.applied()
        return contradicts(replica, at.index, machine.counters.wall_ns, at.term)


def _apply_entry(machine: StateMachine, kv: LmdbKV, index: int, entry: LogEntry) -> None:
    counters = machine.counters
    times = max(entry.wall_ns, counters.wall_ns), max(entry.cluster_ns, counters.cluster_ns)
    # A restore replaces the members.
    list(machine.apply(Position(index, entry.term, b""), *times, entry.commands))
    machine.take_effects()
    if kv.dirty_bytes >= DIRTY_BYTES_MAX:
        machine.commit()


class Replay:
    """The states of all shards, in the stores at `path_of(shard)`, which it replaces.

    Each has the entries up to the time `until_ns`. With `accept_damage`, a shard ends before a
    damaged or missing object instead of failing. `survivor` has a node's replicas by shard, which
    continue the stream.
    """

    def __init__(
        self,
        store: ObjectStore,
        stream: Stream,
        path_of: Callable[[int], Path],
        *,
        accept_damage: bool = False,
        until_ns: int = NEWEST,
        survivor: Mapping[int, Replica] | None = None,
    ) -> None:
        assert survivor is None or until_ns == NEWEST
        self._survivor = survivor
        self._store = store
        self._stream = stream
        self._path_of = path_of
        self._accept_damage = accept_damage
        self._until_ns = until_ns
        self._listed: dict[int, Listing] = {}
        self._times: dict[int, tuple[array[int], array[int]]] = {}
        """For each shard, the versions since its image, and their times."""
        self.reached: dict[int, Reached] = {}
        self.damaged: dict[str, str] = {}
        """Objects that could not be used, with the reason. Others may have replaced them."""
        self.unused: dict[int, str] = {}
        """The shards to which the survivor has added nothing, with the reason."""

    @property
    def head(self) -> Head:
        """The states, described like those of a named backup."""
        first, *others = (one for one in self.reached.values() if one.index)
        shards = tuple(
            ShardImage(shard=one.shard, backup=0, version=one.version, index=one.index)
            for one in others
        )
        return Head(
            cluster=self._stream.cluster,
            volume=self._stream.volume,
            name=NAME,
            backup=0,
            version=first.version,
            index=first.index,
            created_ns=first.until_ns,
            shards=shards or msgspec.UNSET,
        )

    async def catch_up(self) -> None:
        """Replay all that the bucket has now. A repeated call continues from there.

        Raises BackupDamaged, NotSupported, ObjectStoreError, StoreFailed; BackupGone if the moment
        is before the oldest image; and DataDirectoryError if the survivor is damaged.
        """
        before, self._listed = self._listed, await self._list_at_once()
        for shard, one in list(self.reached.items()):
            if one.survivor_entries and before.get(shard) != self._listed.get(shard):
                del self.reached[shard]  # the original may have committed another tail
        await self._advance(0)
        self._check(self.reached[0])
        with closing(LmdbKV(self._path_of(0))) as kv:
            _, found = StateMachine(kv).read(Caller(), ListPlaced())
        assert isinstance(found, PlacedReply), found
        used = {one.shard for one in found.placed if one.path != reserved_at(one.shard)}
        numbers = [one.number for one in found.shards]
        for shard in numbers:
            listing = self._listing(shard)
            is_new = self._begins_later(listing) or not listing.furthest()
            if shard in used or not is_new:
                await self._advance(shard)
                self._check(self.reached[shard])
            elif shard in (self._survivor or ()):
                await self._advance(shard)
                if not self.reached[shard].index:
                    del self.reached[shard]
        self.reached = {n: self.reached[n] for n in (0, *numbers) if n in self.reached}

    @property
    def end_ns(self) -> int:
        """The time of the newest entry in the bucket."""
        ends = (one.furthest() for one in self._listed.values())
        return max((end.wall_ns for end in ends if end), default=0)

    @property
    def replaced(self) -> list[str]:
        """The damage that does not affect the states."""
        lost = "".join(one.lost for one in self.reached.values())
        return [text for text in self.damaged.values() if text not in lost]

    def behind(self) -> list[Reached]:
        """Return the shards that lack a copy whose source another shard may have removed."""
        found = {}
        for shard in self.head.images:
            with closing(LmdbKV(self._path_of(shard.shard))) as kv:
                for copy in relied_on(kv):
                    one = self.reached.get(copy.shard)
                    # The time counts too, because a client can name any index.
                    if one and one.index < copy.index and one.until_ns <= copy.wall_ns:
                        found[one.shard] = one
        return [one for one in found.values() if not one.lost]

    def mark(self) -> Mark:
        """Return the mark with the versions, if the original has retained all that they need."""
        if any(one.survivor_entries for one in self.reached.values()):
            return Mark()  # the original may give the versions of the tail to other changes
        for image in self.head.images:
            one, listing = self.reached[image.shard], self._listing(image.shard)
            end = listing.furthest()
            if not (end and listing.keeps and listing.folder.startswith(self._stream.prefix)):
                return Mark()
            margin_ns = listing.keeps[-1].keep_ns // 10  # the log's time can stand still
            since_ns = listing.retained_since(end.wall_ns + margin_ns)
            with closing(LmdbKV(self._path_of(one.shard))) as kv:
                is_old = StateMachine(kv).format < RETENTION_FORMAT
            if is_old or (one.index < end.last and one.until_ns < since_ns):
                return Mark()
        versions = {one.shard: one.version for one in self.head.images}
        return Mark(stream=self._stream.number, versions=versions)

    def time_of(self, shard: int, version: int) -> int:
        """Return when a shard reached a version, or a later time if that was before its image."""
        versions, times = self._times[shard]
        images = (one.wall_ns for one in self._listing(shard).images if one.changed >= version)
        return min([times[bisect_left(versions, version, hi=len(versions) - 1)], *images])

    def _listing(self, shard: int) -> Listing:
        return self._listed.get(shard) or parse_listing(self._stream.folder(shard), [])

    def _begins_later(self, listing: Listing) -> bool:
        return bool(listing.images) and listing.images[0].wall_ns > self._until_ns

    async def _list_at_once(self) -> dict[int, Listing]:
        """List all shards at one moment, because a file may move to one that is listed already."""
        listed = await listings(self._store, self._stream)
        end_s = time.monotonic() + LISTING_S
        while len(listed) > 1 and time.monotonic() < end_s:
            before, listed = listed, await listings(self._store, self._stream)
            if before == listed:
                break
        return listed

    def _check(self, reached: Reached) -> None:
        if not reached.index and self._begins_later(listing := self._listing(reached.shard)):
            first = moment_text(listing.images[0].wall_ns + 999)
            message = f"the continuous backup of shard {reached.shard} begins at {first}"
            hint = "choose a later moment, or a named backup: nokv backup list"
            raise BackupGone(message, hint=hint)
        if not (reached.index or reached.shard):
            raise BackupDamaged(reached.lost, hint="restore another backup: nokv backup list")
        if reached.lost and not self._accept_damage:
            hint = (
                "put the object back; or restore the state before it: --accept-damage for this"
                " shard, --until complete for all"
            )
            if self._survivor is not None:
                hint = "use another survivor; or give up what this shard lacks: --accept-damage"
            raise BackupDamaged(reached.lost, hint=hint)

    async def _advance(self, shard: int) -> None:
        if self.reached.get(shard, Reached(shard)).survivor_entries:
            return
        listing = self._listing(shard)
        while True:  # each turn finds a damaged object, or follows a pruning
            known = len(self.damaged)
            try:
                await self._follow(shard, listing.without(self.damaged))
            except ObjectMissing:
                before, again = listing, await listings(self._store, self._stream)
                listing = self._listed[shard] = again.get(shard, before)
                if listing == before:
                    raise
            else:
                if len(self.damaged) == known:
                    break
        reached, end = self.reached.get(shard, Reached(shard)), listing.furthest()
        if self._survivor is not None:
            reached = self._continue(reached, self._survivor.get(shard), end)
        lost, folder = "", listing.folder
        if end is None:
            is_short = not reached.survivor_entries
        else:
            is_short = end.last > reached.index and reached.until_ns < self._until_ns
        if is_short and not self._stream.is_on:
            lost = f"there is no continuous backup, and {self.unused[shard]}"
        elif is_short:
            reasons = [text for name, text in self.damaged.items() if name.startswith(folder)]
            what = f"the segment log-{reached.index + 1:016x}-*" if reached.index else "an image"
            lost = "; ".join(reasons) or f"{folder} lacks {what}"
        self.reached[shard] = msgspec.structs.replace(reached, lost=lost)

    def _continue(
        self, reached: Reached, replica: Replica | None, end: Image | Segment | None
    ) -> Reached:
        """Apply the survivor's log entries that the backup lacks, or record why that fails."""
        shard, path = reached.shard, self._path_of(reached.shard)
        if not reached.index:
            shutil.rmtree(path, ignore_errors=True)
        if reason := self._prepare_tail(reached, replica, end):
            self.unused[shard] = reason
            return reached
        assert replica is not None
        # After an interrupted installation of an image, the log is older than the state.
        last = 0 if _contradicts_state(replica, path) else replica.last_index
        with closing(LmdbKV(path)) as kv, _needing_build(f"the survivor's shard {shard}"):
            machine = StateMachine(kv)
            for index in range(machine.applied().index + 1, last + 1):
                report_count("replaying the survivor's entries", index - reached.index)
                _apply_entry(machine, kv, index, replica.entry(index))
            if not machine.initialised():
                self.unused[shard] = f"the survivor has not begun shard {shard}"
                return reached
            index, wall_ns = machine.commit(), machine.counters.wall_ns
        self.unused.pop(shard, None)
        return Reached(shard, index, machine.version, wall_ns, "", index - reached.index)

    def _prepare_tail(
        self, reached: Reached, replica: Replica | None, end: Image | Segment | None
    ) -> str:
        """Give a shard a state that the survivor's log continues, or return why it is not used."""
        shard, path = reached.shard, self._path_of(reached.shard)
        if replica is None:
            return f"the survivor has no usable replica of shard {shard}"
        if replica.last_index <= reached.index:
            return f"the survivor has no later entries of shard {shard}"
        if _contradicts_state(replica, path) or (
            end and contradicts(replica, end.last, end.wall_ns)
        ):
            return f"the survivor's log of shard {shard} contradicts the backup, and is ignored"
        if replica.base_index > reached.index:
            copy = path.with_name(f"{path.name}.survivor")
            shutil.rmtree(copy, ignore_errors=True)
            try:
                with _needing_build(f"the survivor's shard {shard}"):
                    replica.copy_state(copy)
            except DataDirectoryError as error:
                if not self._accept_damage:
                    raise
                return error.message
            shutil.rmtree(path)
            copy.rename(path)
        return ""

    async def _follow(self, shard: int, listing: Listing) -> None:
        """Replay up to the end, or discard the state at the first damaged object."""
        path, known = self._path_of(shard), len(self.damaged)
        index = self.reached.pop(shard, Reached(shard)).index
        images = [one for one in listing.images if one.wall_ns <= self._until_ns]
        if not index or (images and images[-1].last > listing.reach(index)):
            if not images:
                return
            image = images[-1]
            with self._noting_damage(image.parts[0]):
                await self._load(image, path)
            if len(self.damaged) > known:
                return
            index, self._times[shard] = image.last, (array("Q"), array("Q"))
        chain = listing.chain(index)
        later = next((n for n, one in enumerate(chain, 1) if one.wall_ns > self._until_ns), None)
        chain = chain[:later]
        with closing(LmdbKV(path)) as kv:
            machine = StateMachine(kv)
            self._note_time(shard, machine)
            for start in range(0, len(chain), SEGMENTS_AT_ONCE):
                report_step(f"replaying segment {start + 1} of {len(chain)}")
                batch = chain[start : start + SEGMENTS_AT_ONCE]
                gets = [self._store.get(one.name) for one in batch]
                fetched = await asyncio.gather(*gets, return_exceptions=True)
                for segment, data in zip(batch, fetched, strict=True):
                    with self._noting_damage(segment.name):
                        if isinstance(data, BaseException):
                            raise data
                        self._apply(shard, machine, kv, segment, bytes(data))
                    if len(self.damaged) > known:
                        return
            index = machine.commit()
        is_cut = bool(chain) and index < chain[-1].last
        until_ns = self._until_ns if is_cut else machine.counters.wall_ns
        self.reached[shard] = Reached(shard, index, machine.version, until_ns)

    def _apply(
        self, shard: int, machine: StateMachine, kv: LmdbKV, segment: Segment, data: bytes
    ) -> None:
        """Apply what the state lacks of a segment, up to the moment. Raises BackupDamaged."""
        first = machine.applied().index + 1
        if first < segment.first:  # the moment was in an earlier one
            return
        entries, fingerprint = decode_segment(segment.name, data)
        for index, entry in enumerate(entries[first - segment.first :], first):
            if entry.wall_ns > self._until_ns:
                return
            _apply_entry(machine, kv, index, entry)
            self._note_time(shard, machine)
        if fingerprint not in {b"", machine.fingerprint()}:
            raise BackupDamaged("its commands have other results than they had on the nodes")

    def _note_time(self, shard: int, machine: StateMachine) -> None:
        versions, times = self._times[shard]
        versions.append(machine.version)
        times.append(machine.counters.wall_ns)

    async def _load(self, image: Image, path: Path) -> None:
        shutil.rmtree(path, ignore_errors=True)
        sink = LmdbImageSink(path.with_name(f"{path.name}.loading"))
        try:
            for part in image.parts:
                for piece in read_pieces(io.BytesIO(await self._store.get(part))):
                    sink.write(piece)
            header = sink.finish().header
            if (header.index, header.wall_ns) != (image.last, image.wall_ns):
                raise BackupDamaged("it has another state than its name says")
            sink.path.rename(path)
        finally:
            sink.abort()

    @contextmanager
    def _noting_damage(self, name: str) -> Iterator[None]:
        try:
            with _needing_build(name):
                yield
        except (BackupDamaged, ImageDamaged, ObjectCorrupt) as error:
            self.damaged[name] = f"{name} is damaged: {getattr(error, 'message', error)}"


@contextmanager
def _needing_build(name: str) -> Iterator[None]:
    try:
        yield
    except (ImageNewer, Incompatible) as error:
        hint = "use the version of nokv that the nodes ran, or a newer one"
        raise NotSupported(f"{name}: {error}", hint=hint) from error
