"""Cluster: the nodes of each shard, the backups, and where the space is."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from starlette.responses import Response

from nokv.client.inner import list_retained
from nokv.console.visits import Visit
from nokv.errors import Unavailable
from nokv.types.values import text_of

PAGE: Final = 1000

WAIT_S: Final = 2.0
"""For each question about backups. The page must also appear if the leader has just died."""


async def nodes(visit: Visit) -> Response:
    """Show the nodes. This needs no majority."""
    shards, backups, continuous = await visit.fs.status(), None, None
    if visit.is_operator and shards[0].has_majority:
        with suppress(Unavailable, TimeoutError):
            backups = await visit.fs.within(WAIT_S).backups()
            continuous = await visit.fs.within(WAIT_S).backup_status()
    return visit.page("cluster", shards=shards, backups=backups, continuous=continuous)


async def space(visit: Visit) -> Response:
    """Show where the space is. This reads the map of every file, so it has a page of its own."""
    found, core = await visit.fs.space(), visit.fs.core
    retained = sorted(await list_retained(core, core.options), key=lambda one: -one.size_bytes)
    part, pages = visit.part(len(retained), PAGE)
    rows = [(text_of(one.path), one) for one in retained[part]]
    return visit.page("space", space=found, history=rows, pages=pages)
