"""Checks a store against itself: its rows must match the running digest, and be found by key.

Damage to a page that leads to rows often changes no row, so only the lookups show it. LMDB may also
crash on such a page, so nodes run this in a process of its own (`nokv.server.scan_process`).
"""

from __future__ import annotations

from typing import Final, NamedTuple

from nokv.kv.digest import SCAN_END, TOTAL_MASK, record_digest, total_of
from nokv.kv.errors import StoreDamaged
from nokv.kv.lmdb_store import LmdbReader
from nokv.state.store.families import REPLICATED, Family
from nokv.state.store.kv_interface import KEY_BYTES_MAX

CHANGED: Final = "stored records have changed"


class Finding(NamedTuple):
    """The result of a scan."""

    damage: str = ""
    """What is wrong, or empty."""
    correction: int | None = None
    """Added to the running digest, this makes it match the rows. None if they cannot be read."""


def scan(reader: LmdbReader) -> Finding:
    """Check one snapshot. Raises StoreFailed for failures that are no damage."""
    try:
        found = total_of({family: _family_digest(reader, family) for family in REPLICATED})
        seal = reader.seal()
    except StoreDamaged as error:
        return Finding(error.what)
    return Finding(CHANGED if seal.contradicts(found) else "", (found - seal.total) & TOTAL_MASK)


def _family_digest(reader: LmdbReader, family: Family) -> int:
    total, last = 0, b""
    for key, value in reader.scan(family, b"", SCAN_END):
        if key <= last or len(key) > KEY_BYTES_MAX or reader.get(family, key) != value:
            raise StoreDamaged(f"a record of family {family.name.lower()} is not found by its key")
        total += record_digest(key, value)
        last = key
    return total
