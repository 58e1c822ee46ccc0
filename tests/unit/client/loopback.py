"""A cluster for client tests: the real state machine behind the real RPC port, on loopback.

Replication is left out: all nodes serve one `StateMachine`, and the test says who leads. What a
network and a failing cluster do to a client is done here by name: drop an answer, refuse, delay,
cut the connection after the command was applied.
"""

from __future__ import annotations

import asyncio
import enum
import queue
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

from tests.unit.objects.faults import FaultyStore

from nokv.client import AsyncClient, ClientConfig, connect
from nokv.client.connect import Connecting
from nokv.errors import NokvError, NotLeader, NotReady, SessionExpired, UnknownSession
from nokv.objects.stores.local import LocalStore
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.volume_marker import claim_volume
from nokv.server.config import RpcConfig
from nokv.server.net.rpc import Call, RpcServer
from nokv.server.net.token_auth import Tokens
from nokv.server.shard.access import allowed
from nokv.server.shard.delegation_recalls import Recalls
from nokv.server.shard.name_leases import NameLeases
from nokv.server.shard.proposals import Proposals
from nokv.server.shard.watches.streams import Watches
from nokv.state.machine import StateMachine
from nokv.state.store.memory import MemoryKV
from nokv.state.store.records import Position
from nokv.types.commands import (
    Command,
    ExpireSession,
    InitVolume,
    Op,
    RaiseFormat,
    Reap,
    SessionMarks,
)
from nokv.types.delegations import EndRecalls
from nokv.types.formats import STATE_FORMAT
from nokv.types.mount_caches import SetMountCaches
from nokv.types.reads import GetSession, GetVolume, Lookup, SessionReply, VolumeReply
from nokv.types.results import Result
from nokv.types.streams import Switch
from nokv.types.tokens import GetTokens, TokensReply
from nokv.types.values import Caller, Marks, Volume
from nokv.wire.codec import checked, decode_command, encode_command, result_codec
from nokv.wire.rpc import (
    PROTOCOL,
    GetStream,
    Hello,
    HelloReply,
    Member,
    MemberChanged,
    NodeAddress,
    OpenWatch,
    PollRecalls,
    Propose,
    Query,
    QueryReply,
    Renew,
    RenewReply,
    RequestBody,
    ResponseBody,
    Status,
    StatusReply,
    StreamStatus,
    TransferLeadership,
)
from nokv_replication import Committed, Outcome

VOLUME = "0123456789abcdef0123456789abcdef"
CLUSTER = "test-cluster"
ROOT = Caller()
ENDS_S = 20.0
"""Clients have closed by then: their connections, and the requests on them, have ended here too."""
TICK_S = 0.1


class Fault(enum.Enum):
    """What happens to one Propose."""

    DROP_BEFORE = "the request is lost: nothing is applied, nothing answered"
    DROP_AFTER = "applied, and the answer is lost"
    CUT_AFTER = "applied, and the connection ends before the answer"
    REFUSE = "answered NotReady without being applied"
    HOLD = "applied at once; answered when `release` is called"


class Answering:
    """A Propose whose answer meets a fault."""

    def __init__(self, cluster: Cluster, call: Call, fault: Fault | None) -> None:
        self._cluster, self._call, self._fault = cluster, call, fault
        self.connection = call.connection

    @property
    def open(self) -> bool:
        return self._call.open

    def answer(self, body: ResponseBody) -> None:
        self._cluster.arrived.set()
        if self._fault is Fault.CUT_AFTER:
            self._call.connection.end()
        elif self._fault is Fault.HOLD:
            self._cluster._held.append((self._call, body))
        elif self._fault is not Fault.DROP_AFTER:
            self._call.answer(body)


class Node:
    """One address of the cluster; the `Handler` of its own RPC port."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.cluster = cluster
        self.number = number
        self.address = ""
        self.silent = False
        """Answers nothing any more, like a stopped process; connections stay."""
        self.reads: list[Query] = []
        self.tokens = Tokens(cluster.read_tokens, time.monotonic)
        self.server = RpcServer(RpcConfig(listen="127.0.0.1:0"), self, tokens=self.tokens)
        self.watches = Watches(cluster.machine, lambda: True, limits_of=self.tokens.limits_of)

    async def start(self) -> None:
        host, port = await self.server.start("127.0.0.1", 0)
        self.address = f"{host}:{port}"

    async def stop(self, wait_s: float = 0.0) -> None:
        """Stop; wait so long for open requests to be answered, or their connections to end."""
        await self.server.stop(wait_s)

    def cut(self) -> None:
        """End all connections."""
        for connection in list(self.server.connections):
            connection.end()

    # Handler

    def hello(self, hello: Hello) -> HelloReply:
        del hello
        cluster = self.cluster
        nodes = tuple(NodeAddress(node.number, node.address) for node in cluster.nodes)
        leader, state_format = cluster.leader_address(), cluster.machine.format
        return HelloReply(
            PROTOCOL, CLUSTER, self.number, leader, nodes, cluster.volume_reply, state_format
        )

    def end_of_batch(self) -> None:
        """Nothing is collected."""

    def handle(self, call: Call, body: RequestBody) -> None:
        cluster = self.cluster
        if self.silent:
            return
        body = allowed(body, call.role, call.connection.caller)
        if isinstance(body, Query):
            self.reads.append(body)
            cluster.reads += 1
            if cluster.on_read is not None:
                cluster.on_read(self, body)
            cluster.serve(call, body)
        elif isinstance(body, OpenWatch):
            self.watches.check(body)
            self.watches.open(call, body)
        elif isinstance(body, Status):
            call.answer(cluster.status(self))
        elif cluster.leader is not self:
            call.fail(NotLeader("this node does not lead"), cluster.leader_address())
        elif isinstance(body, GetStream):
            call.answer(StreamStatus(Switch(), True, 0, 0, 0, 0, "", (), 0, 0))
        elif isinstance(body, Renew):
            cluster.renew(call, body.marks)
        elif isinstance(body, Propose):
            cluster.propose(call, body)
        elif isinstance(body, PollRecalls):
            cluster.poll(call, body)
        elif isinstance(body, TransferLeadership) and cluster.on_transfer is not None:
            call.answer(MemberChanged(cluster.on_transfer(body.node)))
        else:
            raise NotReady("not spoken here")


class Cluster:
    """Nodes, one state, and the faults that the next proposals meet."""

    def __init__(self, store: FaultyStore, inline_max: int) -> None:
        self.machine = StateMachine(MemoryKV())
        self.store = store
        self.nodes: list[Node] = []
        self.leader: Node | None = None
        self.volume = Volume(VOLUME, "memory", inline_max=inline_max)
        self.volume_reply: VolumeReply | None = None
        self.faults: list[Fault] = []
        """One per Propose, from the next one on."""
        self.refuse: Callable[[Command], NokvError | None] = lambda _: None
        """Refuses single commands without applying them."""
        self.on_read: Callable[[Node, Query], None] | None = None
        self.on_transfer: Callable[[int], int] | None = None
        """Takes whom leadership is for; returns who leads then."""
        self.voters: tuple[int, ...] | None = None
        """Who votes, as a status has it; None: it has no members."""
        self.commands: list[Command] = []
        """All that arrived at the leader, repetitions too."""
        self.results: list[Result] = []
        """All that was applied."""
        self.renewals: list[Marks] = []
        self.renewed = asyncio.Event()
        """Set whenever a renewal arrived."""
        self.lose_renewals = False
        self.reads = 0
        self.token_reads = 0
        self.arrived = asyncio.Event()
        """Set whenever a Propose was applied."""
        self.cluster_ns = 1
        self.recalls = Recalls(self.machine, self._end_recalls, time.monotonic)
        self.name_leases = NameLeases(self.machine, time.monotonic)
        self.proposals = Proposals(
            self.machine,
            self.recalls,
            self._commit,
            time.monotonic,
            self.leader_address,
            lambda command, call: self.name_leases.prepare_answer(command, call.connection),
        )
        self._ticks: asyncio.TimerHandle | None = None
        self._is_ending_recalls = False
        self._index = 0
        self._held: list[tuple[Call, ResponseBody]] = []

    async def start(self, count: int, state_format: int = STATE_FORMAT) -> None:
        await claim_volume(self.store.inner, VOLUME)
        self.internal(InitVolume(self.volume, 7))
        self.internal(RaiseFormat(state_format))
        if state_format >= SetMountCaches.SINCE:
            self.internal(SetMountCaches(is_on=True))
        _, volume = self.machine.read(ROOT, GetVolume())
        assert isinstance(volume, VolumeReply)
        self.volume_reply = volume
        self.nodes = [Node(self, number) for number in range(1, count + 1)]
        for node in self.nodes:
            await node.start()
        self.leader = self.nodes[0]
        self.recalls.start_leading()

    async def stop(self) -> None:
        for node in self.nodes:
            node.silent = False
            await node.stop(ENDS_S)
        if self._ticks is not None:
            self._ticks.cancel()

    @property
    def addresses(self) -> str:
        return ",".join(node.address for node in self.nodes)

    def leader_address(self) -> str:
        return self.leader.address if self.leader is not None else ""

    # ------------------------------------------------------------ state

    def apply(self, payloads: list[bytes]) -> list[bytes]:
        self._index += 1
        self.cluster_ns += 1_000_000
        results = list(
            self.machine.apply(
                Position(self._index, 1, b""),
                max(time.time_ns(), self.machine.counters.wall_ns),
                self.cluster_ns,
                payloads,
            )
        )
        self.results += [result_codec.decode(result) for result in results]
        for node in self.nodes:
            node.watches.applied()
        return results

    def internal(self, op: Op) -> Result:
        """Apply a command of the cluster's own."""
        (result,) = self.apply([encode_command(Command(1, 0, 0, 0, ROOT, op))])
        self.recalls.applied()
        return checked(result_codec.decode(result))

    def expire(self, session: int) -> None:
        self.internal(ExpireSession(session))

    def reap(self) -> None:
        while self.machine.pending_work():
            self.internal(Reap(1000))

    def session(self, session: int) -> SessionReply:
        _, value = self.machine.read(ROOT, GetSession(session))
        assert isinstance(value, SessionReply)
        return value

    async def read_tokens(self, ids: tuple[int, ...]) -> TokensReply:
        self.token_reads += 1
        if self.leader is None:
            raise NotReady("no leader")
        _, value = self.machine.read(ROOT, GetTokens(ids))
        assert isinstance(value, TokensReply)
        return value

    # ------------------------------------------------------------ requests

    def serve(self, call: Call, body: Query) -> None:
        try:
            version, value = self.machine.read(body.caller, body.read)
            if type(body.read) is Lookup and body.read.lease:
                value = self.name_leases.looked_up(body.read, value, call.connection)
            call.answer(QueryReply(version, value))
        except NokvError as error:
            self.proposals.locks.fail_read(call, error, lambda: self.serve(call, body))
            if error.cached_locks and self._ticks is None:
                self._tick()

    def propose(self, call: Call, body: Propose) -> None:
        fault = self.faults.pop(0) if self.faults else None
        self.commands += map(decode_command, body.commands)
        if fault is Fault.DROP_BEFORE:
            self.arrived.set()
            return
        if fault is Fault.REFUSE:
            call.fail(NotReady("refused by the test"))
            return
        answering, caller = Answering(self, call, fault), call.connection.caller
        self.proposals.submit(answering, body.commands, self._check, caller)
        if self.proposals.stalled and self._ticks is None:
            self._tick()

    def _check(self, command: Command) -> None:
        if (error := self.refuse(command)) is not None:
            raise error

    def _commit(self, payload: bytes, done: Callable[[Outcome], None]) -> None:
        (result,) = self.apply([payload])
        done(Committed(self._index, result))
        self.machine.take_effects()
        self.recalls.applied()

    def release(self) -> None:
        """Answer what was held."""
        held, self._held = self._held, []
        for call, reply in held:
            call.answer(reply)

    def renew(self, call: Call, marks: Marks) -> None:
        self.renewals.append(marks)
        self.renewed.set()
        if self.lose_renewals:
            return
        marks = self.machine.allowed_progress(call.connection.caller or ROOT, marks)
        session = self.machine.marks_of(marks.session)
        if session is None:
            call.fail(UnknownSession("no such session"))
            return
        known = self.session(marks.session)
        if not known.alive:
            call.fail(SessionExpired("the session has ended"))
            return
        call.answer(RenewReply(known.ttl_ns, session.number, self.machine.version))
        self.internal(SessionMarks((marks,)))

    def poll(self, call: Call, body: PollRecalls) -> None:
        self.name_leases.polled(body, call.connection, call.connection.caller)
        self.recalls.poll(call, body, call.connection.caller)
        if self._ticks is None:
            self._tick()

    def _tick(self) -> None:
        self._ticks = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        self.recalls.tick()
        self.proposals.tick()

    def _end_recalls(self, op: EndRecalls, then: Callable[[], None]) -> None:
        def end() -> None:
            self._is_ending_recalls = False
            self.internal(op)
            then()

        if not self._is_ending_recalls:
            self._is_ending_recalls = True
            asyncio.get_running_loop().call_soon(end)

    def status(self, node: Node) -> StatusReply:
        leader = self.leader
        return StatusReply(
            node=node.number,
            cluster=CLUSTER,
            role="leader" if leader is node else "follower",
            term=1,
            leader=leader.number if leader is not None else 0,
            leader_address=self.leader_address(),
            commit_index=self._index,
            applied_index=self._index,
            version=self.machine.version,
            log_bytes=0,
            free_bytes=1 << 40,
            wall_ns=0,
            cluster_ns=self.cluster_ns,
            peers=(),
            counters={},
            format=self.machine.format,
            build="test",
            fingerprint=b"",
            members=tuple(
                Member(one.number, 1, one.number in self.voters, "", one.address)
                for one in self.nodes
                if self.voters is not None
            ),
        )

    # ------------------------------------------------------------ clients

    def connect(self, **how: Any) -> Connecting:
        """Return a client to be entered, with bounds that suit a test."""
        how.setdefault("config", ClientConfig(deadline_s=20.0))
        how.setdefault("caller", ROOT)
        how.setdefault("store", self.store)
        return connect(self.addresses, **how)

    def operator(self, **how: Any) -> Connecting:
        """Return a client with the admin secret, for `fs.tokens`. Any text counts here."""
        return self.connect(token="of-the-cluster", **how)


@asynccontextmanager
async def cluster(
    count: int = 3, inline_max: int = 4096, state_format: int = STATE_FORMAT
) -> AsyncIterator[Cluster]:
    """Run a cluster of `count` addresses for the length of a block."""
    running = Cluster(FaultyStore(MemoryStore()), inline_max)
    await running.start(count, state_format)
    try:
        yield running
    finally:
        await running.stop()


@asynccontextmanager
async def client(
    count: int = 3, inline_max: int = 4096, **how: Any
) -> AsyncIterator[tuple[Cluster, AsyncClient]]:
    """Run a cluster and one client of it."""
    async with cluster(count, inline_max) as running, running.connect(**how) as fs:
        yield running, fs


@contextmanager
def serving(
    bucket: Path, state_format: int = STATE_FORMAT
) -> Iterator[tuple[Cluster, Callable[[Callable[[], object]], object]]]:
    """Run a cluster in a thread. Yield it, and what calls a function in that thread."""
    started: queue.Queue[tuple[Cluster, asyncio.AbstractEventLoop, asyncio.Event]] = queue.Queue()

    async def run() -> None:
        cluster = Cluster(FaultyStore(LocalStore(str(bucket))), 4096)
        cluster.volume = Volume(VOLUME, "local", bucket=str(bucket))
        await cluster.start(1, state_format)
        end = asyncio.Event()
        started.put((cluster, asyncio.get_running_loop(), end))
        await end.wait()
        await cluster.stop()

    thread = threading.Thread(target=asyncio.run, args=(run(),))
    thread.start()
    cluster, loop, end = started.get(timeout=60)
    try:
        yield cluster, loop.call_soon_threadsafe
    finally:
        loop.call_soon_threadsafe(end.set)
        thread.join()


@contextmanager
def served(bucket: Path) -> Iterator[str]:
    """Run a cluster in a thread, for clients in other processes, and yield its address."""
    with serving(bucket) as (cluster, _):
        yield cluster.addresses


def local_files(root: Path) -> dict[bytes, bytes]:
    """Return the regular files below a directory by their relative names."""
    return {
        bytes(path.relative_to(root)): path.read_bytes()
        for path in root.rglob("*")
        if path.is_file() and not path.is_symlink()
    }
