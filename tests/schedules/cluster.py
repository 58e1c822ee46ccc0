"""A cluster in memory whose clients wait: each request is applied when the controller says so.

The event loop has no sockets and its own time. When no task can run, all requests wait, and the
loop calls the controller. Time passes only if none waits.
"""

from __future__ import annotations

import asyncio
import random
import selectors
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, cast
from unittest import mock

from tests.unit.client.loopback import Cluster
from tests.unit.objects.faults import FaultyStore

from nokv.client import AsyncClient, ClientConfig
from nokv.client.cluster.core import Core
from nokv.client.cluster.node_routing import Router
from nokv.client.cluster.options import Options
from nokv.errors import NokvError, Unavailable
from nokv.objects.stores.memory import MemoryStore
from nokv.types.commands import InitVolume, RaiseFormat
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import SESSION_TTL_NS_DEFAULT
from nokv.types.locks import LocksWaited, WaitLocks
from nokv.types.reads import GetVolume, VolumeReply
from nokv.types.values import Caller
from nokv.wire.codec import decode_command
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import (
    Outcome,
    Propose,
    Query,
    QueryReply,
    Renew,
    RenewReply,
    RequestBody,
    ResponseBody,
    ResultsReply,
)

INLINE_BYTES = 4096


@dataclass(eq=False)
class Moment:
    """A time. Mounts that change nothing meanwhile do not notice each other's order."""

    commands: int
    """How many the cluster had applied."""
    event: int
    """How many moments there were before."""


class Request:
    """A request that waits to be applied."""

    def __init__(self, client: int, number: int, body: RequestBody) -> None:
        self.client = client
        self.body = body
        self.answer: asyncio.Future[ResponseBody] = asyncio.get_running_loop().create_future()

        if isinstance(body, Query):
            kinds = [type(body.read)]
        elif isinstance(body, Propose):
            kinds = [type(decode_command(data).op) for data in body.commands]
        else:
            kinds = [type(body)]
        names = " ".join(kind.__name__ for kind in kinds)
        self.name = f"{'ABC'[client]} sent {names} ({number})"
        """What people read in a schedule. It is the same if all earlier choices are."""


class Connection:
    """What a client has in place of a connection to the leader."""

    address, leader = "memory", ""
    full = closed = False
    in_flight = load = patience_s = 0

    def __init__(self, cluster: MemoryCluster, client: int) -> None:
        self._cluster, self._client, self._sent = cluster, client, 0

    def attempt_s(self, usual_s: float) -> float:
        return usual_s

    def send(self, body: RequestBody, **_: float) -> asyncio.Future[ResponseBody]:
        self._sent += 1
        if self._client in self._cluster.dead:
            return asyncio.get_running_loop().create_future()
        request = Request(self._client, self._sent, body)
        self._cluster.waiting.append(request)
        if not self._cluster.is_held or isinstance(body, Renew):
            self._cluster.apply(request)
        return request.answer

    async def call(self, body: RequestBody, **_: float) -> ResponseBody:
        return await self.send(body)


class DirectRouter(Router):
    """Knows one node, which always leads."""

    def __init__(self, cluster: MemoryCluster, client: int) -> None:
        super().__init__(["127.0.0.1:1"])
        self.volume, self.format = cluster.volume, STATE_FORMAT
        self._connection = cast("RpcConnection", Connection(cluster, client))

    leader = property(lambda self: self._connection)  # type: ignore[assignment]

    def connect_to_all(self) -> None:
        """Do nothing: there are no sockets."""

    def pick(self, **_: bool) -> RpcConnection:
        return self._connection

    async def find_leader(self, timeout_s: float, of_s: float = 0.0) -> RpcConnection:
        del timeout_s, of_s
        return self._connection


class MemoryCluster:
    """The real state machine, and the requests that wait for it."""

    def __init__(self) -> None:
        self.state = Cluster(FaultyStore(MemoryStore()), INLINE_BYTES)
        self.state.internal(InitVolume(self.state.volume, 7))
        self.state.internal(RaiseFormat(STATE_FORMAT))
        volume = self.state.machine.read(Caller(), GetVolume())[1]
        assert isinstance(volume, VolumeReply)
        self.volume = volume
        self.waiting: list[Request] = []
        self.is_held = False
        """Whether requests wait."""
        self.commands = 0
        """How many were applied."""
        self.begun: dict[int, tuple[int, Moment]] = {}
        """When the step of each program began, with its client."""
        self.clients = 0
        self.dead: set[int] = set()
        """Clients that have died. What they sent may still arrive."""

    def client(self) -> AsyncClient:
        self.clients += 1
        core = Core(
            DirectRouter(self, self.clients - 1),
            ClientConfig(),
            Caller(),
            store=self.state.store,
            rng=random.Random(0),
        )
        return AsyncClient(core, Options(core.config.deadline_s))

    def enabled(self) -> list[Request]:
        """Return the requests that would be answered now."""
        return [one for one in self.waiting if self._is_enabled(one)]

    def _is_enabled(self, request: Request) -> bool:
        body = request.body
        if not isinstance(body, Query):
            return True
        waits = isinstance(body.read, WaitLocks) and self._read(body) == LocksWaited(())
        return not waits and not request.answer.cancelled()

    def _read(self, query: Query) -> Any:
        try:
            return self.state.machine.read(query.caller, query.read)[1]
        except NokvError as error:
            return error

    def apply(self, request: Request, *, lost: bool = False) -> None:
        """Apply a request, and answer it unless the answer gets lost."""
        self.waiting.remove(request)
        for program, (client, moment) in list(self.begun.items()):
            if client == request.client:
                moment.commands = self.commands
                del self.begun[program]
        answer, body = request.answer, request.body
        if request.client in self.dead or answer.cancelled():
            answer = asyncio.get_running_loop().create_future()
        if isinstance(body, Query):
            value = self._read(body)
            if isinstance(value, NokvError):
                answer.set_exception(value)
            else:
                answer.set_result(QueryReply(self.state.machine.version, value))
        elif isinstance(body, Propose):
            self.commands += 1
            results = tuple(Outcome(self.state.apply([data])[0]) for data in body.commands)
            if lost:
                answer.set_exception(Unavailable("the answer was lost"))
            else:
                answer.set_result(ResultsReply(results))
        else:
            assert isinstance(body, Renew)
            version = self.state.machine.version
            answer.set_result(RenewReply(SESSION_TTL_NS_DEFAULT, body.marks.number, version))


class _Selector(selectors.DefaultSelector):
    now_s = 1000.0
    controller: Callable[[], bool]
    """Lets something happen, or returns False."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Ask the controller if no task can run."""
        if timeout != 0 and not self.controller():
            assert timeout is not None, "nothing is left that could happen"
            self.now_s += timeout
        return []


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self, controller: Callable[[], bool]) -> None:
        self.clock = _Selector()
        self.clock.controller = controller
        super().__init__(self.clock)

    def time(self) -> float:
        return self.clock.now_s


def run(main: Coroutine[Any, Any, None], controller: Callable[[], bool]) -> None:
    """Run a coroutine. The controller is called when all its tasks wait."""
    loop = _Loop(controller)
    clocks = {"monotonic": loop.time, "monotonic_ns": lambda: int(loop.time() * 1e9)}
    with (
        mock.patch.multiple(time, **clocks),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        try:
            runner.run(main)
        finally:
            loop.clock.controller = _cancel_tasks


def _cancel_tasks() -> bool:
    """Cancel the remaining tasks again, because their cleanup may wait for a dead mount."""
    for task in asyncio.all_tasks():
        task.cancel()
    return True
