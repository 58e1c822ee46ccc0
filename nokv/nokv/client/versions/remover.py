"""Finds in the change feed who removed a path, or names below it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from pathlib import PurePosixPath
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.paths import at
from nokv.client.reads import ReadHandle
from nokv.client.trees.walk import look_up
from nokv.client.versions.moments import list_moments
from nokv.client.versions.timeline import Timeline
from nokv.client.watch import Change, Watch
from nokv.errors import CursorTooOld, PermissionDenied, Stale, Unavailable

SEARCH_S: Final = 5.0
"""The search then ends with what it has found."""

_LOSSES: Final = "remove", "rename", "moved_out"


async def remover(core: Core, path: str, timeline: Timeline) -> str:
    """Return who made most of the last removal, such as `uid 2001 on gpu-17`.

    Return an empty string if nothing was removed, or if the feed does not tell the caller.
    """
    if timeline.suggested is None or not timeline.is_removal:
        return ""
    lost = top = PurePosixPath("/", path)
    while await look_up(ReadHandle(core, core.options), str(top)) is None:
        top = top.parent
    moments = await list_moments(core, core.options, at(path, follow=top == lost))
    earlier = [one.version for one in moments.rows if one.wall_ns <= timeline.suggested.wall_ns]
    callers = Counter[str]()
    with suppress(PermissionDenied, Stale, Unavailable):
        async for change in _losses(core, str(top), max(earlier, default=0)):
            if top == lost:
                callers[change.who] += change.kind != "rename"
            elif change.path is not None and lost.is_relative_to(change.path):
                callers = Counter([change.who])
    return next((who for who, count in callers.most_common(1) if count), "")


async def _losses(core: Core, directory: str, since: int) -> AsyncIterator[Change]:
    """Yield the removals and renames below a directory that the feed has after a version."""
    watch_from = partial(Watch, core, core.options, directory, types=_LOSSES, bookmark_s=0.1)
    try:
        watch = await watch_from(since=since).open()
    except CursorTooOld as error:
        watch = await watch_from(since=error.oldest).open()
    start, end = watch.cursor, asyncio.get_running_loop().time() + SEARCH_S
    async with watch:
        while asyncio.get_running_loop().time() < end:
            changes = await watch.take(timeout_s=0.05)
            for change in changes:
                yield change
            if watch.cursor != start and not watch.behind:
                return
