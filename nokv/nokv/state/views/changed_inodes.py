"""Find the inodes that may differ between two states, at a cost that depends on the changes."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import groupby

from nokv.errors import NokvError, Stale, VersionNotPinned
from nokv.state.store import keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.pinned import Shard
from nokv.state.store.records import born_of
from nokv.state.views.touched import pins_since, touched

Candidate = tuple[int, bool]
"""(inode, whether it may differ). Inodes that cannot differ are included to limit the work."""


def lineage(shard: Shard, view: int, version: int) -> list[tuple[int, int]]:
    """Return (view, version) of a view and of all its origins, starting with the view.

    Raises Stale if one of them no longer exists.
    """
    found = [(view, version)]
    while view:
        record = shard.view(view)
        if record is None:
            message = f"no view {view}"
            raise Stale(message)
        if record.origin is None:
            break
        view, version = record.origin, record.origin_version
        found.append((view, version))
    return found


class Span:
    """The views, and ranges of versions, in which two states can differ.

    Each state depends on a view and its origins. A flattened view has no origin any more. Two
    states without a common view are compared completely. An inode number means the same in both,
    because their roots are the same directory.
    """

    def __init__(self, shard: Shard, left: tuple[int, int], right: tuple[int, int]) -> None:
        a, b = lineage(shard, *left), lineage(shard, *right)
        below = [view for view, _ in b]
        common = next((i for i, (view, _) in enumerate(a) if view in below), None)
        if common is None:
            self.view = self.low = self.high = 0
            self.diverged = a + b
            return
        view, version = a[common]
        at = below.index(view)
        other = b[at][1]
        self.view = view
        self.low, self.high = min(version, other), max(version, other)
        """Changes of the common view in (low, high] can be differences."""
        self.diverged = a[:common] + b[:at]
        """(view, version) of the views that only one state uses. Their own records can be
        differences."""
        if self.low < self.high and self.low not in shard.stored_pins(view):
            message = f"view {view} is not pinned at version {self.low}"
            raise VersionNotPinned(message)


def related(shard: Shard, left: tuple[int, int], right: tuple[int, int]) -> bool:
    """Whether two views, each at a version, can be compared. Their common view must be pinned."""
    try:
        Span(shard, left, right)
    except NokvError:
        return False
    return True


def changed_inodes(shard: Shard, span: Span, after: int) -> Iterator[Candidate]:
    """Yield each inode above `after` that may differ or is skipped, once and ascending."""
    pins = pins_since(shard, span.view, span.low, span.high)
    streams = [_changed(touched(shard, span.view, pin, after)) for pin in pins]
    for view, version in span.diverged:
        streams.append(_own(shard, view, version, after))
        if version != PRESENT:
            streams.append(_past(shard, view, version, after))
    merged = heapq.merge(*streams, key=_inode_of)
    for ino, found in groupby(merged, key=_inode_of):
        yield ino, any(may_differ for _, may_differ in found)


def _inode_of(found: Candidate) -> int:
    return found[0]


def _changed(inodes: Iterator[int]) -> Iterator[Candidate]:
    for ino in inodes:
        yield ino, True


def _own(shard: Shard, view: int, version: int, after: int) -> Iterator[Candidate]:
    end = keys.after_prefix(keys.pack(view))
    for key, value in shard.own_scan(Family.INODE, keys.pack2(view, after + 1), end):
        yield int.from_bytes(key[keys.VIEW_BYTES :], "big"), born_of(value) <= version


def _past(shard: Shard, view: int, version: int, after: int) -> Iterator[Candidate]:
    prefix = keys.pack(view) + bytes([Family.INODE])
    start = prefix + keys.pack(after + 1)
    for row, value in shard.own_scan(Family.HISTORY, start, keys.after_prefix(prefix)):
        _, key, death = keys.history_parts(row)
        yield int.from_bytes(key[keys.VIEW_BYTES :], "big"), born_of(value) <= version < death
