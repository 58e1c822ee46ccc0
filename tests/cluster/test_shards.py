"""Three nodes with two shards and TLS: their processes die, and a removed shard ends."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from tests import waiting
from tests.cluster.conftest import NO_HELLO, Done, client

from nokv.backup.compare_replicas import compare as compare_replicas
from nokv.backup.create import create_backup
from nokv.cli.main import main
from nokv.client import AsyncClient, connect
from nokv.client.cluster.core import ClientConfig
from nokv.errors import NotFound
from nokv.local.cluster import LocalCluster, probe
from nokv.types.shards import Place
from nokv.types.values import At
from nokv.wire.tls import files_from_environment

pytestmark = [pytest.mark.cluster, pytest.mark.allow_logs(NO_HELLO), pytest.mark.long]

SETTINGS = {"worker.interval_ms": 200, "worker.sweep_interval_ms": 500, "worker.grace_ms": 100}

until = partial(waiting.async_until, within_s=120)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    async def add(cluster: LocalCluster) -> None:
        async with client(cluster) as fs:
            assert await fs.shards.add() == 1
            await fs.mkdir("/here")
            await fs.shards.mkdir("/there", 1)

    with LocalCluster.start(3, settings=SETTINGS, tls=True) as found:
        asyncio.run(add(found))
        yield found


@pytest.fixture
def environment(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in cluster.folder.environment.items():
        monkeypatch.setenv(name, value)


def folder(cluster: LocalCluster, node: int, shard: int) -> Path:
    return cluster.folder.node_path(node) / "data" / (f"shard-{shard}" if shard else "")


def page(cluster: LocalCluster, node: int) -> str:
    """Return what a ready node's `/readyz` says; an empty string if it is not ready."""
    code, body = probe(cluster.folder.member(node).http_address, "/readyz")
    return body.decode() if code == 200 else ""


async def leader_of(fs: AsyncClient, shard: int) -> int:
    return next(one.leader for one in await fs.shards.list() if one.number == shard)


def test_processes_and_nodes_die(cluster: LocalCluster) -> None:
    """Each shard goes on, and keeps what it has acknowledged."""
    made = {"/here": 0, "/there": 0}
    over = False

    async def write(fs: AsyncClient, where: str) -> None:
        while not over:
            await fs.create(f"{where}/{made[where]}")
            made[where] += 1

    async def go_on() -> None:
        """Wait until both shards have taken another change."""
        before = dict(made)
        await until(lambda: all(made[where] > before[where] + 1 for where in made))

    async def work() -> None:
        nonlocal over
        async with client(cluster) as fs:
            writers = [asyncio.ensure_future(write(fs, where)) for where in made]
            await go_on()
            while not all(one.commands_per_s for one in await fs.shards.list()):
                await go_on()
            # The process of shard 1, where it leads. The node itself remains ready.
            node = await leader_of(fs, 1)
            lock = folder(cluster, node, 1) / "lock"
            pid = int(lock.read_text())
            os.kill(pid, signal.SIGKILL)
            await go_on()
            await until(lambda: "shard 1" in page(cluster, node))
            await until(lambda: page(cluster, node) == "ready\n")
            assert int(lock.read_text()) != pid
            for _ in range(100):  # until all workers have started
                if not any(found := await compare_replicas(await fs._core.shards.core(1))):
                    break
            assert found == ({}, {}), "the worker also serves the new process"
            # The whole node that leads shard 0.
            await asyncio.to_thread(cluster.kill, await leader_of(fs, 0))
            await go_on()
            over = True
            await asyncio.gather(*writers)

    asyncio.run(work())
    with ThreadPoolExecutor() as threads:
        assert 0 in list(threads.map(cluster.stop, cluster.nodes))
    for node in cluster.nodes:
        cluster.start_node(node)
    cluster.wait_ready()
    said = [page(cluster, node) for node in cluster.nodes]
    assert said == ["ready\n"] * 3, "a starting node waits for all shards"

    async def compare() -> None:
        async with client(cluster) as fs:
            for where, count in made.items():
                assert sorted(map(int, await fs.listdir(where))) == list(range(count))

    asyncio.run(compare())


@pytest.mark.usefixtures("environment")
def test_tools_name_the_shards(cluster: LocalCluster, capfd: pytest.CaptureFixture[str]) -> None:
    config = f"--config={cluster.folder.node_path(1) / 'node.toml'}"

    def nokv(*arguments: str) -> Done:
        capfd.readouterr()
        code = main(list(arguments))
        return Done(code, *capfd.readouterr())

    status = nokv("status", "--json")
    assert status.code == 0
    assert [(line["shard"], line["node"]) for line in status.json()] == [
        (shard, node) for shard in (0, 1) for node in cluster.nodes
    ]
    found = {line["subject"]: line["level"] for line in nokv("doctor", "--json", config).json()}
    assert found["shard 1"] == "ok"
    metrics = cluster.folder.member(1).http_address, "/metrics"
    asyncio.run(until(lambda: b'nokv_raft_term{shard="1"}' in probe(*metrics)[1]))
    assert b"nokv_backup_last_seconds 0" in probe(*metrics)[1]
    assert nokv("snapshot", "create", "/there", "--name", "there").code == 0
    assert nokv("backup", "create", "--name", "of-all", config).code == 0
    assert nokv("snapshot", "list", "--json", "/there").json()[0]["backup_names"] == ["of-all"]
    assert nokv("snapshot", "delete", "there").code == 0
    asyncio.run(until(lambda: b"nokv_backup_last_seconds 0" not in probe(*metrics)[1]))
    checked = nokv("fsck", "--json", config)
    assert checked.code == 0
    assert checked.json()[0]["shards"] == 2
    assert [line["shard"] for line in nokv("gc", "run", "--json", config).json()] == [0, 1]
    # Two of three processes of shard 1 stand still.
    pids = [int((folder(cluster, node, 1) / "lock").read_text()) for node in cluster.nodes[:2]]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        while nokv("status").code == 0:  # its leader has not noticed yet
            pass
        found = {line["subject"]: line["level"] for line in nokv("doctor", "--json").json()}
        assert (found["quorum"], found["shard 1"]) == ("ok", "failure")
        asyncio.run(count(cluster))
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


async def count(cluster: LocalCluster) -> None:
    """Count the volume's files, without waiting until all shards answer."""
    tls = files_from_environment(cluster.folder.environment)
    async with connect(cluster.addresses, tls=tls, config=ClientConfig(deadline_s=9_999)) as fs:
        assert (await fs.statfs()).files


@pytest.mark.allow_logs("does not start", "will be restarted")
@pytest.mark.usefixtures("environment")
def test_status_shows_why_a_process_stays_down(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str]
) -> None:
    node = cluster.followers()[0]
    identity = folder(cluster, node, 1) / "node.json"
    sound = identity.read_bytes()
    identity.write_text("damaged")
    os.kill(int((identity.parent / "lock").read_text()), signal.SIGKILL)
    asyncio.run(until(lambda: str(identity) in page(cluster, node)))
    main(["status"])
    assert str(identity) in capfd.readouterr().out
    identity.write_bytes(sound)
    cluster.kill(node)
    cluster.restart(node)
    assert page(cluster, node) == "ready\n"


@pytest.mark.allow_logs("does not start", "will be restarted")
@pytest.mark.usefixtures("environment")
def test_tools_find_the_damaged_log_of_a_shard(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str]
) -> None:
    node = cluster.followers()[0]
    cluster.stop(node)
    data_dir = str(folder(cluster, node, 0))
    assert main(["raft-log", "verify", data_dir]) == 0
    for reading in (["raft-log", "dump"], ["raft-log", "skips"], ["debug", "log"]):
        assert main([*reading, data_dir, "--shard", "1"]) == 0
    segment = min((folder(cluster, node, 1) / "log").glob("*.log"))
    sound = segment.read_bytes()
    segment.write_bytes(b"damaged" + sound[7:])
    assert main(["raft-log", "verify", data_dir]) == 2
    assert main(["raft-log", "verify", data_dir, "--shard", "0"]) == 0
    cluster.start_node(node)
    readyz = cluster.folder.member(node).http_address, "/readyz"
    asyncio.run(until(lambda: segment.name.encode() in probe(*readyz)[1]))
    capfd.readouterr()
    assert main(["doctor"]) == 1
    assert segment.name in capfd.readouterr().out.partition("FAIL  shard 1")[2]
    cluster.kill(node)
    segment.write_bytes(sound)
    cluster.restart(node)
    assert page(cluster, node) == "ready\n"


def test_an_entry_without_a_tree_is_finished(cluster: LocalCluster) -> None:
    """As if the client had died between the two steps."""

    async def work() -> None:
        async with client(cluster) as fs:
            await fs.core.propose(Place(At(), b"half", 0o755, 1), (), 30)
            await fs.create("/half/file")
            await fs.unlink("/half/file")
            await fs.shards.rmdir("/half")

    asyncio.run(work())


def test_a_removed_shard_ends(cluster: LocalCluster) -> None:
    async def work() -> None:
        async with client(cluster) as fs:
            await fs.write_bytes("/there/0", os.urandom(100_000))
            for name in await fs.listdir("/there"):
                await fs.unlink(f"/there/{name}")
            await fs.shards.rmdir("/there")
            await fs.shards.remove(1)
            with pytest.raises(NotFound):
                await fs.shards.mkdir("/there", 1)

    asyncio.run(work())
    nodes = cluster.nodes
    asyncio.run(until(lambda: not any(folder(cluster, node, 1).exists() for node in nodes)))
    assert [page(cluster, node) for node in nodes] == ["ready\n"] * 3

    async def back_up() -> None:
        async with client(cluster) as fs:
            store = await fs.core.object_store()
            await create_backup(fs.core, store, name="whole", keep_ns=10**12, to=None)

    asyncio.run(back_up())
