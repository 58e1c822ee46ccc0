"""Rebuilds the states of a volume's shards from its continuous backup."""

from __future__ import annotations

import asyncio
import io
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import msgspec

from nokv.backup.format import Head, ShardImage
from nokv.backup.streams.catalog import NAME, Stream, listings
from nokv.backup.streams.layout import Image, Listing, Segment, decode_segment, list_stream
from nokv.client.shard_placement import reserved_at
from nokv.errors import BackupDamaged, NotSupported, ObjectCorrupt, ObjectMissing
from nokv.kv.errors import ImageDamaged, ImageNewer
from nokv.kv.image import LmdbImageSink, read_pieces
from nokv.kv.lmdb_store import DIRTY_BYTES_MAX, LmdbKV
from nokv.objects.interface import ObjectStore
from nokv.progress import report_step
from nokv.state.machine import Incompatible, StateMachine
from nokv.state.store.records import Position
from nokv.types.shards import ListPlaced, PlacedReply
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
    """The time of its last entry, in ns since 1970."""
    lost: str = ""
    """The damage that hides its later history, or empty."""

    def __str__(self) -> str:
        """Describe it for the operator."""
        until = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.until_ns // 10**9))
        has = f"has every change until {until}" if self.index else "is empty"
        return f"shard {self.shard} {has}" + (self.lost and f"; the rest is lost: {self.lost}")


class Replay:
    """The states of all shards, in the stores at `path_of(shard)`, which it replaces.

    With `accept_damage`, a shard ends before a damaged or missing object instead of failing.
    """

    def __init__(
        self,
        store: ObjectStore,
        stream: Stream,
        path_of: Callable[[int], Path],
        *,
        accept_damage: bool = False,
    ) -> None:
        self._store = store
        self._stream = stream
        self._path_of = path_of
        self._accept_damage = accept_damage
        self.reached: dict[int, Reached] = {}
        self.damaged: dict[str, str] = {}
        """Objects that could not be used, with the reason. Others may have replaced them."""

    @property
    def head(self) -> Head:
        """The states, described like those of an ordinary backup."""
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

        Raises BackupDamaged, NotSupported, ObjectStoreError, StoreFailed.
        """
        listed, empty = await self._list_at_once(), Listing([], [], [])
        await self._advance(0, listed.get(0, empty))
        self._check(self.reached[0])
        with closing(LmdbKV(self._path_of(0))) as kv:
            _, found = StateMachine(kv).read(Caller(), ListPlaced())
        assert isinstance(found, PlacedReply), found
        used = {one.shard for one in found.placed if one.path != reserved_at(one.shard)}
        numbers = [one.number for one in found.shards]
        for shard in numbers:
            if shard in used or listed.get(shard, empty).furthest():  # or it was just added
                await self._advance(shard, listed.get(shard, empty))
                self._check(self.reached[shard])
        self.reached = {n: self.reached[n] for n in (0, *numbers) if n in self.reached}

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
        if not (reached.index or reached.shard):
            raise BackupDamaged(reached.lost, hint="restore another backup: nokv backup list")
        if reached.lost and not self._accept_damage:
            hint = "put the object back; or restore the state before it: --accept-damage"
            raise BackupDamaged(reached.lost, hint=hint)

    async def _advance(self, shard: int, listing: Listing) -> None:
        folder = self._stream.folder(shard)
        while True:  # each turn finds a damaged object, or follows a pruning
            known = len(self.damaged)
            try:
                await self._follow(shard, listing.without(self.damaged))
            except ObjectMissing:
                before, listing = listing, await list_stream(self._store, folder)
                if listing == before:
                    raise
            else:
                if len(self.damaged) == known:
                    break
        reached, end = self.reached.get(shard, Reached(shard)), listing.furthest()
        lost = ""
        if end is None or end.last > reached.index:
            reasons = [text for name, text in self.damaged.items() if name.startswith(folder)]
            what = f"the segment log-{reached.index + 1:016x}-*" if reached.index else "an image"
            lost = "; ".join(reasons) or f"{folder} lacks {what}"
        self.reached[shard] = msgspec.structs.replace(reached, lost=lost)

    async def _follow(self, shard: int, listing: Listing) -> None:
        """Replay up to the end, or discard the state at the first damaged object."""
        path, known = self._path_of(shard), len(self.damaged)
        index = self.reached.pop(shard, Reached(shard)).index
        chain, end = listing.chain(index), listing.end()
        if not index or (end and end.last > (chain[-1].last if chain else index)):
            if not listing.images:
                return
            image = listing.images[-1]
            with self._noting_damage(image.parts[0]):
                await self._load(image, path)
            if len(self.damaged) > known:
                return
            chain = listing.chain(image.last)
        with closing(LmdbKV(path)) as kv:
            machine = StateMachine(kv)
            for start in range(0, len(chain), SEGMENTS_AT_ONCE):
                report_step(f"replaying segment {start + 1} of {len(chain)}")
                batch = chain[start : start + SEGMENTS_AT_ONCE]
                gets = [self._store.get(one.name) for one in batch]
                fetched = await asyncio.gather(*gets, return_exceptions=True)
                for segment, data in zip(batch, fetched, strict=True):
                    with self._noting_damage(segment.name):
                        if isinstance(data, BaseException):
                            raise data
                        _apply(machine, kv, segment, bytes(data))
                    if len(self.damaged) > known:
                        return
            index = machine.commit()
        self.reached[shard] = Reached(shard, index, machine.version, machine.counters.wall_ns)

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


def _apply(machine: StateMachine, kv: LmdbKV, segment: Segment, data: bytes) -> None:
    """Apply the entries of a segment that the state lacks. Raises BackupDamaged."""
    entries, fingerprint = decode_segment(segment.name, data)
    first, counters = machine.applied().index + 1, machine.counters
    for index, entry in enumerate(entries[first - segment.first :], first):
        times = max(entry.wall_ns, counters.wall_ns), max(entry.cluster_ns, counters.cluster_ns)
        # A restore replaces the members.
        list(machine.apply(Position(index, entry.term, b""), *times, entry.commands))
        machine.take_effects()
        if kv.dirty_bytes >= DIRTY_BYTES_MAX:
            machine.commit()
    if fingerprint not in {b"", machine.fingerprint()}:
        raise BackupDamaged("its commands have other results than they had on the nodes")
