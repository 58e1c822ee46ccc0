"""Move the remaining files of a pack to a new one (docs/reference/rules.md: Packs).

Objects never change, so a range of the old pack equals its copy at any time. The command therefore
needs no condition on the files: it redirects the extents that lie in a copied range now.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Any

from msgspec.structs import replace

from nokv.errors import GenerationMismatch, InvalidArgument
from nokv.state.bodies.deletion_queue import load_chunk, write_chunk
from nokv.state.bodies.extents import compact, name_of
from nokv.state.context import Context
from nokv.state.ops.contents.publish import check_part, own_inode
from nokv.state.ops.session import check_upload, consume_upload, need_session
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import PackRecord
from nokv.state.tree.body_places import Place, Places
from nokv.types.limits import BLOCK_BYTES, UINT63_MAX
from nokv.types.results import Done
from nokv.types.space import REPACK_MAX, Repack, length_of
from nokv.types.values import ObjectPart, StoredChunk, StoredExtent, StoredObject


def check_repack(op: Repack) -> None:
    """Raise InvalidArgument for ranges, checksums or chunks that are invalid in any state."""
    if max(len(op.ranges), len(op.chunks)) > REPACK_MAX:
        raise InvalidArgument("more than {} ranges or chunks", REPACK_MAX)
    borders = [-1, *(border for one in op.ranges for border in one), BLOCK_BYTES + 1]
    if any(low >= high for low, high in pairwise(borders)):
        raise InvalidArgument("the ranges must ascend within an object, with gaps between them")
    check_part(ObjectPart(0, 0, 0, length_of(op.ranges), op.sums))
    if any(low >= high for low, high in pairwise(op.chunks)):
        raise InvalidArgument("the chunks must ascend")
    if not all(0 <= number <= UINT63_MAX for key in op.chunks for number in key):
        raise InvalidArgument("a number of a chunk is out of range")


def repack(ctx: Context, op: Repack) -> Done:
    """Redirect the chunks. Their old holds end as by a patch, and no inode changes."""
    need_session(ctx)
    check_upload(ctx, op.upload)
    places, is_used = Places(ctx.txn), False
    offsets = [0, *accumulate(end - start for start, end in op.ranges)]
    pack = StoredObject(ctx.session_id, op.upload, 0, 0, 0, offsets[-1], b"")
    for view, ino, body, index in op.chunks:
        # The holds of a removed tree end at its removal, so none may begin later.
        if places.of_body(view, ino, body) < Place.TRASH:
            continue
        key = keys.chunk(view, ino, body, index)
        old = load_chunk(ctx, key)
        extents = tuple(_moved(op, offsets, old, one, ctx.version) for one in old.extents)
        if extents != old.extents:
            point_to_pack(ctx, key, compact(StoredChunk((*old.objects, pack), extents)), pack)
            is_used = True
    return publish_pack(ctx, pack, op.sums, is_used=is_used)


def point_to_pack(ctx: Context, key: bytes, chunk: StoredChunk, pack: StoredObject) -> None:
    """Write a chunk whose bytes have moved to a new pack, and note its hold."""
    view, ino, body, index = keys.chunk_parts(key)
    write_chunk(ctx, key, chunk)
    ctx.txn.set_row(Family.REF, keys.ref(pack, view, ino, body, index, ctx.version), b"")
    own_inode(ctx, view, ino)


def publish_pack(ctx: Context, pack: StoredObject, sums: bytes, *, is_used: bool) -> Done:
    """Record a pack of moved bytes. Raises GenerationMismatch if no chunk points to it."""
    if not is_used:  # the upload remains unpublished, so the sweep deletes it
        raise GenerationMismatch("none of the files has these bytes any more")
    consume_upload(ctx, pack.upload)
    record = PackRecord(ctx.version, b"", sums)
    ctx.txn.set_row(Family.META, keys.pack_of(pack), ctx.txn.encode(record))
    return Done()


def _moved(
    op: Repack, offsets: list[int], chunk: StoredChunk, extent: StoredExtent, version: int
) -> StoredExtent:
    """Return an extent in the object after the chunk's last, if the new pack has all its bytes."""
    if extent.object < 0 or name_of(chunk.objects[extent.object]) != (*op.old, 0, 0, 0):
        return extent
    at = bisect_right(op.ranges, extent.object_offset, key=itemgetter(0)) - 1
    if at < 0 or extent.object_offset + extent.length > op.ranges[at][1]:
        return extent
    offset = offsets[at] + extent.object_offset - op.ranges[at][0]
    return replace(extent, object=len(chunk.objects), object_offset=offset, born=version)


CHECKS: dict[type, Callable[[Any], None]] = {Repack: check_repack}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {Repack: repack}
