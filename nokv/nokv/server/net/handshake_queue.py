"""Decides when each TLS connection has its handshake.

A handshake takes as long as many requests, and a job starts thousands at once. So only a few begin
in each turn of the event loop. The machines take turns: a stranger delays only its own connections.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from nokv.server.net.descriptors import Limits
from nokv.wire.tls import STALLED_S

STARTS_A_TURN: Final = 4
"""They take about one turn of requests. More would delay the pings of connected clients."""

TAKEN_A_TURN: Final = 128
"""With the connections that their clients have given up. If those counted as starts, the retries of
a fleet could arrive faster than the queue moves, and nobody would wait long enough."""


class _Waiter(NamedTuple):
    task: asyncio.Task[None]
    is_wanted: asyncio.Future[bool]
    has_left: Callable[[], bool]


class HandshakeQueue:
    """The tasks that wait for a handshake or are in one. It drops one by cancelling it."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._by_host: OrderedDict[str, deque[_Waiter]] = OrderedDict()
        self._queued = 0
        self._greediest = ""
        """The host that last had the longest queue."""
        self._running: OrderedDict[asyncio.Task[None], float] = OrderedDict()
        """When each one counts as stalled, oldest first."""
        self._is_due = False
        self._timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def turn(self, host: str, has_left: Callable[[], bool]) -> AsyncIterator[bool]:
        """Wait until a connection may have its handshake. The block gets False if it has left."""
        task, is_wanted = asyncio.current_task(), self._loop.create_future()
        assert task is not None
        self._by_host.setdefault(host, deque()).append(_Waiter(task, is_wanted, has_left))
        self._queued += 1
        if len(self._by_host[host]) >= len(self._by_host.get(self._greediest, ())):
            self._greediest = host
        if self._queued > self._limits.queued:
            self._take(self._greediest, -1).task.cancel()
        self._start_soon()
        try:
            yield await is_wanted
        finally:
            self._running.pop(task, None)
            self._start_soon()

    def _take(self, host: str, position: int) -> _Waiter:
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
        starts = 0
        for _ in range(min(TAKEN_A_TURN, self._queued)):
            if starts == STARTS_A_TURN:
                break
            if len(self._running) >= self._limits.handshakes:
                oldest, stalled_s = next(iter(self._running.items()))
                if now_s < stalled_s:
                    self._timer = self._loop.call_at(stalled_s, self._start_soon)
                    return
                del self._running[oldest]
                oldest.cancel()
            task, is_wanted, has_left = self._take(next(iter(self._by_host)), 0)
            if not is_wanted.cancelled():
                is_wanted.set_result(not has_left())
                if is_wanted.result():
                    self._running[task], starts = now_s + STALLED_S, starts + 1
        self._start_soon()
