"""Store separate ranges of a chunk in as few objects as possible."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence

from nokv.client.files.upload import BodyUpload
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.values import ChunkMap, Extent

Range = tuple[int, bytes | bytearray | memoryview]
"""(offset in the chunk, bytes)."""


async def pack(upload: BodyUpload, index: int, ranges: Sequence[Range]) -> ChunkMap:
    """Store the ranges of a chunk, and return their map. Raises the errors of `upload`."""
    one = ranges[0][1] if len(ranges) == 1 else _joined(ranges)
    await upload.upload(one, offset=index * CHUNK_BYTES, inline=False, sha256=False)
    assert upload.body is not None
    places: list[tuple[int, int]] = []
    for offset, data in ranges:
        if places and sum(places[-1]) == offset:  # adjacent ranges share extents
            start, length = places.pop()
            places.append((start, length + len(data)))
        else:
            places.append((offset, len(data)))
    return spread(upload.body.chunks[0], places)


async def _joined(ranges: Sequence[Range]) -> AsyncIterator[bytes]:
    """Yield the bytes in blocks, as they are stored. Threads join them."""
    block, length = list[bytes | memoryview](), 0
    for _, data in ranges:
        rest = memoryview(data)
        while rest:
            part, rest = rest[: BLOCK_BYTES - length], rest[BLOCK_BYTES - length :]
            whole = part.obj
            is_whole = isinstance(whole, bytes) and len(whole) == len(part)
            # `join` lets other threads run only if all parts are of the type bytes.
            block.append(whole if is_whole else part)  # type: ignore[arg-type]
            length += len(part)
            if length == BLOCK_BYTES:
                yield await asyncio.to_thread(b"".join, block)
                block, length = [], 0
    yield b"".join(block)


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
