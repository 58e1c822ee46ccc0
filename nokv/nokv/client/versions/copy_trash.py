"""Decide whether a private copy that ends goes to the trash, and limit the discarded ones there."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.versions.snapshots import (
    LEASE_S,
    Snapshots,
    differs,
    send_snapshot,
    snapshots_named,
    temporary_snapshot,
)
from nokv.errors import NotFound, PermissionDenied, ResultTooLarge
from nokv.paging import Pages
from nokv.types.merges import BASE_PREFIX
from nokv.types.results import Reaped
from nokv.types.runs import START_PREFIX
from nokv.types.shards import shard_of
from nokv.types.trash import EmptyTrash, ListTrash, TrashPage
from nokv.types.values import At
from nokv.types.views import SnapshotReply
from nokv.wire.codec import expect

COMPARE_S: Final = 600.0
"""Lease of the snapshot with which a copy is compared."""

DISCARDED_MAX: Final = 100
"""Copies of the last week that a user keeps in the trash. Each one takes up a snapshot."""


async def has_unmerged_work(
    core: Core, options: Options, path: str, there: At, view: int, start: str
) -> bool:
    """Return whether a copy may differ from the state of its last merge, or else from `start`."""
    home = await core.shards.core(shard_of(view))
    bases = await snapshots_named(home, options, BASE_PREFIX)
    held = (one.name for one in bases if one.view == view and one.left_s is None)
    since, now = next(held, start), f"ending-{os.urandom(8).hex()}"
    with suppress(NotFound, PermissionDenied, ResultTooLarge):
        await send_snapshot(core, options, temporary_snapshot(there, now, path, COMPARE_S))
        try:
            return await differs(home, options, since, now)
        finally:
            await Snapshots(core, options).delete(now)
    return True


async def limit_discarded(core: Core, options: Options, newest: SnapshotReply) -> None:
    """Delete the oldest copies above DISCARDED_MAX, of the user who began with this snapshot.

    Expired copies are older than a week, so they remain as long as the trash keeps them.
    """
    home = await core.shards.core(shard_of(newest.version))
    since_ns = newest.created_wall_ns - LEASE_S * 1e9
    starts = [
        one
        for one in await snapshots_named(home, options, START_PREFIX)
        if one.maker == newest.maker and one.created_wall_ns > since_ns
    ]
    starts.sort(key=lambda one: one.until_cluster_ns)  # the order of the discards
    if not (oldest := starts[:-DISCARDED_MAX]):
        return
    entries = await _entries_by_view(home, options)
    for one in oldest:
        is_left = one.view in entries
        while is_left:  # one command deletes a limited number of views
            op = EmptyTrash((entries[one.view],))
            is_left = expect((await home.propose(op, (), options.deadline_s)).value, Reaped).more
        with suppress(NotFound):
            await Snapshots(core, options).delete(one.name)


async def _entries_by_view(home: Core, options: Options) -> dict[int, tuple[int, int]]:
    """Return the ids of the caller's entries in the trash that are whole views."""
    pages = Pages(
        lambda after: query(home, options, ListTrash(*after), TrashPage),
        (0, 0),
        lambda page: (page.after_view, page.after),
    )
    rows = [row async for page in pages for row in page.rows]
    return {row.inode_view: (row.view, row.trash) for row in rows if row.inode_view != row.view}
