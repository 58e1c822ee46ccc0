"""Without scans, a leader with flipped bits still harms no object, no other node and no backup."""

import os
from itertools import pairwise

import pytest
from tests.cluster.test_continuous import laptops
from tests.waiting import until

from nokv.local.cluster import LocalCluster
from nokv.local.folder import Store
from nokv.server.datadir import state_path
from nokv.state.store import keys
from nokv_campaign.flips import flip, spans

__all__ = ["laptops"]

pytestmark = [pytest.mark.cluster, pytest.mark.more]

SETTINGS = {
    "damage.scan_pause_ms": 0,
    "worker.interval_ms": 100,
    "worker.grace_ms": 1,
    "worker.sweep_interval_ms": 300,
    "log.segment_bytes": 8 << 20,
}
FILES = {f"/part-{number}": os.urandom(100_000) for number in range(12)}


def flip_two_bits(data):
    """Let the uploads of some files look unpublished, and rename `result-0` to `result-1`."""
    file, flips = data.read_bytes(), []
    for key, value in pairwise(spans(file)):
        if key.is_record and key.part == "key":
            text, last = file[key.start : key.start + key.size], value.start + value.size - 1
            if key.tree == "session" and text[8:9] == keys.CONSUMED and file[last] & 8:
                flips.append((last, 3))
            elif key.tree == "dentry" and text.endswith(b"result-0"):
                flips.append((key.start + key.size - 1, 0))
    assert len(flips) == 2
    for offset, bit in flips:
        flip(data, offset, bit)


def test_a_damaged_leader_harms_nothing_without_scans(laptops):
    def health(node):
        return cluster.status(node)["health"]

    old, new, _ = laptops
    store = Store("local", str(old.store))
    with LocalCluster.start(directory=old.path, store=store, settings=SETTINGS) as cluster:
        with old.connect() as fs:
            for path, body in FILES.items():
                fs.write_bytes(path, body)
            fs.write_bytes("/result-0", b"first")
        needed = old.objects("blocks/**/*")
        damaged, intact = cluster.followers()
        others = cluster.leader(), intact
        pids = [cluster.status(node)["pid"] for node in others]
        cluster.wait_caught_up(damaged)
        cluster.stop(damaged)
        flip_two_bits(state_path(cluster.folder.node_path(damaged) / "data") / "data.mdb")
        cluster.restart(damaged)
        old("member", "transfer", damaged)

        with old.connect() as fs:
            fs.write_bytes("/garbage", os.urandom(100_000))
            (garbage,) = set(old.objects("blocks/**/*")) - set(needed)
            fs.unlink("/garbage")
        old("backup", "status", "--wait")
        old("gc", "run")
        until(lambda: not garbage.exists(), within_s=60)
        assert old.objects("blocks/**/*") == needed
        assert cluster.leader() == damaged
        assert not health(damaged)["damage"]

        with old.connect() as fs:  # The leader creates this file, and the others replace it.
            fs.write_bytes("/result-0", b"second")
        until(lambda: health(damaged)["repaired_ns"], within_s=60)
        old.write("/later")
        old("backup", "status", "--wait")
        assert [cluster.status(node)["pid"] for node in others] == pids
        assert not any(health(node)["damage"] or health(node)["repaired_ns"] for node in others)

    new.restore()
    assert {path: new.read(path) for path in FILES} == FILES
    assert (new.read("/result-0"), new.read("/result-1")) == (b"second", None)
    assert new.read("/later")
