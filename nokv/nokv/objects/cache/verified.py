"""Remembers the xxh3 of packed files that have matched a checksum of their metadata.

The metadata has only a file's SHA-256, which is slow, and the xxh3 of the sub-blocks around it,
which are larger. So later reads compare the file with this table instead.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Hashable
from functools import cache
from typing import Final

from xxhash import xxh3_64_digest

from nokv.objects.interface import Data
from nokv.objects.layout import DIGEST_BYTES

ROWS: Final = 1 << 16
ROW_BYTES: Final = 32 * DIGEST_BYTES
"""So the table grows to two million checksums, in 20 MiB."""

SLOW_BYTES_PER_S: Final = 8e8
"""SHA-256 is faster than this with the processor's SHA instructions, and slower without."""


@cache
def is_sha256_slow() -> bool:
    """Measure whether reading a file's sub-blocks for their xxh3 is cheaper than its SHA-256."""
    data = bytes(1 << 15)
    for _ in range(5):
        end_s = time.perf_counter() + len(data) / SLOW_BYTES_PER_S
        hashlib.sha256(data)
        if time.perf_counter() < end_s:
            return False
    return True


class Verified:
    """A bounded set of checksums. It needs no keys, because a file's place is the seed of its sum.

    A SHA-256 alone is no place: the writer of another file may have claimed the same one.
    """

    def __init__(self) -> None:
        self._rows = [b""] * ROWS

    def has(self, place: Hashable, data: Data) -> bool:
        """Return whether these bytes were verified at this place."""
        seed = hash(place)
        row = self._rows[seed % ROWS]
        return bool(row) and row.find(xxh3_64_digest(data, seed)) % DIGEST_BYTES == 0

    def add(self, place: Hashable, data: Data) -> None:
        """Remember verified bytes. A full row forgets its oldest checksum."""
        seed = hash(place)
        row, digest = self._rows[seed % ROWS], xxh3_64_digest(data, seed)
        if digest not in row:
            self._rows[seed % ROWS] = (digest + row)[:ROW_BYTES]
