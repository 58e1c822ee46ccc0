"""`nokv up` and what finds its cluster: taken ports, interrupts, other clusters on its ports."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cluster.conftest import Nokv

import nokv as sdk
from nokv.cli.admin import doctor_cluster, up_down
from nokv.client.cluster.node_routing import Router
from nokv.errors import ConfigError, Unavailable, WrongCluster
from nokv.local.cluster import LocalCluster
from nokv.local.folder import ClusterFolder, NodePorts, create
from nokv.local.ports import free_ports

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("quiet")]


@pytest.fixture
def default(nokv: Nokv, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The default folder of a user who has started nothing yet, on ports of the test's own."""
    monkeypatch.delenv("NOKV_CLUSTER")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr(up_down, "NODES", 1)
    for name, port in zip(("RPC_PORT", "PEER_PORT", "HTTP_PORT"), free_ports(3), strict=True):
        monkeypatch.setattr(up_down, name, port)
    folder = tmp_path / "nokv" / "local"
    yield folder
    if folder.exists():
        nokv("down", "--remove")


@pytest.mark.long
def test_the_default_cluster_is_found_until_it_is_stopped(
    nokv: Nokv, default: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError):
        sdk.connect_sync()
    assert nokv("up").code == 0
    assert nokv("mkdir", "/kept").code == 0
    with sdk.connect_sync() as fs:
        assert fs.listdir("/") == ["kept"]
    addresses = ClusterFolder(default).addresses
    assert nokv("down").code == 0
    with pytest.raises(Unavailable, match="nokv up"):
        sdk.connect_sync()
    monkeypatch.setattr(Router, "start", lambda *_: pytest.fail("it waits for a stopped cluster"))
    assert "nokv up" in nokv("ls", "/").err
    monkeypatch.setenv("NOKV_CLUSTER", addresses)
    assert "nokv up" in nokv("ls", "/").err


@pytest.mark.more
def test_a_removal_names_the_cache(nokv: Nokv, default: Path, monkeypatch) -> None:
    monkeypatch.setenv("NOKV_CACHE_DIR", str(default.with_name("cache")))
    assert nokv("up").code == 0
    with sdk.connect_sync() as fs:
        fs.write_bytes("/large", bytes(range(256)) * 1000)
    assert nokv("warm", "/large").code == 0
    assert "nokv cache clear" in nokv("down", "--remove").err


@pytest.mark.long
def test_a_taken_port_leaves_nothing_and_free_ports_help(nokv: Nokv, default: Path) -> None:
    with socket.create_server(("127.0.0.1", up_down.HTTP_PORT)):
        done = nokv("up")
        assert (done.code, "--free-ports" in done.err) == (2, True)
        assert not default.exists()
        assert nokv("up", "--free-ports").code == 0
    assert nokv("down", "--remove").code == 0
    # A cluster with files in it moves to other ports.
    assert nokv("up").code == 0
    assert nokv("mkdir", "/kept").code == 0
    assert nokv("down").code == 0
    with socket.create_server(("127.0.0.1", up_down.RPC_PORT)):
        assert nokv("up").code == 2
        assert ClusterFolder(default).pid(1) == 0
        assert nokv("up", "--free-ports").code == 0
        assert nokv("ls", "/").out == "kept\n"


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_up_stops_what_it_started(default: Path, number: int) -> None:
    command = [sys.executable, "-m", "nokv.cli", "up", "--free-ports", "--nodes", "1"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        end = time.monotonic() + 60
        while not (default / "node-1" / "running").exists():
            assert process.poll() is None
            assert time.monotonic() < end, "no node was started"
            time.sleep(0.01)
        process.send_signal(number)
    assert process.returncode == 130
    assert ClusterFolder(default).pid(1) == 0


def test_another_cluster_on_the_default_ports_is_refused(
    nokv: Nokv, nokv_cluster: LocalCluster, default: Path
) -> None:
    create(default, nokv_cluster.members)
    with (default / "node-1" / "running").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(WrongCluster):
            sdk.connect_sync()
        assert nokv("ls", "/").code == 1
        assert nokv("status").code == 1
        assert nokv("doctor").code == 1


@pytest.mark.long
def test_up_works_without_a_working_directory(default: Path, tmp_path: Path) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    up = f"{sys.executable} -m nokv.cli up --free-ports --nodes 1"
    script = f"cd {gone} && rmdir {gone} && exec {up}"
    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert ClusterFolder(default).pid(1)


@pytest.mark.long
def test_up_forgets_removed_nodes(nokv: Nokv, default: Path) -> None:
    assert nokv("up", "--nodes=3", "--free-ports").code == 0
    for node in ("1", "3"):
        assert nokv("member", "remove", node, f"--config={default}/node-2/node.toml").code == 0
    assert nokv("down").code == 0
    shutil.rmtree(default / "node-1")
    done = nokv("up", "--json")
    assert [one["node"] for one in done.json()[0]["nodes"]] == [2]
    assert ClusterFolder(default).pid(3) == 0
    assert nokv("down", "--remove").code == 0
    assert not default.exists()


def test_down_does_not_remove_another_cluster_than_the_named_one(
    nokv: Nokv, default: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = create(default, [NodePorts(1, *free_ports(3))])
    monkeypatch.setenv("NOKV_CLUSTER", "127.0.0.1:1")
    assert (nokv("down", "--remove").code, default.exists()) == (2, True)
    stopped = nokv("down")
    assert (stopped.code, "--dir" in stopped.err) == (0, True)
    monkeypatch.setenv("NOKV_CLUSTER", folder.addresses.replace("127.0.0.1", "localhost"))
    assert (nokv("down", "--remove").code, default.exists()) == (0, False)


@pytest.mark.long
@pytest.mark.parametrize("is_gone", [False, True])
def test_the_store_remains_while_a_restored_cluster_exists(
    nokv: Nokv, default: Path, tmp_path, is_gone
) -> None:
    default.mkdir(parents=True)
    (default / "join.json").write_text("mine")
    (tmp_path / "weights").write_bytes(b"w" * 50_000)
    peer, rpc = free_ports(2)
    config = tmp_path / "node.toml"
    listen = f'peer.listen = "127.0.0.1:{peer}"\nrpc.listen = "127.0.0.1:{rpc}"\n'
    config.write_text(f'data_dir = "restored"\n{listen}')
    assert nokv("up", "--nodes=1", "--free-ports").code == 0
    assert nokv("put", tmp_path / "weights", "/").code == 0
    assert nokv("backup", "create", "--name=b", "--to", f"file:{tmp_path}/backup").code == 0
    assert nokv("backup", "restore", f"file:{tmp_path}/backup", "--config", config).code == 0
    if is_gone:
        restored = json.loads((tmp_path / "restored/node.json").read_text())["cluster"]["cluster"]
        assert nokv("backup", "delete", "b", "--gone", restored).code == 0
    before = set((default / "store").rglob("*"))
    assert nokv("down", "--remove").code == 0
    if is_gone:
        assert {path.name for path in default.iterdir()} == {"join.json"}
        return
    assert any("blocks" in path.parts for path in before)
    assert {path for path in before if "blocks" in path.parts} <= set(default.rglob("*"))
    assert {path.name for path in default.iterdir()} == {"join.json", "store"}
    assert nokv("up", "--nodes=1", "--free-ports").code == 2, "its nodes could store nothing"


@pytest.mark.long
def test_a_majority_runs_without_a_lost_node(nokv: Nokv, default: Path) -> None:
    assert nokv("up", "--nodes=3", "--free-ports").code == 0
    assert nokv("down").code == 0
    shutil.rmtree(default / "node-1")
    done = nokv("up")
    assert (done.code, nokv("mkdir", "/d").code) == (0, 0)
    assert nokv(*done.err.rpartition(": nokv ")[2].split()).code == 0
    assert nokv("up").code == 0
    assert [one.node for one in ClusterFolder(default).members] == [2, 3]


@pytest.mark.long
def test_a_truncated_state_is_repaired(nokv: Nokv, default: Path) -> None:
    assert nokv("up", "--nodes=3", "--free-ports").code == 0
    assert nokv("down").code == 0
    os.truncate(default / "node-3/data/shard-0/state/data.mdb", 8192)
    assert (nokv("up").code, nokv("mkdir", "/d").code) == (0, 0)
    assert (default / "node-3/data/shard-0/state.damaged").is_dir()


@pytest.mark.long
def test_a_majority_runs_without_a_damaged_node(nokv: Nokv, default: Path) -> None:
    assert nokv("up", "--nodes=3", "--free-ports").code == 0
    assert nokv("down").code == 0
    segment = min(default.glob("node-3/data/shard-0/log/*.log"))
    segment.write_bytes(b"damaged" + segment.read_bytes()[7:])
    assert (nokv("up").code, nokv("mkdir", "/d").code) == (2, 0)
    assert (nokv("member", "remove", "3").code, nokv("up").code) == (0, 0)


def test_a_directory_is_the_same_however_it_is_written(nokv: Nokv, tmp_path: Path) -> None:
    (tmp_path / "job").mkdir()
    (tmp_path / "link").symlink_to(".")
    folder = create(tmp_path / "job/../cluster", [NodePorts(1, *free_ports(3))])
    (tmp_path / "job").rmdir()
    Path(folder.store.bucket).mkdir(exist_ok=True)
    assert nokv("down", "--dir", tmp_path / "link/cluster", "--remove").code == 0
    assert not (tmp_path / "cluster").exists()


@pytest.mark.long
def test_a_node_under_nohup_outlives_its_terminal(tmp_path: Path) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with LocalCluster.start(1, directory=tmp_path / "cluster") as cluster:
            cluster.kill(1, signal.SIGHUP)
            with sdk.connect_sync(cluster.addresses) as fs:
                fs.mkdir("/after")
            assert cluster.is_running(1)
    finally:
        signal.signal(signal.SIGHUP, before)


def test_a_cluster_behind_a_link_is_removed(nokv: Nokv, tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    create(tmp_path / "link", [NodePorts(1, *free_ports(3))])
    assert nokv("down", "--dir", tmp_path / "link", "--remove").code == 0
    assert not any((tmp_path / "real").iterdir())


@pytest.mark.long
def test_doctor_warns_of_a_full_local_store(
    nokv: Nokv, default: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert nokv("up", "--free-ports", "--nodes", "1").code == 0
    address = ClusterFolder(default).addresses
    assert asyncio.run(doctor_cluster.check_store(address)).level == "ok"
    monkeypatch.setattr(doctor_cluster, "FREE_BYTES_MIN", 2**62)
    assert asyncio.run(doctor_cluster.check_store(address)).level == "warning"
