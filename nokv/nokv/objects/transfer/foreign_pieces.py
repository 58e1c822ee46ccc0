"""Pieces of foreign objects, which `Reader` plans and caches like the volume's own objects.

A foreign object has any size and no checksums. So it is cut into pieces of at most one block, and
the disk cache stores a checksum of its own behind each sub-block.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from nokv.errors import ObjectCorrupt
from nokv.objects.interface import Data
from nokv.objects.layout import DIGEST_BYTES, sums_count
from nokv.types.limits import BLOCK_BYTES, SUM_BYTES
from nokv.types.values import StoredExtent

FRAME_BYTES: Final = SUM_BYTES + DIGEST_BYTES
"""A sub-block and its checksum."""


class Piece(NamedTuple):
    """The bytes that a foreign extent has in one block of its object."""

    data: bytes
    """The encoded `ForeignObject`."""
    start: int
    """Offset of the first byte in the object."""
    length: int
    extent: tuple[int, int]
    """Offset in the object and length of the whole extent, which a token's ticket covers."""

    def name(self, volume: str) -> str:
        """Return its name in the caches."""
        text = b"%b %d %d %b" % (volume.encode(), self.start, self.length, self.data)
        return "foreign-" + hashlib.blake2b(text, digest_size=16).hexdigest()


GetPiece = Callable[[Piece, int, int], Awaitable[Data]]
"""Returns the bytes at (offset, length) of a piece, exactly as they were imported."""


def pieces_of(extent: StoredExtent, skip: int, length: int) -> Iterator[tuple[Piece, int, int]]:
    """Yield (piece, offset in it, length) for a range of a foreign extent."""
    low, high = extent.object_offset, extent.object_offset + extent.length
    at, end = low + skip, low + skip + length
    while at < end:
        block = at - at % BLOCK_BYTES
        start, stop = max(low, block), min(high, block + BLOCK_BYTES)
        yield (
            Piece(extent.data, start, stop - start, (low, extent.length)),
            at - start,
            min(stop, end) - at,
        )
        at = stop


def framed_bytes(length: int) -> int:
    """Return the length of sub-blocks with their checksums."""
    return length + sums_count(length) * DIGEST_BYTES


def frame(name: str, first: int, data: Data) -> bytes:
    """Return sub-blocks, from number `first` of a piece on, each followed by its checksum."""
    view, parts = memoryview(data), list[Data]()
    for index, at in enumerate(range(0, len(view), SUM_BYTES), first):
        parts += view[at : at + SUM_BYTES], _sum(name, index, view[at : at + SUM_BYTES])
    return b"".join(parts)


def check_frames(name: str, first: int, data: Data) -> None:
    """Raise ObjectCorrupt unless this is what `frame` has returned."""
    for index, one in enumerate(_frames(data), first):
        if _sum(name, index, one[:-DIGEST_BYTES]) != one[-DIGEST_BYTES:]:
            raise ObjectCorrupt(f"{name}: sub-block {index} does not match its checksum")


def unframe(data: Data) -> Data:
    """Return the sub-blocks without their checksums."""
    parts = [one[:-DIGEST_BYTES] for one in _frames(data)]
    return parts[0] if len(parts) == 1 else b"".join(parts)


def _frames(data: Data) -> list[memoryview]:
    view = memoryview(data)
    return [view[at : at + FRAME_BYTES] for at in range(0, len(view), FRAME_BYTES)]


def _sum(name: str, index: int, data: Data) -> bytes:
    """The seed makes right bytes at a wrong place fail too."""
    return xxh3_64_digest(data, xxh3_64_intdigest(name.encode(), index))
