"""Real nodes whose databases are damaged while they are stopped."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from contextlib import closing
from functools import partial

import pytest
from msgspec.structs import replace
from tests import waiting

from nokv import connect_sync
from nokv.errors import Internal
from nokv.kv.lmdb_store import LmdbKV
from nokv.local.cluster import LocalCluster
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import body_of, decode_inode, encode

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.allow_logs("damaged", "trusts this node's state", "Traceback", "SIG", "signal"),
]

PATH = "/data/shard-of-data-0"
DATA = bytes(range(256)) * 400

until = partial(waiting.until, within_s=60.0)


@pytest.fixture
def cluster(request):
    with LocalCluster.start(getattr(request, "param", 3)) as cluster:
        with connect_sync(cluster.addresses) as fs:
            fs.mkdir("/data")
            fs.write_bytes(PATH, DATA)
        for node in cluster.nodes:
            cluster.wait_caught_up(node)
        yield cluster


def state_of(cluster, node):
    return cluster.folder.node_path(node) / "data/shard-0/state"


def flip(state):
    data = (state / "data.mdb").read_bytes()
    (state / "data.mdb").write_bytes(data.replace(b"shard-of-data-0", b"shard-of-data-1"))


def zero_pages(state):
    data = (state / "data.mdb").read_bytes()
    (state / "data.mdb").write_bytes(data[:8192].ljust(len(data), b"\0"))


def add_row(state):
    """As a bug would, which the running digest follows."""
    with closing(LmdbKV(state)) as kv:
        kv.write(Family.FIELDS, [(b"row", os.fsencode(state))])
        kv.commit()


def make_own_parent(state, ino):
    """Change only the byte of a directory's parent."""
    with closing(LmdbKV(state)) as kv:
        row = kv.get(Family.INODE, keys.inode(0, ino))
    data = (state / "data.mdb").read_bytes()
    inode = decode_inode(body_of(row))
    changed = row.replace(encode(inode), encode(replace(inode, parent=ino)))
    assert changed != row
    (state / "data.mdb").write_bytes(data.replace(row, changed))


def damage(cluster, change, *nodes, environ=None):
    for node in nodes:
        assert cluster.stop(node) == 0
        change(state_of(cluster, node))
    for node in nodes:
        cluster.start_node(node, environ)


def health(cluster, node):
    return (cluster.status(node) or {}).get("health", {})


def nokv(cluster, *words):
    environ = os.environ | {"NOKV_CLUSTER": cluster.addresses, "NOKV_TOKEN": cluster.folder.token}
    command = [sys.executable, "-m", "nokv.cli", *map(str, words)]
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)


def check_repaired(cluster, node, since_ns=0):
    until(lambda: health(cluster, node).get("repaired_ns", 0) > since_ns)
    cluster.wait_ready()
    with connect_sync(cluster.addresses) as fs:
        assert fs.reading_from(node).read_bytes(PATH) == DATA


def test_a_changed_bit_is_repaired_and_a_second_one_waits_for_the_operator(cluster):
    node, leader = cluster.followers()[0], cluster.leader()
    damage(cluster, flip, node)
    check_repaired(cluster, node)
    assert (
        b"shard-of-data-1"
        in state_of(cluster, node).with_suffix(".damaged").joinpath("data.mdb").read_bytes()
    )
    repaired_ns = health(cluster, node)["repaired_ns"]
    damage(cluster, flip, node)
    until(lambda: health(cluster, node).get("is_repeated"))
    assert not cluster.is_ready(node)
    assert nokv(cluster, "member", "trust", node).returncode == 1
    assert nokv(cluster, "member", "trust", leader).returncode == 0
    check_repaired(cluster, node, repaired_ns)


@pytest.mark.more
def test_a_leader_that_walks_a_cycle_for_ever_is_repaired(cluster):
    node = cluster.followers()[0]
    with connect_sync(cluster.addresses) as fs:
        change = partial(make_own_parent, ino=fs.stat("/data").inode)
    damage(cluster, change, node, environ={"NOKV_NODE_DAMAGE_SCAN_PAUSE_MS": "0"})
    cluster.wait_ready()
    assert nokv(cluster, "member", "transfer", node).returncode == 0
    assert nokv(cluster, "gc", "status").returncode == 0  # It walks up from each file.
    check_repaired(cluster, node)
    assert "iter_ancestors" in cluster.folder.log_path(node).read_text()


@pytest.mark.more
def test_a_state_that_cannot_be_opened_is_repaired_while_the_third_node_is_down(cluster):
    node, third = cluster.followers()
    cluster.kill(third)
    damage(cluster, zero_pages, node)
    until(lambda: health(cluster, node).get("repaired_ns"))
    with connect_sync(cluster.addresses) as fs:
        fs.write_bytes("/later", DATA)
        assert fs.reading_from(node).read_bytes(PATH) == DATA


@pytest.mark.more
def test_if_all_states_differ_the_nodes_serve_until_the_operator_trusts_one(cluster):
    damage(cluster, add_row, *cluster.nodes)
    until(lambda: all(health(cluster, node).get("tie") == "records" for node in cluster.nodes))
    with connect_sync(cluster.addresses) as fs:
        fs.write_bytes("/later", DATA)
    assert nokv(cluster, "doctor").returncode == 1
    trusted, other = cluster.followers()
    assert nokv(cluster, "member", "trust", trusted).returncode == 0
    check_repaired(cluster, other)
    until(lambda: sum(bool(health(cluster, node)["repaired_ns"]) for node in cluster.nodes) == 2)
    cluster.wait_ready()
    assert not health(cluster, trusted)["repaired_ns"]


@pytest.mark.long(keep=1)
@pytest.mark.more
@pytest.mark.parametrize("cluster", [3, 1], indirect=True)
def test_without_an_intact_voter_the_nodes_serve_and_delete_nothing(cluster):
    environ = {"NOKV_NODE_WORKER_GRACE_MS": "1"}
    damage(cluster, flip, *cluster.nodes, environ=environ)
    until(lambda: all(health(cluster, node).get("damage") for node in cluster.nodes))
    with connect_sync(cluster.addresses) as fs:
        fs.write_bytes("/garbage", DATA)
        fs.unlink("/garbage")
    until(lambda: nokv(cluster, "gc", "run").returncode == 1)  # once the grace period has passed
    rows = [json.loads(line) for line in nokv(cluster, "status", "--json").stdout.splitlines()]
    assert [one["counters"]["gc_objects"] for one in rows] == [0] * len(cluster.nodes)
    assert nokv(cluster, "member", "trust", 1).returncode == 0
    until(lambda: not any(health(cluster, node)["damage"] for node in cluster.nodes))
    assert nokv(cluster, "gc", "run").returncode == 0


@pytest.mark.more
@pytest.mark.parametrize("cluster", [1], indirect=True)
def test_a_damaged_record_of_a_single_node_fails_only_its_read(cluster):
    def change(state):
        data = (state / "data.mdb").read_bytes()
        (state / "data.mdb").write_bytes(data.replace(b"BALANCE=1", b"BALANCE=9"))

    def check_reads():
        with connect_sync(cluster.addresses) as fs:
            for _ in range(4):  # more often than a process is started again
                with pytest.raises(Internal):
                    fs.read_bytes("/account")
            assert fs.read_bytes(PATH) == DATA
        assert health(cluster, 1)["damage"]

    with connect_sync(cluster.addresses) as fs:
        fs.write_bytes("/account", b"BALANCE=1000")
    damage(cluster, change, 1)
    check_reads()
    assert nokv(cluster, "member", "trust", 1).returncode == 0
    found = nokv(cluster, "fsck", "--json", "--config", cluster.folder.node_path(1) / "node.toml")
    assert {one["kind"] for one in json.loads(found.stdout)["findings"]} == {"metadata"}
    check_reads()


@pytest.mark.long
def test_with_alerts_only_a_damaged_node_serves(cluster):
    node = cluster.followers()[0]
    damage(cluster, flip, node, environ={"NOKV_NODE_DAMAGE_ALERTS_ONLY": "true"})
    until(lambda: health(cluster, node).get("damage"))
    cluster.wait_ready()

    async def lead():
        async with cluster.admin() as admin:
            await admin.transfer(node)

    asyncio.run(lead())
    assert not health(cluster, node)["is_quarantined"]
