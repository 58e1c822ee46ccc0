"""Publish uploaded bytes as the next generation of a file (docs/reference/rules.md: publish)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from nokv.errors import (
    AlreadyExists,
    FileTooLarge,
    GenerationMismatch,
    Immutable,
    InvalidArgument,
    IsADirectory,
    NotFound,
    NotSupported,
    ResultTooLarge,
)
from nokv.state.arguments import check_at, check_name, check_parent, check_umask
from nokv.state.bodies.deletion_queue import created_of, drop_body, load_chunk, write_chunk
from nokv.state.bodies.extents import from_publish, move, name_of, overlay, refreshed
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
    root_of,
)
from nokv.state.ops.contents import token_uploads
from nokv.state.ops.names.create import count_entries, first_attributes
from nokv.state.ops.session import check_upload, consume_upload, need_session
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.printable import printable_at, special_kind
from nokv.state.store.records import Dentry, Inode
from nokv.state.tree import permissions
from nokv.state.tree.acl import inherited
from nokv.state.tree.directories import Directory, searchable
from nokv.state.tree.inodes import add_size
from nokv.state.tree.logs import add_record, load_record
from nokv.state.tree.parents import home
from nokv.state.tree.resolve import Found, resolve, resolve_parent
from nokv.state.views.flatten_copy import Copier
from nokv.types.commands import TIME_NOW, Publish, PublishMode
from nokv.types.events import EventKind
from nokv.types.formats import (
    EMPTY_APPEND_FORMAT,
    EVENT_DETAILS_FORMAT,
    PUBLISH_FORMAT,
)
from nokv.types.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    CHUNKS_MAX,
    EXTENTS_PER_CHUNK_MAX,
    FILE_BYTES_MAX,
    INLINE_BYTES_CAP,
    MERGED_INLINE_BYTES_MAX,
    SUM_BYTES,
    UINT63_MAX,
)
from nokv.types.logs import RecordKind
from nokv.types.results import Published
from nokv.types.values import At, Attr, ChunkMap, FileType, InodeFlag, ObjectPart, StoredChunk

_KEEPS_BODY = (PublishMode.PATCH, PublishMode.APPEND, PublishMode.FOLD)
_KEEPS_BYTES = (PublishMode.APPEND, PublishMode.FOLD)
"""The modes that an append-only file accepts."""
_NEEDS_GENERATION = (PublishMode.REPLACE_GENERATION, PublishMode.FOLD)
# On CPython 3.11, looking up an enum member costs as much as reading a record from the store.
_CREATE, _APPEND, _FOLD = PublishMode.CREATE, PublishMode.APPEND, PublishMode.FOLD
_PUBLISH, _REGULAR_FILE, _CHUNK = EventKind.PUBLISH, int(FileType.REGULAR), Family.CHUNK
_IMMUTABLE, _FROZEN = int(InodeFlag.IMMUTABLE), int(InodeFlag.IMMUTABLE | InodeFlag.APPEND)
_SUM_SIZE = 8
_SHA256_SIZES = (0, 32)

Fullness = tuple[int, int]
"""(extents, inline bytes) of a chunk."""


def check_publish(op: Publish) -> None:
    """Raise InvalidArgument, NameTooLong or FileTooLarge for arguments invalid in any state."""
    check_parent(op.parent)
    if op.name:
        check_name(op.name)
    if not 0 <= op.publish_mode <= _FOLD:
        _refuse(f"publish mode {op.publish_mode}")
    if not op.name and op.publish_mode == _CREATE:
        _refuse("a publish by handle can't create")
    if not 0 <= op.mode <= 0o7777:
        _refuse(f"mode {op.mode:o}")
    if op.size < 0:
        _refuse(f"size {op.size}")
    if op.size > FILE_BYTES_MAX:
        message = f"size {op.size}; the limit is {FILE_BYTES_MAX}"
        raise FileTooLarge(message)
    last = -1
    seen: set[tuple[int, int, int]] = set()
    for chunk in op.chunks:
        if not last < chunk.index < CHUNKS_MAX:
            _refuse("chunks ascend, each once")
        last = chunk.index
        _check_chunk(chunk, op.size, seen)
    if bool(op.upload) != bool(seen):
        _refuse("an upload number goes with parts, and only with them")
    if not 0 <= op.if_generation <= UINT63_MAX:
        _refuse(f"generation {op.if_generation}")
    if len(op.sha256) not in _SHA256_SIZES:
        _refuse("a SHA-256 has 32 bytes")
    if not TIME_NOW <= op.mtime_ns <= UINT63_MAX:
        _refuse(f"mtime {op.mtime_ns}")
    check_umask(op.umask)
    if op.body:
        if not 0 < op.body <= UINT63_MAX:
            _refuse(f"body {op.body}")
        if op.publish_mode != _FOLD or op.name or op.parent.path:
            _refuse("only a FOLD names a body, and gives the file by its handle")


def _check_chunk(chunk: ChunkMap, size: int, seen: set[tuple[int, int, int]]) -> None:
    if len(chunk.extents) > EXTENTS_PER_CHUNK_MAX:
        _refuse(f"{len(chunk.extents)} extents in a chunk; the limit is {EXTENTS_PER_CHUNK_MAX}")
    if not chunk.extents:
        _refuse("a chunk without extents")
    for part in chunk.parts:
        check_part(part)
        name = (part.chunk, part.block, part.piece)
        if name in seen:
            _refuse(f"part {name} stands twice")
        seen.add(name)
    end = inline = 0
    used: set[int] = set()
    for extent in chunk.extents:
        if extent.offset < end or extent.length < 1:
            _refuse("extents ascend, are disjoint and hold a byte")
        end = extent.offset + extent.length
        if end > CHUNK_BYTES:
            _refuse("an extent ends beyond its chunk")
        if extent.part == -1:
            inline += extent.length
            if len(extent.data) != extent.length or extent.part_offset:
                _refuse("an inline extent carries exactly its bytes")
            continue
        if not 0 <= extent.part < len(chunk.parts) or extent.data:
            _refuse("an extent names a part of its chunk, or carries bytes")
        used.add(extent.part)
        if extent.part_offset < 0 or (
            extent.part_offset + extent.length > chunk.parts[extent.part].length
        ):
            _refuse("an extent lies outside its part")
    if inline > INLINE_BYTES_CAP:
        _refuse(f"{inline} inline bytes in a chunk; the limit is {INLINE_BYTES_CAP}")
    if len(used) != len(chunk.parts):
        _refuse("a part that no extent uses")
    if chunk.index * CHUNK_BYTES + end > size:
        _refuse("an extent ends beyond the size")


def check_part(part: ObjectPart) -> None:
    """Raise InvalidArgument for an object that no upload can have."""
    if not 1 <= part.length <= BLOCK_BYTES:
        _refuse(f"a part of {part.length} bytes; 1 to {BLOCK_BYTES} are possible")
    if len(part.sums) != -(-part.length // SUM_BYTES) * _SUM_SIZE:
        _refuse("a part has a checksum for each 256 KiB")
    if not (0 <= part.chunk < 2**32 and 0 <= part.block < 2**16 and 0 <= part.piece < 2**16):
        _refuse("a part's number is out of range")


def _refuse(message: str) -> None:
    raise InvalidArgument(message)


def publish(ctx: Context, op: Publish) -> Published:
    """Publish to a new name, to an existing name, or to an inode given by its handle."""
    if op.upload:
        need_session(ctx)
        check_upload(ctx, op.upload)
    result = publish_body(ctx, op)
    if op.upload:
        consume_upload(ctx, op.upload)
        token_uploads.remember(ctx, op.upload, (part for one in op.chunks for part in one.parts))
    return result


def publish_body(ctx: Context, op: Publish) -> Published:
    """Publish a body whose upload the caller checks and consumes."""
    if op.body:
        return _compact(ctx, op, resolve(ctx.txn, ctx.caller, ctx.session_id, op.parent))
    if not op.name:
        found = resolve(ctx.txn, ctx.caller, ctx.session_id, op.parent)
        return _rewrite(ctx, op, found.view, found.ino, found.inode, *place_of(ctx, found))
    parent = searchable(ctx, op.parent)
    dentry = load_dentry(ctx.txn, parent.view, parent.ino, op.name)
    if dentry is None:
        return _make(ctx, op, parent)
    if op.publish_mode == _CREATE:
        raise AlreadyExists("{}: file exists", printable_at(op.parent, op.name))
    view, ino = enter(parent.view, dentry)
    inode = need_inode(ctx.txn, view, ino)
    return _rewrite(ctx, op, view, ino, inode, parent.ino, op.name)


def _make(ctx: Context, op: Publish, parent: Directory) -> Published:
    if op.publish_mode in _KEEPS_BODY:
        raise NotFound("{}: no such file or directory", printable_at(op.parent, op.name))
    if op.if_generation and op.publish_mode == PublishMode.REPLACE_GENERATION:
        message = "{} does not exist; generation {} was expected"
        raise GenerationMismatch(message, printable_at(op.parent, op.name), op.if_generation)
    view, directory, now = parent.view, parent.ino, ctx.wall_ns
    if not parent.is_writable:
        permissions.may_create(parent.inode, ctx.caller, ctx.counters.format)
    mode, uid, gid, atime_ns, ctime_ns = first_attributes(ctx, parent.inode, REGULAR | op.mode)
    mode, acls = inherited(parent.inode, mode, op.umask)
    ino, version = ctx.new_inode(), ctx.txn.version
    body = _write_body(ctx, op, view, ino) if op.chunks else 0
    mtime_ns = now if op.mtime_ns == TIME_NOW else op.mtime_ns
    after = Inode(
        mode,
        uid,
        gid,
        1,
        op.size,
        atime_ns,
        mtime_ns,
        ctime_ns,
        directory,
        version,
        body,
        version if body else 0,
        sha256=op.sha256,
        name=op.name,
        acls=acls,
    )
    ctx.store_inode(view, ino, after)
    ctx.put_dentry(view, directory, op.name, Dentry(_REGULAR_FILE, ino))
    count_entries(ctx, view, directory, 1, op.size)
    ctx.emit(_PUBLISH, view, directory, op.name, ino, size=op.size, generation=version)
    return _result(ctx, make_attr(view, ino, after, version), 0, map(fullness, op.chunks))


def record_atomic(ctx: Context, at: At, first: int) -> None:
    """Record an `Atomic` as a publish, in the log of a directory that the caller may change."""
    check_at(at)
    found = resolve_parent(ctx.txn, ctx.caller, ctx.session_id, at)
    may_record = permissions.owns(found.inode, ctx.caller) or permissions.may(
        found.inode, ctx.caller, permissions.W
    )
    if may_record and load_record(ctx.txn, ctx.version) is None:
        add_record(ctx, found.view, found.ino, RecordKind.PUBLISH, first=first)


def place_of(ctx: Context, found: Found) -> tuple[int, bytes]:
    """Return the (directory, name) for the event of a file that a command gives by its handle."""
    root = root_of(ctx.txn, found.view)
    directory, _ = home(ctx.txn, found.view, found.ino, found.inode, root)
    return directory, found.inode.name if ctx.counters.format >= EVENT_DETAILS_FORMAT else b""


def need_writable(ctx: Context, inode: Inode, flags: int, at: At, name: bytes = b"") -> None:
    """Raise unless the caller may write to the regular file, which has none of these flags.

    Errors name it by `at` and `name`.
    """
    if is_directory(inode):
        message = "{0} is a directory"
        raise IsADirectory(message, printable_at(at, name))
    if not is_regular(inode):
        message = "{} is {} and cannot be written"
        hint = "remove it, or use another path"
        raise NotSupported(message, printable_at(at, name), special_kind(inode), hint=hint)
    permissions.need(inode, ctx.caller, permissions.W)
    if inode.flags & flags:
        message = "{} is immutable or append-only"
        raise Immutable(message, printable_at(at, name))


def _rewrite(
    ctx: Context, op: Publish, view: int, ino: int, inode: Inode, directory: int, name: bytes
) -> Published:
    """Publish to an existing inode."""
    flags = _IMMUTABLE if op.publish_mode in _KEEPS_BYTES else _FROZEN
    need_writable(ctx, inode, flags, op.parent, op.name)
    if op.publish_mode in _NEEDS_GENERATION and inode.generation != op.if_generation:
        message = "the file has generation {}, and {} was expected"
        raise GenerationMismatch(message, inode.generation, op.if_generation)
    if op.publish_mode == _FOLD:
        permissions.need(inode, ctx.caller, permissions.R)
        if op.size > inode.size:
            message = f"a fold up to {op.size} of a file of {inode.size} bytes"
            raise InvalidArgument(message)
    offset = 0
    if op.publish_mode == _APPEND:
        offset = inode.size
        if not op.size and ctx.counters.format >= EMPTY_APPEND_FORMAT:
            return _unchanged(ctx, view, ino, (), offset)
    written: Iterable[Fullness] = map(fullness, op.chunks)
    kept_bytes = 0
    if op.publish_mode in _KEEPS_BODY:
        kept_bytes = offset or min(inode.size, _first_byte(op))
        after, written = _merge_body(ctx, op, view, ino, inode)
    else:
        drop_body(ctx, view, ino, inode)
        after = _new_body(ctx, op, view, ino, inode)
    if ctx.caller.uid or op.clear_set_id:
        after = replace(after, mode=permissions.clear_privileges(ctx, after))
    ctx.store_inode(view, ino, after)
    delta = after.size - inode.size
    ctx.counters.size_bytes += delta
    add_size(ctx, view, ino, inode, delta)
    return published(
        ctx, name, view, ino, directory, after, inode, written, offset, kept_bytes=kept_bytes
    )


def _first_byte(op: Publish) -> int:
    """Return the offset of the first published byte, or the size if the command has no bytes."""
    if not op.chunks:
        return op.size
    return op.chunks[0].index * CHUNK_BYTES + op.chunks[0].extents[0].offset


def published(
    ctx: Context,
    name: bytes,
    view: int,
    ino: int,
    directory: int,
    after: Inode,
    before: Inode,
    written: Iterable[Fullness],
    offset: int = 0,
    *,
    kept_bytes: int = 0,
) -> Published:
    """Record the event of a generation that was just stored, and return the result."""
    ctx.emit(
        _PUBLISH,
        view,
        directory,
        name,
        ino,
        size=after.size,
        generation=after.generation,
        kept_bytes=kept_bytes,
    )
    attr = make_attr(view, ino, local(ctx.txn, view, ino, after), ctx.version)
    return _result(ctx, attr, before.generation, written, offset)


def _unchanged(
    ctx: Context, view: int, ino: int, written: Iterable[Fullness], offset: int = 0
) -> Published:
    """Return the result of a publish that makes no new generation."""
    attr = load_attr(ctx.txn, view, ino)
    assert attr is not None, f"inode {view}:{ino} was just found"
    return _result(ctx, attr, attr.generation, written, offset)


def _result(
    ctx: Context, attr: Attr, before: int, written: Iterable[Fullness], offset: int = 0
) -> Published:
    if ctx.counters.format < PUBLISH_FORMAT:
        return Published(attr.inode, attr.generation, attr.size, offset, attr)
    extents = inline = 0
    for n_extents, inline_bytes in written:
        extents, inline = max(extents, n_extents), max(inline, inline_bytes)
    return Published(
        attr.inode, attr.generation, attr.size, offset, attr, None, before, extents, inline
    )


def _compact(ctx: Context, op: Publish, found: Found) -> Published:
    """Store bytes of a file again, as the client read them, without changing what anybody reads."""
    view, ino, inode = found.view, found.ino, found.inode
    need_writable(ctx, inode, InodeFlag.IMMUTABLE, op.parent)
    permissions.need(inode, ctx.caller, permissions.R)
    if inode.body != op.body:
        message = "the file has body {}, and {} was expected"
        raise GenerationMismatch(message, inode.body, op.body)
    if op.if_generation < created_of(ctx.txn, view):
        message = "view {} did not exist at version {}"
        raise GenerationMismatch(message, view, op.if_generation)
    written, is_changed = [], False
    for chunk in op.chunks:
        key = keys.chunk(view, ino, op.body, chunk.index)
        old, new = load_chunk(ctx, key), from_publish(chunk, ctx.session_id, op.upload, ctx.version)
        after = refreshed(old, new, op.if_generation)
        if not {name_of(obj) for obj in new.objects} <= {name_of(obj) for obj in after.objects}:
            # No record would name the object, so the collector would never delete it.
            message = "chunk {} was rewritten after version {}"
            raise GenerationMismatch(message, chunk.index, op.if_generation)
        written.append(need_room(chunk.index, after))
        if after != old:
            write_chunk(ctx, key, after)
            is_changed = True
    if is_changed:
        own_inode(ctx, view, ino)
    return _unchanged(ctx, view, ino, written)


def own_inode(ctx: Context, view: int, ino: int) -> None:
    """Copy an inherited inode, because the removal of a view finds chunks through its own ones."""
    if ctx.txn.own(Family.INODE, keys.inode(view, ino)) is None:
        Copier(ctx, view, None, ctx.txn).inode(ino)
        ctx.txn.forget_inherited()  # Its clones inherit the copy, which may count fewer names.


def _mtime(ctx: Context, op: Publish) -> int:
    return ctx.wall_ns if op.mtime_ns == TIME_NOW else op.mtime_ns


def mint_body(ctx: Context) -> int:
    """Return an unused body id."""
    body = ctx.counters.next_body
    ctx.counters.next_body += 1
    return body


def _write_body(ctx: Context, op: Publish, view: int, ino: int) -> int:
    """Write the published chunks as a new body, and return its id."""
    txn, body = ctx.txn, mint_body(ctx)
    for chunk in op.chunks:
        record = txn.encode(from_publish(chunk, ctx.session_id, op.upload, txn.version))
        txn.set_record(_CHUNK, keys.chunk(view, ino, body, chunk.index), record)
    return body


def _new_body(ctx: Context, op: Publish, view: int, ino: int, inode: Inode) -> Inode:
    """Return the inode with the published body. The caller drops the old body."""
    body = _write_body(ctx, op, view, ino) if op.chunks else 0
    return replace(
        inode,
        size=op.size,
        mtime_ns=_mtime(ctx, op),
        ctime_ns=ctx.ctime(inode, op.ctime_ns),
        generation=ctx.version,
        body=body,
        body_born=ctx.version if body else 0,
        sha256=op.sha256,
        imported=b"",
        etag="",
    )


def fullness(chunk: ChunkMap | StoredChunk) -> Fullness:
    """Return how full a chunk is."""
    return len(chunk.extents), sum([len(e.data) for e in chunk.extents])


def need_room(index: int, chunk: StoredChunk) -> Fullness:
    """Return how full a changed chunk is. Raises ResultTooLarge."""
    n_extents, inline_bytes = fullness(chunk)
    if n_extents > EXTENTS_PER_CHUNK_MAX:
        message = f"chunk {index} would have {n_extents} extents"
        raise ResultTooLarge(message, hint="publish the whole file again")
    if inline_bytes > MERGED_INLINE_BYTES_MAX:
        message = f"chunk {index} would have over {MERGED_INLINE_BYTES_MAX} inline bytes"
        raise ResultTooLarge(message, hint="publish the whole file again, as objects")
    return n_extents, inline_bytes


def _merge_body(
    ctx: Context, op: Publish, view: int, ino: int, inode: Inode
) -> tuple[Inode, list[Fullness]]:
    """Return the inode after a patch, append or `FOLD`, and how full the written chunks are."""
    if op.publish_mode == _APPEND:
        size = inode.size + op.size
        base = inode.size
    else:
        size = max(inode.size, op.size)
        base = 0
    if size > FILE_BYTES_MAX:
        message = f"the file would have {size} bytes; the limit is {FILE_BYTES_MAX}"
        raise FileTooLarge(message)
    body, born = inode.body, inode.body_born
    if not body and op.chunks:
        body, born = mint_body(ctx), ctx.version
    written = []
    for index, new in _placed(ctx, op, base).items():
        key = keys.chunk(view, ino, body, index)
        merged = overlay(load_chunk(ctx, key), new)
        written.append(need_room(index, merged))
        write_chunk(ctx, key, merged)
    if op.publish_mode == _APPEND:
        _note_shared(ctx, op, view, ino, body, base)
    after = replace(
        inode,
        size=size,
        mtime_ns=_mtime(ctx, op),
        ctime_ns=ctx.ctime(inode, op.ctime_ns),
        generation=ctx.version,
        body=body,
        body_born=born,
        sha256=b"",
        imported=b"",
        etag="",
    )
    return after, written


def _placed(ctx: Context, op: Publish, base: int) -> dict[int, StoredChunk]:
    """Return the published chunks at their place in the file, by index."""
    if op.publish_mode != _APPEND:
        return {c.index: from_publish(c, ctx.session_id, op.upload, ctx.version) for c in op.chunks}
    placed: dict[int, StoredChunk] = {}
    for chunk in op.chunks:
        for index, piece in move(chunk, ctx.session_id, op.upload, ctx.version, base).items():
            there = placed.get(index)
            placed[index] = piece if there is None else overlay(there, piece)
    return placed


def _note_shared(ctx: Context, op: Publish, view: int, ino: int, body: int, base: int) -> None:
    """Write the `REF` rows of each object that an append put into two chunk records."""
    where: dict[bytes, list[bytes]] = {}
    for index, chunk in _placed(ctx, op, base).items():
        for obj in chunk.objects:
            hold = keys.ref(obj, view, ino, body, index, ctx.version)
            where.setdefault(keys.object_prefix(obj), []).append(hold)
    for holds in where.values():
        if len(holds) > 1:
            for hold in holds:
                ctx.txn.set_row(Family.REF, hold, b"")


CHECKS: dict[type, Callable[[Any], None]] = {Publish: check_publish}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {Publish: publish}
