"""List the chunks with too many inline bytes, by a scan that decodes only large records."""

from __future__ import annotations

from msgspec import DecodeError

from nokv.errors import InvalidArgument
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import body_of, born_of, decode_chunk
from nokv.state.store.txn import Txn
from nokv.state.tree.body_places import Place, Places
from nokv.types.inline import RANGES_MAX, InlineReply, ListInline
from nokv.types.limits import EXTENTS_PER_CHUNK_MAX
from nokv.types.space import ChunkKey
from nokv.types.values import Caller

PAGE_BYTES = 1024 * 1024
"""Only a page of a single chunk has more inline bytes."""

_END = b"\xff" * 9


def list_inline(txn: Txn, _caller: Caller, request: ListInline) -> InlineReply:
    """Answer `ListInline`. A page has the files of one view, so workspaces share no pack."""
    if len(request.after) not in (0, keys.U64X4.size):
        raise InvalidArgument("a cursor that no reply contained")
    source, places, counters = txn.present, Places(txn.present), txn.counters
    rows: list[tuple[ChunkKey, int, bytes]] = []
    cost, total, after = 0, 0, b""
    for key, value in source.own_scan(Family.CHUNK, request.after, _END):
        if cost >= min(request.limit, RANGES_MAX - EXTENTS_PER_CHUNK_MAX):
            after = key
            break
        cost += 1
        if len(value) <= request.inline_max or born_of(value) > request.until:
            continue
        try:
            chunk = decode_chunk(body_of(value))
        except DecodeError:  # a whiteout, or damage that fsck reports
            continue
        cost += len(chunk.extents)
        at, ranges = keys.chunk_parts(key), chunk.inline_ranges
        n_bytes = sum(len(data) for _, data in ranges)
        if n_bytes <= request.inline_max or places.of_body(*at[:3]) < Place.TRASH:
            continue
        if rows and (total + n_bytes > PAGE_BYTES or rows[0][0][0] != at[0]):
            after = key
            break
        rows += [(at, start, bytes(data)) for start, data in ranges]
        total += n_bytes
    # Staging and flattening have no events, but they add files.
    last_event, _ = next(source.own_scan(Family.EVENT, b"", _END, reverse=True), (b"", b""))
    stamp = int.from_bytes(last_event), counters.files
    return InlineReply(tuple(rows), counters.version, stamp, cost, bool(after), after)
