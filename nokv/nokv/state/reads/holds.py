"""List which bytes of which objects the files and the drop queue hold, and who owns each pin."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from itertools import islice
from typing import Any

from msgspec import DecodeError
from msgspec.structs import replace

from nokv.errors import InvalidArgument
from nokv.state.bodies.deletion_queue import created_of
from nokv.state.bodies.extents import EMPTY, Hold, holds_of
from nokv.state.bodies.packs import load_pack
from nokv.state.context import is_alive, is_kept, view_of
from nokv.state.ops.backup import backups_of, given_name
from nokv.state.ops.gc.collect_objects import Guards, is_held, is_leased, read_guards
from nokv.state.ops.gc.retention import list_ended_pins, retained_for
from nokv.state.store import keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.records import (
    Drop,
    body_of,
    decode_chunk,
    decode_drop,
    decode_pin,
    is_whiteout,
)
from nokv.state.store.txn import Txn
from nokv.state.tree.body_places import Place, Places
from nokv.state.views.snapshots import snapshots_of
from nokv.types.gc import ListEndedPins, Why
from nokv.types.limits import PAGE_MAX
from nokv.types.space import (
    DEAD,
    LIVE,
    ChunkKey,
    HeldRanges,
    HoldsReply,
    ListHolds,
    ListPins,
    PinRow,
    PinsReply,
    Range,
    Use,
    is_sparse,
    joined,
    length_of,
)
from nokv.types.streams import Retention
from nokv.types.values import Caller, StoredChunk, StoredObject

HEIRS_MAX = 16
"""How many clones, oldest first, are asked whether they show a file that their origin has lost."""

_END = b"\xff" * 9
_IN_QUEUE = keys.U64X2
"""A cursor in the drop queue: the next row and chunk. Any other cursor is the next CHUNK key."""


def list_holds(txn: Txn, _caller: Caller, request: ListHolds) -> HoldsReply:
    """Answer `ListHolds`."""
    if len(request.after) not in (0, _IN_QUEUE.size, keys.U64X4.size):
        raise InvalidArgument("a cursor that no reply contained")
    page = _Page(txn, request.retention, packs=request.packs)
    packs = txn.scan(Family.META, keys.PACK_PREFIX, keys.after_prefix(keys.PACK_PREFIX))
    if not request.packs or next(packs, None) is not None:
        limit = max(1, min(request.limit, PAGE_MAX))
        for cursor in page.fill(request.after):
            if page.cost >= limit:
                return page.reply(cursor)
    return page.reply(b"")


class _Page:
    """The holds of one reply."""

    def __init__(self, txn: Txn, retention: Retention, *, packs: bool) -> None:
        self._retention = retention
        self._txn, self._source, self._only_packs = txn, txn.present, packs
        self._places = Places(txn.present)
        self._inherited = Places(txn.present, staged=Place.REMOVED)
        """A clone does not show the staged trees of its origin."""
        self._ranges: dict[tuple[StoredObject, Use], list[Range]] = defaultdict(list)
        self._chunks: dict[tuple[StoredObject, Use], list[ChunkKey]] = defaultdict(list)
        self._totals: Counter[Use] = Counter()
        self.cost = 0

    def fill(self, after: bytes) -> Iterator[bytes]:
        """Add one chunk record after the other. Yield the cursor of each before adding it."""
        source, first, index = self._source, 0, 0
        if len(after) == _IN_QUEUE.size:
            first, index = _IN_QUEUE.unpack(after)
        else:
            for key, value in source.own_scan(Family.CHUNK, after, _END):
                yield key
                self._add_current(keys.chunk_parts(key), self._decode(value))
        for row, value in source.own_scan(Family.DROP, keys.pack(first), _END):
            number, drop = int.from_bytes(row), decode_drop(value)
            start = index if number == first else 0
            yield _IN_QUEUE.pack(number, start)
            if drop.history:
                at = keys.chunk_parts(keys.history_parts(drop.history)[1])
                chunk = self._decode(source.own(Family.HISTORY, drop.history))
                self._add_ended(drop, at, chunk, [*zip(drop.objects, drop.births, strict=True)])
                continue
            body = drop.view, drop.inode, drop.body
            for key, record in source.own_scan(
                Family.CHUNK, keys.chunk(*body, start), keys.body_range(*body)[1]
            ):
                at = keys.chunk_parts(key)
                yield _IN_QUEUE.pack(number, at[3])
                chunk = self._decode(record)
                self._add_ended(drop, at, chunk, holds_of(chunk, created_of(source, drop.view)))
            self.cost += 1

    def reply(self, after: bytes) -> HoldsReply:
        """Return what was added. `after` is empty for the last page."""
        rows = []
        for (obj, use), found in self._ranges.items():
            ranges, pack = joined(found), load_pack(self._source, obj)
            chunks = tuple(self._chunks[obj, use]) if is_sparse(obj, ranges) else ()
            if obj.sums or pack is not None:  # or else another row has deleted the pack
                sums = pack.sums if pack is not None and chunks else b""
                rows.append(HeldRanges(replace(obj, sums=sums), use, ranges, chunks))
        end, totals = _IN_QUEUE.pack(self._txn.counters.next_drop, 0), tuple(self._totals.items())
        return HoldsReply(tuple(rows), totals, self.cost, bool(after), after or end, end)

    def _decode(self, value: bytes | None) -> StoredChunk:
        try:
            chunk = EMPTY if value is None or is_whiteout(value) else decode_chunk(body_of(value))
        except DecodeError:  # fsck reports it, and its holds remain
            chunk = EMPTY
        self.cost += len(chunk.extents) or 1
        return chunk

    def _held(self, chunk: StoredChunk, holds: list[Hold]) -> dict[StoredObject, list[Range]]:
        """Return the ranges that a chunk has under these holds, for each requested object."""
        wanted = {hold for hold in holds if not (self._only_packs and hold[0].sums)}
        found: dict[StoredObject, list[Range]] = defaultdict(list)
        for one in chunk.extents:
            if one.object >= 0 and (obj := chunk.objects[one.object], one.born) in wanted:
                found[obj].append((one.object_offset, one.object_offset + one.length))
        return found

    def _add_current(self, key: ChunkKey, chunk: StoredChunk) -> None:
        holds = holds_of(chunk, created_of(self._source, key[0]))
        held = self._held(chunk, holds)
        if not held or not (place := self._places.of_body(*key[:3])):
            return
        use = self._use_at(place, key[0], holds)
        self._add_origin(held, key[0], min(born for _, born in holds), PRESENT)
        is_inherited = self._add_heirs(use, key, holds)
        for obj, ranges in held.items():
            if is_inherited or not obj.sums or is_held(self._source, obj, copies=True):
                self._ranges[obj, use] += ranges
                if self._only_packs and place >= Place.TRASH:
                    self._chunks[obj, use].append(key)
            else:
                used = length_of(joined(ranges)) if use.is_live else obj.length
                self._totals[use] += used
                self._totals[DEAD] += obj.length - used

    def _add_ended(self, drop: Drop, key: ChunkKey, chunk: StoredChunk, holds: list[Hold]) -> None:
        if held := self._held(chunk, holds):
            use = self._use_between(drop.view, drop.born, drop.death)
            if drop.is_given_up:
                use = Use(is_restored=use.is_restored)
            use = replace(use, is_leased=is_leased(drop, self._guards))
            now_ns = self._guards.cluster_ns
            if use == DEAD and (why := retained_for(self._source, drop, self._retention, now_ns)):
                use = Use(earlier=why.why)
            self._add_origin(held, drop.view, drop.born, drop.death)
            self._add_heirs(use, key, holds)
            for obj, ranges in held.items():
                self._ranges[obj, use] += ranges

    def _add_origin(self, held: Iterable[StoredObject], view: int, born: int, death: int) -> None:
        """Add the clones that were made during a hold to its packs."""
        for pack in (obj for obj in held if not obj.sums and self._source.pins(view)):
            heirs = self._heirs[view]
            first, behind = bisect_left(heirs, (born, 0)), bisect_left(heirs, (death, 0))
            if first < behind:
                use = Use(pins=(view, heirs[first][0], heirs[behind - 1][0]), is_origin=True)
                self._ranges[pack, use] = []

    def _add_heirs(self, use: Use, key: ChunkKey, holds: list[Hold]) -> bool:
        """Add the bytes that are live in a clone of the view, and return whether there are any."""
        if use.pins is None or self._only_packs:
            return False
        view, oldest, newest = use.pins
        heirs = self._heirs[view]
        first = bisect_left(heirs, (oldest, 0))
        for version, heir in heirs[first : first + HEIRS_MAX]:
            self.cost += 1
            if version <= newest and self._inherited.of_body(heir, *key[1:3]) == Place.LIVE:
                chunk = self._decode(self._source.get(Family.CHUNK, keys.chunk(heir, *key[1:])))
                for obj, ranges in self._held(chunk, holds).items():
                    self._ranges[obj, LIVE] += ranges
        return any((obj, LIVE) in self._ranges for obj, _ in holds)

    def _use_at(self, place: Place, view: int, holds: list[Hold]) -> Use:
        if place == Place.LIVE:
            return LIVE
        use = self._use_between(view, min(born for _, born in holds), PRESENT)
        return replace(use, in_trash=place == Place.TRASH)

    def _use_between(self, view: int, born: int, death: int) -> Use:
        pins = self._source.pins(view)
        first, behind = bisect_left(pins, born), bisect_left(pins, death)
        within = (view, pins[first], pins[behind - 1]) if first < behind else None
        in_history = any(born <= one < death for one in self._source.moments(view))
        return Use(
            is_restored=born <= self._guards.restored_version, pins=within, in_history=in_history
        )

    @cached_property
    def _guards(self) -> Guards:
        return read_guards(self._source)

    @cached_property
    def _heirs(self) -> dict[int, list[tuple[int, int]]]:
        return _heirs_of(self._txn)


def _heirs_of(txn: Txn) -> dict[int, list[tuple[int, int]]]:
    """Return view -> (version, view) of the views that inherit from it, also through others."""
    found: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for number in txn.views():
        record = view_of(txn.present, number)
        while record.origin is not None and not record.flat and is_kept(txn.present, number):
            found[record.origin].append((record.origin_version, number))
            record = view_of(txn.present, record.origin)
    for heirs in found.values():
        heirs.sort()
    return found


def _clone_rows(txn: Txn, pin: PinRow, views: list[int]) -> list[PinRow]:
    """Return a row for each of these views that has a path, or else the row without one."""
    rows = []
    for number in (one for one in views if is_alive(txn, one)):
        record = view_of(txn, number)
        if (path := path_of(txn.present, number, record.root)).startswith(b"/"):
            is_clone = record.identity == (number, record.root) and record.restorer is None
            rows.append(replace(pin, path=path, is_original=record.moved or not is_clone))
    return rows or [pin]


def list_pins(txn: Txn, _caller: Caller, request: ListPins) -> PinsReply:
    """Answer `ListPins`."""
    if len(request.after) not in (0, len(keys.pin(0, 0, 0))):
        raise InvalidArgument("a cursor that no reply contained")
    found = list(islice(txn.scan(Family.PIN, request.after, _END), PAGE_MAX + 1))
    backups = {n: given_name(n, one) for n, one in backups_of(txn) if not one.ended_cluster_ns}
    snapshots = {one.snapshot: (name, one) for name, one in snapshots_of(txn)}
    rows, heirs = [], _heirs_of(txn)
    for key, value in found[:PAGE_MAX]:
        (view, version, number), pin = keys.pin_parts(key), decode_pin(value)
        if pin.snapshot:
            name, snapshot = snapshots[pin.snapshot]
            is_part = snapshot.inode != view_of(txn, snapshot.view).root
            part = snapshot.path if is_part else b""
            rows.append(PinRow(view, version, Why.SNAPSHOT, name, part))
        elif pin.clone:
            views = [pin.clone, *(heir for _, heir in heirs[pin.clone][:HEIRS_MAX])]
            rows += _clone_rows(txn, PinRow(view, version, Why.CLONE), views)
        elif pin.session:
            rows.append(PinRow(view, version, Why.SESSION_PIN))
        else:
            rows.append(PinRow(view, version, Why.BACKUP, backups.get(number, "")))
    more = len(found) > PAGE_MAX
    return PinsReply(tuple(rows), more, found[-1][0] if more else b"")


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {
    ListHolds: list_holds,
    ListPins: list_pins,
    ListEndedPins: list_ended_pins,
}
