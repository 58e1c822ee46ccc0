"""Compute Last-Modified, which must advance whenever a key gets other contents."""

from __future__ import annotations

from typing import Final
from weakref import WeakKeyDictionary

from nokv.client.inner import Core
from nokv.gateway.namespace.buckets import Bucket
from nokv.types.shards import shard_of
from nokv.types.values import Attr
from nokv.types.views import ListViews, ViewsReply

VIEWS_MAX: Final = 4096
"""Views whose times are remembered for one token."""

_CREATED_NS: Final = WeakKeyDictionary[Core, dict[int, int]]()


async def modified_ns(bucket: Bucket, attr: Attr) -> int:
    """Return the ctime, or the time of the rollback or clone that made the view, if it is later."""
    known = _CREATED_NS.setdefault(bucket.core, {})
    if attr.view and attr.view not in known:
        core = await bucket.core.shards.core(shard_of(attr.view))
        rows = (await core.read(ListViews(attr.view - 1, 1), ViewsReply)).rows
        if len(known) >= VIEWS_MAX:
            known.clear()
        # A token for a snapshot finds no view, and its keys never change.
        known[attr.view] = rows[0].created_wall_ns if rows and rows[0].view == attr.view else 0
    return max(attr.ctime_ns, known.get(attr.view, 0))
