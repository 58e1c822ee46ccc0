"""Which node is asked: discovery, leaders that change, nodes that die or fall silent."""

from __future__ import annotations

import asyncio
import random
from functools import partial

import pytest
from msgspec.structs import replace
from tests import waiting
from tests.unit.client.loopback import CLUSTER, Cluster, Node, client, cluster

from nokv.client import AsyncClient, ClientConfig, connect
from nokv.client.cluster import backoff, connections, node_routing, nodes
from nokv.client.cluster.backoff import backoff_s
from nokv.client.cluster.connections import Connections
from nokv.client.cluster.node_routing import Router, parse_cluster
from nokv.client.cluster.nodes import Nodes
from nokv.errors import (
    ConfigError,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    NotReady,
    Overloaded,
    Unavailable,
    WrongCluster,
)
from nokv.types.reads import GetVolume, VolumeReply
from nokv.types.values import Caller
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import PROTOCOL, Consistency, Hello, Propose, Query, Status

SHORT = ClientConfig(deadline_s=0.5)

_until = partial(waiting.async_until, within_s=30, pause_s=0.005)


def test_parse_cluster() -> None:
    assert parse_cluster("a:1, b:2,,a:1") == ("a:1", "b:2")
    for text in ("", " , ", "a", "a:x", "a:1,b"):
        with pytest.raises(ConfigError) as caught:
            parse_cluster(text)
        assert caught.value.hint


def test_the_environment_names_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOKV_CLUSTER", raising=False)
    with pytest.raises(ConfigError, match="no cluster"):
        connect()

    async def main() -> None:
        async with cluster() as running:
            monkeypatch.setenv("NOKV_CLUSTER", running.addresses)
            async with connect(store=running.store) as fs:
                await fs.mkdir("/a")

    asyncio.run(main())


def test_backoff_is_bounded_and_starts_at_once() -> None:
    rng = random.Random(1)
    assert backoff_s(0, rng) == 0
    assert all(backoff_s(attempt, rng) <= backoff.BACKOFF_MAX_S for attempt in range(1, 100))


def test_one_known_node_leads_to_all() -> None:
    async def main() -> None:
        async with cluster() as running:
            running.leader = running.nodes[2]
            async with connect(running.nodes[0].address, store=running.store) as fs:
                await fs.mkdir("/a")
                assert {node.number for node in fs._core.router.nodes} == {1, 2, 3}

    asyncio.run(main())


def test_the_hint_of_a_refusal_is_followed() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            for number in (1, 2, 0):
                running.leader = running.nodes[number]
                await fs.mkdir(f"/{number}")
            assert len(await fs.listdir("/")) == 4

    asyncio.run(main())


def test_a_leader_that_dies_is_replaced() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            dead = running.leader
            assert dead is not None
            running.leader = None
            await dead.stop()
            making = asyncio.ensure_future(fs.mkdir("/b"))
            await asyncio.sleep(0)
            running.leader = running.nodes[1]
            await making
            assert await fs.exists("/b")

    asyncio.run(main())


def test_a_shard_that_has_moved_is_found_on_nodes_that_only_shard_0_knows() -> None:
    async def main() -> None:
        async with cluster() as running:
            first = Router([running.nodes[0].address])
            await first.start(5)
            moved = first.beside(0)
            moved._nodes = Nodes(["127.0.0.1:1"])
            try:
                reply = await moved.query(Query(Caller(), GetVolume()), 5)
                assert isinstance(reply.value, VolumeReply)
                moved._nodes = Nodes(["127.0.0.1:1"])
                moved.doubt_leader()
                assert await moved.find_leader(5)
            finally:
                await moved.close()
                await first.close()

    asyncio.run(main())


def test_nodes_that_name_a_dead_leader_are_asked_with_pauses() -> None:
    class Named(Router):
        asked = 0

        async def _ask_for_leader(self) -> node_routing.Node:
            self.asked += 1
            await asyncio.sleep(0)
            return self.nodes[0]

        async def connection(self, node: node_routing.Node) -> RpcConnection:
            raise Unavailable(f"{node.address} is dead")

    async def main() -> None:
        router = Named(("127.0.0.1:1",), rng=random.Random(1))
        with pytest.raises(Unavailable):
            await router.find_leader(0.5)
        assert router.asked < 50
        await router.close()

    asyncio.run(main())


def test_a_leader_that_falls_silent_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    # The RPC port answers pings even of a silent handler, so here the attempt's limit counts.
    from nokv.client.cluster import command_stream

    monkeypatch.setattr(command_stream, "ATTEMPT_S", 0.2)

    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            assert running.leader is not None
            running.leader.silent = True
            running.leader = running.nodes[1]
            await fs.mkdir("/b")

    asyncio.run(main())


def test_a_process_that_stops_answering_costs_a_ping(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nokv.wire.connection.QUIET_MIN_S", 0.05)
    monkeypatch.setattr(node_routing, "PING_TIMEOUT_S", 0.1)

    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            assert running.leader is not None
            for connection in running.leader.server.connections:
                assert connection._transport is not None
                connection._transport.pause_reading()  # as a stopped process: nothing is read
            running.leader = running.nodes[1]
            await asyncio.gather(*(fs.stat("/a") for _ in range(30)), fs.mkdir("/b"))

    asyncio.run(main())


def test_reads_spread_over_nodes_under_load_and_go_to_the_leader_without() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            await _connected(fs, 3)
            for node in running.nodes:
                node.reads.clear()
            for _ in range(10):
                await fs.stat("/a")
            assert [len(node.reads) for node in running.nodes] == [10, 0, 0]
            await asyncio.gather(*(fs.stat("/a") for _ in range(90)))
            assert all(len(node.reads) >= 20 for node in running.nodes)

    asyncio.run(main())


def test_reads_can_be_pinned_to_a_node() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            for node in running.nodes:
                node.reads.clear()
            await fs.reading_from(2).stat("/a")
            await fs.reading_from(running.nodes[2].address).listdir("/")
            assert [len(node.reads) for node in running.nodes] == [0, 1, 1]
            with pytest.raises(InvalidArgument, match="no node 9"):
                fs.reading_from(9)

    asyncio.run(main())


def test_reads_are_linearizable_unless_staleness_is_asked_for_by_name() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.stat("/")
            await fs.stale(1.5).stat("/")
            first, second = [query for node in running.nodes for query in node.reads]
            if first.consistency == Consistency.BOUNDED:
                first, second = second, first
            assert first.consistency == Consistency.LINEARIZABLE
            assert second.consistency == Consistency.BOUNDED
            assert second.max_stale_ms == 1500
            with pytest.raises(InvalidArgument):
                fs.stale(0)

    asyncio.run(main())


def test_a_node_that_is_not_ready_is_not_asked_again_while_others_are() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            await _connected(fs, 3)

            def refuse(node: Node, query: Query) -> None:
                del query
                if node.number != 3:
                    raise NotReady("behind")

            running.on_read = refuse
            for _ in range(5):
                await fs.stat("/a")
            assert len(running.nodes[2].reads) >= 5

    asyncio.run(main())


def test_errors_of_the_read_itself_are_not_retried() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            with pytest.raises(NotFound):
                await fs.stat("/missing")
            assert running.reads == 1

    asyncio.run(main())


def test_no_node_at_all() -> None:
    async def main() -> None:
        async with cluster() as running:
            addresses = running.addresses
        with pytest.raises(Unavailable) as caught:
            await connect(addresses, config=SHORT)
        assert str(caught.value).count(caught.value.hint) == 1

    asyncio.run(main())


def test_why_a_node_was_not_reached_is_told_though_the_last_attempt_had_no_answer() -> None:
    async def main() -> None:
        attempts = 0

        async def turn_away(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            """End the first connection, as a node that wants TLS does, and answer no other."""
            nonlocal attempts
            attempts += 1
            if attempts > 1:
                await reader.read()  # until the client goes
            writer.close()

        async with await asyncio.start_server(turn_away, "127.0.0.1", 0) as server:
            host, port = server.sockets[0].getsockname()
            while attempts < 2:  # A slow machine may not try a second time before the deadline.
                attempts = 0
                with pytest.raises(Unavailable) as caught:
                    await connect(f"{host}:{port}", config=ClientConfig(deadline_s=1.0))
            assert "does it want TLS" in str(caught.value)
            assert "name your certificate" in caught.value.hint

    asyncio.run(main())


def test_all_nodes_gone_is_told_at_the_deadline() -> None:
    async def main() -> None:
        async with client(config=SHORT) as (running, fs):
            await fs.stat("/")
            for node in running.nodes:
                await node.stop()
            with pytest.raises((Unavailable, DeadlineExceeded)):
                await fs.stat("/")
            with pytest.raises((Unavailable, DeadlineExceeded)):
                await fs.mkdir("/a")

    asyncio.run(main())


def test_a_node_of_another_cluster_is_refused() -> None:
    async def main() -> None:
        async with cluster() as running:
            async with connect(running.addresses, cluster_id=CLUSTER, store=running.store) as fs:
                await fs.stat("/")
            with pytest.raises(WrongCluster):
                await connect(running.addresses, cluster_id="another", config=SHORT)

    asyncio.run(main())


def test_a_volume_that_is_made_later_is_waited_for() -> None:
    async def main() -> None:
        async with cluster() as running:
            volume, running.volume_reply = running.volume_reply, None
            with_volume = asyncio.ensure_future(_connect(running))
            await asyncio.sleep(0)
            running.volume_reply = volume
            fs = await with_volume
            assert fs.volume == volume
            await fs.close()

    asyncio.run(main())


async def _connect(running: Cluster) -> AsyncClient:
    return await connect(running.addresses, store=running.store)


async def _connected(fs: object, count: int) -> None:
    """Wait until the client has connections to so many nodes."""
    router = fs._core.router  # type: ignore[attr-defined]
    for node in router.nodes[:count]:
        await router.connection(node)


def test_a_full_node_is_asked_until_the_deadline() -> None:
    async def main() -> None:
        async with cluster(1) as running, running.connect() as fs:
            server = running.nodes[0].server
            server.admission.connections_max = 1
            with pytest.raises(Overloaded, match="limit of 1 connections"):
                await running.connect(config=ClientConfig(deadline_s=1))
            refusals, waiting = (
                server.admission.overloaded_total,
                asyncio.create_task(_connect(running)),
            )
            await _until(lambda: server.admission.overloaded_total > refusals)
            await fs.close()
            await (await waiting).close()

    asyncio.run(main())


def test_close_ends_the_connection_to_a_node_that_is_no_member() -> None:
    """A leader's list can drop a node while the client connects to it."""

    async def main() -> None:
        async with client() as (running, fs):
            dropped = nodes.Node(running.addresses.split(",")[0])
            connection = await fs.core.router.connection(dropped)
        assert connection.closed

    asyncio.run(main())


def test_readers_of_a_snapshot_use_one_random_node_each(monkeypatch) -> None:
    monkeypatch.setattr(connections, "HEAD_START_S", 60)

    async def main() -> None:
        async with client() as (running, fs):
            await fs.snapshots.create("/", "s")
            used = set()
            for seed in range(8):
                async with running.connect(rng=random.Random(seed)) as reader:
                    view = reader.at("s")
                    for _ in range(node_routing.FOLLOWER_READS + 1):
                        await view.stat("/")
                    (node,) = [one for one in reader.core.router.nodes if one.live or one.opening]
                    used.add(node.number)
            assert used == {1, 2, 3}

    asyncio.run(main())


def test_an_idle_client_follows_when_all_its_nodes_are_replaced() -> None:
    async def main() -> None:
        async with cluster(1) as running, running.connect() as fs:
            for number in (2, 3):
                (old,), new = running.nodes, Node(running, number)
                await new.start()
                running.nodes.append(new)
                old.server.announce(old.hello(Hello(PROTOCOL)))
                running.nodes, running.leader = [new], new
                await old.stop()
                await _until(lambda new=new: any(one.greeted for one in new.server.connections))
            await fs.mkdir("/a")

    asyncio.run(main())


def test_a_slow_leader_keeps_its_connection_while_reads_go_elsewhere(monkeypatch) -> None:
    monkeypatch.setattr(node_routing, "PING_TIMEOUT_S", 0.05)
    monkeypatch.setattr(node_routing, "PINGS_MAX", 10_000)
    monkeypatch.setattr(node_routing, "READ_ATTEMPT_S", 3600)

    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            before, (far,) = fs.core.router.leader, running.leader.server.connections
            far._transport.pause_reading()
            await fs.stat("/a")
            far._transport.resume_reading()
            await fs.mkdir("/b")
            assert fs.core.router.leader is before

    asyncio.run(main())


def test_refused_reads_ask_again_one_at_a_time() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            refused = []

            def refuse(_node: Node, query: Query) -> None:
                refused.append(query)
                raise Overloaded("busy")

            running.on_read = refuse
            reads = asyncio.gather(*(fs.stat("/") for _ in range(100)))
            await _until(lambda: fs.core.router.throttle.gap_s > 0.1)
            running.on_read = None
            await reads
            assert len(refused) < 150
            assert not fs.core.router.throttle.gap_s

    asyncio.run(main())


def test_a_reader_of_a_snapshot_leaves_a_node_that_cannot_answer() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.snapshots.create("/", "s")
            view, refused = fs.at("s"), list[Node]()
            await view.stat("/")

            def refuse(node: Node, _query: Query) -> None:
                if not refused or node in refused:
                    refused.append(node)
                    raise NotReady("cut off")

            running.on_read = refuse
            for _ in range(5):
                await view.stat("/")
            assert len(refused) == 1

    asyncio.run(main())


def test_a_client_starts_although_two_of_five_nodes_hang(monkeypatch) -> None:
    monkeypatch.setattr(connections, "HEAD_START_S", 0.01)
    real, hanging = Connections._connect, []

    async def hang_twice(own: Connections, node: nodes.Node, shard: int) -> RpcConnection:
        if len(hanging) < 2:
            hanging.append(node)
            await asyncio.Event().wait()
        return await real(own, node, shard)

    async def main() -> None:
        async with cluster(5) as running, running.connect(config=ClientConfig(deadline_s=10)) as fs:
            assert await fs.exists("/")

    monkeypatch.setattr(Connections, "_connect", hang_twice)
    asyncio.run(main())


def test_a_search_for_the_leader_waits_for_its_slow_answer(monkeypatch) -> None:
    monkeypatch.setattr(node_routing, "PROBE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(node_routing, "READ_ATTEMPT_S", 3600)

    async def main() -> None:
        async with cluster(1) as running, running.connect() as fs:
            router, node, asked = fs.core.router, running.nodes[0], []
            node.handle = lambda *request: asked.append(request)
            router.doubt_leader()
            for _ in range(3):
                assert await router._ask_for_leader() is None
            await _until(lambda: asked)
            del node.handle
            (request,) = asked
            node.handle(*request)
            await _until(lambda: router.leader)

    asyncio.run(main())


def test_a_leader_that_is_too_busy_for_a_status_still_gets_renewals(monkeypatch) -> None:
    monkeypatch.setattr(node_routing, "PROBE_TIMEOUT_S", 0.01)

    async def main() -> None:
        async with cluster(1) as running, running.connect() as fs:
            session, router, node = await fs.core.session(20), fs.core.router, running.nodes[0]
            node.handle = lambda call, body: type(body) is Status or Node.handle(node, call, body)
            router.doubt(router.leader, DeadlineExceeded("no answer"))
            await session.renew(5)

    asyncio.run(main())


def test_timeouts_follow_the_delay_of_a_node() -> None:
    async def main() -> None:
        async with cluster(1) as running, running.connect() as fs:
            await fs.mkdir("/a")
            loop, node, allowed_s = asyncio.get_running_loop(), running.nodes[0], []
            delays_s = iter((3, 0, 0))

            def handle(call, body):
                if type(body) is Propose:
                    allowed_s.append(call.deadline_s - call.arrived_s)
                    loop.time = partial(lambda now, more: now() + more, loop.time, next(delays_s))
                Node.handle(node, call, body)

            node.handle = handle
            for _ in range(3):
                await fs.utime("/a")
            del node.handle
            assert [one > 10 for one in allowed_s] == [False, True, False]

    asyncio.run(main())


def test_a_client_is_patient_only_while_a_node_is_crowded() -> None:
    async def main() -> None:
        async with cluster(1) as running, running.connect() as fs:
            await fs.mkdir("/a")
            node, router, allowed_s = running.nodes[0], fs.core.router, []

            def handle(call, body):
                if type(body) is Propose:
                    allowed_s.append(call.deadline_s - call.arrived_s)
                Node.handle(node, call, body)

            node.handle = handle
            for patience_s in (0, 8, 0):
                node.server.announce(replace(node.hello(None), patience_ms=1000 * patience_s))
                await _until(lambda wanted_s=patience_s: router.patience_s == wanted_s)
                await fs.utime("/a")
                assert (router.leader._patience_s(0.0) >= 8) == bool(patience_s)
            del node.handle
            assert [one > 20 for one in allowed_s] == [False, True, False]

    asyncio.run(main())


def test_reads_spare_a_crowded_leader_while_a_follower_answers() -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/a")
            router, leader = fs.core.router, running.leader
            router.connect_to_all()
            await _until(lambda: all(node.live for node in router.nodes))
            router.leader.patience_s, before = 2.0, len(leader.reads)
            for _ in range(10):
                await fs.stat("/a")
            assert len(leader.reads) == before
            for node in router.nodes:
                node.is_silent = node.live is not router.leader
            await fs.stat("/a")
            assert len(leader.reads) == before + 1

    asyncio.run(main())
