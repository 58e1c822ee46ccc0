"""The row with which a store can check itself: its running digest, as of one commit.

Builds up to 0.5.0 write without it. So the row names its commit, and counts only after that one.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

import crc32c
from xxhash import xxh3_64_intdigest

from nokv.kv.digest import DIGEST_BYTES
from nokv.state.store import keys

ROW: Final = b"seal"
_FIELDS: Final = struct.Struct(f">Q?{DIGEST_BYTES}sQ")
_CRC: Final = struct.Struct(">I")


class Seal(NamedTuple):
    """What a commit has recorded about the rows."""

    total: int = 0
    """The running digest (`nokv.kv.digest.total_of`)."""
    is_known: bool = False
    """Otherwise `total` counts only the writes since some moment, until a scan corrects it."""
    head: int | None = None
    """`head_of` the rows."""

    def contradicts(self, total: int) -> bool:
        """Return whether rows with this running digest are not those that were written."""
        return self.is_known and total != self.total


def head_of(get: Callable[[bytes], bytes | None]) -> int:
    """Return a checksum of the rows of `Family.META` that a node must trust before any scan.

    They give its place in the log, its members, its format, its clocks, and the names of objects.
    """
    rows = get(keys.POSITION), get(keys.COUNTERS), get(keys.VOLUME)
    return xxh3_64_intdigest(b"".join(filter(None, rows)))


def encode(seal: Seal, commit: int) -> bytes:
    """Return the row for LMDB's transaction with the id `commit`."""
    fields = _FIELDS.pack(commit, seal.is_known, seal.total.to_bytes(DIGEST_BYTES), seal.head)
    return fields + _CRC.pack(crc32c.crc32c(fields))


def decode(row: bytes | None, commit: int) -> Seal:
    """Return the seal of a commit. A missing, outdated or damaged row knows nothing."""
    fields = (row or b"")[: _FIELDS.size]
    if row != fields + _CRC.pack(crc32c.crc32c(fields)) or len(fields) < _FIELDS.size:
        return Seal()
    written, is_known, total, head = _FIELDS.unpack(fields)
    return Seal(int.from_bytes(total), is_known, head) if written == commit else Seal()
