"""Compaction of files with many small appends or patches.

Each small write copies the record of its chunk, which contains the extents and the inline bytes. So
the client keeps records small: after a write whose result shows a crowded chunk, it stores a part
of the chunk again as one object, in the background (`compact_later`). Other writes may run
meanwhile.

A record can still become full, for example with many small ranges between holes, or under state
format 1. Then the cluster refuses a write (ResultTooLarge). The client fills the holes: it reads
the part after the last whole block, uploads it as objects and publishes it over the same range.
This needs the generation that was read. Then it sends the write again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.range_packing import Range, pack
from nokv.client.files.read import BodyView, fetch_map, read_at
from nokv.client.files.upload import (
    BodyUpload,
    FileInfo,
    file_info,
    uploading,
)
from nokv.errors import (
    AlreadyExists,
    GenerationMismatch,
    NotFound,
    PermissionDenied,
    ResultTooLarge,
)
from nokv.types.commands import Publish, PublishMode
from nokv.types.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    EXTENTS_PER_CHUNK_MAX,
    MERGED_INLINE_BYTES_MAX,
)
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.results import Published, Result
from nokv.types.values import INLINE, At, Attr, ChunkMap, Extent, StoredChunk
from nokv.wire.codec import checked

TRIES: Final = 16
"""Attempts to send a write. Other clients may compact and fill the same chunk meanwhile."""

CREATE_TRIES: Final = 8
"""Attempts to append to or create a file that other clients create and delete meanwhile."""

CROWDED_EXTENTS: Final = EXTENTS_PER_CHUNK_MAX // 2
CROWDED_INLINE_BYTES: Final = MERGED_INLINE_BYTES_MAX // 2
"""Chunks above either limit are compacted. Both are half of what a record can hold."""

KEPT_INLINE_BYTES: Final = 64 * 1024
"""Chunks with more inline bytes are compacted in the background."""

JOINED_EXTENTS: Final = 16
"""Storing a block of 4 MiB again must replace at least so many extents by one."""


async def propose_part(core: Core, options: Options, upload: BodyUpload, op: Publish) -> Result:
    """Send an append or patch. If its chunk is too crowded, compact the chunk and send it again.

    Return the result of the last attempt, even a failed one. Raises the errors of `propose_uploads`
    and those of reading and uploading the compacted part.
    """

    async def send() -> Result:
        result = await upload.publish(op)
        if isinstance(result.value, Published):
            compact_later(core, options, result.value, *_written(op, result.value))
        return result

    result = await send()
    if result.code != ResultTooLarge.code:
        return result
    async with core.refused_writes:
        for _ in range(TRIES - 1):
            try:
                if not await _compact_for(core, options, upload, op):
                    break
            except PermissionDenied:  # the caller may write the file but not read it
                break
            result = await send()
            if result.code != ResultTooLarge.code:
                break
    return result


async def append_or_create(
    core: Core,
    options: Options,
    upload: BodyUpload,
    op: Publish,
    create: Callable[[], Awaitable[FileInfo]],
) -> FileInfo:
    """Append to a file, or create it if it does not exist.

    Raises:
        AlreadyExists: the name is a dangling symbolic link, or was repeatedly created and deleted.
    """
    for _ in range(CREATE_TRIES):
        result = await propose_part(core, options, upload, op)
        if result.code != NotFound.code:
            return file_info(upload, checked(result))
        with suppress(AlreadyExists):  # another client has just created it
            return await create()
    return await create()


def _written(op: Publish, done: Published) -> tuple[int, int]:
    """Return the range of bytes whose chunks an append or patch has changed."""
    if op.publish_mode == PublishMode.APPEND:
        return done.offset, done.size
    return op.chunks[0].index * CHUNK_BYTES if op.chunks else op.size, op.size


def compact_later(core: Core, options: Options, done: Published, start: int, end: int) -> None:
    """Compact the chunks of a successful write of bytes `start` to `end`, if one is crowded.

    This happens in the background. Each file is compacted by one task at a time. If it fails, a
    later write starts another one.
    """
    if done.extents <= CROWDED_EXTENTS and done.inline_bytes <= KEPT_INLINE_BYTES:
        return
    assert done.attr is not None
    at = At(done.attr.view, done.attr.inode)
    if at in core.compacting:
        return
    task = core.compacting[at] = core.spawn(_compact(core, options, at, start, end))
    task.add_done_callback(lambda _: core.compacting.pop(at))


async def _compact(core: Core, options: Options, at: At, start: int, end: int) -> None:
    """Store parts of the crowded chunks among those of bytes `start` to `end` again."""
    view = await fetch_map(core, options, at, start, end - start)
    for index, chunk in view.chunks.items():
        ranges: list[Range] = []
        block = fullest_block(chunk) if len(chunk.extents) > CROWDED_EXTENTS else None
        if block is not None:
            offset = index * CHUNK_BYTES + block * BLOCK_BYTES
            _, data = await read_at(core, options, at, offset, BLOCK_BYTES)
            ranges = [(block * BLOCK_BYTES, data)] if data else []
        elif _inline_bytes(chunk) > KEPT_INLINE_BYTES:
            ranges = [*chunk.inline_ranges]
        if ranges:
            await store_again(core, options, view, index, ranges)


def fullest_block(chunk: StoredChunk) -> int | None:
    """Return the block of a chunk where one extent can replace the most, if it is worth it."""
    joints = Counter(
        extent.offset // BLOCK_BYTES
        for last, extent in pairwise(chunk.extents)
        if last.offset + last.length == extent.offset
    )
    [(block, joined)] = joints.most_common(1) or [(0, 0)]
    return block if joined >= JOINED_EXTENTS else None


async def store_again(
    core: Core,
    options: Options,
    view: BodyView,
    index: int,
    ranges: Sequence[Range],
    *,
    inline: bool = False,
) -> Result:
    """Store ranges of a chunk as they were read; with `inline`, a small file in its record.

    The cluster keeps everything that was written since, and refuses what has no effect any more.
    """
    attr = view.attr
    async with uploading(core, options) as upload:
        if inline and attr.size <= core.volume.inline_max:
            extents = [Extent(start, len(data), data=bytes(data)) for start, data in ranges]
            chunk = ChunkMap(index, (), tuple(extents))
        else:
            chunk = await pack(upload, index, ranges)
        last = chunk.extents[-1]
        size = index * CHUNK_BYTES + last.offset + last.length
        at, mode = At(attr.view, attr.inode), int(PublishMode.FOLD)
        op = Publish(at, b"", mode, 0, size, upload.number, (chunk,), view.version, body=attr.body)
        return await upload.publish(op)


async def _compact_for(core: Core, options: Options, upload: BodyUpload, op: Publish) -> bool:
    """Compact the first crowded chunk that the write touches. Return as `compact_range` does."""
    attr = (await query(core, options, GetAttr(op.parent), AttrReply)).attr
    assert upload.body is not None
    end = op.size + (attr.size if op.publish_mode == PublishMode.APPEND else 0)
    return await compact_range(core, options, attr, end - upload.body.length, end)


async def compact_range(core: Core, options: Options, attr: Attr, start: int, end: int) -> bool:
    """Compact the first crowded chunk of a file among those of bytes `start` to `end`.

    Return whether the refused write may succeed then: False if the cluster refused to compact. If
    no chunk is crowded, another writer has made room.
    """
    first = start // CHUNK_BYTES
    n_bytes = end - first * CHUNK_BYTES
    handle = At(attr.view, attr.inode)
    view = await fetch_map(core, options, handle, first * CHUNK_BYTES, n_bytes)
    for index, chunk in sorted(view.chunks.items()):
        if _is_crowded(chunk):
            return await _compact_chunk(core, options, handle, view.attr.generation, index, chunk)
    return True


def _inline_bytes(chunk: StoredChunk) -> int:
    return sum(extent.length for extent in chunk.extents if extent.object == INLINE)


def _is_crowded(chunk: StoredChunk) -> bool:
    return len(chunk.extents) > CROWDED_EXTENTS or _inline_bytes(chunk) > CROWDED_INLINE_BYTES


async def _compact_chunk(
    core: Core, options: Options, handle: At, generation: int, index: int, chunk: StoredChunk
) -> bool:
    """Rewrite a chunk from its first small extent on. Return False if the cluster refused it."""
    first = index * CHUNK_BYTES
    start = first + min(one.offset for one in chunk.extents if one.length < BLOCK_BYTES)
    end = first + max(one.offset + one.length for one in chunk.extents)
    attr, data = await read_at(core, options, handle, start, end - start)
    if attr.generation != generation:
        return True
    async with uploading(core, options) as upload:
        await upload.upload(data, offset=start, inline=False, sha256=False)
        size, mtime_ns = start + len(data), attr.mtime_ns
        op = upload.op(
            handle,
            b"",
            PublishMode.FOLD,
            size=size,
            if_generation=generation,
            mtime_ns=mtime_ns,
        )
        result = await upload.publish(op)
    return result.code in {0, GenerationMismatch.code}
