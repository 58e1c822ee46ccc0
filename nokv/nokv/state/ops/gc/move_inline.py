"""Move inline bytes to a pack (docs/reference/rules.md: Packs).

No attribute changes, and no object loses a byte. So a cached map remains valid, and the commands
wait for no delegation.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any

from nokv.errors import InvalidArgument, NokvError
from nokv.state.bodies.deletion_queue import created_of, load_chunk
from nokv.state.bodies.extents import overlay, refreshed
from nokv.state.context import Context
from nokv.state.ops.contents import token_uploads
from nokv.state.ops.contents.publish import check_part, need_room, need_writable
from nokv.state.ops.gc.repack import point_to_pack, publish_pack
from nokv.state.ops.session import check_upload, need_session
from nokv.state.store import keys
from nokv.state.tree import permissions
from nokv.state.tree.body_places import Place, Places
from nokv.state.tree.resolve import resolve
from nokv.types.inline import RANGES_MAX, MoveClosed, MoveInline
from nokv.types.limits import CHUNK_BYTES, UINT63_MAX
from nokv.types.results import Done
from nokv.types.space import ChunkKey
from nokv.types.values import (
    INLINE,
    At,
    InodeFlag,
    ObjectPart,
    StoredChunk,
    StoredExtent,
    StoredObject,
)


def check_move(op: MoveInline) -> None:
    """Raise InvalidArgument for ranges or checksums that are invalid in any state."""
    if len(op.ranges) > RANGES_MAX:
        raise InvalidArgument("more than {} ranges", RANGES_MAX)
    borders = [(*key, border) for key, *both in op.ranges for border in both]
    if any(low >= high for low, high in pairwise(borders)):
        raise InvalidArgument("the ranges must ascend, with gaps between them")
    if any(min(one) < 0 or max(one) > UINT63_MAX or one[-1] > CHUNK_BYTES for one in borders):
        raise InvalidArgument("a chunk or an offset is out of range")
    check_part(ObjectPart(0, 0, 0, _length(op), op.sums))


def _length(op: MoveInline) -> int:
    return sum(end - start for _, start, end in op.ranges)


def move_inline(ctx: Context, op: MoveInline) -> Done:
    """Point the ranges to the pack, where they still have the inline bytes that were read."""
    need_session(ctx)
    check_upload(ctx, op.upload)
    places, offset, is_used = Places(ctx.txn), 0, False
    pack = StoredObject(ctx.session_id, op.upload, 0, 0, 0, _length(op), b"")
    for chunk, ranges in groupby(op.ranges, itemgetter(0)):
        extents = []
        for _, start, end in ranges:
            extents.append(StoredExtent(start, end - start, 0, offset, ctx.version, b""))
            offset += end - start
        is_used |= _move(ctx, places, chunk, StoredChunk((pack,), tuple(extents)), op.read)
    return publish_pack(ctx, pack, op.sums, is_used=is_used)


def _move(ctx: Context, places: Places, chunk: ChunkKey, packed: StoredChunk, read: int) -> bool:
    """Replace the inline bytes that a chunk has had since `read`. Return whether there were any."""
    view, ino, body, index = chunk
    if places.of_body(view, ino, body) < Place.TRASH or read < created_of(ctx.txn, view):
        return False
    key = keys.chunk(*chunk)
    old = load_chunk(ctx, key)
    inline = StoredChunk((), tuple(one for one in old.extents if one.object == INLINE))
    moved = refreshed(inline, packed, read)
    if moved.objects:
        need_room(index, new := overlay(old, moved))
        point_to_pack(ctx, key, new, packed.objects[0])
    return bool(moved.objects)


def check_closed(op: MoveClosed) -> None:
    """Raise InvalidArgument for files or checksums that are invalid in any state."""
    if len(op.files) > RANGES_MAX:
        raise InvalidArgument("more than {} files", RANGES_MAX)
    if any(low[0] >= high[0] for low, high in pairwise(op.files)):
        raise InvalidArgument("the inodes must ascend")
    if op.view < 0 or any(min(one) < 1 or max(op.view, *one) > UINT63_MAX for one in op.files):
        raise InvalidArgument("the view or a number of a file is out of range")
    check_part(_part(op))


def _part(op: MoveClosed) -> ObjectPart:
    return ObjectPart(0, 0, 0, sum(one[-1] for one in op.files), op.sums)


def move_closed(ctx: Context, op: MoveClosed) -> Done:
    """Point the files to the pack. Skip a refused one, so that it does not hold back the others."""
    need_session(ctx)
    check_upload(ctx, op.upload)
    part, places, offset, is_used = _part(op), Places(ctx.txn), 0, False
    pack = StoredObject(ctx.session_id, op.upload, 0, 0, 0, part.length, b"")
    for ino, body, read, length in op.files:
        if _may_compact(ctx, At(op.view, ino)):
            packed = StoredChunk((pack,), (StoredExtent(0, length, 0, offset, ctx.version, b""),))
            is_used |= _move(ctx, places, (op.view, ino, body, 0), packed, read)
        offset += length
    token_uploads.remember(ctx, op.upload, (part,))
    return publish_pack(ctx, pack, op.sums, is_used=is_used)


def _may_compact(ctx: Context, at: At) -> bool:
    try:
        inode = resolve(ctx.txn, ctx.caller, ctx.session_id, at).inode
        need_writable(ctx, inode, InodeFlag.IMMUTABLE, at)
    except NokvError:
        return False
    return permissions.may(inode, ctx.caller, permissions.R)


CHECKS: dict[type, Callable[[Any], None]] = {MoveInline: check_move, MoveClosed: check_closed}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    MoveInline: move_inline,
    MoveClosed: move_closed,
}
