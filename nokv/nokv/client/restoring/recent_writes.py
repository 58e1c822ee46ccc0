"""Find the files that programs may still be writing, from the newest events of a shard."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from nokv.client.cluster.calls import query, query_version
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import at, decode_name
from nokv.client.reads import ReadHandle
from nokv.errors import CursorTooOld, NokvError
from nokv.types.events import EventKind, places
from nokv.types.reads import Event, EventsReply, ReadEvents, StatFs

RECENT_S: Final = 300
SEARCH_S: Final = 3.0
"""How long the search may delay a rollback. It begins with the newest events."""

WINDOW: Final = 2048
"""Versions that one read covers."""

EXAMPLES: Final = 3


class RecentWrites(NamedTuple):
    """Files that were written in the last five minutes. On a busy shard, some may be missing."""

    files: int
    paths: tuple[str, ...]
    """Up to three of them, the newest first."""


OnRecent = Callable[[RecentWrites], object]


async def report_recent(
    core: Core,
    options: Options,
    path: str,
    on_recent: OnRecent,
    affected: Iterable[tuple[int, int]] | None = None,
) -> None:
    """Call `on_recent` if a directory has such files. An error only ends the search.

    `affected`: count only these (view, inode), and the files below them.
    """
    fs, found = ReadHandle(core, options), dict[tuple[int, int], Event]()
    with suppress(NokvError, TimeoutError):
        async with asyncio.timeout(SEARCH_S):
            async for event in _writes(core, options, path):
                found.setdefault((event.inode_view, event.inode), event)
    if affected is not None:
        ways = {key: {key, *places(one.view, one.chain)} for key, one in found.items()}
        hit = set[tuple[int, int]]().union(*ways.values()).intersection(affected)
        found = {key: one for key, one in found.items() if ways[key] & hit}
    if newest := sorted(found.values(), key=lambda one: -one.version)[:EXAMPLES]:
        paths = await asyncio.gather(*(_path_of(fs, path, one) for one in newest))
        on_recent(RecentWrites(len(found), tuple(paths)))


async def _writes(core: Core, options: Options, path: str) -> AsyncIterator[Event]:
    """Yield the recent publishes of files that still exist below a directory."""
    fs, since_ns = ReadHandle(core, options), time.time_ns() - RECENT_S * 10**9
    home = await core.shards.core((await core.shards.find(at(path)))[0])
    oldest, (end, _) = 0, await query_version(home, options, StatFs())
    while end > oldest:
        cursor = start = max(oldest, end - WINDOW)
        try:
            while cursor < end:
                page = await fs.read_events(cursor, end - cursor, path)
                alive = {(one.attr.view, one.attr.inode) for one in page.inodes}
                for event in reversed(page.events):
                    is_recent = event.kind == EventKind.PUBLISH and event.wall_ns >= since_ns
                    if is_recent and (event.inode_view, event.inode) in alive:
                        yield event
                cursor = page.cursor
        except CursorTooOld as error:
            oldest = error.oldest or end
            continue
        end = start
        with suppress(NokvError):  # the caller may be unable to read the events of the volume
            first = await query(home, options, ReadEvents(start, 16), EventsReply)
            if any(one.wall_ns < since_ns for one in first.events):
                return


async def _path_of(fs: ReadHandle, top: str, event: Event) -> str:
    """Return the path of an event, which only a watch reports; otherwise its name."""
    with suppress(NokvError, TimeoutError):
        async with asyncio.timeout(SEARCH_S), fs.watch(top, since=event.version - 1) as watch:
            change = await anext(aiter(watch))
            if change.path and change.inode == event.inode:
                return change.path
    return decode_name(event.name) or f"inode {event.inode}"
