"""Publish many files whose bodies lie in one object (docs/reference/rules.md: publish)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.errors import InvalidArgument
from nokv.state.bodies.extents import from_publish
from nokv.state.bodies.packs import begin_hold, load_pack
from nokv.state.context import Context
from nokv.state.ops.contents import token_uploads
from nokv.state.ops.contents.publish import check_part, check_publish, publish_body
from nokv.state.ops.session import check_upload, consume_upload, need_session
from nokv.state.store.records import PackRecord
from nokv.types.commands import Pack, Publish, PublishMode, PublishPacked
from nokv.types.results import Done, Published
from nokv.types.values import ChunkMap, Extent, ObjectPart

_WHOLE = (PublishMode.CREATE, PublishMode.REPLACE, PublishMode.REPLACE_GENERATION)


def check_pack(op: Pack) -> None:
    """Raise InvalidArgument for a length or checksums that no object has."""
    check_part(ObjectPart(0, 0, 0, op.length, op.sums))


def check_packed(op: PublishPacked) -> None:
    """Raise the errors of `check_publish`, and InvalidArgument for what no pack can contain."""
    check_publish(_publish_of(op, 0, ()))
    if op.publish_mode not in _WHOLE:
        message = f"publish mode {op.publish_mode}; a pack has only whole bodies"
        raise InvalidArgument(message)
    if op.size < 1 or op.offset < 0:
        message = f"{op.size} bytes at {op.offset} of a pack"
        raise InvalidArgument(message)


def declare(ctx: Context, op: Pack) -> Done:
    """Allow the publishes that follow in this command to name the pack."""
    need_session(ctx)
    check_upload(ctx, op.upload)
    ctx.packs[op.upload] = op
    return Done()


def publish_packed(ctx: Context, op: PublishPacked) -> Published:
    """Publish a file. The first one of a pack consumes the upload."""
    declared = ctx.packs.get(op.upload)
    if declared is None:
        message = f"upload {op.upload} is not a pack of this command"
        raise InvalidArgument(message, hint="declare the pack first")
    if op.offset + op.size > declared.length:
        message = f"{op.size} bytes at {op.offset} of a pack of {declared.length}"
        raise InvalidArgument(message)
    part = ObjectPart(0, 0, 0, declared.length, b"")
    chunk = ChunkMap(0, (part,), (Extent(0, op.size, 0, op.offset),))
    (obj,) = from_publish(chunk, ctx.session_id, op.upload, ctx.version).objects
    pack = load_pack(ctx.txn, obj)
    if pack is None:
        check_upload(ctx, op.upload)
        consume_upload(ctx, op.upload)
        token_uploads.remember(ctx, op.upload, (part,))
        pack = PackRecord(ctx.version, b"", declared.sums)
    begin_hold(ctx.txn, obj, pack, ctx.version)
    return publish_body(ctx, _publish_of(op, op.upload, (chunk,)))


def _publish_of(op: PublishPacked, upload: int, chunks: tuple[ChunkMap, ...]) -> Publish:
    return Publish(
        op.parent,
        op.name,
        op.publish_mode,
        op.mode,
        op.size,
        upload,
        chunks,
        op.if_generation,
        op.sha256,
        op.mtime_ns,
        op.umask,
    )


CHECKS: dict[type, Callable[[Any], None]] = {Pack: check_pack, PublishPacked: check_packed}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    Pack: declare,
    PublishPacked: publish_packed,
}
