"""Invalidates the caches of the mount and the kernel when other machines change a directory.

With `--cache-metadata`, the cluster recalls a directory before its first change, and
`metadata/delegations.py` drops its cached entries. This module then watches the directory, and
invalidates each inode that changes.

In every mode, names and attributes also expire after a second (`metadata/cache.py`), and each open
revalidates its path (`metadata/lookup.py`). The kernel drops a file's pages when the mount sees a
new generation (`files/file.py`).
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final

from nokv.client.inner import Watch
from nokv.types.values import At
from nokv.types.watch import WatchEvent
from nokv_fuse.files.open_files import OpenFiles
from nokv_fuse.metadata.cache import Cache
from nokv_fuse.metadata.nodes import Node

WATCHES_MAX: Final = 32
"""Changes in further directories show within the kernel's second."""

WATCHED_S: Final = 15.0
"""How long a directory is watched after it was last recalled or refused."""

EVENTS_MAX: Final = 1024
"""With so many events at once, a directory is too busy to be watched."""


class CacheInvalidator:
    """Watches recalled directories, and invalidates each inode that changes in them."""

    def __init__(self, table: OpenFiles, cache: Cache) -> None:
        self._table = table
        self._cache = cache
        self._until_s: dict[At, float] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def watch(self, at: At, version: int) -> None:
        """Invalidate the changes of a directory after a version, for WATCHED_S."""
        is_known = self._table.shared.nodes.of(at) is not None
        if at not in self._until_s:
            if not is_known or len(self._until_s) >= WATCHES_MAX:
                return
            task = asyncio.get_running_loop().create_task(self._watch(at, version))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        self._until_s[at] = time.monotonic() + WATCHED_S

    def close(self) -> None:
        """End all watches."""
        for task in self._tasks:
            task.cancel()

    async def _watch(self, at: At, version: int) -> None:
        core, options = self._table.shared.requests.core, self._table.shared.requests.options
        try:
            with suppress(OSError):  # it was removed, or the cluster is away
                async with Watch(core, options, at, recursive=False, since=version) as watch:
                    while (left_s := self._until_s[at] - time.monotonic()) > 0:
                        changes = await watch.take(EVENTS_MAX, left_s)
                        own = core.session_now and core.session_now.id
                        await self._invalidate(
                            at, [c.event for c in changes if c.event.session != own]
                        )
                        if len(changes) == EVENTS_MAX:
                            return
        finally:
            del self._until_s[at]

    async def _invalidate(self, at: At, events: list[WatchEvent]) -> None:
        nodes, changed = self._table.shared.nodes, set[Node | None]()
        directory = nodes.of(at)
        for event in events:
            changed |= {directory, nodes.of(At(event.inode_view, event.inode))}
            if directory is not None:
                changed |= {nodes.named(directory.id, one) for one in (event.name, event.to_name)}
        for node in filter(None, changed):
            self._cache.outdated(node)
            self._table.shared.kernel.forget_attributes(node.id)
        for node in filter(None, changed):
            await self._update_open_file(node)

    async def _update_open_file(self, node: Node) -> None:
        """Update an open file as GETATTR would. Programs that have mapped it send none.

        `File.renew` would move its readers to the contents of a publish that has replaced it.
        """
        file = self._table.files.get(node.id)
        if file is not None and not file.contents.unnamed:
            reply = await self._table.shared.requests.find(file.at)
            if reply is not None and self._table.files.get(node.id) is file:
                file.seen(reply.attr)
                await file.refresh_end()
