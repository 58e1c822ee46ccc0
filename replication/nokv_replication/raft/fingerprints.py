"""The fingerprints of a replica's recent entries, by which replicas are compared.

A fingerprint is the running hash of all results, followed by the digest of the state if that is
known. Older builds report only the first part.
"""

from nokv_replication.ports import HASH_BYTES

UNCHECKED = b"?"
"""Follows the results in a report, instead of the digest of a state that is not checked yet."""

_HISTORY = 4096


def results_of(fingerprint: bytes) -> bytes:
    """Return the hash of the results."""
    return fingerprint[:HASH_BYTES]


def digest_of(fingerprint: bytes) -> bytes:
    """Return the digest of the state, or b"" if it is unknown."""
    return fingerprint[HASH_BYTES:]


def contradict(one: bytes, other: bytes) -> bool:
    """Return whether two fingerprints of one entry differ in a part that both have."""
    return not (one.startswith(other) or other.startswith(one))


class Fingerprints:
    """A ring of the last fingerprints that this process has computed from its present state."""

    def __init__(self) -> None:
        self._ring: list[tuple[int, bytes]] = [(-1, b"")] * _HISTORY

    def note(self, index: int, fingerprint: bytes) -> None:
        """Remember the fingerprint after an entry."""
        self._ring[index % _HISTORY] = index, fingerprint

    def at(self, index: int) -> bytes | None:
        """Return the fingerprint after an entry, or None if it is not remembered."""
        noted, fingerprint = self._ring[index % _HISTORY]
        return fingerprint if noted == index else None
