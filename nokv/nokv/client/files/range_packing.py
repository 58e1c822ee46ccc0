"""Store separate ranges of a chunk in as few objects as possible."""

from __future__ import annotations

from collections.abc import Sequence

from nokv.client.files.upload import BodyUpload
from nokv.objects.transfer.upload_sources import Buffers
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.values import ChunkMap, Extent

Range = tuple[int, bytes | bytearray | memoryview]
"""(offset in the chunk, bytes)."""


async def pack(upload: BodyUpload, index: int, ranges: Sequence[Range]) -> ChunkMap:
    """Store the ranges of a chunk, and return their map. Raises the errors of `upload`.

    Their bytes must not change meanwhile.
    """
    places: list[tuple[int, int]] = []
    for offset, data in ranges:
        if places and sum(places[-1]) == offset:  # adjacent ranges share extents
            start, length = places.pop()
            places.append((start, length + len(data)))
        else:
            places.append((offset, len(data)))
    # One long range is cut at the blocks of the file, as a mount keeps and reads it.
    is_long = len(places) == 1 and places[0][1] > BLOCK_BYTES
    start = index * CHUNK_BYTES + (places[0][0] if is_long else 0)
    source = Buffers([data for _, data in ranges])
    await upload.upload(source, offset=start, inline=False, sha256=False)
    assert upload.body is not None
    return upload.body.chunks[0] if is_long else spread(upload.body.chunks[0], places)


def spread(packed: ChunkMap, ranges: Sequence[tuple[int, int]]) -> ChunkMap:
    """Return the map of (offset, length) ranges that were stored one after the other."""
    extents: list[Extent] = []
    start = 0
    for offset, length in ranges:
        end = start + length
        for one in packed.extents:
            first, last = max(start, one.offset), min(end, one.offset + one.length)
            if first < last:
                place = offset + first - start
                extents.append(Extent(place, last - first, one.part, first - one.offset))
        start = end
    return ChunkMap(packed.index, packed.parts, tuple(extents))
