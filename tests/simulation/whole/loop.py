"""An asyncio event loop whose time, processes and connections are simulated.

Nothing here waits: when no callback is ready, the time jumps to the next timer. A callback belongs
to the simulated process that scheduled it.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import random
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from itertools import count
from typing import Any, TypeVar

T = TypeVar("T")

TURN_S = 2e-6
"""What one turn of the loop takes."""


class Process:
    """A simulated process on a machine. Only its callbacks know whether it is killed or paused."""

    def __init__(self, machine: int) -> None:
        self.machine = machine
        self.is_killed = False
        self.is_paused = False
        self.held: list[events.Handle] = []
        """Callbacks that are due. Those of a killed process stay here, because Python would run the
        `finally` blocks of a forgotten coroutine."""


CLIENTS = Process(0)
CURRENT = contextvars.ContextVar("CURRENT", default=CLIENTS)


class Network:
    """What the connections between machines suffer from."""

    def __init__(self, rng: random.Random) -> None:
        self.cut: set[tuple[int, int]] = set()
        """Pairs (sender, receiver) of machines between which nothing arrives."""
        self.delay_s: dict[int, float] = {}
        """More delay for everything that a machine sends or receives from others."""
        self.stalls = 0.0
        """The part of the messages that holds its connection up, as a lost packet does."""
        self._usual_s = 10 ** rng.uniform(-3.3, -2)

    def latency_s(self, sender: int, receiver: int, rng: random.Random) -> float:
        more_s = self.delay_s.get(sender, 0.0) + self.delay_s.get(receiver, 0.0)
        if self.stalls and rng.random() < self.stalls:
            more_s += rng.uniform(0.02, 0.2)
        return rng.uniform(0.5, 2) * self._usual_s + (more_s if sender != receiver else 0.0)


class Socket:
    def __init__(self, number: int) -> None:
        self._number = number

    def setsockopt(self, *_: object) -> None:
        """Accept any option."""

    def fileno(self) -> int:
        """Return the number by which another process can take it."""
        return self._number


class Transport(asyncio.Transport):
    """One end of a connection. What it sends arrives in order, unless the receiver has closed."""

    peer: Transport
    moved: Transport | None = None
    """The end that has replaced this one, in another process."""

    def __init__(
        self,
        loop: Loop,
        protocol: asyncio.Protocol | None,
        context: contextvars.Context,
        port: int,
    ):
        self.number = next(loop.connections)
        super().__init__({"peername": ("127.0.0.1", port), "socket": Socket(self.number)})
        self._loop = loop
        self._protocol = protocol
        self._context = context
        self.process = context.get(CURRENT, CLIENTS)
        self._closing = False
        self._reading = True
        self._received: deque[bytes | None] = deque()
        """Data that the protocol does not want yet; None: the end."""
        self._sent: deque[bytes | None] = deque()
        """Data that did not leave this machine yet."""
        self._arrives_s = 0.0
        self._rng = random.Random(loop._rng.getrandbits(32))
        """Its own, because nodes serve their connections in no particular order."""

    # What the product calls.

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._closing:
            self._send(bytes(data))

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            assert self._protocol is not None
            self._loop.call_soon(self._protocol.connection_lost, None, context=self._context)
            self._send(None)

    abort = close

    def serve(self, protocol: asyncio.Protocol) -> None:
        """Begin to use a connection that another process has passed on."""
        self._protocol = protocol
        protocol.connection_made(self)
        self.resume_reading()

    def is_closing(self) -> bool:
        return self._closing

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._loop.call_soon(self._read, context=self._context)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: there is room for everything."""

    def get_write_buffer_size(self) -> int:
        return 0

    # The network.

    def move(self, context: contextvars.Context) -> Transport:
        """Replace this end by one in another process, which gets all that still arrives."""
        moved = self.moved = Transport(self._loop, None, context, 0)
        moved._reading = False
        moved._received, self._received = self._received, deque()
        moved.peer, self.peer.peer = self.peer, moved
        return moved

    def _send(self, data: bytes | None) -> None:
        if self.moved is None:
            self._sent.append(data)
            self.flush()

    def flush(self) -> None:
        """Send what waits for the end of a partition."""
        way = self.process.machine, self.peer.process.machine
        if way in self._loop.network.cut:
            return
        while self._sent:
            soon_s = self._loop.now_s + self._loop.network.latency_s(*way, self._rng)
            self._arrives_s = max(self._arrives_s + 1e-9, soon_s)
            self._loop.call_at(
                self._arrives_s, self.peer.arrive, self._sent.popleft(), context=self.peer._context
            )

    def arrive(self, data: bytes | None) -> None:
        if self.moved is not None:
            self.moved.arrive(data)
            return
        self._received.append(data)
        self._read()

    def _read(self) -> None:
        while self._received and self._reading and not self._closing:
            data = self._received.popleft()
            if data is None:
                self.close()
            else:
                assert self._protocol is not None
                self._protocol.data_received(data)

    def is_over(self) -> bool:
        """Whether nothing will be sent any more."""
        return self._closing and not self._sent

    def fail(self) -> None:
        """Break this end, without a message to the other one."""
        if not self._closing and self._protocol is not None and self.moved is None:
            self._closing = True
            self._sent.clear()
            error = ConnectionResetError(104, "connection reset")
            self._loop.call_soon(self._protocol.connection_lost, error, context=self._context)

    def reset(self) -> None:
        """End the connection of a killed process."""
        self._closing = True
        self._send(None)


class Server:
    """A listening port."""

    def __init__(self, loop: Loop, port: int, factory: Callable[[], asyncio.Protocol]) -> None:
        self._loop = loop
        self.port = port
        self.factory = factory
        self.context = contextvars.copy_context()
        self.process = CURRENT.get()
        self.sockets = [self]

    def getsockname(self) -> tuple[str, int]:
        return "127.0.0.1", self.port

    def close(self) -> None:
        if self._loop.servers.get(self.port) is self:
            del self._loop.servers[self.port]

    async def wait_closed(self) -> None:
        """Return at once."""


class Future(asyncio.Future[Any]):
    """A future whose place in a set does not depend on its address."""

    number = 0

    def __hash__(self) -> int:
        return self.number


class Task(asyncio.Task[Any]):
    """A task whose place in a set does not depend on its address."""

    number = 0

    def __hash__(self) -> int:
        return self.number


class Loop(asyncio.BaseEventLoop):
    """The event loop. Equal seeds and equal programs give equal runs."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self.now_s = 1.0
        self._rng = rng
        self.turns = 0
        self.network = Network(rng)
        self.servers: dict[int, Server] = {}
        self.transports: list[Transport] = []
        self.connections = count(1)
        self._numbers = count(1)
        self._timers: list[tuple[float, int, events.TimerHandle]] = []
        self.set_task_factory(self._make_task)

    def _make_task(self, _: object, work: Coroutine[Any, Any, Any], **how: Any) -> Task:
        task = Task.__new__(Task)
        task.number = next(self._numbers)  # `__init__` already puts it into a set
        task.__init__(work, loop=self, **how)
        return task

    def create_future(self) -> Future:
        future = Future(loop=self)
        future.number = next(self._numbers)
        return future

    def time(self) -> float:
        return self.now_s

    # ------------------------------------------------------------ turns

    def _run_once(self) -> None:
        """Run what is ready, or else go to the time of the next timer."""
        timers, ready = self._timers, self._ready
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
        if not ready:
            assert timers, "nothing will ever happen again"
            self.now_s = max(self.now_s, timers[0][0])
        self.now_s += TURN_S
        self.turns += 1
        while timers and timers[0][0] <= self.now_s:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            process = handle._context.get(CURRENT, CLIENTS)
            if process.is_killed or process.is_paused:
                process.held.append(handle)
            else:
                handle._run()

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> events.TimerHandle:
        """Keep timers as tuples, which are compared faster than handles."""
        handle = events.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._numbers), handle))
        return handle

    def _write_to_self(self) -> None:
        """Do nothing: there is one thread."""

    def _process_events(self, event_list: list[Any]) -> None:
        """Do nothing: there are no sockets."""

    def run_in_executor(
        self, executor: object, func: Callable[..., Any], *args: object
    ) -> asyncio.Future[Any]:
        """Call the function in this thread, a little later."""
        del executor
        done = self.create_future()

        def call() -> None:
            if done.cancelled():
                return
            try:
                done.set_result(func(*args))
            except Exception as error:  # noqa: BLE001 - the caller's
                done.set_exception(error)

        self.call_soon(call)
        return done

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Do nothing: there are no threads."""

    # ------------------------------------------------------------ processes

    def start(self, process: Process, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` in a new process."""
        context = contextvars.copy_context()
        context.run(CURRENT.set, process)
        return self.create_task(work, context=context)

    def kill(self, process: Process) -> None:
        """End a process at once (kill -9). Its machine closes its connections."""
        process.is_killed = True
        for server in list(self.servers.values()):
            if server.process is process:
                server.close()
        for one in self.transports:
            if one.process is process and not one.is_closing():
                one.reset()

    def resume(self, process: Process) -> None:
        """Let a paused process continue."""
        process.is_paused = False
        held, process.held = process.held, []
        self._ready.extend(held)

    # ------------------------------------------------------------ connections

    def heal(self, ways: set[tuple[int, int]]) -> None:
        """End partitions."""
        self.network.cut -= ways
        for one in self.transports:
            one.flush()

    async def create_server(  # type: ignore[override]
        self, factory: Callable[[], asyncio.Protocol], host: str, port: int, **_: object
    ) -> Server:
        del host
        assert port not in self.servers, f"port {port} is in use"
        self.servers[port] = Server(self, port, factory)
        return self.servers[port]

    async def create_connection(  # type: ignore[override]
        self, factory: Callable[[], asyncio.Protocol], host: str, port: int, **options: object
    ) -> tuple[Transport, asyncio.Protocol]:
        del host
        machine, other = CURRENT.get().machine, port % 10  # Each node's ports end with its number.
        await asyncio.sleep(self.network.latency_s(machine, other, self._rng))
        while {(machine, other), (other, machine)} & self.network.cut:  # noqa: ASYNC110
            await asyncio.sleep(0.2)  # as TCP repeats a lost SYN
        server = self.servers.get(port)
        if server is None:
            raise ConnectionRefusedError(111, "connection refused")
        if options.get("ssl"):  # A client that cannot connect tries whether the nodes want TLS.
            raise ConnectionResetError(104, "this node has no TLS")
        context = server.context.copy()
        mine, theirs = factory(), context.run(server.factory)
        near = Transport(self, mine, contextvars.copy_context(), port)
        far = Transport(self, theirs, context, 0)
        near.peer, far.peer = far, near
        self.transports = [one for one in self.transports if not one.is_over()]
        self.transports += [near, far]
        self.call_soon(theirs.connection_made, far, context=context)
        mine.connection_made(near)
        return near, mine

    def pass_on(self, number: int, context: contextvars.Context) -> Transport:
        """Give an inbound connection to another process of the machine."""
        (found,) = [one for one in self.transports if one.number == number]
        moved = found.move(context)
        self.transports.append(moved)
        return moved

    async def connect_accepted_socket(  # type: ignore[override]
        self, factory: Callable[[], asyncio.Protocol], sock: Transport, **_: object
    ) -> tuple[Transport, asyncio.Protocol]:
        protocol = factory()
        sock.serve(protocol)
        return sock, protocol
