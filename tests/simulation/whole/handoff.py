"""Connections that shard 0's process of a simulated node passes on to another process.

It has what `nokv.server.net.handoff` does with sockets.
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.simulation.whole.loop import CURRENT, Loop

import nokv.server.net.handoff
import nokv.server.shard.shard
from nokv.server.net.handoff import Port

RECEIVERS: dict[Path, HandoffReceiver] = {}


class HandoffReceiver:
    """Receives the connections for one process."""

    def __init__(
        self, folder: Path, take: Callable[..., None], on_report: Callable[..., None] | None = None
    ) -> None:
        self._folder = folder
        self._take = take
        self._on_report = on_report
        self._context = contextvars.copy_context()

    def open(self) -> None:
        RECEIVERS[self._folder] = self

    def close(self) -> None:
        RECEIVERS.pop(self._folder, None)

    def take(self, loop: Loop, port: Port, fd: int, first: bytes) -> bool:
        """Take a connection, if the process runs."""
        if self._context[CURRENT].is_killed:
            return False
        moved = loop.pass_on(fd, self._context)
        loop.call_soon(self._take, port, moved, first, context=self._context)
        return True

    def on_report(self, loop: Loop, *report: Any) -> None:
        assert self._on_report is not None
        loop.call_soon(self._on_report, *report, context=self._context)


def install(loop: Loop) -> None:
    """Let the nodes in this process use these receivers."""

    def pass_on(
        _outbox: object, folder: Path, port: Port, fd: int, first: bytes, *_: object
    ) -> bool:
        return folder in RECEIVERS and RECEIVERS[folder].take(loop, port, fd, first)

    def report(folder: Path, shard: int, reason: str, metrics: bytes = b"") -> None:
        if folder in RECEIVERS:
            RECEIVERS[folder].on_report(loop, shard, reason, metrics.decode())

    nokv.server.net.handoff.Outbox.pass_on = pass_on
    nokv.server.shard.shard.report = report
    nokv.server.shard.shard.HandoffReceiver = HandoffReceiver  # type: ignore[misc, assignment]
