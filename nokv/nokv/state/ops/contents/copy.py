"""Copy files and ranges without copying their bytes (docs/reference/rules.md: copies)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

import msgspec
from msgspec.structs import replace

from nokv.errors import (
    AlreadyExists,
    CopyTooLarge,
    FileTooLarge,
    InvalidArgument,
    IsADirectory,
    NotSupported,
    ResultTooLarge,
)
from nokv.state.arguments import check_at, check_name, check_parent
from nokv.state.bodies.deletion_queue import drop_body, load_chunk, write_chunk
from nokv.state.bodies.extents import EMPTY, clipped, overlay, raised, replaced
from nokv.state.bodies.sharing import share
from nokv.state.context import (
    REGULAR,
    Context,
    enter,
    is_directory,
    is_regular,
    load_attr,
    load_dentry,
    local,
    make_attr,
    need_inode,
)
from nokv.state.ops.contents.publish import fullness, mint_body, need_writable, place_of
from nokv.state.ops.names.create import count_entries
from nokv.state.store import keys
from nokv.state.store.branches import Row
from nokv.state.store.families import Family
from nokv.state.store.pinned import PinnedSource, Source
from nokv.state.store.printable import printable_at, special_kind
from nokv.state.store.records import Dentry, Inode, body_of, decode_chunk
from nokv.state.tree import permissions
from nokv.state.tree.acl import inherited
from nokv.state.tree.directories import Directory, searchable
from nokv.state.tree.inodes import add_size, with_xattr
from nokv.state.tree.moment_access import MomentSource, need_contents, need_still
from nokv.state.tree.resolve import Found, resolve
from nokv.state.tree.snapshot_access import visit
from nokv.types.copies import Copied, Copy, CopyMode, CopyRange
from nokv.types.events import EventKind
from nokv.types.formats import COPIED_FORMAT, S3_FORMAT, SNAPSHOT_ACCESS_FORMAT
from nokv.types.limits import (
    CHUNK_BYTES,
    COPY_CHUNKS_MAX,
    COPY_HOLDS_MAX,
    COPY_INLINE_BYTES_MAX,
    EXTENTS_PER_CHUNK_MAX,
    FILE_BYTES_MAX,
    MERGED_INLINE_BYTES_MAX,
)
from nokv.types.results import Published
from nokv.types.s3 import PROPERTIES
from nokv.types.values import At, FileType, InodeFlag, StoredChunk

# On CPython 3.11, looking up an enum member costs as much as reading a record from the store.
_CHUNK, _PUBLISH, _REGULAR_FILE = Family.CHUNK, EventKind.PUBLISH, int(FileType.REGULAR)
_MODES = (CopyMode.CREATE, CopyMode.REPLACE)


# ---------------------------------------------------------------- arguments


def check_copy(op: Copy) -> None:
    """Raise the typed error of an invalid address, name, mode or version."""
    check_at(op.source)
    check_parent(op.parent)
    check_name(op.name)
    if op.copy_mode not in _MODES:
        message = f"copy mode {op.copy_mode}"
        raise InvalidArgument(message)
    if op.mode & ~0o7777:
        message = f"mode {op.mode:o} has more than permission bits"
        raise InvalidArgument(message)
    _check_version(op.at_version)


def check_range(op: CopyRange) -> None:
    """Raise the typed error of an invalid address, version or range."""
    check_at(op.source)
    check_at(op.target)
    if min(op.source_offset, op.target_offset, op.length) < 0:
        message = f"{op.length} bytes from {op.source_offset} to {op.target_offset}"
        raise InvalidArgument(message)
    if max(op.source_offset, op.target_offset) + op.length > FILE_BYTES_MAX:
        message = f"a range that ends beyond {FILE_BYTES_MAX}"
        raise FileTooLarge(message)
    _check_version(op.at_version)


def _check_version(version: int) -> None:
    if not 0 <= version < 2**63:
        message = f"version {version}"
        raise InvalidArgument(message)


# ---------------------------------------------------------------- sources


class _Body(msgspec.Struct, frozen=True):
    """The regular file to copy, and the state that it is read from."""

    source: Source
    found: Found

    @property
    def size(self) -> int:
        return self.found.inode.size

    def key(self, index: int) -> bytes:
        return keys.chunk(self.found.view, self.found.ino, self.found.inode.body, index)

    def records(self) -> Iterable[Row]:
        """Return the chunk records, up to one more than a command may copy."""
        start, end = keys.body_range(self.found.view, self.found.ino, self.found.inode.body)
        if self.size > CHUNK_BYTES:
            return islice(self.source.scan(_CHUNK, start, end), COPY_CHUNKS_MAX + 1)
        value = self.source.get(_CHUNK, start)  # much cheaper than a scan
        return () if value is None else ((start, value),)

    def chunk(self, index: int) -> StoredChunk:
        value = self.source.get(_CHUNK, self.key(index)) if self.found.inode.body else None
        return EMPTY if value is None else decode_chunk(body_of(value))


def _open(ctx: Context, at: At, version: int) -> _Body:
    """Return the file to copy. Raises VersionNotPinned, IsADirectory, NotSupported and others."""
    source: Source = ctx.txn
    if version in ctx.txn.moment_versions:
        source = MomentSource(ctx.txn, ctx.caller, version)
    elif version and ctx.counters.format >= SNAPSHOT_ACCESS_FORMAT:
        source = visit(ctx.txn, ctx.caller, at.view, version)
    elif version:
        source = PinnedSource(ctx.txn, version)
    found = resolve(source, ctx.caller, 0 if version else ctx.source_session(at), at)
    need_regular(found.inode, at)
    permissions.need(found.inode, ctx.caller, permissions.R)
    need_still(source, (found.view, found.ino), permissions.R)
    need_contents(found.inode, at)
    return _Body(source, found)


def need_regular(inode: Inode, at: At, name: bytes = b"") -> None:
    """Raise IsADirectory or NotSupported unless the inode is a regular file."""
    if is_directory(inode):
        message = "{0} is a directory"
        raise IsADirectory(message, printable_at(at, name))
    if not is_regular(inode):
        message = "{} is {}, not a regular file"
        raise NotSupported(message, printable_at(at, name), special_kind(inode))


def may_write(ctx: Context, inode: Inode, at: At, name: bytes = b"") -> None:
    """Raise unless the caller may change the contents of a regular file."""
    need_regular(inode, at, name)
    need_writable(ctx, inode, InodeFlag.IMMUTABLE | InodeFlag.APPEND, at, name)


# ---------------------------------------------------------------- whole files


def copy(ctx: Context, op: Copy) -> Published:
    """Create or replace a file with the contents of the source."""
    body = _open(ctx, op.source, op.at_version)
    parent = searchable(ctx, op.parent)
    dentry = load_dentry(ctx.txn, parent.view, parent.ino, op.name)
    if dentry is None:
        return _make(ctx, op, body, parent)
    if op.copy_mode == CopyMode.CREATE:
        raise AlreadyExists("{}: file exists", printable_at(op.parent, op.name))
    view, ino = enter(parent.view, dentry)
    inode = need_inode(ctx.txn, view, ino)
    may_write(ctx, inode, op.parent, op.name)
    rows = _read_whole(body)
    drop_body(ctx, view, ino, inode)
    after = write_whole(ctx, body.found.inode, rows, view, ino, inode)
    after = as_replaced(ctx, _labelled(ctx, body, view, ino, after))
    if ctx.caller.uid:
        after = replace(after, mode=permissions.clear_privileges(ctx, after))
    ctx.store_inode(view, ino, after)
    account(ctx, view, ino, inode, after)
    return _published(ctx, view, parent.ino, op.name, ino, after)


def _make(ctx: Context, op: Copy, body: _Body, parent: Directory) -> Published:
    view, directory = parent.view, parent.ino
    if not parent.is_writable:
        permissions.may_create(parent.inode, ctx.caller, ctx.counters.format)
    mode, gid = permissions.inherit(parent.inode, ctx.caller, REGULAR | op.mode)
    mode, acls = inherited(parent.inode, mode, 0)
    uid, now = ctx.caller.uid, ctx.wall_ns
    ino = ctx.new_inode()
    empty = Inode(mode, uid, gid, 1, 0, now, now, now, directory, name=op.name, acls=acls)
    after = write_whole(ctx, body.found.inode, _read_whole(body), view, ino, empty)
    after = _labelled(ctx, body, view, ino, after)
    ctx.store_inode(view, ino, after)
    ctx.put_dentry(view, directory, op.name, Dentry(_REGULAR_FILE, ino))
    count_entries(ctx, view, directory, 1, after.size)
    return _published(ctx, view, directory, op.name, ino, after)


def _labelled(ctx: Context, body: _Body, view: int, ino: int, inode: Inode) -> Inode:
    """Return the inode of a whole copy with the source's ETag, and give it the S3 metadata."""
    found = body.found
    if not found.inode.etag or ctx.counters.format < S3_FORMAT:
        return inode
    value = body.source.get(Family.XATTR, keys.xattr(found.view, found.ino, PROPERTIES))
    inode = with_xattr(ctx, view, ino, inode, PROPERTIES, value and body_of(value))
    return replace(inode, etag=found.inode.etag)


def _read_whole(body: _Body) -> list[tuple[bytes, StoredChunk]]:
    """Return the chunk records of the source. Raises CopyTooLarge."""
    if not body.found.inode.body:
        return []
    rows = []
    holds = inline = 0
    for key, value in body.records():
        chunk = decode_chunk(body_of(value))
        rows.append((key, chunk))
        holds += len(chunk.objects)
        inline += _inline_bytes(chunk)
        if holds > COPY_HOLDS_MAX or inline > COPY_INLINE_BYTES_MAX:
            break
    if len(rows) > COPY_CHUNKS_MAX or holds > COPY_HOLDS_MAX or inline > COPY_INLINE_BYTES_MAX:
        message = f"a body of more than {COPY_CHUNKS_MAX} chunks, {COPY_HOLDS_MAX} objects or"
        message += f" {COPY_INLINE_BYTES_MAX} inline bytes"
        raise CopyTooLarge(message)
    return rows


def _inline_bytes(chunk: StoredChunk) -> int:
    return fullness(chunk)[1]


def write_whole(
    ctx: Context,
    source: Inode,
    rows: list[tuple[bytes, StoredChunk]],
    view: int,
    ino: int,
    inode: Inode,
) -> Inode:
    """Return the inode with a new body that shares these chunks. The caller drops the old body."""
    number = mint_body(ctx) if rows else 0
    for shown, chunk in rows:
        key = keys.chunk(view, ino, number, keys.chunk_parts(shown)[3])
        share(ctx, shown, chunk, key)
        ctx.txn.set_record(_CHUNK, key, ctx.txn.encode(raised(chunk, ctx.version)))
    return replace(
        inode,
        size=source.size,
        mtime_ns=ctx.wall_ns,
        ctime_ns=ctx.wall_ns,
        generation=ctx.version,
        body=number,
        body_born=ctx.version if number else 0,
        sha256=source.sha256,
        imported=source.imported,
        etag=source.etag,
    )


def as_replaced(ctx: Context, inode: Inode) -> Inode:
    """Return the inode with the mark by which mounts leave its readers the earlier contents."""
    return replace(inode, copied=ctx.version) if ctx.counters.format >= COPIED_FORMAT else inode


def account(ctx: Context, view: int, ino: int, before: Inode, after: Inode) -> None:
    """Count the change of a file's size."""
    delta = after.size - before.size
    ctx.counters.size_bytes += delta
    add_size(ctx, view, ino, before, delta)


def _published(
    ctx: Context, view: int, directory: int, name: bytes, ino: int, after: Inode
) -> Published:
    announce(ctx, view, directory, name, ino, after)
    attr = make_attr(view, ino, local(ctx.txn, view, ino, after), ctx.version)
    return Published(ino, after.generation, after.size, 0, attr)


def announce(ctx: Context, view: int, directory: int, name: bytes, ino: int, after: Inode) -> None:
    """Record the event of a new generation."""
    ctx.emit(
        _PUBLISH,
        view,
        directory,
        name,
        ino,
        size=after.size,
        generation=after.generation,
    )


# ---------------------------------------------------------------- ranges


def copy_range(ctx: Context, op: CopyRange) -> Copied:
    """Replace a range of the target with a range of the source."""
    body = _open(ctx, op.source, op.at_version)
    target = resolve(ctx.txn, ctx.caller, ctx.session_id, op.target)
    view, ino, inode = target.view, target.ino, target.inode
    may_write(ctx, inode, op.target)
    same = (view, ino) == (body.found.view, body.found.ino) and not op.at_version
    if same and abs(op.source_offset - op.target_offset) < op.length:
        message = "the ranges overlap in one file"
        raise InvalidArgument(message)
    length = min(op.length, body.size - op.source_offset)
    if length <= 0:
        return Copied(ino, inode.generation, inode.size, 0, load_attr(ctx.txn, view, ino))
    number, born = (inode.body, inode.body_born) if inode.body else (mint_body(ctx), ctx.version)
    done = _copy_pieces(ctx, op, body, (view, ino, number), length)
    after = replace(
        inode,
        size=max(inode.size, op.target_offset + done),
        mtime_ns=ctx.wall_ns,
        ctime_ns=ctx.wall_ns,
        generation=ctx.version,
        body=number,
        body_born=born,
        sha256=b"",
        imported=b"",
        etag="",
    )
    if done == body.size == after.size:
        after = _labelled(ctx, body, view, ino, after)
    if ctx.caller.uid:
        after = replace(after, mode=permissions.clear_privileges(ctx, after))
    ctx.store_inode(view, ino, after)
    account(ctx, view, ino, inode, after)
    announce(ctx, view, *place_of(ctx, target), ino, after)
    return Copied(ino, after.generation, after.size, done, load_attr(ctx.txn, view, ino))


def _copy_pieces(
    ctx: Context, op: CopyRange, body: _Body, to: tuple[int, int, int], length: int
) -> int:
    """Copy up to `length` bytes, one target chunk at a time, and return how many were copied.

    Stops before a chunk that would exceed the limits of one command, but never before the first.
    """
    done = pieces = holds = inline = 0
    while done < length and pieces < COPY_CHUNKS_MAX:
        index, start = divmod(op.target_offset + done, CHUNK_BYTES)
        step = min(length - done, CHUNK_BYTES - start)
        parts = _parts(body, op.source_offset + done, step, start)
        holds += sum(len(chunk.objects) for _, chunk in parts)
        inline += sum(_inline_bytes(chunk) for _, chunk in parts)
        if pieces and (holds > COPY_HOLDS_MAX or inline > COPY_INLINE_BYTES_MAX):
            break
        _write_piece(ctx, keys.chunk(*to, index), start, start + step, parts)
        done += step
        pieces += 1
    return done


def _parts(body: _Body, offset: int, length: int, start: int) -> list[tuple[bytes, StoredChunk]]:
    """Return the source's chunks in a range, moved to `start`, each with its key in the source."""
    parts = []
    done = 0
    while done < length:
        index, low = divmod(offset + done, CHUNK_BYTES)
        step = min(length - done, CHUNK_BYTES - low)
        part = clipped(body.chunk(index), low, low + step, start + done - low)
        if part.extents:
            parts.append((body.key(index), part))
        done += step
    return parts


def _write_piece(
    ctx: Context, key: bytes, start: int, end: int, parts: list[tuple[bytes, StoredChunk]]
) -> None:
    """Replace [start, end) of a target chunk with these parts, and with holes between them.

    Raises ResultTooLarge for too many extents or inline bytes.
    """
    piece = EMPTY
    for shown, part in parts:
        share(ctx, shown, part, key)
        piece = overlay(piece, raised(part, ctx.version))
    old = load_chunk(ctx, key)
    merged = replaced(old, start, end, piece)
    if len(merged.extents) > EXTENTS_PER_CHUNK_MAX:
        message = f"chunk {keys.chunk_parts(key)[3]} would have {len(merged.extents)} extents"
        raise ResultTooLarge(message, hint="copy the whole file")
    if _inline_bytes(merged) > MERGED_INLINE_BYTES_MAX:
        message = f"a chunk would have over {MERGED_INLINE_BYTES_MAX} inline bytes"
        raise ResultTooLarge(message, hint="publish the file again, as objects")
    if merged != old:
        write_chunk(ctx, key, merged)


CHECKS: dict[type, Callable[[Any], None]] = {Copy: check_copy, CopyRange: check_range}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {Copy: copy, CopyRange: copy_range}
