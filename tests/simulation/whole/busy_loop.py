"""A simulated event loop in which each node has one core, and work takes its time there.

A node's callback lasts as long as it takes the processor here. Sockets, TLS and syncs are not
real, so they have fixed costs. Clients have machines of their own, and take no time.
"""

import asyncio
import contextvars
import heapq
import time
from collections import defaultdict, deque
from types import SimpleNamespace
from typing import NamedTuple

from tests.simulation.whole.cluster import CLIENT
from tests.simulation.whole.loop import CLIENTS, CURRENT, TURN_S, Loop, Transport

from nokv.server.net.descriptors import Limits
from nokv.server.net.handshake_queue import HandshakeQueue
from nokv.server.net.tls_acceptor import ACCEPTS_A_TURN

LIMITS = Limits(silent=4096, queued=8192, handshakes=1024, served=32_768)
"""Those of a node with the 65,536 descriptors of its systemd unit."""


class Costs(NamedTuple):
    handshake_s: float
    socket_s: float
    """Of one read or write, with TLS."""
    sync_s: float = 0.001


class Core:
    def __init__(self):
        self.waiting = deque()
        self.free_s = self.busy_s = 0.0


class PaidTransport(Transport):
    def write(self, data):
        self._loop.charge(self._loop.costs.socket_s)
        super().write(data)

    def arrive(self, data):
        self._loop.charge(self._loop.costs.socket_s)
        super().arrive(data)


class BusyLoop(Loop):
    def __init__(self, rng, costs):
        self._begun_s = None
        """The processor time at which the running callback of a node began."""
        super().__init__(rng)
        self.costs, self.handshakes = costs, 0
        self.cores = defaultdict(Core)
        self._backlogs = defaultdict(deque)
        self._queues = defaultdict(lambda: HandshakeQueue(LIMITS))

    @property
    def now_s(self):
        """The time of the running process."""
        if self._begun_s is None:
            return self._base_s
        return self._base_s + time.thread_time() - self._begun_s

    @now_s.setter
    def now_s(self, value):
        self._base_s = value

    def charge(self, cost_s):
        if self._begun_s is not None:
            self._begun_s -= cost_s

    def _run_once(self):
        timers, ready = self._timers, self._ready
        if not ready:
            free = [core.free_s for core in self.cores.values() if core.waiting]
            self._base_s = max(self._base_s, min([timers[0][0], *free]))
        self._base_s += TURN_S
        while timers and timers[0][0] <= self._base_s:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            if not (handle := ready.popleft())._cancelled:
                process = handle._context.get(CURRENT, CLIENTS)
                if 0 < process.machine < CLIENT:
                    self.cores[process].waiting.append(handle)
                else:
                    handle._run()
        for process, core in self.cores.items():
            if core.waiting and core.free_s <= self._base_s:
                self._run_on(core, process, core.waiting.popleft())

    def _run_on(self, core, process, handle):
        if process.is_killed:
            process.held.append(handle)
        elif not handle._cancelled:
            self._begun_s = time.thread_time()
            handle._run()
            core.free_s, self._begun_s = self.now_s, None
            core.busy_s += core.free_s - self._base_s

    async def create_connection(self, factory, host, port, **_):
        await asyncio.sleep(2 * self.network.latency_s(0, 0, self._rng))
        if (server := self.servers.get(port)) is None:
            raise ConnectionRefusedError(111, f"{host} refuses the connection")
        near = PaidTransport(self, factory(), contextvars.copy_context(), port)
        far = PaidTransport(self, asyncio.Protocol(), server.context.copy(), 0)
        near.peer, far.peer, far.server = far, near, server
        self.transports += [near, far]
        if factory is not asyncio.Protocol:  # otherwise `start_tls` follows
            self.call_soon(lambda: far.serve(server.factory()), context=far._context)
        near._protocol.connection_made(near)
        return near, near._protocol

    def _accept(self, backlog):
        for _ in range(min(len(backlog), ACCEPTS_A_TURN)):
            self.create_task(backlog.popleft()())
        if backlog:
            self.call_soon(self._accept, backlog)

    async def start_tls(self, near, protocol, *_, **__):
        """Wait in the node's real queue of handshakes."""
        far, ended = near.peer, asyncio.Event()

        async def shake_hands():
            self.charge(4 * self.costs.socket_s)  # accepting it
            try:
                queue = self._queues[far.process]
                async with queue.turn(str(near.process.machine), near.is_closing) as is_wanted:
                    if is_wanted:
                        self.handshakes += 1
                        self.charge(self.costs.handshake_s)
                        far.serve(far.server.factory())
                        self.call_later(0.001, ended.set, context=near._context)
            except asyncio.CancelledError:
                far.close()

        near._protocol = SimpleNamespace(connection_lost=lambda _: ended.set())
        backlog = self._backlogs[far.process]
        backlog.append(shake_hands)
        if len(backlog) == 1:
            self.call_soon(self._accept, backlog, context=far._context)
        await ended.wait()
        if near.is_closing():
            raise ConnectionResetError(104, "the node has ended the handshake")
        near._protocol = protocol
        return near
