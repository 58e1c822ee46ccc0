"""Removes private copies (`nokv run`) a week after their last use, when their snapshots expire."""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Final

from nokv.client import AsyncClient
from nokv.client.reserved import snapshot_of
from nokv.errors import NotFound

log = logging.getLogger("nokv.worker")

RESERVED: Final = "/.nokv"
SHARD: Final = re.compile(r"shard-\d+")
USER: Final = re.compile(r"run-(\d+)")


class PrivateCopies:
    """Finds and removes them.

    Args:
        connect: returns a client whose caller is root.
    """

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[AsyncClient]]) -> None:
        self._connect: Final = connect
        self._ended: set[str] = set()
        """Copies that had no snapshot in the last round. A new copy gets its own after a moment."""

    async def remove(self) -> None:
        """Remove the copies that had no snapshot in this round and in the last one."""
        async with self._connect() as fs:
            try:
                ended = {path async for path in _without_snapshot(fs, RESERVED)}
            except NotFound:  # the state format is older, or a user has just removed a directory
                return
            due, self._ended = ended & self._ended, ended
            for path in sorted(due):
                await fs.remove_tree(path, missing_ok=True)
                log.info("removed the expired private copy %s", path)


async def _without_snapshot(fs: AsyncClient, directory: str) -> AsyncIterator[str]:
    async for entry in fs.scandir(directory):
        if SHARD.fullmatch(entry.name):
            async for path in _without_snapshot(fs, entry.path):
                yield path
        user = USER.fullmatch(entry.name)
        if user is None or entry.attr is None or not entry.is_dir():
            continue
        async for copy in fs.scandir(entry.path):
            if copy.attr is None or copy.attr.view == entry.attr.view:
                continue  # no copy, but something that the user put there
            try:
                await fs.snapshots.get(snapshot_of(int(user[1]), copy.name))
            except NotFound:
                yield copy.path
