"""The marks of clusters that were restored from a stream, and which states they need."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from nokv.backup.continuous.catalog import NAME
from nokv.backup.format import mark_of, place_of
from nokv.backup.lost_clusters import stated
from nokv.backup.manage import marks_of
from nokv.errors import ObjectCorrupt, ObjectMissing
from nokv.objects.interface import ObjectStore


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a mark. Without versions, its cluster may need any object."""

    format: int = 1
    stream: int = 0
    """The versions count only in this stream, because disks that were set back repeat them."""
    versions: dict[int, int] = {}
    """Of each restored shard."""


async def read_mark(store: ObjectStore, where: str, cluster: str) -> Mark:
    """Return a cluster's mark at a place; one without versions if it cannot be read."""
    with suppress(ObjectMissing, ObjectCorrupt, msgspec.DecodeError, RecursionError, UnicodeError):
        return msgspec.json.decode(await store.get(mark_of(where, cluster)), type=Mark)
    return Mark()


async def copies_of(store: ObjectStore, volume: str, cluster: str) -> dict[str, Mark]:
    """Return the clusters that were restored from a cluster's stream, and not declared gone."""
    where = place_of(volume, NAME, cluster, 0)
    marked = set(await marks_of(store, where))
    if marked and (gone := marked & await stated(store, volume)):
        # A copy of such a cluster may have left its mark between the two listings.
        marked = set(await marks_of(store, where)) - gone
    return {one: await read_mark(store, where, one) for one in sorted(marked)}
