"""State digests, which show whether replicas at the same applied index have the same state.

A family's digest is the sum, modulo 2**128, of XXH3-128 over `len(key) || key || value` of each
record, with the length in 2 bytes, big-endian. The order of the records does not matter, so the sum
can also be updated record by record: each store keeps such a running digest (`total_of`). It
detects divergence and damage, but not deliberate manipulation.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Protocol

from xxhash import xxh3_128_digest, xxh3_128_intdigest

from nokv.state.store.families import REPLICATED, Family
from nokv.state.store.kv_interface import KEY_BYTES_MAX

DIGEST_BYTES = 16
SCAN_END = b"\xff" * (KEY_BYTES_MAX + 1)
"""Greater than every key; the end of a scan over a whole family."""

TOTAL_MASK = (1 << 128) - 1


class Scanner(Protocol):
    """The source of a digest: a KV or a snapshot of one."""

    def scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) with start <= key < end."""
        ...


def record_digest(key: bytes, value: bytes) -> int:
    """Return one record's contribution to its family's digest, below 2**128."""
    return xxh3_128_intdigest(len(key).to_bytes(2, "big") + key + value)


def family_digest(records: Iterable[tuple[bytes, bytes]]) -> int:
    """Return the digest of one family's (key, value) records, in any order, below 2**128."""
    total = 0
    for key, value in records:
        total += xxh3_128_intdigest(len(key).to_bytes(2, "big") + key + value)
    return total & TOTAL_MASK


def digest(reader: Scanner) -> dict[Family, int]:
    """Return the digest of every replicated family. Scans all records."""
    return {family: family_digest(reader.scan(family, b"", SCAN_END)) for family in REPLICATED}


def weight_of(family: Family) -> int:
    """Return the factor of a family in the running digest. It is odd, so it hides no change."""
    return 2 * family + 1


def total_of(families: Mapping[Family, int]) -> int:
    """Return the running digest of a store whose families have these digests."""
    return sum(weight_of(family) * total for family, total in families.items()) & TOTAL_MASK


def combine(families: Mapping[Family, int]) -> bytes:
    """Combine the digests of all families into 16 bytes: XXH3-128 over (number, digest) in order.

    Empty families are omitted, so a family added by a newer release changes the result only once it
    has records.
    """
    return xxh3_128_digest(
        b"".join(
            family.to_bytes(2, "big") + total.to_bytes(DIGEST_BYTES, "big")
            for family, total in sorted(families.items())
            if total
        )
    )
