"""The file in which a full disk cache remembers the bytes that it has refused.

Bytes that are refused a third time may evict the objects that were unused since the first time.
Three reads of a sample span a whole epoch, also a shuffled one. So a dataset does not evict itself.

The caller holds the cache's lock. Damage costs only speed, so the file has no checksums.
"""

from __future__ import annotations

import os
import struct
import time
from typing import Final

from xxhash import xxh3_64_intdigest

APART_S: Final = 5.0
"""Refusals within this time count as one, because the ranks of a job read a file together."""

LEVELS: Final = 20
SLOTS: Final = 256
"""Each level gets half as many places as the one before. So for a dataset of any size, one level
has about a slot for each place. Such a sample is enough, because each eviction makes much room."""

_PAUSE: Final = struct.Struct(">2d")
"""The start and the end of the time without searches."""
_SLOT: Final = struct.Struct(">Q2d")
"""The hash of a place, and the times of its last two refusals; 0: none."""


def record(fd: int, entry: str, offset: int) -> float:
    """Record a refusal. Return the time before which these bytes may evict objects; 0: none."""
    key, now_s = xxh3_64_intdigest(entry.encode(), offset), time.time()
    level = min(64 - key.bit_length(), LEVELS - 1)
    at = _PAUSE.size + (level * SLOTS + key % SLOTS) * _SLOT.size
    found, first_s, second_s = _SLOT.unpack(_read(fd, _SLOT.size, at))
    if found != key:
        first_s = second_s = 0.0
    if abs(now_s - second_s) < APART_S:
        return 0.0
    os.pwrite(fd, _SLOT.pack(key, second_s, now_s), at)
    start_s, end_s = _PAUSE.unpack(_read(fd, _PAUSE.size, 0))
    return 0.0 if start_s <= now_s < end_s else float(first_s)


def pause(fd: int, duration_s: float) -> None:
    """Let no refusal of any process evict objects for a while."""
    now_s = time.time()
    os.pwrite(fd, _PAUSE.pack(now_s, now_s + duration_s), 0)


def _read(fd: int, length: int, offset: int) -> bytes:
    return os.pread(fd, length, offset).ljust(length, b"\0")
