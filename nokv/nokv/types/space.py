"""Which bytes of which objects are in use, and the command that moves them out of a pack."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, ClassVar

from nokv.types.formats import REPACK_FORMAT, RETENTION_FORMAT, since
from nokv.types.streams import Retention
from nokv.types.values import Lenient, StoredObject, Strict

REPACK_MAX = 1024
"""Limit of the chunks, and of the ranges, in a `Repack`."""

Range = tuple[int, int]
"""The bytes [start, end) of an object."""

ChunkKey = tuple[int, int, int, int]
"""(view, inode, body, chunk)."""


class Repack(Strict, frozen=True, tag=130):
    """Point files to a new pack that has some ranges of an old one. Result: Done."""

    SINCE: ClassVar[int] = REPACK_FORMAT

    old: tuple[int, int]
    """(session, upload) of the old pack."""
    ranges: tuple[Range, ...]
    """Ascending, with gaps between them. The new pack consists of these bytes."""
    upload: int
    sums: bytes
    """The upload and the checksums of the new pack, as for `Pack`."""
    chunks: tuple[ChunkKey, ...]
    """The chunks to change, ascending."""


class Use(Lenient, frozen=True):
    """What needs some bytes. The default is nothing."""

    is_live: bool = False
    """A file outside the trash has them. The other fields then have their defaults."""
    in_trash: bool = False
    is_leased: bool = False
    is_restored: bool = False
    """The original of a restored volume may need them."""
    pins: tuple[int, int, int] | None = None
    """The view, and the oldest and newest pinned version that retain them."""
    is_origin: bool = False
    """It has no ranges, and only the clones among `pins` count: a rewrite leaves them the pack."""
    earlier: int = 0
    """`Why.HISTORY` or `Why.DRILL` if only earlier states need them."""
    in_history: bool = False
    """There is a moment among `pins`."""


LIVE, DEAD = Use(is_live=True), Use()


class ListHolds(Strict, frozen=True, tag=131):
    """List a page of the holds of files, then of the drop queue. Reply: HoldsReply."""

    after: bytes = b""
    """`after` or `end` of a reply."""
    packs: bool = False
    """List only packs, with what a `Repack` needs."""
    limit: int = 512
    """About how many extents to examine."""
    retention: Annotated[Retention, since(RETENTION_FORMAT)] = Retention()


class HeldRanges(Lenient, frozen=True):
    """The ranges of an object that have the same use. Other pages may list more of them."""

    object: StoredObject
    """Has checksums only together with `chunks`."""
    use: Use
    ranges: tuple[Range, ...]
    chunks: tuple[ChunkKey, ...] = ()
    """With `ListHolds.packs`: the files that have them, unless they fill half of the pack."""


class HoldsReply(Lenient, frozen=True, tag=131):
    """A page."""

    rows: tuple[HeldRanges, ...]
    totals: tuple[tuple[Use, int], ...]
    """The bytes of the objects that have no row, because only one file holds them."""
    examined: int
    more: bool
    after: bytes
    end: bytes
    """The cursor of the holds that end after this reply."""


class ListPins(Strict, frozen=True, tag=132):
    """List a page of all pins, by view and version. Reply: PinsReply."""

    after: bytes = b""


class PinRow(Lenient, frozen=True):
    """A pin and its owner. The pin of a clone also has rows for the clones of that clone."""

    view: int
    version: int
    why: int
    """`nokv.types.gc.Why`."""
    name: str = ""
    """Of a snapshot or backup; empty for a deleted backup."""
    path: bytes = b""
    """Of a clone in its shard; or of a snapshot, if its directory is only a part of its view."""
    is_original: bool = False
    """The clone has replaced its source, as in a rollback, so it may be the only copy."""


class PinsReply(Lenient, frozen=True, tag=132):
    """A page."""

    rows: tuple[PinRow, ...]
    more: bool
    after: bytes


def joined(ranges: Iterable[Range]) -> tuple[Range, ...]:
    """Return the same bytes as few ascending ranges."""
    found: list[Range] = []
    for start, end in sorted(ranges):
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((start, end))
    return tuple(found)


def length_of(ranges: Iterable[Range]) -> int:
    """Return the number of bytes in disjoint ranges."""
    return sum([end - start for start, end in ranges])


def is_sparse(pack: StoredObject, used: Iterable[Range]) -> bool:
    """Whether disjoint ranges fill less than half of a pack."""
    return 2 * length_of(used) < pack.length
