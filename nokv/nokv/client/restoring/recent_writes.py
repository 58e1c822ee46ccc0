"""Find the files that programs may still be writing, from the newest events of a shard."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import decode_name
from nokv.client.reads import ReadHandle
from nokv.client.versions.recent_events import SEARCH_S, events_since
from nokv.errors import NokvError
from nokv.types.events import EventKind, places
from nokv.types.reads import Event

RECENT_S: Final = 300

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
    since_ns = time.time_ns() - RECENT_S * 10**9
    async for event, exists in events_since(core, options, path, since_ns):
        if event.kind == EventKind.PUBLISH and exists:
            yield event


async def _path_of(fs: ReadHandle, top: str, event: Event) -> str:
    """Return the path of an event, which only a watch reports; otherwise its name."""
    with suppress(NokvError, TimeoutError):
        async with asyncio.timeout(SEARCH_S), fs.watch(top, since=event.version - 1) as watch:
            change = await anext(aiter(watch))
            if change.path and change.inode == event.inode:
                return change.path
    return decode_name(event.name) or f"inode {event.inode}"
