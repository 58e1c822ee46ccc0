"""Move inline bytes to a pack (docs/reference/rules.md: Packs).

No attribute changes, and no object loses a byte. So a cached map remains valid, and the command
waits for no delegation.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any

from nokv.errors import InvalidArgument
from nokv.state.bodies.deletion_queue import created_of, load_chunk
from nokv.state.bodies.extents import overlay, refreshed
from nokv.state.context import Context
from nokv.state.ops.contents.publish import check_part, need_room
from nokv.state.ops.gc.repack import point_to_pack, publish_pack
from nokv.state.ops.session import check_upload, need_session
from nokv.state.store import keys
from nokv.state.tree.body_places import Place, Places
from nokv.types.inline import RANGES_MAX, MoveInline
from nokv.types.limits import CHUNK_BYTES, UINT63_MAX
from nokv.types.results import Done
from nokv.types.values import INLINE, ObjectPart, StoredChunk, StoredExtent, StoredObject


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
    txn, places, offset, is_used = ctx.txn, Places(ctx.txn), 0, False
    pack = StoredObject(ctx.session_id, op.upload, 0, 0, 0, _length(op), b"")
    for (view, ino, body, index), ranges in groupby(op.ranges, itemgetter(0)):
        extents = []
        for _, start, end in ranges:
            extents.append(StoredExtent(start, end - start, 0, offset, ctx.version, b""))
            offset += end - start
        if places.of_body(view, ino, body) < Place.TRASH or op.read < created_of(txn, view):
            continue
        key = keys.chunk(view, ino, body, index)
        old = load_chunk(ctx, key)
        inline = StoredChunk((), tuple(one for one in old.extents if one.object == INLINE))
        moved = refreshed(inline, StoredChunk((pack,), tuple(extents)), op.read)
        if moved.objects:
            need_room(index, new := overlay(old, moved))
            point_to_pack(ctx, key, new, pack)
            is_used = True
    return publish_pack(ctx, pack, op.sums, is_used=is_used)


CHECKS: dict[type, Callable[[Any], None]] = {MoveInline: check_move}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {MoveInline: move_inline}
