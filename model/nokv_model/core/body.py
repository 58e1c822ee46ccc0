"""The content of a file as runs: the object, foreign object or inline bytes of each range."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from nokv.errors import FileTooLarge, GenerationMismatch, InvalidArgument, ResultTooLarge
from nokv.types.commands import Pack, Publish, PublishMode, PublishPacked
from nokv.types.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    CHUNKS_MAX,
    EXTENTS_PER_CHUNK_MAX,
    FILE_BYTES_MAX,
    INLINE_BYTES_CAP,
    MERGED_INLINE_BYTES_MAX,
    SUM_BYTES,
    TRUNCATE_CHUNKS_MAX,
)
from nokv.types.sources import ForeignObject, decode_foreign, encode_foreign
from nokv.types.values import FOREIGN, ChunkMap, Extent, ObjectPart, StoredChunk


class ObjectName(NamedTuple):
    """An object in the store, by the parts of its name."""

    session: int
    upload: int
    chunk: int
    block: int
    piece: int


class Run(NamedTuple):
    """Bytes [offset, offset + length) of a file and their place. A run never crosses a chunk."""

    offset: int
    length: int
    object: ObjectName | None
    """None if the bytes are in `data`, or in a foreign object."""
    object_offset: int
    data: bytes
    born: int = 0
    """Version of the command that put the bytes here; 0: the running one."""
    foreign: ForeignObject | None = None

    @property
    def recorded(self) -> bytes:
        """Return what counts as its inline bytes: the data, or the foreign object's description."""
        return self.data if self.foreign is None else encode_foreign(self.foreign)

    @property
    def end(self) -> int:
        """Return the offset after its last byte."""
        return self.offset + self.length

    def part(self, start: int, end: int) -> Run:
        """Return the part of this run for the file's bytes [start, end)."""
        assert self.offset <= start < end <= self.end
        skip = start - self.offset
        data = self.data[skip : skip + end - start]
        within = self.object_offset + (skip if self.object or self.foreign else 0)
        return Run(start, end - start, self.object, within, data, self.born, self.foreign)


Content = tuple[Run, ...]
"""Ascending and disjoint; gaps read as zeros."""

EMPTY: Content = ()
WHOLE = {PublishMode.CREATE, PublishMode.REPLACE, PublishMode.REPLACE_GENERATION}
"""Modes that publish a new body."""


def objects_of(content: Content) -> set[ObjectName]:
    """Return the objects that hold bytes of the content."""
    return {run.object for run in content if run.object is not None}


def cut(content: Content, start: int, end: int) -> Content:
    """Return the content without the bytes [start, end)."""
    kept = []
    for run in content:
        if run.end <= start or end <= run.offset:
            kept.append(run)
            continue
        if run.offset < start:
            kept.append(run.part(run.offset, start))
        if end < run.end:
            kept.append(run.part(end, run.end))
    return tuple(kept)


def clear(content: Content, start: int, end: int) -> Content:
    """Return the same as `cut`. Raise FileTooLarge if too many chunks lie there."""
    first, last = start // CHUNK_BYTES, (end - 1) // CHUNK_BYTES
    chunks = {run.offset // CHUNK_BYTES for run in content}
    if sum(first <= chunk <= last for chunk in chunks) > TRUNCATE_CHUNKS_MAX:
        message = "a range of too many chunks"
        raise FileTooLarge(message)
    return cut(content, start, end)


def window(content: Content, start: int, end: int) -> Content:
    """Return only the bytes [start, end) of the content."""
    return cut(cut(content, 0, start), end, FILE_BYTES_MAX + CHUNK_BYTES)


def merge(content: Content, runs: Content) -> Content:
    """Overlay the content with `runs`; raise ResultTooLarge if a chunk exceeds a limit."""
    for run in runs:
        content = cut(content, run.offset, run.end)
    content = tuple(sorted(content + runs))
    require_room(content, {run.offset // CHUNK_BYTES for run in runs})
    return content


def fullest(content: Content, chunks: set[int]) -> tuple[int, int]:
    """Return the most runs, and the most inline bytes, that one of these chunks has."""
    extents, inline = Counter(dict.fromkeys(chunks, 0)), Counter(dict.fromkeys(chunks, 0))
    for run in content:
        if run.offset // CHUNK_BYTES in chunks:
            extents[run.offset // CHUNK_BYTES] += 1
            inline[run.offset // CHUNK_BYTES] += len(run.recorded)
    return max(extents.values(), default=0), max(inline.values(), default=0)


def require_room(content: Content, chunks: set[int]) -> None:
    """Raise ResultTooLarge if one of these chunks has too many runs or inline bytes."""
    extents, inline_bytes = fullest(content, chunks)
    if extents > EXTENTS_PER_CHUNK_MAX or inline_bytes > MERGED_INLINE_BYTES_MAX:
        message = "a chunk would get too many extents or inline bytes"
        raise ResultTooLarge(message)


def restore(content: Content, runs: Content, read: int) -> Content:
    """Return the content with `runs` in place of the same bytes, which were read at a version.

    Holes, and runs that are newer than `read`, remain. Raises GenerationMismatch if an object of
    `runs` would hold nothing, and ResultTooLarge as `merge`.
    """
    left, position = runs, 0
    for run in content:
        if position < run.offset:
            left = cut(left, position, run.offset)
        if run.born > read:
            left = cut(left, run.offset, run.end)
        position = run.end
    left = cut(left, position, FILE_BYTES_MAX + CHUNK_BYTES)
    if objects_of(left) != objects_of(runs):
        message = "an object that would hold nothing"
        raise GenerationMismatch(message)
    return merge(content, left)


def _continues(last: Run, run: Run) -> bool:
    if last.end != run.offset or (last.object, last.foreign) != (run.object, run.foreign):
        return False
    return bool(run.data) or last.object_offset + last.length == run.object_offset


def effective(content: Content) -> Content:
    """Return the content without births, and with runs joined if one continues the other."""
    joined: list[Run] = []
    for run in (run._replace(born=0) for run in content):
        if joined and _continues(joined[-1], run):
            last = joined.pop()
            run = last._replace(length=last.length + run.length, data=last.data + run.data)  # noqa: PLW2901
        joined.append(run)
    return tuple(joined)


def runs_of(op: Publish, session: int, base: int) -> Content:
    """Return the published extents as runs, moved by `base` and split at chunk borders."""
    runs = []
    for chunk in op.chunks:
        for extent in chunk.extents:
            start = base + chunk.index * CHUNK_BYTES + extent.offset
            if extent.part == -1:
                run = Run(start, extent.length, None, 0, extent.data)
            else:
                part = chunk.parts[extent.part]
                name = ObjectName(session, op.upload, part.chunk, part.block, part.piece)
                run = Run(start, extent.length, name, extent.part_offset, b"")
            border = (start // CHUNK_BYTES + 1) * CHUNK_BYTES
            if border < run.end:
                runs += [run.part(start, border), run.part(border, run.end)]
            else:
                runs.append(run)
    return tuple(runs)


def packed(op: PublishPacked, pack: Pack | None) -> Publish:
    """Return the same publish with the pack as an object of its own; without one, no object."""
    chunks: tuple[ChunkMap, ...] = ()
    if pack is not None:
        part = ObjectPart(0, 0, 0, pack.length, pack.sums)
        chunks = (ChunkMap(0, (part,), (Extent(0, op.size, 0, op.offset),)),)
    return Publish(
        parent=op.parent,
        name=op.name,
        publish_mode=op.publish_mode,
        mode=op.mode,
        size=op.size,
        upload=op.upload if pack is not None else 0,
        chunks=chunks,
        if_generation=op.if_generation,
        sha256=op.sha256,
        mtime_ns=op.mtime_ns,
        umask=op.umask,
    )


def runs_of_stored(index: int, chunk: StoredChunk) -> Content:
    """Return a chunk record as runs of the file."""
    runs = []
    for extent in chunk.extents:
        start = index * CHUNK_BYTES + extent.offset
        if extent.object == -1:
            runs.append(Run(start, extent.length, None, 0, bytes(extent.data)))
        elif extent.object == FOREIGN:
            found = decode_foreign(extent.data)
            runs.append(Run(start, extent.length, None, extent.object_offset, b"", foreign=found))
        else:
            o = chunk.objects[extent.object]
            name = ObjectName(o.session, o.upload, o.chunk, o.block, o.piece)
            runs.append(Run(start, extent.length, name, extent.object_offset, b""))
    return tuple(runs)


# ---------------------------------------------------------------- arguments of a publish


def _require(condition: object, message: str) -> None:
    if not condition:
        raise InvalidArgument(message)


def check_body(op: Publish) -> None:
    """Check the upload and the chunks of a publish; raise InvalidArgument."""
    parts = [part for chunk in op.chunks for part in chunk.parts]
    _require((op.upload == 0) == (not parts), "an upload without parts, or parts without one")
    indexes = [chunk.index for chunk in op.chunks]
    _require(indexes == sorted(set(indexes)), "chunks out of order")
    _require(not indexes or 0 <= indexes[0] <= indexes[-1] < CHUNKS_MAX, "a chunk out of range")
    for chunk in op.chunks:
        _check_chunk(chunk)
        ends = [chunk.index * CHUNK_BYTES + e.offset + e.length for e in chunk.extents]
        _require(all(end <= op.size for end in ends), "an extent beyond the size")
    names = [(part.chunk, part.block, part.piece) for part in parts]
    _require(len(names) == len(set(names)), "a part named twice")


def _check_chunk(chunk: ChunkMap) -> None:
    for part in chunk.parts:
        _require(0 < part.length <= BLOCK_BYTES, "a part of a bad length")
        _require(len(part.sums) == -(-part.length // SUM_BYTES) * 8, "sums of a bad length")
        _require(0 <= part.chunk < 2**32, "a part's chunk out of range")
        _require(0 <= part.block < 2**16, "a part's block out of range")
        _require(0 <= part.piece < 2**16, "a part's piece out of range")
    _require(chunk.extents, "a chunk without extents")
    _require(len(chunk.extents) <= EXTENTS_PER_CHUNK_MAX, "too many extents")
    position = 0
    for extent in chunk.extents:
        _require(extent.offset >= position, "extents out of order")
        _require(extent.length >= 1, "an extent of no bytes")
        position = extent.offset + extent.length
        _require(position <= CHUNK_BYTES, "an extent beyond its chunk")
        _check_source(chunk, extent)
    inline = sum(extent.length for extent in chunk.extents if extent.part == -1)
    _require(inline <= INLINE_BYTES_CAP, "too many inline bytes")
    used = {extent.part for extent in chunk.extents}
    _require(set(range(len(chunk.parts))) <= used, "a part that no extent uses")


def _check_source(chunk: ChunkMap, extent: Extent) -> None:
    if extent.part == -1:
        _require(len(extent.data) == extent.length, "inline data of another length")
        _require(extent.part_offset == 0, "inline data has no offset")
        return
    _require(0 <= extent.part < len(chunk.parts), "an extent of no part")
    length = chunk.parts[extent.part].length
    _require(extent.part_offset >= 0, "a negative offset in a part")
    _require(extent.part_offset + extent.length <= length, "an extent beyond its part")
    _require(not extent.data, "an extent with a part and with data")


def content_after(op: Publish, session: int, size: int, content: Content) -> tuple[int, Content]:
    """Return the (size, content) of a file after a publish.

    Raises FileTooLarge if an append or patch exceeds the largest file, and ResultTooLarge if a
    chunk gets too many extents.
    """
    if op.publish_mode == PublishMode.APPEND:
        new_size, base = size + op.size, size
    elif op.publish_mode in {PublishMode.PATCH, PublishMode.FOLD}:
        new_size, base = max(size, op.size), 0
    else:
        return op.size, runs_of(op, session, 0)
    if new_size > FILE_BYTES_MAX:
        message = "the file would grow over the limit"
        raise FileTooLarge(message)
    return new_size, merge(content, runs_of(op, session, base))
