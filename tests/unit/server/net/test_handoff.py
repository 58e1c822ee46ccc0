"""Connections reach the process of their shard, with all that was sent on them."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
import uvloop
from tests.unit.replication.net.networks import End, Stranger, peer_tls

from nokv.admin import certs
from nokv.errors import Unavailable
from nokv.local.ports import free_ports, release_ports
from nokv.server.config import RpcConfig, TlsConfig
from nokv.server.net.handoff import (
    PATIENCE_S,
    HandoffReceiver,
    HandoffSender,
    Outbox,
    Port,
    ServerNames,
)
from nokv.server.net.rpc import Call, RpcServer
from nokv.server.tls import NodeTls, load_tls
from nokv.wire.connection import RpcConnection
from nokv.wire.framing import FrameParser, frame
from nokv.wire.rpc import (
    PROTOCOL,
    Hello,
    HelloReply,
    Ping,
    Pong,
    Propose,
    Request,
    RequestBody,
    ResultsReply,
    request_codec,
    response_codec,
)
from nokv.wire.tls import TlsFiles, client_context, server_name
from nokv_replication.frames import Hello as PeerHello
from nokv_replication.frames import Purpose, encode
from nokv_replication.identity import FORMAT
from nokv_replication.net.tcp import TcpNetwork

CLUSTER = "abcdef"
MANY = 60

uv = pytest.mark.parametrize("uv", [True, False], ids=["uvloop", "asyncio"])
secret = pytest.mark.parametrize("secret", [True, False], ids=["tls", "clear"])


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("certs")
    certs.make_authority(path / "ours", CLUSTER)
    for node in (1, 2):
        certs.make_node(path / "ours", node)
    certs.make_client(path / "ours", "somebody")
    return path


def files(folder: Path, stem: str) -> TlsFiles:
    ours = folder / "ours"
    return TlsFiles(str(ours / "ca.crt"), str(ours / f"{stem}.crt"), str(ours / f"{stem}.key"))


class Shard:
    """A handler that names its shard."""

    def __init__(self, number: int) -> None:
        self.number = number

    def hello(self, _hello: Hello) -> HelloReply:
        return HelloReply(PROTOCOL, CLUSTER, 1, f"shard {self.number}", (), None)

    def handle(self, call: Call, _body: RequestBody) -> None:
        call.answer(ResultsReply(()))

    def end_of_batch(self) -> None:
        pass


class Node:
    """The shards 0 and 1 of a node, with the door between them."""

    def __init__(self, data: Path, tls: NodeTls | None) -> None:
        self.data = data
        (data / "shard-1").mkdir()
        config = RpcConfig(listen="127.0.0.1:0")
        self.first, self.second = (
            RpcServer(config, Shard(number), tls, shard=number) for number in (0, 1)
        )
        self.first.pass_on = HandoffSender(data, CLUSTER, tls=tls is not None).pass_client_on
        self.tasks: list[asyncio.Task[None]] = []
        self.door = HandoffReceiver(data / "shard-1", self.take)
        self.address = ""

    def take(self, port: Port, sock: socket.socket, first: bytes) -> None:
        assert port == Port.RPC
        loop = asyncio.get_running_loop()
        self.tasks.append(loop.create_task(self.second.adopt(sock, first)))

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        host, port = await self.first.start("127.0.0.1", 0)
        self.address = f"{host}:{port}"
        self.door.open()
        try:
            yield
        finally:
            self.door.close()
            await self.first.stop(1)
            await self.second.stop(1)


def run(
    test: Callable[[Node], Awaitable[None]], data: Path, tls: NodeTls | None, *, uv: bool
) -> None:
    async def main() -> None:
        node = Node(data, tls)
        async with asyncio.timeout(60), node.serving():
            await test(node)

    (uvloop.run if uv else asyncio.run)(main())


def node_tls(folder: Path, secret: bool) -> NodeTls | None:
    return load_tls(TlsConfig(**files(folder, "node-1")._asdict()), CLUSTER, 1) if secret else None


@pytest.mark.more
@pytest.mark.long(keep=1)
@uv
@secret
def test_many_clients_reach_their_shards(
    folder: Path, tmp_path: Path, secret: bool, uv: bool
) -> None:
    tls = client_context(files(folder, "client-somebody")) if secret else None

    async def ask(node: Node, shard: int) -> None:
        connection = await RpcConnection.connect(
            node.address, Hello(PROTOCOL), shard=shard, tls=tls, timeout_s=30
        )
        assert connection.leader == f"shard {shard}"
        for _ in range(3):
            assert await connection.call(Propose((bytes(100_000),))) == ResultsReply(())
        await connection.close()

    async def test(node: Node) -> None:
        await asyncio.gather(*(ask(node, number % 2) for number in range(MANY)))
        with pytest.raises(Unavailable, match="does not serve shard 2"):
            await ask(node, 2)

    run(test, tmp_path, node_tls(folder, secret), uv=uv)


class Pieces:
    """A client that sends a few bytes at a time, and does not wait for answers."""

    def __init__(self, address: str, tls: ssl.SSLContext | None) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)))
        self.socket.settimeout(30)
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.stream = tls and tls.wrap_bio(
            self.incoming, self.outgoing, server_hostname=server_name(1)
        )

    async def push(self, data: bytes) -> None:
        for start in range(0, len(data), 50):
            self.socket.sendall(data[start : start + 50])
            await asyncio.sleep(0.001)

    async def shake_hands(self) -> None:
        assert self.stream is not None
        while True:
            try:
                self.stream.do_handshake()
            except ssl.SSLWantReadError:
                await self.push(self.outgoing.read())
                self.incoming.write(await asyncio.to_thread(self.socket.recv, 65_536))
            else:
                return

    async def send(self, data: bytes) -> None:
        if self.stream is not None:
            self.stream.write(data)
            data = self.outgoing.read()
        await self.push(data)

    async def receive(self) -> bytes:
        data = await asyncio.to_thread(self.socket.recv, 65_536)
        if self.stream is None:
            return data
        self.incoming.write(data)
        found = b""
        with contextlib.suppress(ssl.SSLWantReadError):
            while part := self.stream.read(65_536):  # one record at a time
                found += part
        return found


@uv
@secret
def test_nothing_that_was_sent_is_lost(
    folder: Path, tmp_path: Path, secret: bool, uv: bool
) -> None:
    tls = client_context(files(folder, "client-somebody")) if secret else None
    bodies = (Hello(PROTOCOL), Ping(), Propose(()), Ping())
    requests = [request_codec.encode(Request(n, 0, 1, body)) for n, body in enumerate(bodies, 1)]
    data = b"".join(map(frame, requests))

    async def test(node: Node) -> None:
        for cut in (0, 3, len(data) - 3):
            client = Pieces(node.address, tls)
            if secret:
                await client.shake_hands()
            await client.send(data[:cut])
            client.socket.sendall(b"")
            await client.send(data[cut:])
            parser, answers = FrameParser(), list[object]()
            while len(answers) < len(bodies):
                found = parser.feed(await client.receive())
                answers += [response_codec.decode(one).body for one in found]
            assert isinstance(answers[0], HelloReply)
            assert answers[0].leader == "shard 1"
            assert answers[1:] == [Pong(), ResultsReply(()), Pong()]
            client.socket.close()

    run(test, tmp_path, node_tls(folder, secret), uv=uv)


def test_requests_behind_a_hello_go_along(tmp_path: Path) -> None:
    """In one read, and with half a frame at its end."""
    bodies = (Hello(PROTOCOL), Ping(), Ping())
    requests = [request_codec.encode(Request(n, 0, 1, body)) for n, body in enumerate(bodies, 1)]
    data = b"".join(map(frame, requests))

    async def test(node: Node) -> None:
        client = Pieces(node.address, None)
        client.socket.sendall(data[:-3])
        parser, answers = FrameParser(), 0
        while answers < 2:
            answers += len(parser.feed(await client.receive()))
        client.socket.sendall(data[-3:])
        while answers < 3:
            answers += len(parser.feed(await client.receive()))
        client.socket.close()

    run(test, tmp_path, None, uv=True)


def test_connections_wait_for_a_busy_process(tmp_path: Path) -> None:
    """The system queues only a few datagrams. The rest waits, and keeps its own bytes."""
    room = int(Path("/proc/sys/net/unix/max_dgram_qlen").read_text())
    count = min(room + 20, 400)
    found: dict[bytes, bytes] = {}

    def take(port: Port, sock: socket.socket, first: bytes) -> None:
        assert port == Port.PEER
        found[first] = sock.recv(100)
        sock.close()

    async def main() -> None:
        pass_on = Outbox().pass_on
        assert not pass_on(tmp_path, Port.PEER, 0, b""), "no process has begun yet"
        door = HandoffReceiver(tmp_path, take)
        door.open()
        pairs = [socket.socketpair() for _ in range(count)]
        for number, (ours, theirs) in enumerate(pairs):
            ours.sendall(b"%d" % number)
            assert pass_on(tmp_path, Port.PEER, theirs.fileno(), b"first %d" % number)
            theirs.close()
        async with asyncio.timeout(PATIENCE_S):
            while len(found) < count:  # noqa: ASYNC110 - it tells nobody
                await asyncio.sleep(0.01)
        door.close()
        for ours, _ in pairs:
            ours.close()
        assert not pass_on(tmp_path, Port.PEER, 0, b""), "the process has ended"

    asyncio.run(main())
    assert found == {b"first %d" % number: b"%d" % number for number in range(count)}


def test_server_names() -> None:
    names = ServerNames()

    def hello(name: str | None) -> bytes:
        outgoing = ssl.MemoryBIO()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        client = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name)
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        return outgoing.read()

    for name, shard in (
        (None, 0), ("shard-0", 0), ("shard-1", 1), ("shard-255", 255),
        ("shard-1000", 0), ("my-shard-1", 0), ("shard-1.example.org", 0), ("127.0.0.1", 0),
    ):  # fmt: skip
        data = hello(name)
        assert [names.shard(data[:cut]) for cut in (1, 100, len(data) - 1)] == [None] * 3
        assert names.shard(data) == shard
    assert names.shard(b"GET / HTTP/1.1\r\n\r\n") == 0


# ---------------------------------------------------------------- peers


class Member(End):
    """A member of shard 1's group."""

    def hello(self, epoch: int, purpose: Purpose = Purpose.RAFT) -> bytes:
        return encode(PeerHello(FORMAT, f"{CLUSTER}.1", self.node, 7, b"", epoch, purpose))


@uv
@secret
def test_peers_reach_their_shard(folder: Path, tmp_path: Path, secret: bool, uv: bool) -> None:
    """Node 49 would turn a search for the digits behind the cluster's name into shard 11."""
    here, there = 1, 2 if secret else 49
    ports = free_ports(2, random.Random())
    addresses = {here: f"127.0.0.1:{ports[0]}", there: f"127.0.0.1:{ports[1]}"}

    def network(node: int, listen: str, shard: int) -> TcpNetwork:
        tls = peer_tls(folder, f"node-{node}", shard=shard) if secret else None
        return TcpNetwork(node, listen, addresses if shard else {}, random.Random(node), tls)

    async def main() -> None:
        (tmp_path / "shard-1").mkdir()
        first, second = network(here, addresses[here], 0), network(here, "", 1)
        first.pass_on = HandoffSender(tmp_path, CLUSTER, tls=secret).pass_peer_on
        tasks = []

        def take(port: Port, sock: socket.socket, data: bytes) -> None:
            assert port == Port.PEER
            tasks.append(asyncio.get_running_loop().create_task(second.adopt(sock, data)))

        door = HandoffReceiver(tmp_path / "shard-1", take)
        ends = {0: End(here), 1: Member(here), 2: Member(there)}
        await first.start(ends[0])
        other = network(there, addresses[there], 1)
        try:
            async with asyncio.timeout(30):
                await other.start(ends[2])  # before the shard's process runs
                with Stranger(addresses[here], network(there, "", 0).tls) as stranger:
                    if secret:
                        await stranger.shake_hands()
                    stranger.send(End(there).hello(1))
                    await ends[0].until("connected", there)
                door.open()
                await second.start(ends[1])
                await ends[1].until("connected", there)
                await ends[2].until("connected", here)
                other.send(here, b"frame")
                await ends[1].until("frame", there, b"frame")
            assert ends[0].said.count(("connected", there)) == 1
            assert first.rejected == second.rejected == other.rejected == 0
        finally:
            door.close()
            for one in (other, second, first):
                await one.close()

    try:
        (uvloop.run if uv else asyncio.run)(main())
    finally:
        release_ports(ports)


def test_connections_stop_waiting_for_a_process_that_does_not_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nokv.server.net.handoff.START_S", 0)
    monkeypatch.setattr("nokv.server.net.handoff.PATIENCE_S", 0)

    async def main() -> None:
        outbox, (near, far) = Outbox(), socket.socketpair()

        def is_taken(sock: socket.socket) -> bool:
            return outbox.pass_on(tmp_path, Port.RPC, sock.fileno(), b"", lambda: None)

        with near:
            assert is_taken(near)
        with far, contextlib.closing(HandoffReceiver(tmp_path, lambda *_: None)) as door:
            assert not await asyncio.to_thread(far.recv, 1)
            assert not is_taken(far)
            door.open()
            assert is_taken(far)

    asyncio.run(main())
