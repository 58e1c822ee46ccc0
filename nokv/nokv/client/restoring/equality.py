"""Decide whether a file has the contents and attributes that it had earlier."""

from __future__ import annotations

import stat

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.copying.ranges import Origin
from nokv.client.files.read import WINDOW_CHUNKS, fetch_map, read_at
from nokv.client.paths import encode_name
from nokv.client.reads import ReadHandle
from nokv.client.trees.attributes import attribute_ops
from nokv.errors import ObjectCorrupt, ObjectMissing, PermissionDenied, Stale
from nokv.types.commands import SetAttr
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr, Caller, StoredChunk


async def has_same_bytes(core: Core, options: Options, old: Origin, now: Attr) -> bool:
    """Compare two regular files. Read only the chunks that nothing else proves equal.

    A present file that cannot be read differs. The errors of the earlier one are raised.
    """
    was = old.attr
    if was.size != now.size:
        return False
    if not was.size or (was.inode, was.generation) == (now.inode, now.generation):
        return True
    if was.sha256 and now.sha256:
        return was.sha256 == now.sha256
    past = options._replace(at_version=old.version)
    left = await core.shards.core(shard_of(old.version)), past, old.where
    right = await core.shards.core(shard_of(now.view, now.inode)), options, At(now.view, now.inode)
    offset, step = 0, WINDOW_CHUNKS * CHUNK_BYTES
    while offset < was.size:
        one = (await fetch_map(*left, offset, step)).chunks
        try:
            two = (await fetch_map(*right, offset, step)).chunks
        except (PermissionDenied, Stale):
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


def has_same_rights(was: Attr, now: Attr, caller: Caller) -> bool:
    """Return whether owner and mode are as they were, or as near as the caller can restore them."""
    if (was.mode, was.uid, was.gid) == (now.mode, now.uid, now.gid):
        return True
    best = attribute_ops(was, {}, At(), caller)[-1]
    assert isinstance(best, SetAttr)
    return (
        now.uid == (caller.uid or was.uid)
        and best.gid in {None, now.gid}
        and best.mode in {None, stat.S_IMODE(now.mode)}
    )


async def xattrs_of(shown: ReadHandle, path: str, attr: Attr) -> dict[bytes, bytes]:
    """Return the extended attributes of a name, with its ACLs."""
    names = [] if stat.S_ISLNK(attr.mode) else await shown.listxattr(path)
    return {encode_name(name): await shown.getxattr(path, name) for name in names}
