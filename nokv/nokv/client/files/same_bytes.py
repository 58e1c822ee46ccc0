"""Compare the contents of two files, in any versions and shards."""

from __future__ import annotations

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.read import WINDOW_CHUNKS, fetch_map, read_at
from nokv.errors import NotSupported, ObjectCorrupt, ObjectMissing, PermissionDenied, Stale
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.merges import Node
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr, StoredChunk


def same_by_attributes(one: Attr | Node, other: Attr | Node) -> bool | None:
    """Return whether two regular files have the same bytes; None if that needs a closer look."""
    if one.size != other.size:
        return False
    if not one.size or (one.inode, one.generation) == (other.inode, other.generation):
        return True
    if one.sha256 and other.sha256:
        return one.sha256 == other.sha256
    return None


async def has_same_bytes(
    core: Core, options: Options, was: Attr, now: Attr, versions: tuple[int, int]
) -> bool:
    """Compare two regular files. Read only the chunks that nothing else proves equal.

    If `now` is closed, damaged or removed, it differs. So does a file whose contents the history
    has given up. Other errors of `was` are raised.
    """
    if (known := same_by_attributes(was, now)) is not None:
        return known
    left, right = [
        (
            await core.shards.core(shard_of(attr.view, attr.inode)),
            options._replace(at_version=version),
            At(attr.view, attr.inode),
        )
        for attr, version in zip((was, now), versions, strict=True)
    ]
    offset, step = 0, WINDOW_CHUNKS * CHUNK_BYTES
    while offset < was.size:
        try:
            one = (await fetch_map(*left, offset, step)).chunks
        except NotSupported:
            return False
        try:
            two = (await fetch_map(*right, offset, step)).chunks
        except (NotSupported, PermissionDenied, Stale):
            return False
        for index in sorted(one.keys() | two.keys()):
            if _layout(one.get(index)) == _layout(two.get(index)):
                continue
            start = index * CHUNK_BYTES
            for block in range(start, min(start + CHUNK_BYTES, was.size), BLOCK_BYTES):
                _, data = await read_at(*left, block, BLOCK_BYTES)
                try:
                    if data != (await read_at(*right, block, BLOCK_BYTES))[1]:
                        return False
                except (ObjectCorrupt, ObjectMissing, Stale):
                    return False
        offset += step
        step = WINDOW_CHUNKS * CHUNK_BYTES if one or two else min(2 * step, was.size)  # in a hole
    return True


def _layout(chunk: StoredChunk | None) -> object:
    return [] if chunk is None else chunk.layout
