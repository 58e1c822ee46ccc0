"""Count the exclusive bytes of snapshots: the bytes of ended holds that only pins keep.

A hold [born, death) waits for the pins between these versions. When it ends, a META row counts it
under the oldest and the newest of these pins. Later pins are never inside an ended hold, except at
versions that are pinned already. So the current pair follows from the stored pair and the current
pins, and no row has to move.

Each hold counts with the full size of its contents, even if other holds share its objects. To
exclude shared objects, a count would have to read all references to each object, and the next copy
would make it outdated.
"""

from __future__ import annotations

from bisect import bisect_left

import msgspec

from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Shard
from nokv.state.store.records import Drop, Kept, Snapshot, decode_kept, decode_pin
from nokv.state.store.txn import Txn

_META = Family.META


def note(txn: Txn, drop: Drop) -> Drop:
    """Count an ended hold if a pin keeps it, and return its row with the oldest and newest pin."""
    if not drop.size_bytes:
        return drop
    pins = txn.pins(drop.view)
    first, behind = bisect_left(pins, drop.born), bisect_left(pins, drop.death)
    if first == behind:
        return drop
    counted = msgspec.structs.replace(drop, pins=(pins[first], pins[behind - 1]))
    _add(txn, counted, 1)
    return counted


def forget(txn: Txn, drop: Drop) -> None:
    """Stop counting a hold whose row is deleted."""
    if drop.pins is not None:
        _add(txn, drop, -1)


def _add(txn: Txn, drop: Drop, sign: int) -> None:
    assert drop.pins is not None, "a hold that no pin keeps"
    first, last = drop.pins
    key = keys.kept(drop.view, last, first)
    value = txn.get(_META, key)
    old = Kept() if value is None else decode_kept(value)
    new = Kept(old.size_bytes + sign * drop.size_bytes, old.holds + sign)
    assert new.size_bytes >= 0, f"{new.size_bytes} bytes are kept"
    if new.holds:
        txn.set_row(_META, key, txn.encode(new))
    else:
        assert not new.size_bytes, f"{new.size_bytes} bytes of nothing are kept"
        txn.delete_row(_META, key)


def alone(shard: Shard, snapshot: Snapshot) -> Kept:
    """Return the exclusive bytes and holds of a snapshot, ignoring leases and the grace period."""
    size_bytes = holds = 0
    for view in (snapshot.view, *(one.view for one in snapshot.nested)):
        found = _alone(shard, view, snapshot.version)
        size_bytes, holds = size_bytes + found.size_bytes, holds + found.holds
    return Kept(size_bytes, holds)


def last_shown_bytes(shard: Shard, snapshot: Snapshot) -> int:
    """Return the bytes of the ended holds that a snapshot keeps, and no newer snapshot does."""
    total, version = 0, snapshot.version
    for view in (snapshot.view, *(one.view for one in snapshot.nested)):
        newer = shard.own_scan(Family.PIN, keys.pack2(view, version + 1), keys.pack2(view + 1, 0))
        versions = (keys.pin_parts(key)[1] for key, value in newer if decode_pin(value).snapshot)
        start, stop = keys.kept(view, version, 0), keys.kept(view, next(versions, 2**64 - 1), 0)
        for key, value in shard.own_scan(_META, start, stop):
            if keys.kept_first(key) <= version:
                total += decode_kept(value).size_bytes
    return total


def _alone(shard: Shard, view: int, version: int) -> Kept:
    """Return what only one pinned version of a view keeps.

    This is nothing if it has several pins.
    """
    prefix = keys.pack2(view, version)
    rows = shard.own_scan(Family.PIN, prefix, keys.after_prefix(prefix))
    next(rows, None)
    if next(rows, None) is not None:
        return Kept()
    pins = shard.pins(view)
    at = bisect_left(pins, version)
    if at == len(pins) or pins[at] != version:
        return Kept()
    before = pins[at - 1] if at else -1
    end = pins[at + 1] if at + 1 < len(pins) else 2**64 - 1
    size_bytes = holds = 0
    start, stop = keys.kept(view, version, 0), keys.kept(view, end, 0)
    for key, value in shard.own_scan(_META, start, stop):
        if before < keys.kept_first(key) <= version:
            kept = decode_kept(value)
            size_bytes, holds = size_bytes + kept.size_bytes, holds + kept.holds
    return Kept(size_bytes, holds)
