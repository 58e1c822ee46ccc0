"""Decides when each TLS connection has its handshake.

A handshake takes as long as many requests, and a job starts thousands at once. So only a few begin
in each turn of the event loop. The machines take turns: a stranger delays only its own connections.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from nokv.server.net.descriptors import Limits
from nokv.wire.tls import STALLED_S

STARTS_A_TURN: Final = 4
"""They take about one turn of requests. More would delay the pings of connected clients."""


class HandshakeQueue:
    """The tasks that wait for a handshake or are in one. It drops one by cancelling it."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._by_host: OrderedDict[str, deque[tuple[asyncio.Task[None], asyncio.Event]]]
        self._by_host = OrderedDict()
        self._queued = 0
        self._greediest = ""
        """The host that last had the longest queue."""
        self._running: OrderedDict[asyncio.Task[None], float] = OrderedDict()
        """When each one counts as stalled, oldest first."""
        self._is_due = False
        self._timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def turn(self, host: str) -> AsyncIterator[None]:
        """Wait until a connection from this host may have its handshake in the block."""
        task, may_begin = asyncio.current_task(), asyncio.Event()
        assert task is not None
        self._by_host.setdefault(host, deque()).append((task, may_begin))
        self._queued += 1
        if len(self._by_host[host]) >= len(self._by_host.get(self._greediest, ())):
            self._greediest = host
        if self._queued > self._limits.queued:
            self._take(self._greediest, -1)[0].cancel()
        self._start_soon()
        try:
            await may_begin.wait()
            yield
        finally:
            self._running.pop(task, None)
            self._start_soon()

    def _take(self, host: str, position: int) -> tuple[asyncio.Task[None], asyncio.Event]:
        """Remove a connection of a host, which then is the last in line."""
        waiting = self._by_host.pop(host)
        found = waiting[position]
        del waiting[position]
        self._queued -= 1
        if waiting:
            self._by_host[host] = waiting
        return found

    def _start_soon(self) -> None:
        if self._queued and not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._start)

    def _start(self) -> None:
        self._is_due, now_s = False, self._loop.time()
        if self._timer is not None:
            self._timer.cancel()
        for _ in range(min(STARTS_A_TURN, self._queued)):
            if len(self._running) >= self._limits.handshakes:
                oldest, stalled_s = next(iter(self._running.items()))
                if now_s < stalled_s:
                    self._timer = self._loop.call_at(stalled_s, self._start_soon)
                    return
                del self._running[oldest]
                oldest.cancel()
            task, may_begin = self._take(next(iter(self._by_host)), 0)
            self._running[task] = now_s + STALLED_S
            may_begin.set()
        self._start_soon()
