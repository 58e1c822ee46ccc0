"""Rebuilds the states of a volume's shards from its continuous backup."""

from __future__ import annotations

import asyncio
import io
import shutil
import time
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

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
from nokv.errors import BackupDamaged, BackupGone, NotSupported, ObjectCorrupt, ObjectMissing
from nokv.kv.errors import ImageDamaged, ImageNewer
from nokv.kv.image import LmdbImageSink, read_pieces
from nokv.kv.lmdb_store import DIRTY_BYTES_MAX, LmdbKV
from nokv.objects.interface import ObjectStore
from nokv.progress import report_step
from nokv.state.machine import Incompatible, StateMachine
from nokv.state.ops.backup import relied_on
from nokv.state.store.records import Position
from nokv.times import moment_text
from nokv.types.formats import RETENTION_FORMAT
from nokv.types.shards import ListPlaced, PlacedReply
from nokv.types.streams import NEWEST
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

    def __str__(self) -> str:
        """Describe it for the operator."""
        until = moment_text(self.until_ns - self.until_ns % 10**9)
        has = f"has every change until {until}" if self.index else "is empty"
        return f"shard {self.shard} {has}" + (self.lost and f"; the rest is lost: {self.lost}")


class Replay:
    """The states of all shards, in the stores at `path_of(shard)`, which it replaces.

    Each has the entries up to the time `until_ns`. With `accept_damage`, a shard ends before a
    damaged or missing object instead of failing.
    """

    def __init__(
        self,
        store: ObjectStore,
        stream: Stream,
        path_of: Callable[[int], Path],
        *,
        accept_damage: bool = False,
        until_ns: int = NEWEST,
    ) -> None:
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

        Raises BackupDamaged, NotSupported, ObjectStoreError, StoreFailed; and BackupGone if the
        moment is before the oldest image.
        """
        self._listed = await self._list_at_once()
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
        self.reached = {n: self.reached[n] for n in (0, *numbers) if n in self.reached}

    @property
    def end_ns(self) -> int:
        """The time of the newest entry in the bucket."""
        return max(end.wall_ns for one in self._listed.values() if (end := one.furthest()))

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
            raise BackupDamaged(reached.lost, hint=hint)

    async def _advance(self, shard: int) -> None:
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
        lost, folder = "", listing.folder
        if end is None or (end.last > reached.index and reached.until_ns < self._until_ns):
            reasons = [text for name, text in self.damaged.items() if name.startswith(folder)]
            what = f"the segment log-{reached.index + 1:016x}-*" if reached.index else "an image"
            lost = "; ".join(reasons) or f"{folder} lacks {what}"
        self.reached[shard] = msgspec.structs.replace(reached, lost=lost)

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
        first, counters = machine.applied().index + 1, machine.counters
        if first < segment.first:  # the moment was in an earlier one
            return
        entries, fingerprint = decode_segment(segment.name, data)
        for index, entry in enumerate(entries[first - segment.first :], first):
            if entry.wall_ns > self._until_ns:
                return
            times = max(entry.wall_ns, counters.wall_ns), max(entry.cluster_ns, counters.cluster_ns)
            # A restore replaces the members.
            list(machine.apply(Position(index, entry.term, b""), *times, entry.commands))
            machine.take_effects()
            self._note_time(shard, machine)
            if kv.dirty_bytes >= DIRTY_BYTES_MAX:
                machine.commit()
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
            yield
        except (BackupDamaged, ImageDamaged, ObjectCorrupt) as error:
            self.damaged[name] = f"{name} is damaged: {getattr(error, 'message', error)}"
        except (ImageNewer, Incompatible) as error:
            hint = "use the version of nokv that the nodes ran, or a newer one"
            raise NotSupported(f"{name}: {error}", hint=hint) from error
