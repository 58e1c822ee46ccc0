"""Find the pins that exist only because moments keep a removed clone.

A clone pins all of its origin. So its moments retain what the origin has lost since.
"""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import decode_pin
from nokv.state.store.txn import Txn


class HistoryPins(NamedTuple):
    """The pins of one view that only the history needs."""

    clones: dict[int, list[int]]
    """Pinned version -> the removed clones, also of clones, whose moments keep that pin."""
    examined: int


def history_pins(txn: Txn, view: int) -> HistoryPins:
    """Return the versions of a view that have no other pins."""
    clones: dict[int, list[int]] = defaultdict(list)
    needed, examined = set[int](), 0
    # Each view to look at has the version of the outermost pin through which it was found.
    waiting: list[tuple[int, int | None]] = [(view, None)]
    while waiting:
        origin, outer = waiting.pop()
        for key, value in txn.own_scan(Family.PIN, keys.pack(origin), keys.pack(origin + 1)):
            version = keys.pin_parts(key)[1] if outer is None else outer
            clone, examined = decode_pin(value).clone, examined + 1
            record = txn.view(clone) if clone else None
            if record is None or not record.dead or record.trash:
                needed.add(version)
                continue
            waiting.append((clone, version))
            if txn.moments(clone):
                clones[version].append(clone)
    return HistoryPins({at: found for at, found in clones.items() if at not in needed}, examined)
