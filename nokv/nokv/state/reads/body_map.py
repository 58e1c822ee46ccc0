"""Find where the bytes of a range are stored, in a current, pinned or leased body."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from nokv.errors import BodyGone, InvalidArgument, IsADirectory, NotSupported, Stale
from nokv.state.bodies.packs import with_sums
from nokv.state.context import READER, REGULAR, is_directory, is_regular, make_attr, need_inode
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import PinnedSource, Source, shard_of
from nokv.state.store.printable import printable_at, special_kind
from nokv.state.store.records import body_of, decode_chunk, decode_session
from nokv.state.tree import permissions
from nokv.state.tree.moment_access import MomentSource, need_contents, need_still
from nokv.state.tree.resolve import resolve
from nokv.state.tree.token_cover import cover_of
from nokv.types.limits import CHUNK_BYTES, CHUNKS_MAX, SUM_BYTES, UINT63_MAX
from nokv.types.reads import UNCOUNTED, BodyMap, BodyMapReply, ChunkAt, Lookup
from nokv.types.values import Attr, Caller, Lease, Lenient, StoredChunk

REPLY_BYTES_MAX = 1024 * 1024
"""Approximate limit of the chunk records in a reply. The next one continues at `next_chunk`."""

COUNTED_MAX = 65_536
"""Extents that one reply looks at to count holes: those of 256 GiB in whole blocks."""

PAGE_BYTES = 4096
"""A file of this size with a body counts as data, as on a local disk."""

_EXTENT_BYTES = 32
_OBJECT_BYTES = 32


class _Span(Lenient, frozen=True):
    offset: int
    length: int


class _Spans(Lenient, frozen=True):
    """A chunk record without its objects and bytes, which take most of the time to decode."""

    objects: msgspec.Raw
    extents: tuple[_Span, ...]


_decode_spans = msgspec.msgpack.Decoder(_Spans).decode


class Holes:
    """Counts the holes of the files in one reply."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._left = COUNTED_MAX

    def count(self, attr: Attr) -> int:
        """Return the bytes in the holes of a file, or UNCOUNTED after too many other files.

        The rest of a map that is too long or damaged counts as data.
        """
        if not attr.body:
            return attr.size if attr.mode >> 12 == REGULAR >> 12 else 0
        if attr.size <= (SUM_BYTES if attr.sha256 else PAGE_BYTES):
            return 0  # a whole upload makes no smaller holes than SUM_BYTES
        if type(self._source) is MomentSource and _is_given_up(self._source, attr):
            return 0  # programs would copy holes without reading them
        is_first, data_bytes = self._left == COUNTED_MAX, 0
        start, end = keys.body_range(attr.view, attr.inode, attr.body)
        for key, value in self._source.scan(Family.CHUNK, start, end):
            if self._left <= 0:
                counted_bytes = keys.chunk_parts(key)[3] * CHUNK_BYTES
                return counted_bytes - data_bytes if is_first else UNCOUNTED
            try:
                extents = _decode_spans(body_of(value)).extents
            except msgspec.DecodeError:  # the file can still be listed and removed
                return 0
            self._left -= len(extents)
            data_bytes += sum([one.length for one in extents])
        return max(0, attr.size - data_bytes)


def _is_given_up(source: Source, attr: Attr) -> bool:
    return need_inode(source, attr.view, attr.inode).is_given_up


def body_map(source: Source, caller: Caller, request: BodyMap) -> BodyMapReply:
    """Answer `BodyMap`. `source` shows the requested version."""
    if not (0 <= request.offset <= UINT63_MAX and 0 <= request.length <= UINT63_MAX):
        message = f"a range of {request.length} bytes at {request.offset}"
        raise InvalidArgument(message)
    attr, lease, body, size = _shown(source, caller, request)
    if lease is not None:
        source = PinnedSource(shard_of(source), lease.version, leased=True)
        body, size = lease.body, UINT63_MAX
    end = min(request.offset + request.length, size)
    if not body or request.offset >= end:
        return BodyMapReply(attr, (), 0)
    first, last = request.offset // CHUNK_BYTES, (end - 1) // CHUNK_BYTES
    start = keys.chunk(attr.view, attr.inode, body, first)
    stop = keys.chunk(attr.view, attr.inode, body, min(last + 1, CHUNKS_MAX))
    chunks: list[ChunkAt] = []
    cost = 0
    for key, value in source.scan(Family.CHUNK, start, stop):
        index = keys.chunk_parts(key)[3]
        if cost >= REPLY_BYTES_MAX:
            return BodyMapReply(attr, tuple(chunks), index)
        chunk = with_sums(source, decode_chunk(body_of(value)))
        if not request.foreign and chunk.has_foreign:
            message = "{} was imported from a bucket, and this client cannot read such files"
            raise NotSupported(message, printable_at(request.at), hint="upgrade the client")
        chunks.append(ChunkAt(index, chunk))
        cost += _cost(chunk)
    return BodyMapReply(attr, tuple(chunks), 0)


def whole_map(source: Source, attr: Attr, request: Lookup) -> tuple[ChunkAt, ...] | None:
    """Return all chunks of a file, or None if they are too large or the client cannot read them."""
    limit_bytes = request.map_bytes
    if not attr.body:
        return ()
    start, end = keys.body_range(attr.view, attr.inode, attr.body)
    chunks: list[ChunkAt] = []
    for key, value in source.scan(Family.CHUNK, start, end):
        limit_bytes -= len(value)
        if limit_bytes < 0:
            return None
        chunk = with_sums(source, decode_chunk(body_of(value)))
        if not request.foreign and chunk.has_foreign:
            return None
        chunks.append(ChunkAt(keys.chunk_parts(key)[3], chunk))
    return tuple(chunks)


def _shown(source: Source, caller: Caller, request: BodyMap) -> tuple[Attr, Lease | None, int, int]:
    """Return the file's attributes, the requested lease, the current body and its size.

    A lease also gives access to the body of a deleted file, because permissions were checked when
    the file was opened. The attributes then show only that the file has no name left.

    Raises BodyGone if the session does not have the requested lease, even for the current body. A
    patch changes a body but keeps its number.
    """
    view, ino = request.at.view, request.at.inode
    try:
        found = resolve(source, caller, request.session or READER, request.at)
    except Stale:
        lease = None if request.at.path else _lease(source, request, view, ino)
        cover = cover_of(source, caller)
        if lease is None or (cover is not None and not cover.has(view)):
            raise
        return Attr(view, ino, REGULAR, 0, 0, 0, 0, 0, 0, 0, 0, 0), lease, 0, 0
    if is_directory(found.inode):
        raise IsADirectory("{} is a directory", printable_at(request.at))
    if not is_regular(found.inode):
        message = "{} is {}, not a regular file"
        raise InvalidArgument(message, printable_at(request.at), special_kind(found.inode))
    permissions.need(found.inode, caller, permissions.R)
    need_still(source, (found.view, found.ino), permissions.R)
    need_contents(found.inode, request.at)
    lease = _lease(source, request, found.view, found.ino)
    if lease is None and request.body:
        message = (
            f"body {request.body} of inode {found.ino} is not leased at {request.lease_version}"
        )
        raise BodyGone(message)
    attr = make_attr(found.view, found.ino, found.inode, found.version)
    return attr, lease, found.inode.body, found.inode.size


def _lease(source: Source, request: BodyMap, view: int, ino: int) -> Lease | None:
    """Return the requested lease if the session has exactly this one, else None."""
    if not request.body or not 0 < request.session < 2**64:
        return None
    row = source.get(Family.SESSION, keys.session(request.session))
    lease = Lease(view, ino, request.body, request.lease_version)
    return lease if row is not None and lease in decode_session(row).leases else None


def map_bytes(found: BodyMapReply) -> int:
    """Return the approximate size of a reply."""
    return sum(_cost(one.chunk) for one in found.chunks)


def _cost(chunk: StoredChunk) -> int:
    inline = sum(len(e.data) for e in chunk.extents)
    sums = sum(len(o.sums) + _OBJECT_BYTES for o in chunk.objects)
    return inline + sums + _EXTENT_BYTES * len(chunk.extents)


HANDLERS: dict[type, Callable[[Source, Caller, Any], Any]] = {BodyMap: body_map}
