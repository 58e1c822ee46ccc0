"""Upgrade a running cluster node by node to a build with a newer state format."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests import waiting
from tests.cluster.builds import create_cluster, released_before, unpack_released
from tests.fixtures import (
    data_directory,
    features,
    features_22,
    features_25,
    features_30,
    features_34,
)

from nokv import connect_sync
from nokv.admin.restore import restore
from nokv.backup.continuous.catalog import LATEST, choose, listings
from nokv.client import AsyncClient, connect
from nokv.errors import Immutable, LockHeld
from nokv.local.cluster import LocalCluster
from nokv.local.folder import NodePorts, adopt
from nokv.local.ports import free_ports
from nokv.objects.stores.local import LocalStore
from nokv.server.config import load
from nokv.testing.evidence import compare_digests
from nokv.testing.s3server import S3Server
from nokv.testing.writers import Writer, check_writers, writing
from nokv.types.formats import FIRST_STATE_FORMAT, FOREIGN_FORMAT, RELEASED_FORMATS, STATE_FORMAT
from nokv.types.gc import GetWaiting, WaitingReply
from nokv.types.values import InodeFlag

pytestmark = pytest.mark.cluster

WRITERS = 3
LOAD = Path(__file__).with_name("load.py")
DEADLINE_S = 300.0
"""Only a hang lasts so long, also on a busy machine."""
FAST = {"worker.interval_ms": 200}

until = partial(waiting.until, within_s=DEADLINE_S)


@asynccontextmanager
async def writers_of(cluster: LocalCluster, folder: Path) -> AsyncIterator[list[Writer]]:
    """Writers whose every attempt must succeed, judged at the end."""
    async with connect(cluster.addresses) as fs:
        cursor = (await fs.mkdir("/upgrade")).version
        async with writing(cluster.addresses, "/upgrade/writers", folder, WRITERS) as writers:
            yield writers
        verdict = await check_writers(fs, writers, cursor)
        assert verdict.problems() == ""
        assert verdict.done > 50


async def more(writers: list[Writer]) -> None:
    """Wait until each writer has had two further writes acknowledged."""
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.gather(*(one.wait_acknowledged(one.acknowledged + 2) for one in writers))


async def in_thread(call: Callable[..., Any], *arguments: object) -> Any:
    return await asyncio.to_thread(call, *arguments)


def formats(cluster: LocalCluster) -> list[tuple[int, int]]:
    """(state format in force, newest that the build applies) of every node."""
    found = [cluster.status(node) for node in cluster.nodes]
    return [(one["format"], one["format_max"]) for one in found if one is not None]


async def equal_digests(cluster: LocalCluster) -> None:
    addresses = {member.node: member.rpc_address for member in cluster.members}
    leader = await in_thread(cluster.leader)
    replies = await compare_digests(addresses[leader], addresses)
    assert len(replies) == len(addresses)
    assert len({reply.digest for reply in replies.values()}) == 1


def repaired(cluster: LocalCluster) -> list[int]:
    return [node for node in cluster.nodes if cluster.status(node)["health"]["repaired_ns"]]


def up(cluster: LocalCluster) -> str:
    """Run `nokv up` for the running cluster; return what it warns of."""
    command = [sys.executable, "-m", "nokv.cli", "up", "--dir", str(cluster.folder.path)]
    return subprocess.run(command, check=True, stderr=subprocess.PIPE, text=True).stderr


async def refuse_new_member(cluster: LocalCluster, older: dict[str, str]) -> None:
    """An older build could not apply the log, so the members refuse it."""
    ports = NodePorts(4, *free_ports(3, random.Random()))
    incarnation = cluster.folder.add(ports, FAST)
    await in_thread(cluster.start_node, 4, older)
    async with cluster.admin() as admin:
        await admin.add(4, incarnation, ports.peer_address, ports.rpc_address)
        refusal = "upgrade node 4 to the build of the other members"
        await in_thread(until, lambda: refusal in cluster.folder.log_tail(4))
        await admin.remove(4)
    cluster.kill(4)
    cluster.folder.drop(4)


def fsck(cluster: LocalCluster, build: dict[str, str]) -> subprocess.CompletedProcess[str]:
    config = cluster.folder.node_path(1) / "node.toml"
    return subprocess.run(
        [sys.executable, "-m", "nokv.cli", "fsck", "--config", str(config)],
        env=os.environ | build | {"NOKV_CLUSTER": cluster.addresses},
        capture_output=True,
        text=True,
        check=False,
    )


def refuse_old_fsck(cluster: LocalCluster, older: dict[str, str]) -> None:
    """An older program cannot read the state any more, and gets an error instead of an image."""
    done = fsck(cluster, older)
    assert done.returncode == 1
    assert f"format {STATE_FORMAT}" in done.stderr
    assert "Traceback" not in done.stderr


@contextmanager
def load_of(
    build: dict[str, str], cluster: LocalCluster, directory: str, log: Path
) -> Iterator[Callable[[], None]]:
    """Run `load.py` with a build's client; the value waits until two further rounds are done."""
    command = [sys.executable, str(LOAD), cluster.addresses, directory]
    with log.open("wb") as out:
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=out, env=os.environ | build
        )

    def more_rounds() -> None:
        target = len(log.read_text().splitlines()) + 2
        until(lambda: process.poll() is not None or len(log.read_text().splitlines()) >= target)
        assert process.poll() is None, f"the client in {directory} ended: its output is above"

    try:
        yield more_rounds
        process.communicate(timeout=DEADLINE_S)
        assert process.returncode == 0
    finally:
        process.kill()
        process.wait()


@contextmanager
def released_cluster(
    build: dict[str, str], released: int, home: Path, settings: dict[str, int] = FAST
) -> Iterator[LocalCluster]:
    """Run three nodes of a released build."""
    ports = free_ports(9, random.Random())
    members = [NodePorts(i + 1, *ports[3 * i : 3 * i + 3]) for i in range(3)]
    with LocalCluster(create_cluster(build, home, members, settings)) as cluster:
        for node in cluster.nodes:
            cluster.start_node(node, build)
        cluster.wait_ready(timeout_s=DEADLINE_S)
        until(lambda: formats(cluster) == [(released, released)] * 3)
        yield cluster


async def fill_released(cluster: LocalCluster, *, sharded: bool) -> None:
    """Create `/other`, on a second shard if the release has them, with an immutable file."""
    async with connect(cluster.addresses, token=cluster.folder.token) as fs:
        if sharded:
            await fs.shards.mkdir("/other", await fs.shards.add())
        await fs.mkdir("/other/tree/deep", parents=True)
        await fs.create("/other/tree/deep/file")
        await fs.set_flags("/other/tree/deep/file", InodeFlag.IMMUTABLE)


async def check_old_flags(cluster: LocalCluster, shard: int) -> None:
    """The flags that the released build stored protect their trees after the upgrade."""
    async with connect(cluster.addresses) as fs, asyncio.timeout(DEADLINE_S):
        core = await fs.core.shards.core(shard)
        while not await core.speaks(STATE_FORMAT):  # noqa: ASYNC110 - each shard rises by itself
            await asyncio.sleep(0.05)
        with pytest.raises(Immutable):
            await fs.remove_tree("/other/tree")


@pytest.mark.more
@pytest.mark.timeout(900)
@pytest.mark.parametrize("released", released_before(STATE_FORMAT)[::-1])
@pytest.mark.long(keep=1)
def test_a_running_cluster_is_upgraded_from_a_released_build(released: int, tmp_path: Path) -> None:
    """No node stops, and clients of both builds work with nodes of both builds."""
    released_build = unpack_released(tmp_path / "released", released)
    newest, sharded = STATE_FORMAT, released > FIRST_STATE_FORMAT

    async def upgrade(cluster: LocalCluster, *loads: Callable[[], None]) -> None:
        async with (
            writers_of(cluster, tmp_path / "journals") as writers,
            cluster.admin(DEADLINE_S) as admin,
        ):

            async def wait_for_work() -> None:
                await asyncio.gather(more(writers), *map(in_thread, loads))
                assert all(map(cluster.is_running, cluster.nodes))

            await wait_for_work()
            for count, node in enumerate(cluster.nodes):
                upgraded = [(released, newest)] * count
                assert formats(cluster) == upgraded + [(released, released)] * (3 - count)
                assert await in_thread(cluster.stop, node) == 0
                await more(writers)
                await in_thread(cluster.restart, node, DEADLINE_S)
                if count == 0:
                    assert "older version" in await in_thread(up, cluster)
                if count < 2:
                    await wait_for_work()
                    await equal_digests(cluster)
                    await admin.transfer(node)
                    await wait_for_work()
            await in_thread(cluster.wait_upgraded, DEADLINE_S)
            await wait_for_work()
        await equal_digests(cluster)

    with released_cluster(released_build, released, tmp_path / "cluster") as cluster:
        asyncio.run(fill_released(cluster, sharded=sharded))
        assert (checked := fsck(cluster, {})).returncode == 0, checked.stderr
        with (
            load_of(released_build, cluster, "/other/old", tmp_path / "old-client") as old_client,
            load_of({}, cluster, "/new-client", tmp_path / "new-client") as new_client,
        ):
            asyncio.run(upgrade(cluster, old_client, new_client))
        asyncio.run(check_old_flags(cluster, int(sharded)))
        assert repaired(cluster) == []
        for node in cluster.nodes:  # a node outlives the crash of a further shard
            assert '"level": "critical"' not in cluster.folder.log_path(node).read_text()
        refuse_old_fsck(cluster, released_build)
        asyncio.run(refuse_new_member(cluster, released_build))
        node = cluster.followers()[0]
        assert cluster.stop(node) == 0
        cluster.start_node(node, released_build)
        assert cluster.wait_exit(node, DEADLINE_S) == 2, "a build that is too old refuses the state"
        assert f"format {newest}" in cluster.folder.log_tail(node)
        cluster.restart(node, DEADLINE_S)


async def make_one_replica_differ(cluster: LocalCluster, node: int, build: dict[str, str]) -> None:
    """In 0.4.0, a node that has not restarted remembers what a deleted view had inherited."""
    async with connect(cluster.addresses, token=cluster.folder.token) as fs:
        await fs.mkdir("/origin")
        await fs.mkdir("/rolled-back")
        await fs.clone("/origin", "/remaining")
        await fs.snapshots.create("/rolled-back", "kept", hold=True)
        await fs.rollback("/rolled-back", "kept", keep_s=1)
        await fs.remove_tree("/rolled-back")
    async with connect(cluster.addresses, token=cluster.folder.token) as fs:
        async with asyncio.timeout(DEADLINE_S):
            while (await fs.core.read(GetWaiting(), WaitingReply)).views_dead:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        await in_thread(cluster.wait_caught_up, node)
        assert await in_thread(cluster.stop, node) == 0
        await in_thread(cluster.restart, node, DEADLINE_S, build)
        await fs.clone("/rolled-back", "/clone", at="kept")


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.allow_logs("state is damaged", "state is repaired")
def test_replicas_of_0_4_0_that_differ_are_upgraded_and_repaired(tmp_path: Path) -> None:
    build = unpack_released(tmp_path / "released", 25)

    async def upgrade(cluster: LocalCluster) -> None:
        await make_one_replica_differ(cluster, 2, build)
        with pytest.raises(AssertionError):
            await equal_digests(cluster)
        async with writers_of(cluster, tmp_path / "journals") as writers:
            for node in cluster.nodes:
                assert await in_thread(cluster.stop, node) == 0
                await in_thread(cluster.restart, node, DEADLINE_S)
                await more(writers)
            await in_thread(cluster.wait_upgraded, DEADLINE_S)
            await in_thread(until, lambda: repaired(cluster))
            await more(writers)
        await equal_digests(cluster)

    settings = FAST | {"worker.grace_ms": 500}
    with released_cluster(build, 25, tmp_path / "cluster", settings) as cluster:
        asyncio.run(upgrade(cluster))
        assert repaired(cluster) == [2]


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.s3
@pytest.mark.parametrize("released", [one for one in RELEASED_FORMATS if one >= FOREIGN_FORMAT])
def test_features_are_in_use_during_an_upgrade(released: int, s3: S3Server, tmp_path: Path) -> None:
    """After each restart, each build's client goes on with the work that the other one began."""
    builds = {"old": unpack_released(tmp_path / "released", released), "new": {}}

    def use(build: str, top: str) -> None:
        scripts = [(features.__file__, cluster.folder.path, top, data_directory.ENDPOINT)]
        if released >= features_22.FORMAT:
            scripts.append((features_22.__file__, cluster.folder.path, f"{top}-22"))
        if released >= features_25.FORMAT:
            scripts.append((features_25.__file__, cluster.folder.path, f"{top}-25"))
        if released >= features_30.FORMAT:
            scripts.append((features_30.__file__, cluster.folder.path, f"{top}-30"))
        if released >= features_34.FORMAT:
            scripts.append((features_34.__file__, cluster.folder.path, f"{top}-34"))
        environ = os.environ | builds[build]
        for script in scripts:
            subprocess.run([sys.executable, *script], env=environ, check=True, timeout=DEADLINE_S)

    async def lead(node: int) -> None:
        async with cluster.admin(DEADLINE_S) as admin:
            await admin.transfer(node)

    with (
        data_directory.imported_bucket(s3),
        released_cluster(builds["old"], released, tmp_path / "cluster") as cluster,
    ):
        for node, leader in ((1, 1), (2, 3), (3, 2)):
            use("old", f"/old-{node}")
            use("new", f"/new-{node}")
            assert cluster.stop(node) == 0
            cluster.restart(node, DEADLINE_S)
            asyncio.run(lead(leader))
            if node == 3:
                cluster.wait_upgraded(DEADLINE_S)
            use("new", f"/old-{node}")
            use("old", f"/new-{node}")
            asyncio.run(equal_digests(cluster))
        use("old", "/upgraded")
        use("new", "/upgraded")
        assert (checked := fsck(cluster, {})).returncode == 0, checked


async def use_released_records(fs: AsyncClient) -> None:
    """Locks, flags and private copies of a fixture still have their effects."""
    for path in data_directory.LOCKED:
        with pytest.raises(LockHeld):
            await fs.lock(path, timeout_s=0).acquire()
    with pytest.raises(Immutable):
        await fs.remove_tree(data_directory.FLAGGED)
    for name in ("first", "second"):
        run = await fs.runs.get(name)
        await fs.runs.accept(run.name)
        assert await fs.read(f"{run.path}/1.bin") == b"changed in a private copy"


@contextmanager
def node_of(kept: Path, folder: Path) -> Iterator[tuple[LocalCluster, Any, LocalStore | None]]:
    """Run a node on the data directory of a fixture. Yield it with the listings and the objects."""
    ports = NodePorts(1, *free_ports(3, random.Random()))
    home = adopt(folder / "cluster", ports, {"worker.enabled": False, "disk.reserve_bytes": 0})
    text = data_directory.unpack(kept, home.node_path(1))
    with LocalCluster(home) as cluster:
        cluster.start_node(1)
        cluster.wait_ready()
        cluster.wait_upgraded()
        yield cluster, text, LocalStore(home.node_path(1) / "store") if "contents" in text else None


@pytest.mark.more(keep=2)
@pytest.mark.allow_logs("disk.reserve_bytes = 0")
@pytest.mark.s3
@pytest.mark.parametrize("kept", data_directory.kept(), ids=lambda path: path.name)
def test_a_node_serves_from_a_data_directory_of_every_format(
    kept: Path, s3: S3Server, tmp_path: Path
) -> None:
    """The store of the directory is behind its log, whose tail has to be applied again."""

    async def read() -> dict[str, Any]:
        async with connect(cluster.addresses, store=store) as fs:
            found = await data_directory.listing(fs)
            if store is not None:
                assert await data_directory.contents(fs) == text["contents"]
                await use_released_records(fs)
            if "secrets" in text:
                assert await features.are_writes_held(fs, data_directory.HELD)
                assert await features.is_delegated(fs, f"{data_directory.FEATURES}/delegated")
                await features.go_on(
                    fs, cluster.addresses, data_directory.FEATURES, text["secrets"]
                )
            await fs.mkdir("/and-goes-on")
        if data_directory.FEATURES_25 in text["entries"]:
            async with (
                connect(cluster.addresses, store=store, token=cluster.folder.token) as fs,
                cluster.admin() as admin,
            ):
                await features_25.go_on(fs, admin, data_directory.FEATURES_25)
                if data_directory.FEATURES_30 in text["entries"]:
                    await features_30.go_on(fs, data_directory.FEATURES_30)
                if data_directory.FEATURES_34 in text["entries"]:
                    await features_34.go_on(fs, data_directory.FEATURES_34)
        return found

    with data_directory.imported_bucket(s3), node_of(kept, tmp_path) as (cluster, text, store):
        found = asyncio.run(read())
        if "begun" in text:
            with connect_sync(cluster.addresses, store=store) as fs:
                features_22.go_on(fs, cluster.addresses, data_directory.FEATURES_22, text["begun"])
        status = cluster.status(1)
        assert status is not None
        assert status["applied_index"] > text.pop("applied_index")
    for entries in (found["entries"], text["entries"]):
        for changed in ("children", "nlink", "mtime_ns", "ctime_ns", "version"):
            del entries["/"][changed]  # the leader has created `/.nokv` meanwhile
    assert found["entries"] == text["entries"]
    for event, before in zip(found["events"], text["events"], strict=False):
        assert event | before == event


@pytest.mark.long(keep=1)
@pytest.mark.allow_logs("disk.reserve_bytes = 0")
@pytest.mark.s3
@pytest.mark.parametrize(
    ("kept", "name"),
    [
        *((one, data_directory.BACKUP) for one in data_directory.kept(12)),
        *((one, LATEST) for one in data_directory.kept(features_22.FORMAT)),
    ],
    ids=lambda one: Path(one).name,
)
def test_a_backup_of_a_released_build_is_restored(
    kept: Path, name: str, s3: S3Server, tmp_path: Path
) -> None:
    text = data_directory.unpack(kept, tmp_path)
    ports = NodePorts(1, *free_ports(3, random.Random()))
    folder = adopt(tmp_path / "new", ports, {"worker.enabled": False, "disk.reserve_bytes": 0})
    if name == LATEST:
        store = LocalStore(tmp_path / data_directory.STREAMED)
        source = asyncio.run(choose(store, name))
        for shard in asyncio.run(listings(store, source)).values():
            assert shard.segments[-1].last > shard.images[-1].last, "the log is to matter"
    else:
        store, source = LocalStore(tmp_path / "store"), tmp_path / name
    restored = asyncio.run(
        restore(
            *(source, store, load(folder.node_path(1) / "node.toml")),
            node=1,
            peer=ports.peer_address,
            rpc=ports.rpc_address,
            silence_ns=0,
        )
    )
    assert restored.missing == ()

    async def read() -> dict[str, Any]:
        async with connect(cluster.addresses, store=store) as fs:
            return await data_directory.contents(fs)

    with data_directory.imported_bucket(s3), LocalCluster(folder) as cluster:
        cluster.start_node(1)
        cluster.wait_ready(timeout_s=DEADLINE_S)
        assert asyncio.run(read()) == text["backup"]
