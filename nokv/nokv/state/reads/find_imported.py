"""Compare where two snapshots store imported files. To a diff, `import --copy` is no change."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import groupby, islice

from nokv.errors import InvalidArgument
from nokv.state.context import load_inode, view_of
from nokv.state.reads.find_foreign import place_of, tops_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import PinnedSource, Shard, Source
from nokv.state.store.records import Inode, Snapshot, body_of, decode_chunk
from nokv.state.store.txn import Txn
from nokv.state.tree.merge_sides import open_snapshot
from nokv.state.views.changed_inodes import Span, changed_inodes
from nokv.types.limits import UINT63_MAX
from nokv.types.sources import FindForeign, FindImported, ImportedReply, ImportedRow
from nokv.types.values import Caller

RECORDS_MAX = 1024
"""About how many records a page examines. Of a larger file, only so many chunks count."""


def find_imported(txn: Txn, caller: Caller, request: FindImported) -> ImportedReply:
    """Answer `FindImported`. The cursor is the index of a view in the snapshot, and an inode."""
    shard, now_ns = txn.present, txn.counters.cluster_ns
    own = open_snapshot(shard, caller, request.snapshot, now_ns)
    other = open_snapshot(shard, caller, request.other, now_ns)
    place, after = request.after
    if not (0 <= place <= len(own.nested) and 0 <= after <= UINT63_MAX):
        raise InvalidArgument("a cursor that no reply contained")
    sources = shard.scan(Family.META, keys.SOURCE_PREFIX, keys.after_prefix(keys.SOURCE_PREFIX))
    if not txn.counters.shard and not any(sources):
        return ImportedReply((), own.version)
    source, tops, locate = tops_of(txn, caller, FindForeign(0, request.snapshot))
    view, beside = _pair(shard, own, other, place)
    page, rows = _Page(source, view, PinnedSource(shard, other.version), beside), []
    for ino in _candidates(shard, Span(shard, (view, own.version), (beside, other.version)), after):
        page.cost += 1
        inode = load_inode(source, view, ino)
        row = inode and page.row(ino, inode)
        if inode and row and place_of(source, caller, (view, ino, inode.body), tops[view], locate):
            rows.append(row)
        if page.cost >= RECORDS_MAX:
            return ImportedReply(tuple(rows), own.version, more=True, after=(place, ino))
    return ImportedReply(tuple(rows), own.version, place < len(own.nested), (place + 1, 0))


def _pair(shard: Shard, own: Snapshot, other: Snapshot, place: int) -> tuple[int, int]:
    """Return a view of a snapshot, and the most similar one of the other snapshot."""
    if not place:
        return own.view, other.view
    nested = own.nested[place - 1]
    root = view_of(shard, nested.view).root
    similar = [
        (
            one.view == nested.view,
            (one.directory, one.name) == (nested.directory, nested.name),
            one.view,
        )
        for one in other.nested
        if view_of(shard, one.view).root == root
    ]
    return nested.view, max(similar)[-1] if similar else other.view


def _candidates(shard: Shard, span: Span, after: int) -> Iterator[int]:
    """Yield the inodes that may have changed or been compacted, once and ascending.

    A compaction moves an own chunk record to history, or copies an inherited inode.
    """
    streams: list[Iterator[int]] = [(ino for ino, _ in changed_inodes(shard, span, after))]
    if span.low < span.high:
        prefix = keys.pack(span.view)
        streams.append(_inodes(shard, Family.HISTORY, prefix + bytes([Family.CHUNK]), after))
        if view_of(shard, span.view).origin is not None:
            streams.append(_inodes(shard, Family.INODE, prefix, after))
    return (ino for ino, _ in groupby(heapq.merge(*streams)))


def _inodes(shard: Shard, family: Family, prefix: bytes, ino: int) -> Iterator[int]:
    """Yield the higher inodes whose numbers follow a prefix in keys."""
    end = keys.after_prefix(prefix)
    while row := next(shard.own_scan(family, prefix + keys.pack(ino + 1), end), None):
        yield (ino := int.from_bytes(row[0][len(prefix) :][:8]))


class _Page:
    """Compares the files of two views, and counts the records that it reads."""

    def __init__(self, source: Source, view: int, other: Source, beside: int) -> None:
        self._own, self._other = (source, view), (other, beside)
        self.cost = 0

    def row(self, ino: int, inode: Inode) -> ImportedRow | None:
        if inode.sha256 or not inode.body:
            return None
        twin = load_inode(*self._other, ino)
        is_foreign = self._is_foreign(*self._own, ino, inode)
        was_foreign = twin is not None and self._is_foreign(*self._other, ino, twin)
        is_twin = twin is not None and twin.body == inode.body and is_foreign != was_foreign
        if (not was_foreign) if is_foreign else (inode.imported or is_twin):
            return ImportedRow(
                self._own[1], ino, inode.generation, inode.imported, is_foreign, is_twin
            )
        return None

    def _is_foreign(self, source: Source, view: int, ino: int, inode: Inode) -> bool:
        rows = source.scan(Family.CHUNK, *keys.body_range(view, ino, inode.body))
        for _, value in islice(rows, RECORDS_MAX):
            chunk = decode_chunk(body_of(value))
            self.cost += len(chunk.extents)
            if chunk.has_foreign:
                return True
        return False
