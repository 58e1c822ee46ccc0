"""A disk changes a bit in the state of one node, and no scan finds it."""

from __future__ import annotations

import json

import pytest
from tests.waiting import until

import nokv
from nokv.backup.compare_replicas import outvoted
from nokv.cli.admin.fsck import EXIT_DAMAGED
from nokv.cli.main import main
from nokv.local.cluster import LocalCluster

RIGHT, WRONG = b"batch_size=64 of a small file", b"batch_size=65 of a small file"


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.allow_logs("its records differ", "damaged")
def test_no_reader_and_no_backup_gets_the_changed_bytes(tmp_path, capfd) -> None:
    with LocalCluster.start() as cluster:
        with nokv.connect_sync(cluster.addresses) as fs:
            fs.write_bytes("/small", RIGHT)
        victim = min(cluster.followers())  # which a backup reads from
        cluster.wait_caught_up(victim)
        cluster.stop(victim)
        (state,) = cluster.folder.node_path(victim).glob("data/shard-0/state/data.mdb")
        assert RIGHT in state.read_bytes()
        state.write_bytes(state.read_bytes().replace(RIGHT, WRONG))
        cluster.start_node(victim, {"NOKV_NODE_DAMAGE_SCAN_PAUSE_MS": "0"})
        cluster.wait_ready()
        cluster.wait_caught_up(victim)

        def run(*words: str) -> int:
            capfd.readouterr()
            settings = str(cluster.folder.node_path(victim) / "node.toml")
            return main([*words, "--cluster", cluster.addresses, "--config", settings])

        for _ in range(100):  # until its worker has started
            code, report = run("fsck", "--json"), json.loads(capfd.readouterr().out)
            if not report["uncompared"]:
                break
        found = [(one["kind"], one["what"]) for one in report["findings"]]
        assert (code, found) == (EXIT_DAMAGED, [("replica", f"node {victim}")])
        assert run("backup", "create", "--to", f"file:{tmp_path}/backup") == 0
        assert RIGHT in (tmp_path / "backup").read_bytes()
        assert run("member", "transfer", str(victim)) == 0
        with nokv.connect_sync(cluster.addresses) as fs:
            assert fs.read_bytes("/small") == RIGHT
            until(lambda: (cluster.status(victim) or {}).get("health", {}).get("repaired_ns"))
            cluster.wait_ready()
            assert fs.reading_from(victim).read_bytes("/small") == RIGHT


@pytest.mark.parametrize(
    ("digests", "differing"),
    [("", ""), ("a", ""), ("aaa", ""), ("aba", "1"), ("ab", "01"), ("abc", "012"), ("abac", "13")],
)
def test_the_largest_group_of_nodes_is_right(digests: str, differing: str) -> None:
    found = outvoted({node: one.encode() for node, one in enumerate(digests)})
    assert sorted(found) == list(map(int, differing))
