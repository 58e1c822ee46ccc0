"""Keeps the times of `.nokv/history` whose files programs are reading."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from nokv.concurrency.tasks import shielded
from nokv.errors import PermissionDenied
from nokv.types.moments import HoldMoment, ReleaseMoment
from nokv.types.shards import shard_of
from nokv.types.values import At
from nokv.types.views import SnapshotReply
from nokv_fuse.cluster import ROOT, Requests

HOLDS_MAX: Final = 8
"""One more ends the hold that was used longest ago."""

IDLE_S: Final = 300.0
"""A hold ends so long after the last open or read."""


class Holds:
    """The holds of a mount. Programs can also read without one, until the time ends.

    Args:
        requests: those of the live tree.
        changed: called when `held` has changed.
    """

    def __init__(self, requests: Requests, changed: Callable[[], None]) -> None:
        self._requests = requests
        self._changed = changed
        self.held: Final[dict[int, tuple[int, int]]] = {}
        """The session and the hold, by the id of a tree; the most recently used one last."""
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._lock = asyncio.Lock()

    async def take(self, tree: SnapshotReply, file: At | None = None) -> None:
        """Hold a tree, if the cluster allows it. A token that cannot read its root names `file`."""
        # An interrupted request must not lose the number of its hold.
        await shielded(self._requests.core.spawn(self._take(tree, file)))

    async def _take(self, tree: SnapshotReply, file: At | None) -> None:
        at, key = At(tree.view, tree.inode), tree.snapshot
        with suppress(OSError):
            session = await self._requests.session(at)
            async with self._lock:
                if key not in self.held or self.held[key][0] != session.id:
                    hold = partial(self._requests.do, caller=ROOT, session=session)
                    try:
                        result = await hold(HoldMoment(at, tree.version))
                    except PermissionDenied:
                        if file is None:
                            raise
                        result = await hold(HoldMoment(file, tree.version))
                    self.add(key, session.id, result.version)
                self.extend(key)
                if len(self.held) > HOLDS_MAX:
                    await self.release(next(iter(self.held)))

    def add(self, key: int, session: int, hold: int) -> None:
        """Note a hold that this process or its predecessor has taken."""
        self.held[key] = session, hold
        self.extend(key)
        self._changed()

    def extend(self, key: int) -> None:
        """Note that a tree is in use."""
        if key in self.held:
            self.held[key] = self.held.pop(key)
            if key in self._timers:
                self._timers[key].cancel()
            self._timers[key] = asyncio.get_running_loop().call_later(
                IDLE_S, lambda: self._requests.core.spawn(self.release(key))
            )

    async def release(self, key: int) -> None:
        """End the hold of a tree, if it has one."""
        if key not in self.held:
            return
        number, hold = self.held.pop(key)
        self._timers.pop(key).cancel()
        self._changed()
        with suppress(OSError):
            session = (await self._requests.core.shards.core(shard_of(hold))).session_now
            if session is not None and session.id == number:
                await self._requests.do(ReleaseMoment(hold), ROOT, session)
