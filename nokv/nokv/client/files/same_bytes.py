"""Compare the contents of two files, in any versions and shards."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.read import WINDOW_CHUNKS, fetch_map, read_at
from nokv.errors import (
    NokvError,
    NotSupported,
    ObjectCorrupt,
    ObjectMissing,
    PermissionDenied,
    Stale,
)
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.merges import Node
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr


class StoredFile(NamedTuple):
    """One side of a comparison."""

    core: Core
    options: Options
    at: At
    tolerated: tuple[type[NokvError], ...] = ()
    """The errors that only make the file differ. Its methods then return None."""

    async def layouts(self, offset: int, length: int) -> dict[int, object] | None:
        """Return where the bytes of the chunks in a range are stored."""
        with suppress(*self.tolerated):
            found = await fetch_map(self.core, self.options, self.at, offset, length)
            return {index: chunk.layout for index, chunk in found.chunks.items()}
        return None

    async def block(self, offset: int) -> bytes | None:
        """Return the bytes of one block."""
        with suppress(*self.tolerated):
            return (await read_at(self.core, self.options, self.at, offset, BLOCK_BYTES))[1]
        return None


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

    async def stored(attr: Attr, version: int, *tolerated: type[NokvError]) -> StoredFile:
        home = await core.shards.core(shard_of(attr.view, attr.inode))
        at = At(attr.view, attr.inode)
        return StoredFile(home, options._replace(at_version=version), at, tolerated)

    losses = PermissionDenied, Stale, ObjectCorrupt, ObjectMissing
    left = await stored(was, versions[0], NotSupported)
    right = await stored(now, versions[1], NotSupported, *losses)
    return await have_same_chunks(left, right, was.size)


async def have_same_chunks(left: StoredFile, right: StoredFile, size: int) -> bool:
    """Compare two files of one size. Chunks that share their objects need no reading."""
    offset, step = 0, WINDOW_CHUNKS * CHUNK_BYTES
    while offset < size:
        ours, theirs = await left.layouts(offset, step), await right.layouts(offset, step)
        if ours is None or theirs is None:
            return False
        for index in sorted(ours.keys() | theirs.keys()):
            if ours.get(index, []) == theirs.get(index, []):
                continue
            start = index * CHUNK_BYTES
            for block in range(start, min(start + CHUNK_BYTES, size), BLOCK_BYTES):
                data = await left.block(block)
                if data is None or data != await right.block(block):
                    return False
        offset += step
        is_hole = not (ours or theirs)
        step = min(2 * step, size) if is_hole else WINDOW_CHUNKS * CHUNK_BYTES
    return True
