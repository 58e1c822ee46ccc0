"""Notices when programs have changed a mount, and then left it alone for a while."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.modes import Mount

POLL_S: Final = 0.25


async def at_each_pause(
    quiet_s: float, on_pause: Callable[[], Awaitable[None]], mount: Mount, metrics: Metrics
) -> None:
    """Store all changes and call `on_pause` after each such pause, until this is cancelled."""
    loop, requests = asyncio.get_running_loop(), mount.live.requests

    def changes() -> tuple[int, int]:
        # An open that truncates is not among the changing requests, but it leads to a command.
        return metrics.changing_requests(), requests.commands

    handled, seen, since_s = changes(), metrics.changing_requests(), loop.time()
    while True:
        await asyncio.sleep(POLL_S)
        if changes() == handled or metrics.changing_requests() != seen:
            seen, since_s = metrics.changing_requests(), loop.time()
        elif loop.time() - since_s >= quiet_s:
            with suppress(OSError):  # the programs get this error
                await _store(mount)
            if metrics.changing_requests() == seen:
                handled = changes()
                await on_pause()


async def _store(mount: Mount) -> None:
    for file in list(mount.live.table.shared.dirty):
        await file.publish()
    if mount.journal is not None:
        await mount.journal.drain()
