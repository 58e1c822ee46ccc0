"""Read the newest events below a directory, without knowing their versions."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

from nokv.client.cluster.calls import query, query_version
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import at
from nokv.client.reads import ReadHandle
from nokv.errors import CursorTooOld, NokvError
from nokv.types.reads import Event, EventsReply, ReadEvents, StatFs

SEARCH_S: Final = 3.0
"""How long a search may delay a rollback or a rewind. It begins with the newest events."""

WINDOW: Final = 2048
"""Versions that one read covers."""


async def events_since(
    core: Core, options: Options, path: str, since_ns: int, oldest: int = 0
) -> AsyncIterator[tuple[Event, bool]]:
    """Yield the events below a directory since a time, and whether their inodes still exist.

    Newer windows come first. The search ends at the version `oldest`.
    """
    fs = ReadHandle(core, options)
    home = await core.shards.core((await core.shards.find(at(path)))[0])
    end, _ = await query_version(home, options, StatFs())
    while end > oldest:
        cursor = start = max(oldest, end - WINDOW)
        try:
            while cursor < end:
                page = await fs.read_events(cursor, end - cursor, path)
                alive = {(one.attr.view, one.attr.inode) for one in page.inodes}
                for event in reversed(page.events):
                    if event.wall_ns >= since_ns:
                        yield event, (event.inode_view, event.inode) in alive
                cursor = page.cursor
        except CursorTooOld as error:
            oldest = error.oldest or end
            continue
        end = start
        with suppress(NokvError):  # the caller may be unable to read the events of the volume
            first = await query(home, options, ReadEvents(start, 16), EventsReply)
            if any(one.wall_ns < since_ns for one in first.events):
                return
