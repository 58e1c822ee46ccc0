"""A shard moves to other nodes while clients use it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator

import pytest
from tests.cluster.conftest import NO_HELLO, client

from nokv.cli.main import main
from nokv.client import AsyncClient
from nokv.errors import ChangeRefused, NotFound
from nokv.local.cluster import LocalCluster
from nokv.types.shards import JoinShard, ShardMember

pytestmark = [pytest.mark.cluster, pytest.mark.allow_logs(NO_HELLO), pytest.mark.long]

DEADLINE_S = 180.0
SETTINGS = {
    "timing.election_min_ms": 2000,
    "timing.election_max_ms": 3000,
    "worker.enabled": False,
}
"""A leader that hears nothing from the others for a while refuses changes."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Four nodes with TLS; shard 1 is on the first three."""

    async def place(cluster: LocalCluster) -> None:
        async with client(cluster) as fs, cluster.admin() as admin:
            assert await fs.shards.add() == 1
            await admin.leave(4, 1)
            await fs.shards.mkdir("/there", 1)

    with LocalCluster.start(4, settings=SETTINGS, tls=True) as found:
        asyncio.run(place(found))
        yield found


async def nodes(fs: AsyncClient) -> tuple[int, ...]:
    """Return the nodes of shard 1."""
    return next(one.nodes for one in await fs.shards.list() if one.number == 1)


def test_a_shard_moves_while_clients_write(cluster: LocalCluster) -> None:
    made: list[str] = []
    over = False

    async def write(fs: AsyncClient) -> None:
        while not over:
            name = str(len(made))
            await fs.write_bytes(f"/there/{name}", name.encode())
            made.append(name)

    async def work() -> None:
        nonlocal over
        async with client(cluster) as fs, client(cluster) as reader, cluster.admin() as admin:
            assert await reader.listdir("/there") == []
            writer = asyncio.ensure_future(write(fs))
            await admin.join(4, 1, DEADLINE_S)
            await admin.leave(1, 1)
            assert await nodes(fs) == (2, 3, 4)
            before = len(made)
            while len(made) <= before and not writer.done():  # noqa: ASYNC110 - the writer goes on
                await asyncio.sleep(0.02)
            over = True
            await writer
            assert sorted(await reader.listdir("/there")) == sorted(made)

    asyncio.run(work())


def test_interrupted_changes_are_finished_when_they_are_repeated(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for name, value in cluster.folder.environment.items():
        monkeypatch.setenv(name, value)
    config = f"--config={cluster.folder.node_path(2) / 'node.toml'}"

    async def interrupt(node: int) -> None:
        """Begin to give a node shard 1 and to take it from node 3, as if the client died then."""
        async with client(cluster) as fs, cluster.admin() as admin:
            member = await admin.member(node)
            joining = ShardMember(node, member.peer, member.rpc)
            await fs.core.propose(JoinShard(1, joining), (), DEADLINE_S)
            async with admin.of_shard(1) as group:
                await group.remove(3)
            assert (await fs.shards.list())[1].changing == (node, 3)
            waiting = await admin._new_part(member, 1, DEADLINE_S)
            assert f"nokv member add {node} --shard 1" in waiting.problem

    def member(*arguments: str) -> str:
        capfd.readouterr()
        assert main(["member", *arguments, config]) == 0
        return capfd.readouterr().out

    def listed() -> list[int]:
        """Return the nodes of shard 1."""
        lines = member("list", "--json", "--shard=1").splitlines()
        return [json.loads(line)["node"] for line in lines]

    asyncio.run(interrupt(1))
    cluster.kill(3)
    cluster.restart(3)  # it does not wait for the part that the group has removed
    member("promote", "1")
    assert listed() == [1, 2, 4]
    member("add", "3", "--shard=1")
    assert listed() == [1, 2, 3, 4]
    assert main(["member", "remove", "4", "--shard=0", config]) == 1

    async def strand() -> None:
        """Without shard 0, a leader of shard 1 cannot check the admin secret."""
        async with cluster.admin() as admin:
            async with admin.of_shard(1) as group:
                await group.transfer(4)
            await admin.remove(4)

    asyncio.run(strand())  # as `--shard=0` does with a lost node
    member("remove", "4")
    assert listed() == [1, 2, 3]
    assert "shard 1" in member("transfer", "3")

    async def check() -> None:
        async with client(cluster) as fs, cluster.admin() as admin:
            assert [one.node for one in (await admin.status()).members] == [1, 2, 3]
            assert await admin.shards_on(4) == []
            assert await fs.listdir("/there")
            with pytest.raises(NotFound):
                await admin.join(1, 2, DEADLINE_S)
            for node in (1, 2):
                await admin.leave(node, 1)
            with pytest.raises(ChangeRefused, match="shard 1"):
                await admin.leave(3, 1)

    asyncio.run(check())
