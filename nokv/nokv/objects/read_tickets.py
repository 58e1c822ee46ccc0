"""Tickets: proofs that a token may read a range of an object.

A shard gives a token one for each extent of a map that the token may read. It is a MAC, so the
signer of any node can check it without the state. It travels in the `data` of its extent, which is
otherwise empty for an object, so everything that keeps a map keeps its tickets. A foreign extent
has it in its `ForeignObject`.

Each token has its own key for these MACs. A shared cache finds it in a pass (`cache/passes.py`).
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from nokv.objects.layout import name_in_volume
from nokv.types.sources import ForeignObject, decode_foreign, encode_foreign
from nokv.types.tokens import Ticket
from nokv.types.values import FOREIGN, StoredChunk, StoredExtent, StoredObject

_SEALED: Final = struct.Struct(">10Q")


class Sealer:
    """Makes and checks the tickets of the tokens that were created under one admin secret."""

    def __init__(self, secret: str) -> None:
        key = hashlib.sha256(b"nokv tickets\0" + secret.encode()).digest()
        self._key = key
        self._mac = hashlib.blake2b(key=key, digest_size=16)
        self._foreign_mac = hashlib.blake2b(key=key, digest_size=16, person=b"foreign")

    def key_of(self, token: int) -> bytes:
        """Return the key of a token's tickets, which the token must never learn."""
        return _derive_key(self._key, token)

    def sealed(
        self, token: int, shard: int, chunk: StoredChunk, *, is_old: bool = False
    ) -> StoredChunk:
        """Return a chunk with a ticket in each extent of an object, own or foreign.

        `is_old`: in the form that the signers of 0.4.0 accept, and shared caches do not.
        """
        if chunk.is_inline:
            return chunk
        extents, seal_of = list(chunk.extents), self._old_seal if is_old else self._seal
        for index, one in enumerate(extents):
            if one.object >= 0:
                start, found = one.object_offset, chunk.objects[one.object]
                seal = seal_of(token, shard, found, start, one.length)
                extents[index] = StoredExtent(
                    one.offset, one.length, one.object, start, one.born, seal
                )
            elif one.object == FOREIGN:
                foreign = decode_foreign(one.data)
                seal = self._foreign_seal(token, foreign, one.object_offset, one.length)
                extents[index] = replace(one, data=encode_foreign(replace(foreign, seal=seal)))
        return StoredChunk(chunk.objects, tuple(extents))

    def is_valid(self, token: int, shard: int, found: StoredObject, ticket: Ticket) -> bool:
        """Return whether a shard has given this ticket to the token."""
        given = token, shard, found, ticket.offset, ticket.length
        seals = (one(*given) for one in (self._seal, self._old_seal))
        try:
            return any(hmac.compare_digest(one, ticket.seal) for one in seals)
        except struct.error:
            return False

    def covers(self, token: int, found: ForeignObject, offset: int, length: int) -> bool:
        """Return whether the seal in a foreign object is the token's ticket for this extent."""
        seal = self._foreign_seal(token, replace(found, seal=b""), offset, length)
        return hmac.compare_digest(seal, found.seal)

    def _foreign_seal(self, token: int, found: ForeignObject, offset: int, length: int) -> bytes:
        mac = self._foreign_mac.copy()
        mac.update(b"%d %d %d %b" % (token, offset, length, encode_foreign(found)))
        return mac.digest()

    def _seal(self, token: int, shard: int, found: StoredObject, offset: int, length: int) -> bytes:
        return seal_range(self.key_of(token), shard, found, offset, length)

    def _old_seal(
        self, token: int, shard: int, found: StoredObject, offset: int, length: int
    ) -> bytes:
        name = found.session, found.upload, found.chunk, found.block, found.piece
        mac = self._mac.copy()
        mac.update(_SEALED.pack(token, shard, *name, found.length, offset, length) + found.sums)
        return mac.digest()


@lru_cache(maxsize=1024)
def _derive_key(key: bytes, token: int) -> bytes:
    return hashlib.blake2b(b"%d" % token, key=key, digest_size=32, person=b"key").digest()


def seal_range(key: bytes, shard: int, found: StoredObject, offset: int, length: int) -> bytes:
    """Return the seal of a ticket, as `nokv/cache_server/access.js` checks it."""
    name = name_in_volume(shard, found.session, found.upload, found.chunk, found.block, found.piece)
    return hmac.digest(key, f"{name} {offset}:{length} {shape_of(found)}".encode(), "sha256")[:16]


def shape_of(found: StoredObject) -> str:
    """Return an object's length and checksums. If a token chose them, it could guess bytes."""
    return f"{found.length}:{found.sums.hex()}"


def ticket_of(extent: StoredExtent) -> tuple[Ticket, ...]:
    """Return the ticket in an extent of an object; empty in the map of a client with keys."""
    return (Ticket(extent.object_offset, extent.length, extent.data),) if extent.data else ()


def covered(tickets: Iterable[Ticket], start: int, end: int) -> list[tuple[int, int]]:
    """Return (start, end) of the runs of bytes in [start, end) that have a ticket, ascending."""
    runs: list[tuple[int, int]] = []
    for first, last in sorted([(one.offset, one.offset + one.length) for one in tickets]):
        low, high = max(first, start), min(last, end)
        if low < high:
            if runs and low <= runs[-1][1]:
                low, high = runs[-1][0], max(high, runs.pop()[1])
            runs.append((low, high))
    return runs
