"""Check bodies, their ended holds and shared objects against all records."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import groupby
from typing import cast

from xxhash import xxh3_128_digest

from nokv.state.bodies.extents import Hold, holds_of
from nokv.state.check.streaming import Cursor, Records, Sort, own_rows
from nokv.state.ops.gc.collect_objects import counters_of
from nokv.state.store import keys
from nokv.state.store.branches import PRESENT, get_at
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.pinned import Source
from nokv.state.store.records import (
    Drop,
    Inode,
    body_of,
    born_of,
    decode_chunk,
    decode_drop,
    decode_inode,
    decode_kept,
    decode_pack,
    decode_session,
    is_whiteout,
)
from nokv.state.store.txn import Present, Txn
from nokv.types.limits import CHUNK_BYTES, EXTENTS_PER_CHUNK_MAX
from nokv.types.sources import decode_foreign
from nokv.types.values import FOREIGN, StoredChunk

ChunkKey = tuple[int, int, int, int]
"""(view, inode, body, chunk)."""

_HOLD_BYTES = 40
"""The part of a REF key after its object."""

_LIVE, _ENDED, _NOTED, _PACK = b"l", b"e", b"n", b"p"
"""What `_references` has found for a REF key."""


def check_holds(source: KV | Source, sort: Sort = sorted) -> None:
    """Raise AssertionError, which names the record, for the first violation."""
    state = _State(source, sort)
    _check_bodies(state)
    _check_drops(state)
    _check_given_up(state)
    _check_kept(state)
    _check_refs(state)
    _check_views(state)


class _State:
    """The decoded records that the checks compare, and access to what each view shows."""

    def __init__(self, source: KV | Source, sort: Sort) -> None:
        self.sort = sort
        self.counters = counters_of(cast("Source", source))
        if isinstance(source, Present):
            self.present = source
        else:
            self.present = Txn(cast("KV", source), self.counters).present
        self.chunks = Records(self.present, Family.CHUNK, lambda _, row: decode_chunk(body_of(row)))
        self._drops = Records(self.present, Family.DROP, lambda _, row: decode_drop(row))

    def drops(self) -> Iterator[tuple[int, Drop]]:
        """Yield the drop rows with their numbers."""
        return ((int.from_bytes(key), drop) for key, drop in self._drops.items())

    def rows(self, family: Family) -> Iterator[tuple[bytes, bytes]]:
        """Yield all rows of a family, without whiteouts."""
        return own_rows(self.present, family)

    def inode(self, view: int, ino: int) -> Inode | None:
        """Return an inode as a view shows it, even if nothing leads to it."""
        value = get_at(self.present, Family.INODE, keys.inode(view, ino), PRESENT)
        return None if value is None else decode_inode(body_of(value))

    def created(self, view: int) -> int:
        """Return the version at which the view's own holds begin."""
        record = self.present.view(view)
        assert record is not None, f"records of view {view}, which does not exist"
        return record.created if view else 0

    def is_live(self, key: ChunkKey) -> bool:
        """Whether the chunk belongs to the current body of its file, in a living view."""
        view, owner = self.present.view(key[0]), self.inode(key[0], key[1])
        dead = view is not None and view.dead and not view.trash
        return not dead and owner is not None and owner.body == key[2]


def _check_bodies(state: _State) -> None:
    """Check that chunk records are valid, and belong to the body of an inode or to a drop row."""
    dropped = _dropped_bodies(state)
    for row, value in state.rows(Family.INODE):
        inode = decode_inode(body_of(value))
        assert inode.body < state.counters.next_body, f"body {inode.body} was never minted"
        assert not inode.is_given_up, f"the present body of {keys.U64X2.unpack(row)} is given up"
        if inode.body:
            is_dropped = dropped.take(row + keys.pack(inode.body))
            assert not is_dropped, f"the body of {keys.U64X2.unpack(row)} is its own and dropped"
    dropped = _dropped_bodies(state)
    for row, chunk in state.chunks.items():
        key = keys.chunk_parts(row)
        live, view = state.is_live(key), state.present.view(key[0])
        assert live or dropped.take(row[:-8]) or (view is not None and view.dead), (
            f"chunk {key} belongs to no body"
        )
        _check_chunk(state, key, chunk)
        owner = state.inode(key[0], key[1])
        if live and owner is not None:
            last = chunk.extents[-1]
            end = key[3] * CHUNK_BYTES + last.offset + last.length
            assert end <= owner.size, f"chunk {key} ends at {end}, beyond the size {owner.size}"
            if owner.imported:
                _check_imported(key, chunk, owner)


def _dropped_bodies(state: _State) -> Cursor:
    whole = (drop for _, drop in state.drops() if not drop.history)
    return Cursor(state.sort(keys.chunk(one.view, one.inode, one.body, 0) for one in whole))


def _check_imported(key: ChunkKey, chunk: StoredChunk, owner: Inode) -> None:
    """Check that a chunk has no holes, and foreign bytes only where the file's object has them."""
    start = key[3] * CHUNK_BYTES
    n_bytes = sum(extent.length for extent in chunk.extents)
    assert n_bytes == min(CHUNK_BYTES, owner.size - start), f"holes in the imported chunk {key}"
    for extent in chunk.extents:
        if extent.object == FOREIGN:
            have = xxh3_128_digest(extent.data), decode_foreign(extent.data).length
            is_in_place = extent.object_offset == start + extent.offset
            is_recorded = is_in_place and have == (owner.imported, owner.size)
            assert is_recorded, f"chunk {key} is not the object that its file records"


def _check_chunk(state: _State, key: ChunkKey, chunk: StoredChunk) -> None:
    assert 1 <= len(chunk.extents) <= EXTENTS_PER_CHUNK_MAX, f"extents of chunk {key}"
    end = 0
    for extent in chunk.extents:
        assert extent.offset >= end, f"extents of chunk {key} overlap"
        assert extent.length > 0, f"chunk {key} has an extent of no bytes"
        end = extent.offset + extent.length
        assert 0 < extent.born <= state.counters.version, f"chunk {key} has an unborn hold"
        if extent.object == FOREIGN:
            found = decode_foreign(extent.data)
            assert extent.object_offset + extent.length <= found.length, f"foreign data of {key}"
        elif extent.object < 0:
            assert len(extent.data) == extent.length, f"inline data of chunk {key}"
        else:
            length = chunk.objects[extent.object].length
            assert extent.object_offset + extent.length <= length, f"objects of chunk {key}"
    assert end <= CHUNK_BYTES, f"chunk {key} ends beyond its size"
    used = {extent.object for extent in chunk.extents if extent.object >= 0}
    assert used == set(range(len(chunk.objects))), f"objects of chunk {key} that nothing uses"


def _name(hold: Hold) -> tuple[bytes, int]:
    obj, born = hold
    return keys.object_prefix(obj), born


def _check_drops(state: _State) -> None:
    """Check that drop rows end only holds without a current record, and own their history."""
    for number, drop in state.drops():
        assert number < state.counters.next_drop, f"drop row {number} was never numbered"
        assert drop.born <= drop.death <= state.counters.version, f"drop row {number}: {drop}"
        assert drop.born >= state.created(drop.view), f"drop row {number} ends what is not its own"
        if not drop.history:
            assert not drop.objects, f"drop row {number} of a whole body names objects"
            continue
        value = state.present.own(Family.HISTORY, drop.history)
        if value is None:
            continue
        family, record, death = keys.history_parts(drop.history)
        assert family == Family.CHUNK, f"drop row {number} names a {family.name} row"
        assert death == drop.death, f"drop row {number} and its history end apart"
        present = state.chunks.get(record)
        named = set() if present is None else set(map(_name, holds_of(present)))
        ended = set(map(_name, zip(drop.objects, drop.births, strict=True)))
        assert not named & ended, f"drop row {number} ends what the chunk still has"
        before = set() if is_whiteout(value) else holds_of(decode_chunk(body_of(value)))
        assert ended <= set(map(_name, before)), f"drop row {number} ends what was never there"
        assert drop.born <= min(drop.births, default=drop.death), f"drop row {number} is too young"
    owners = Cursor(
        state.sort(d.history + keys.pack(d.born) for _, d in state.drops() if d.history)
    )
    for row, value in state.rows(Family.HISTORY):
        if row[keys.VIEW_BYTES] == Family.CHUNK:
            births = owners.take(row)
            assert births, f"history of a chunk that no drop row owns: {row.hex()}"
            youngest = int.from_bytes(births[0])
            assert youngest <= born_of(value), f"a drop row younger than its record: {row.hex()}"


def _check_given_up(state: _State) -> None:
    """Check that no pin shows a body that was given up, and no moment without the mark."""
    for number, drop in state.drops():
        for version in state.present.pins(drop.view) if drop.is_given_up else ():
            if not drop.born <= version < drop.death:
                continue
            assert version in state.present.moments(drop.view), f"drop row {number} is pinned"
            key = keys.inode(drop.view, drop.inode)
            if value := get_at(state.present, Family.INODE, key, version):
                shown = decode_inode(body_of(value))
                assert shown.is_given_up or shown.body != drop.body, f"no mark of drop row {number}"


def _check_kept(state: _State) -> None:
    """Check that the counts of bytes kept by pins match the drop rows."""
    wanted: dict[bytes, list[int]] = defaultdict(lambda: [0, 0])
    for number, drop in state.drops():
        if drop.pins is None:
            continue
        oldest, newest = drop.pins
        assert drop.born <= oldest <= newest < drop.death, f"drop row {number}: pins {drop.pins}"
        count = wanted[keys.kept(drop.view, newest, oldest)]
        count[0] += drop.size_bytes
        count[1] += 1
    end = keys.after_prefix(keys.KEPT_PREFIX)
    rows = state.present.own_scan(Family.META, keys.KEPT_PREFIX, end)
    found = {key: decode_kept(value) for key, value in rows}
    assert {k: [v.size_bytes, v.holds] for k, v in found.items()} == wanted, "bytes of pins"


def _check_refs(state: _State) -> None:
    """Check that each hold of a shared object has a REF row, and each REF row a hold."""
    for name, rows in groupby(state.sort(_references(state)), lambda row: row[: -_HOLD_BYTES - 1]):
        found: dict[bytes, set[bytes]] = defaultdict(set)
        for row in rows:
            found[row[-1:]].add(row[:-1])
        live, noted = found[_LIVE], found[_NOTED]
        holds = live | found[_ENDED]
        assert noted <= holds, f"REF rows {[row.hex() for row in noted - holds]} without a hold"
        if found[_PACK]:
            noted |= _check_pack(state, name, holds)
        if noted or found[_PACK]:
            assert live <= noted, f"a hold that is not noted, of the shared {name.hex()}"
        elif live:
            assert len(holds) == 1, f"a shared object without REF rows: {name.hex()}"


def _references(state: _State) -> Iterator[bytes]:
    """Yield a REF key and its kind for each hold, REF row and pack. Check the objects of chunks."""
    for row, chunk in state.chunks.items():
        key = keys.chunk_parts(row)
        is_live = bool(chunk.objects) and state.is_live(key)
        for obj, born in holds_of(chunk, state.created(key[0])):
            yield keys.ref(obj, *key, born) + (_LIVE if is_live else _ENDED)
        for obj in chunk.objects:
            _check_leased(state, obj.session, obj.upload)
            if is_live:
                named = state.present.own(Family.META, keys.pack_of(obj)) is not None
                assert named == (not obj.sums), f"a pack without a record, or the reverse: {obj}"
    for _, drop in state.drops():
        if drop.history:
            key = keys.chunk_parts(keys.history_parts(drop.history)[1])
            for obj, born in zip(drop.objects, drop.births, strict=True):
                yield keys.ref(obj, *key, born) + _ENDED
    yield from (row + _NOTED for row, _ in state.rows(Family.REF))
    end = keys.after_prefix(keys.PACK_PREFIX)
    for row, _ in state.present.own_scan(Family.META, keys.PACK_PREFIX, end):
        yield row.removeprefix(keys.PACK_PREFIX) + bytes(_HOLD_BYTES) + _PACK


def _check_pack(state: _State, name: bytes, holds: set[bytes]) -> set[bytes]:
    """Check that the record of a pack notes only holds that exist, and return these."""
    pack = decode_pack(state.present.own(Family.META, keys.PACK_PREFIX + name) or b"")
    bits = int.from_bytes(pack.holds, "little")
    births = {pack.first + n for n in range(bits.bit_length()) if bits >> n & 1}
    noted = {hold for hold in holds if int.from_bytes(hold[-8:], "big") in births}
    assert len(noted) == len(births), f"pack {name.hex()} notes a hold that ended"
    assert holds, f"the record of pack {name.hex()}, which nothing names"
    return noted


def _check_leased(state: _State, session_id: int, upload: int) -> None:
    value = state.present.own(Family.SESSION, keys.session(session_id))
    if value is not None:
        assert upload < decode_session(value).next_upload, "an object lies in no leased upload"


def _check_views(state: _State) -> None:
    """Check that each view counts the drop rows that refer to it."""
    waiting = Counter(drop.view for _, drop in state.drops() if drop.view)
    for row, _ in state.rows(Family.VIEW):
        number = int.from_bytes(row, "big")
        view = state.present.view(number)
        assert view is not None
        assert view.drops == waiting.pop(number, 0), f"drop rows of view {number}: {view.drops}"
    assert not waiting, f"drop rows of views that are gone: {sorted(waiting)}"
