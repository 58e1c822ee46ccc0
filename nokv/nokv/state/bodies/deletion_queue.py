"""Queue replaced bodies, overwritten chunks and cut tails for the collector, which deletes them.

A removed body gets one `DROP` row. Its chunk records remain until the collector has deleted their
objects. An overwritten chunk record always moves to history, where pins and leases can still read
it. The collector removes that history row together with the `DROP` row.

A view ends only the holds that began in it (born >= view.created). Holds that it inherits belong to
its origin, so removing an inherited body that the clone never patched needs no row.
"""

from __future__ import annotations

from itertools import islice

import msgspec

from nokv.errors import FileTooLarge
from nokv.state.bodies.extents import EMPTY, cleared, gone, size_of
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Drop, Inode, View, body_of, born_of, decode_chunk, is_whiteout
from nokv.types.limits import CHUNK_BYTES, FILE_BYTES_MAX, TRUNCATE_CHUNKS_MAX
from nokv.types.values import StoredChunk

_CHUNK = Family.CHUNK


def created_of(source: Source, view: int) -> int:
    """Return the version at which the view's own holds begin; 0 for the live tree."""
    if not view:
        return 0
    record = source.view(view)
    assert record is not None, f"records of view {view}, which does not exist"
    return record.created


def drop_body(ctx: Context, view: int, ino: int, inode: Inode, *, death: int | None = None) -> None:
    """Queue the body of an inode that is deleted or gets another body.

    Does nothing without a body.
    """
    if not inode.body:
        return
    ended = ctx.version if death is None else death
    born, created, size_bytes = inode.body_born, created_of(ctx.txn, view), inode.size
    if born < created:
        start, end = keys.body_range(view, ino, inode.body)
        if next(iter(ctx.txn.own_scan(_CHUNK, start, end)), None) is None:
            return
        # Only the chunks that the view patched are dropped; their size is not counted anywhere.
        born, size_bytes = created, 0
    assert born <= ended, "a body ends before it began"
    drop = Drop(view, ino, inode.body, born, ended, ctx.cluster_ns, size_bytes=size_bytes)
    ctx.add_drop(drop)


def drop_view(ctx: Context, number: int, view: View, death: int) -> None:
    """Write the record of a dead view and queue everything that it shows.

    Readers of the view may still need data of its origin. `view.drops` counts this row, so the view
    keeps its pin on the origin until the collector has processed the row.
    """
    assert 0 < view.dead <= death <= ctx.version, "only a dead view is queued"
    ctx.store_view(number, view)
    ctx.add_drop(Drop(number, view.root, 0, view.created, death, ctx.cluster_ns))


def load_chunk(ctx: Context, key: bytes) -> StoredChunk:
    """Return a chunk record as this command sees it, or an empty chunk."""
    value = ctx.txn.get(_CHUNK, key)
    return EMPTY if value is None else decode_chunk(body_of(value))


def write_chunk(ctx: Context, key: bytes, new: StoredChunk) -> None:
    """Write a chunk record, or remove it if `new` is empty, and queue what it replaces.

    An inherited record stays in the origin. Its extents keep their births in the view's own record.
    """
    txn = ctx.txn
    value = txn.own(_CHUNK, key)
    if value is not None:
        _end_record(ctx, key, value, new)
    if new.extents:
        txn.set_record(_CHUNK, key, txn.encode(new))
    else:
        txn.end_record(_CHUNK, key)


def _end_record(ctx: Context, key: bytes, value: bytes, new: StoredChunk) -> None:
    view, ino, body, _ = keys.chunk_parts(key)
    old = EMPTY if is_whiteout(value) else decode_chunk(body_of(value))
    lost = gone(old, new, created_of(ctx.txn, view))
    births = tuple(born for _, born in lost)
    record_born = born_of(value)
    assert record_born < ctx.version, "a chunk is written once a command"
    row = ctx.txn.keep(_CHUNK, key, value, ctx.version)
    ctx.add_drop(
        Drop(
            view,
            ino,
            body,
            min(record_born, *births) if births else record_born,
            ctx.version,
            ctx.cluster_ns,
            tuple(obj for obj, _ in lost),
            row,
            births,
            size_bytes=size_of(old, lost),
        )
    )


def truncate_body(ctx: Context, view: int, ino: int, inode: Inode, size: int) -> Inode:
    """Return the inode with `size`, and delete the bytes beyond it, so that they never reappear.

    Raises FileTooLarge if it would have to change more than TRUNCATE_CHUNKS_MAX chunk records.
    """
    if size >= inode.size or not inode.body:
        return msgspec.structs.replace(inode, size=size)
    if size == 0:
        drop_body(ctx, view, ino, inode)
        return msgspec.structs.replace(inode, size=0, body=0, body_born=0)
    clear_bytes(ctx, view, ino, inode.body, size, FILE_BYTES_MAX)
    return msgspec.structs.replace(inode, size=size)


def clear_bytes(
    ctx: Context, view: int, ino: int, body: int, start: int, end: int
) -> list[tuple[bytes, StoredChunk]]:
    """Remove the bytes [start, end) of a body, and return the chunk records that changed.

    Raises FileTooLarge if it would have to look at more than TRUNCATE_CHUNKS_MAX chunk records.
    """
    first = keys.chunk(view, ino, body, start // CHUNK_BYTES)
    last = keys.chunk(view, ino, body, -(-end // CHUNK_BYTES))
    rows = list(islice(ctx.txn.scan(_CHUNK, first, last), TRUNCATE_CHUNKS_MAX + 1))
    if len(rows) > TRUNCATE_CHUNKS_MAX:
        message = "a range of more than {} chunks"
        raise FileTooLarge(message, TRUNCATE_CHUNKS_MAX, hint="do it in steps of 256 GiB")
    changed = []
    for key, value in rows:
        old, base = decode_chunk(body_of(value)), keys.chunk_parts(key)[3] * CHUNK_BYTES
        new = cleared(old, max(start - base, 0), min(end - base, CHUNK_BYTES))
        if new != old:
            write_chunk(ctx, key, new)
            changed.append((key, new))
    return changed
