"""Packs: objects that many files share from the start (docs/reference/rules.md: Packs).

The pack's record notes the holds that the publishes began, as `REF` rows would do. A copy writes
`REF` rows for its own hold and for the one that it was made from, so that one is noted twice.
"""

from __future__ import annotations

from msgspec.structs import replace

from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.records import PackRecord, decode_pack
from nokv.state.store.txn import Txn
from nokv.types.values import StoredChunk, StoredObject


def load_pack(source: Rows, obj: StoredObject) -> PackRecord | None:
    """Return the record of a pack; None for any other object, and for a deleted pack."""
    if obj.sums:
        return None
    value = source.get(Family.META, keys.pack_of(obj))
    return None if value is None else decode_pack(value)


def begin_hold(txn: Txn, obj: StoredObject, pack: PackRecord, version: int) -> None:
    """Note the hold that a publish begins."""
    _save(txn, obj, pack, _holds(pack) | 1 << version - pack.first)


def has_hold(source: Rows, obj: StoredObject, born: int) -> bool:
    """Whether the object is a pack that notes a hold with this birth."""
    pack = load_pack(source, obj)
    return pack is not None and _has(pack, born)


def end_hold(txn: Txn, obj: StoredObject, born: int) -> None:
    """Forget a hold. The record remains, because copies need its checksums."""
    pack = load_pack(txn, obj)
    if pack is not None and _has(pack, born):
        _save(txn, obj, pack, _holds(pack) & ~(1 << born - pack.first))


def count_holds(source: Rows, obj: StoredObject) -> int:
    """Return how many of the files that were published with the pack still hold it."""
    pack = load_pack(source, obj)
    return 0 if pack is None else _holds(pack).bit_count()


def forget(txn: Txn, obj: StoredObject) -> None:
    """Delete the record of a pack that is deleted from the store."""
    if load_pack(txn, obj) is not None:
        txn.delete_row(Family.META, keys.pack_of(obj))


def with_sums(source: Rows, chunk: StoredChunk) -> StoredChunk:
    """Return a chunk as clients read it: with the checksums of its packs."""
    if all(obj.sums for obj in chunk.objects):
        return chunk
    packs = [load_pack(source, obj) for obj in chunk.objects]
    objects = tuple(
        obj if pack is None else replace(obj, sums=pack.sums)
        for obj, pack in zip(chunk.objects, packs, strict=True)
    )
    return StoredChunk(objects, chunk.extents)


def _holds(pack: PackRecord) -> int:
    return int.from_bytes(pack.holds, "little")


def _has(pack: PackRecord, born: int) -> bool:
    return born >= pack.first and _holds(pack) >> born - pack.first & 1 > 0


def _save(txn: Txn, obj: StoredObject, pack: PackRecord, holds: int) -> None:
    bits = holds.to_bytes((holds.bit_length() + 7) // 8, "little")
    txn.set_row(Family.META, keys.pack_of(obj), txn.encode(replace(pack, holds=bits)))
