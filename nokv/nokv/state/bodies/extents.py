"""Build, overlay and cut chunk records, with pure functions over `StoredChunk`.

Extents are ascending and disjoint; gaps between them read as zeros. Each extent carries the version
at which its hold of the object began, also after it is cut. A foreign extent has no entry in
`objects` and no hold, so the collector never learns of its object.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import islice
from operator import attrgetter

from nokv.types.limits import CHUNK_BYTES
from nokv.types.values import INLINE, ChunkMap, StoredChunk, StoredExtent, StoredObject

ObjectName = tuple[int, int, int, int, int]
Hold = tuple[StoredObject, int]
"""(object, version at which the record's hold of it began)."""

EMPTY = StoredChunk((), ())


def name_of(obj: StoredObject) -> ObjectName:
    """Return the key that identifies an object: (session, upload, chunk, block, piece)."""
    return obj.session, obj.upload, obj.chunk, obj.block, obj.piece


def from_publish(chunk: ChunkMap, session: int, upload: int, born: int) -> StoredChunk:
    """Return the record of a published chunk, in which all holds are born at `born`."""
    objects = [
        StoredObject(session, upload, p.chunk, p.block, p.piece, p.length, p.sums)
        for p in chunk.parts
    ]
    extents = [
        StoredExtent(e.offset, e.length, e.part, e.part_offset, born, e.data) for e in chunk.extents
    ]
    return StoredChunk(tuple(objects), tuple(extents))


def slice_extent(extent: StoredExtent, start: int, end: int) -> StoredExtent:
    """Return the part of an extent that covers [start, end) of the chunk."""
    skip = start - extent.offset
    assert 0 <= skip < extent.length, "a slice begins inside its extent"
    assert start < end <= extent.offset + extent.length, "a slice ends inside its extent"
    length = end - start
    if extent.object == INLINE:
        data = extent.data[skip : skip + length]
        return StoredExtent(start, length, INLINE, 0, extent.born, data)
    offset = extent.object_offset + skip
    return StoredExtent(start, length, extent.object, offset, extent.born, extent.data)


def outside(extents: Iterable[StoredExtent], start: int, end: int) -> list[StoredExtent]:
    """Return the parts of the extents that lie outside [start, end)."""
    kept = []
    for extent in extents:
        stop = extent.offset + extent.length
        if stop <= start or extent.offset >= end:
            kept.append(extent)
            continue
        if extent.offset < start:
            kept.append(slice_extent(extent, extent.offset, start))
        if stop > end:
            kept.append(slice_extent(extent, end, stop))
    return kept


def overlay(old: StoredChunk, new: StoredChunk) -> StoredChunk:
    """Return `old` with the extents of `new` laid over it, without objects that no extent uses."""
    shift = len(old.objects)
    below, merged, at = list(old.extents), list[StoredExtent](), 0
    for e in new.extents:
        start, end = e.offset, e.offset + e.length
        first = bisect_right(below, start, at, key=lambda one: one.offset + one.length)
        last = bisect_left(below, end, first, key=attrgetter("offset"))
        merged += below[at:first]
        if first < last:
            head, tail = below[first], below[last - 1]
            if head.offset < start:
                merged.append(slice_extent(head, head.offset, start))
            if tail.offset + tail.length > end:
                last -= 1
                below[last] = slice_extent(tail, end, tail.offset + tail.length)
        merged.append(
            e
            if e.object < 0
            else StoredExtent(e.offset, e.length, e.object + shift, e.object_offset, e.born, b"")
        )
        at = last
    merged += below[at:]
    return compact(StoredChunk(old.objects + new.objects, tuple(merged)))


def refreshed(old: StoredChunk, new: StoredChunk, read: int) -> StoredChunk:
    """Return `old` with the same bytes from the extents of `new`, which the client read at `read`.

    Extents that were born later remain, and so do holes. So no change after `read` is undone.
    """
    known: list[tuple[int, int]] = []
    for extent in old.extents:
        start, end = extent.offset, extent.offset + extent.length
        if extent.born > read:
            continue
        if known and known[-1][1] == start:
            start = known.pop()[0]
        known.append((start, end))
    extents = []
    at = 0
    for extent in new.extents:
        end = extent.offset + extent.length
        while at < len(known) and known[at][1] <= extent.offset:
            at += 1
        for first, last in islice(known, at, None):
            if first >= end:
                break
            extents.append(slice_extent(extent, max(first, extent.offset), min(last, end)))
    return overlay(old, StoredChunk(new.objects, tuple(extents)))


def cleared(chunk: StoredChunk, start: int, end: int) -> StoredChunk:
    """Return the chunk without the bytes [start, end)."""
    return compact(StoredChunk(chunk.objects, tuple(outside(chunk.extents, start, end))))


def compact(chunk: StoredChunk) -> StoredChunk:
    """Return the chunk with only the objects that its extents use, each once, in order."""
    used = sorted({e.object for e in chunk.extents if e.object >= 0})
    first: dict[ObjectName, int] = {}
    for number in used:
        first.setdefault(name_of(chunk.objects[number]), number)
    if len(first) == len(chunk.objects):
        return chunk
    kept = sorted(first.values())
    order = {old: new for new, old in enumerate(kept)}
    place = {number: order[first[name_of(chunk.objects[number])]] for number in used}
    extents = tuple(
        e
        if e.object < 0
        else StoredExtent(e.offset, e.length, place[e.object], e.object_offset, e.born, b"")
        for e in chunk.extents
    )
    return StoredChunk(tuple(chunk.objects[i] for i in kept), extents)


def holds_of(chunk: StoredChunk, since: int = 0) -> list[Hold]:
    """Return the holds of a chunk record that were born at `since` or later, each once.

    All extents of one object with the same birth share one hold.
    """
    found = {(e.object, e.born): None for e in chunk.extents if e.object >= 0 and e.born >= since}
    return [(chunk.objects[number], born) for number, born in found]


def gone(old: StoredChunk, new: StoredChunk, since: int = 0) -> list[Hold]:
    """Return the holds of `old`, born at `since` or later, that `new` no longer has."""
    left = {(name_of(obj), born) for obj, born in holds_of(new, since)}
    return [hold for hold in holds_of(old, since) if (name_of(hold[0]), hold[1]) not in left]


def size_of(chunk: StoredChunk, holds: list[Hold]) -> int:
    """Return the size of what the chunk's holds hold: objects, and the chunk's parts of packs."""
    if not holds:
        return 0
    size = sum(obj.length for obj in dict.fromkeys(obj for obj, _ in holds) if obj.sums)
    if all(obj.sums for obj, _ in holds):
        return size
    packed = {hold for hold in holds if not hold[0].sums}
    parts = (e for e in chunk.extents if e.object >= 0)
    return size + sum(e.length for e in parts if (chunk.objects[e.object], e.born) in packed)


def lengths_of(chunk: StoredChunk) -> tuple[int, ...]:
    """Return the length of each object; of a pack, how many of its bytes the chunk shows."""
    shown = [0] * len(chunk.objects)
    for extent in chunk.extents:
        if extent.object >= 0:
            shown[extent.object] += extent.length
    pairs = zip(chunk.objects, shown, strict=True)
    return tuple(obj.length if obj.sums else n_bytes for obj, n_bytes in pairs)


def raised(chunk: StoredChunk, born: int) -> StoredChunk:
    """Return the chunk with every birth before `born` raised to `born`."""
    extents = tuple(
        e
        if e.born >= born
        else StoredExtent(e.offset, e.length, e.object, e.object_offset, born, e.data)
        for e in chunk.extents
    )
    return StoredChunk(chunk.objects, extents)


def clipped(chunk: StoredChunk, start: int, end: int, shift: int) -> StoredChunk:
    """Return the extents in [start, end) of the chunk, with their offsets moved by `shift`."""
    extents = []
    for extent in chunk.extents:
        low, high = max(extent.offset, start), min(extent.offset + extent.length, end)
        if low < high:
            part = slice_extent(extent, low, high)
            extents.append(
                StoredExtent(
                    low + shift, part.length, part.object, part.object_offset, part.born, part.data
                )
            )
    return compact(StoredChunk(chunk.objects, tuple(extents)))


def replaced(old: StoredChunk, start: int, end: int, new: StoredChunk) -> StoredChunk:
    """Return `old` with the range [start, end) replaced by that of `new`, including its gaps."""
    return overlay(StoredChunk(old.objects, tuple(outside(old.extents, start, end))), new)


def move(
    chunk: ChunkMap, session: int, upload: int, born: int, base: int
) -> dict[int, StoredChunk]:
    """Return the chunks of the file that an append to a file of `base` bytes writes, by index.

    An extent that crosses a chunk boundary is split, so both chunk records name its object.
    """
    placed = from_publish(chunk, session, upload, born)
    first = chunk.index * CHUNK_BYTES + base
    per_chunk: dict[int, list[StoredExtent]] = {}
    for e in placed.extents:
        at, left, skip = first + e.offset, e.length, 0
        while left:
            index, offset = divmod(at, CHUNK_BYTES)
            length = min(left, CHUNK_BYTES - offset)
            part = slice_extent(e, e.offset + skip, e.offset + skip + length)
            moved = StoredExtent(
                offset, length, part.object, part.object_offset, part.born, part.data
            )
            per_chunk.setdefault(index, []).append(moved)
            at, left, skip = at + length, left - length, skip + length
    return {
        index: compact(StoredChunk(placed.objects, tuple(extents)))
        for index, extents in per_chunk.items()
    }
