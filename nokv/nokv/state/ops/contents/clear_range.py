"""Make a range of a file read as zeros (docs/reference/rules.md: publish)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import FileTooLarge, InvalidArgument
from nokv.state.arguments import check_at
from nokv.state.bodies.deletion_queue import clear_bytes
from nokv.state.context import Context
from nokv.state.ops.contents.publish import need_room, need_writable, place_of, published
from nokv.state.store import keys
from nokv.state.tree import permissions
from nokv.state.tree.resolve import resolve
from nokv.types.commands import ClearRange
from nokv.types.limits import FILE_BYTES_MAX
from nokv.types.results import Published
from nokv.types.values import InodeFlag


def check_clear_range(op: ClearRange) -> None:
    """Raise the typed error of an invalid address or range."""
    check_at(op.target)
    if op.offset < 0 or op.length < 1:
        message = f"{op.length} bytes from {op.offset}"
        raise InvalidArgument(message)
    if op.offset + op.length > FILE_BYTES_MAX:
        message = f"a range that ends beyond {FILE_BYTES_MAX}"
        raise FileTooLarge(message)


def clear_range(ctx: Context, op: ClearRange) -> Published:
    """Remove the bytes of a range, and keep the size."""
    found = resolve(ctx.txn, ctx.caller, ctx.session_id, op.target)
    view, ino, inode = found.view, found.ino, found.inode
    need_writable(ctx, inode, InodeFlag.IMMUTABLE | InodeFlag.APPEND, op.target)
    written = []
    if inode.body:
        end = op.offset + op.length
        for key, chunk in clear_bytes(ctx, view, ino, inode.body, op.offset, end):
            written.append(need_room(keys.chunk_parts(key)[3], chunk))
    now, mode = ctx.wall_ns, inode.mode
    if ctx.caller.uid or op.clear_set_id:
        mode = permissions.clear_privileges(ctx, inode)
    after = replace(
        inode,
        mode=mode,
        mtime_ns=now,
        ctime_ns=now,
        generation=ctx.version,
        sha256=b"",
        imported=b"",
        etag="",
    )
    ctx.store_inode(view, ino, after)
    directory, name = place_of(ctx, found)
    return published(ctx, name, view, ino, directory, after, inode, written)


CHECKS: dict[type, Callable[[Any], None]] = {ClearRange: check_clear_range}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {ClearRange: clear_range}
