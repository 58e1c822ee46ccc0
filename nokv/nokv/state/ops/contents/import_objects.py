"""Make files of foreign objects, and keep their sources.

See docs/reference/rules.md: Foreign objects.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import pairwise
from typing import Any

from msgspec.structs import replace
from xxhash import xxh3_128_digest

from nokv.errors import FileTooLarge, InvalidArgument, NotFound, ResultTooLarge, TooLarge
from nokv.state.arguments import check_at, check_umask
from nokv.state.bodies.deletion_queue import drop_body
from nokv.state.context import REGULAR, Context, enter, load_dentry, need_inode
from nokv.state.ops.contents.copy import account, announce, may_write
from nokv.state.ops.contents.publish import mint_body
from nokv.state.ops.names.create import count_entries
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.records import Dentry, Inode, decode_source, decode_volume
from nokv.state.store.txn import Txn
from nokv.state.tree import permissions
from nokv.state.tree.acl import inherited
from nokv.state.tree.resolve import resolve_parent
from nokv.types.limits import (
    BULK_NAMES_MAX,
    CHUNK_BYTES,
    IMPORT_BYTES_MAX,
    KEY_BYTES_MAX,
    SOURCES_MAX,
    UINT63_MAX,
)
from nokv.types.results import Done
from nokv.types.sources import (
    AddSource,
    ForeignObject,
    Import,
    ImportedFile,
    ListSources,
    Place,
    RemoveSource,
    Source,
    SourcesReply,
    encode_foreign,
    key_flaw,
    map_bytes,
    tag_flaw,
)
from nokv.types.values import FOREIGN, Caller, FileType, StoredChunk, StoredExtent

_META, _REGULAR_FILE = Family.META, int(FileType.REGULAR)
_ENDPOINT = re.compile(r"(https?://[^\x00-\x20\x7f@?#]+)?")
"""A user, a password or a query could be credentials."""
_WORD = re.compile(r"[^\x00-\x1f\x7f]{0,255}")
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{1,254}")


# ---------------------------------------------------------------- files


def check_import(op: Import) -> None:
    """Raise InvalidArgument, FileTooLarge or TooLarge for arguments invalid in any state."""
    check_at(op.parent)
    if not 0 <= op.source <= UINT63_MAX or not 0 <= op.mode <= 0o7777 or not op.files:
        message = "an import needs the id of a source, files, and permission bits as their mode"
        raise InvalidArgument(message)
    check_umask(op.umask)
    if len(op.files) > BULK_NAMES_MAX:
        message = f"an import of {len(op.files)} files; the limit is {BULK_NAMES_MAX}"
        raise TooLarge(message)
    if any(one.name >= other.name for one, other in pairwise(op.files)):
        message = "the names of an import must ascend"
        raise InvalidArgument(message)
    above, n_bytes = _above(op), 0
    for one in op.files:
        key = above + one.name
        flaw = "its name has a slash" if "/" in one.name else key_flaw(key)
        flaw = flaw or tag_flaw(one.etag, one.version)
        if flaw or one.size < 0 or not 0 <= one.mtime_ns <= UINT63_MAX:
            flaw = flaw or "its size or time is out of range"
            raise InvalidArgument("cannot import {!r}: {}", key[:120], flaw)
        n_bytes += map_bytes(key, one)
    if n_bytes > IMPORT_BYTES_MAX:
        message = f"the maps of an import have {n_bytes} bytes; the limit is {IMPORT_BYTES_MAX}"
        raise FileTooLarge(message)


def _above(op: Import) -> str:
    return op.directory and op.directory + "/"


def import_files(ctx: Context, op: Import) -> Done:
    """Create or replace the files, with one update of the directory and its usage."""
    txn, caller, now, above = ctx.txn, ctx.caller, ctx.wall_ns, _above(op)
    parent = resolve_parent(txn, caller, ctx.session_id, op.parent)
    view, directory = parent.view, parent.ino
    permissions.need(parent.inode, caller, permissions.X)
    mode, gid = permissions.inherit(parent.inode, caller, REGULAR | op.mode)
    mode, acls = inherited(parent.inode, mode, op.umask)
    empty = Inode(mode, caller.uid, gid, 1, 0, now, now, now, directory, acls=acls)
    count = size_bytes = 0
    for one in op.files:
        name = one.name.encode()
        found = ForeignObject(op.source, above + one.name, one.size, one.etag, one.version)
        dentry = load_dentry(txn, view, directory, name) if parent.inode.children else None
        if dentry is None:
            if not count:
                permissions.may_create(parent.inode, caller, ctx.counters.format)
            ino = ctx.new_inode()
            after = _with_body(ctx, view, ino, replace(empty, name=name), one, found)
            ctx.store_inode(view, ino, after)
            ctx.put_dentry(view, directory, name, Dentry(_REGULAR_FILE, ino))
            count, size_bytes = count + 1, size_bytes + one.size
        else:
            there, ino = enter(view, dentry)
            before = need_inode(txn, there, ino)
            may_write(ctx, before, op.parent, name)
            drop_body(ctx, view, ino, before)
            after = _with_body(ctx, view, ino, before, one, found)
            if caller.uid:
                after = replace(after, mode=permissions.clear_privileges(ctx, after))
            ctx.store_inode(view, ino, after)
            account(ctx, view, ino, before, after)
        announce(ctx, view, directory, name, ino, after)
    if count:
        count_entries(ctx, view, directory, count, size_bytes)
    return Done()


def _with_body(
    ctx: Context, view: int, ino: int, inode: Inode, file: ImportedFile, found: ForeignObject
) -> Inode:
    """Write a body with one foreign extent in each chunk, and return the inode that has it."""
    txn, version, data = ctx.txn, ctx.version, encode_foreign(found)
    body = mint_body(ctx) if file.size else 0
    for index, start in enumerate(range(0, file.size, CHUNK_BYTES)):
        extent = StoredExtent(0, min(CHUNK_BYTES, file.size - start), FOREIGN, start, version, data)
        record = txn.encode(StoredChunk((), (extent,)))
        txn.set_record(Family.CHUNK, keys.chunk(view, ino, body, index), record)
    return replace(
        inode,
        size=file.size,
        mtime_ns=file.mtime_ns,
        ctime_ns=ctx.wall_ns,
        generation=version,
        body=body,
        body_born=version if body else 0,
        sha256=b"",
        imported=xxh3_128_digest(data),
        etag="",
    )


# ---------------------------------------------------------------- sources


def check_source(op: AddSource) -> None:
    """Raise InvalidArgument for a field that no source can have."""
    source = op.source
    if len(source.endpoint) > KEY_BYTES_MAX or not _ENDPOINT.fullmatch(source.endpoint):
        message = "the endpoint of a source must be an http or https URL without a user or a query"
        raise InvalidArgument(message, hint="keep credentials in an AWS profile")
    if not _BUCKET.fullmatch(source.bucket):
        raise InvalidArgument("{!r} is not the name of a bucket", source.bucket[:80])
    if source.prefix and (flaw := key_flaw(source.prefix)):
        raise InvalidArgument("{!r} cannot be a prefix: {}", source.prefix[:80], flaw)
    if not (_WORD.fullmatch(source.region) and _WORD.fullmatch(source.profile)):
        message = "a region and a profile have at most 255 printable characters"
        raise InvalidArgument(message)
    if source.profile and source.anonymous:
        message = "an anonymous source cannot have a profile"
        raise InvalidArgument(message)


def add_source(ctx: Context, op: AddSource) -> Done:
    """Store a source."""
    txn, place = ctx.txn, op.source.place
    if ctx.counters.shard:
        message = f"shard 0 keeps the sources, not shard {ctx.counters.shard}"
        raise InvalidArgument(message)
    row = txn.get(_META, keys.VOLUME)
    volume = None if row is None else decode_volume(row)
    if volume is not None and volume.kind == "s3":
        own = Place(volume.endpoint, volume.bucket, volume.prefix.strip("/"))
        if place.overlaps(own):
            message = "{} overlaps {}, where the volume keeps its own objects"
            raise InvalidArgument(message, place.url, own.url, hint="choose another prefix")
    key = keys.source(place.number)
    if txn.get(_META, key) is None and len(sources_of(txn)) >= SOURCES_MAX:
        message = f"the volume has {SOURCES_MAX} sources"
        raise ResultTooLarge(message, hint="remove some: nokv source remove")
    txn.set_row(_META, key, txn.encode(op.source))
    return Done()


def remove_source(ctx: Context, op: RemoveSource) -> Done:
    """Delete a source's record."""
    if not 0 <= op.source <= UINT63_MAX or ctx.txn.get(_META, keys.source(op.source)) is None:
        message = "the source does not exist"
        raise NotFound(message, hint="list the sources: nokv source list")
    ctx.txn.delete_row(_META, keys.source(op.source))
    return Done()


def sources_of(rows: Rows) -> tuple[Source, ...]:
    """Return all sources, by their ids."""
    found = rows.scan(_META, keys.SOURCE_PREFIX, keys.after_prefix(keys.SOURCE_PREFIX))
    return tuple(decode_source(row) for _, row in found)


def list_sources(txn: Txn, _caller: Caller, _request: ListSources) -> SourcesReply:
    """Answer `ListSources`."""
    return SourcesReply(sources_of(txn.present))


CHECKS: dict[type, Callable[[Any], None]] = {Import: check_import, AddSource: check_source}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    Import: import_files,
    AddSource: add_source,
    RemoveSource: remove_source,
}
