"""Who changes the way to a placed directory is answered when no client remembers the old one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from tests.unit.server.local import LocalShard
from tests.unit.server.nodes import Caller1, Nodes, connect, leader

from nokv.errors import BadRequest, NotFound, Unavailable
from nokv.server.datadir import read_identity
from nokv.server.shard.route_changes import WAIT_S, WayChanges
from nokv.types.commands import COMMAND_FORMAT, Command, Mkdir, Op, Rename
from nokv.types.limits import SESSION_TTL_NS_DEFAULT
from nokv.types.reads import GetAttr, Lookup
from nokv.types.shards import REMEMBER_S, AddShard, Place, ShardMember
from nokv.types.values import At, Caller
from nokv.wire.codec import encode_command, result_codec
from nokv.wire.connection import RpcConnection, error_of
from nokv.wire.rpc import PROTOCOL, Hello, Propose, ResultsReply, Role, TransferLeadership

ELSEWHERE = (ShardMember(9, "127.0.0.1:1", "127.0.0.1:2"),)
"""No node of the test is a member of the further shard, so none starts a process for it."""


def test_only_the_command_that_changed_a_way_waits() -> None:
    shard = LocalShard()
    now_s = 10.0
    changes = WayChanges(shard.machine, lambda: now_s)
    assert changes.wait_s(1, 1) == pytest.approx(WAIT_S)  # it may have changed one before the start
    now_s += WAIT_S
    assert not changes.wait_s(1, 1)
    changes.note(1, 2)
    assert [changes.wait_s(1, seq) for seq in (1, 2, 3)] == [0, pytest.approx(WAIT_S), 0]
    now_s += WAIT_S
    assert not changes.wait_s(1, 2)
    changes.restart()
    assert changes.wait_s(1, 1) == pytest.approx(WAIT_S)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path, 3, "[worker]\nenabled = false\n")
    nodes.start()
    yield nodes
    nodes.close()


@pytest.mark.more
@pytest.mark.cluster
def test_no_leader_answers_early(nodes: Nodes) -> None:
    asyncio.run(rename_twice(nodes))


async def rename_twice(nodes: Nodes) -> None:
    address, connection = await leader(nodes.addresses)
    cluster = read_identity(nodes.folder / "data1").cluster
    hello = Hello(PROTOCOL, cluster.cluster, role=Role.ADMIN, token=cluster.worker_token.encode())
    client = Caller1(await connect(address, hello))
    await client.open(SESSION_TTL_NS_DEFAULT)
    while True:
        try:
            await client.run(AddShard(1, ELSEWHERE))
        except BadRequest:  # the leader raises the format once all nodes are there
            await asyncio.sleep(0.05)
        else:
            break
    await client.run(Place(At(), b"v", 0o755, 1))

    def encoded(seq: int, op: Op) -> bytes:
        return encode_command(Command(COMMAND_FORMAT, client.session, seq, 0, Caller(), op))

    async def send(connection: RpcConnection, *commands: bytes) -> list[int]:
        """Return the code of each result, or of the error without one."""
        reply = await connection.call(Propose(commands), timeout_s=60)
        assert isinstance(reply, ResultsReply)
        return [
            error_of(one.error).code if one.error else result_codec.decode(one.result).code
            for one in reply.outcomes
        ]

    # Another command of the batch does not wait.
    began_s = time.monotonic()
    renamed = encoded(client.seq + 1, Rename(At(), b"v", At(), b"w"))
    made = encoded(client.seq + 2, Mkdir(At(), b"d", 0o755))
    assert await send(client.connection, renamed, made) == [Unavailable.code, 0]
    await client.read(GetAttr(At(path=(b"d",))))
    assert await send(client.connection, renamed) == [0]
    assert time.monotonic() - began_s >= REMEMBER_S

    # The next leader applied the command, too, and lets its repetition wait as long.
    began_s = time.monotonic()
    back = encoded(client.seq + 3, Rename(At(), b"w", At(), b"v"))
    early = asyncio.create_task(send(client.connection, back))
    for one in (address, *nodes.addresses):  # each node has applied it
        reader = Caller1(await connect(one))
        while True:
            with suppress(NotFound):
                await reader.read(Lookup(At(), b"v"))
                break
        await reader.connection.close()
    await client.connection.call(TransferLeadership(), timeout_s=60)
    _, following = await leader([one for one in nodes.addresses if one != address])
    assert await send(following, back) == [0]
    assert time.monotonic() - began_s >= REMEMBER_S
    early.cancel()
    for one in (connection, client.connection, following):
        await one.close()
