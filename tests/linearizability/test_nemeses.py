"""The nemeses really act: a campaign finds a bug that only its fault exposes."""

from __future__ import annotations

import errno
import json
import os
import random
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest
from tests.linearizability.planting import campaign

from nokv.kv.lmdb_store import LmdbKV
from nokv.state.store.families import Family
from nokv_campaign import environments, faked_time, flips, runs
from nokv_campaign.campaign import alarms
from nokv_campaign.cluster import ON_CONNECTIONS
from nokv_campaign.powercut.disk import why_unusable
from nokv_campaign.runs import Options, Outcome

NO_SYNC = """
from nokv_replication.storage.disk import OsDisk

OsDisk.fdatasync = lambda self, handle: None
"""
"""A node acknowledges log entries that it has not synced."""

FORGETS_RESULTS = """
import sys

if "nokv.server.shard" in " ".join(sys.orig_argv):
    from nokv.state import machine, series

    machine.find_result = series.find_result = lambda *_: None
"""
"""A node applies a retry as if it were a new command."""

NEVER_REPAIRED = """
import sys

if "nokv.server.shard" in sys.orig_argv:
    from nokv_replication.raft.quarantine import Quarantine

    Quarantine.wants_image = False
elif "nokv_campaign.main" in sys.orig_argv:
    from nokv_campaign import campaign, damage

    campaign.DIGEST_S = damage.REPAIR_S = 10.0
"""
"""A quarantined node accepts no state image."""

on_fuse = pytest.mark.skipif(bool(why_unusable()), reason=why_unusable())


@on_fuse
@pytest.mark.fuse
@pytest.mark.cluster
@pytest.mark.timeout(900)
@pytest.mark.planted("campaign", "power")
def test_only_a_power_cut_exposes_a_missing_sync(tmp_path: Path) -> None:
    assert campaign(tmp_path, NO_SYNC, "registers", "restart", 7).outcome == Outcome.HELD
    assert campaign(tmp_path, NO_SYNC, "registers", "power", 7).outcome == Outcome.VIOLATION


@on_fuse
@pytest.mark.long
@pytest.mark.fuse
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_a_cluster_survives_what_operators_and_machines_do(tmp_path: Path) -> None:
    nemesis = "upgrade,members,power,clock,mount-crash,mount-reload"
    assert campaign(tmp_path, "", "locks", nemesis, 25).outcome == Outcome.HELD


@pytest.mark.cluster
@pytest.mark.timeout(900)
@pytest.mark.planted("campaign", "retries")
def test_broken_connections_expose_a_command_that_is_applied_twice(tmp_path: Path) -> None:
    assert campaign(tmp_path, FORGETS_RESULTS, "retries", "reorder,reset", 90).findings


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_a_cluster_with_tls_survives_broken_connections(tmp_path: Path) -> None:
    nemesis = ",".join([*sorted(ON_CONNECTIONS), "transfer", "kill", "pause"])
    assert campaign(tmp_path, "", "retries", nemesis, 30, "--tls").outcome == Outcome.HELD


@pytest.mark.cluster
@pytest.mark.timeout(900)
@pytest.mark.planted("campaign", "damage")
def test_flipped_bits_expose_a_node_that_is_never_repaired(tmp_path: Path) -> None:
    verdict = campaign(tmp_path, NEVER_REPAIRED, "registers", "damage", 7)
    assert any("was not repaired" in one.text for one in verdict.recovery)


def test_bits_are_flipped_in_each_kind_of_used_page(tmp_path: Path) -> None:
    path, data = tmp_path / "state", tmp_path / "state/data.mdb"
    rows = {b"%03d" % number: bytes([number]) * (number + 1) * 50 for number in range(100)}
    kv = LmdbKV(path)
    for some in (dict.fromkeys(rows, b"old"), rows):  # The old pages are no longer used.
        kv.write(Family.INODE, some.items())
        kv.commit()
    kv.close()
    intact = data.read_bytes()
    found = [intact[one.start :][: one.size] for one in flips.spans(intact) if one.is_record]
    assert found == [part for row in rows.items() for part in row]
    kinds = set()
    for seed in range(12):
        data.write_bytes(intact)
        span = flips.flip_any(data, random.Random(seed))
        changed = int.from_bytes(intact, "little") ^ int.from_bytes(data.read_bytes(), "little")
        assert changed.bit_count() == 1
        assert 0 <= (changed.bit_length() - 1) // 8 - span.start < span.size
        kinds.add(span.kind)
    assert kinds == {"branch", "leaf", "overflow"}


@pytest.mark.parametrize(
    "record", [{"level": "critical"}, {"message": "this node's state is damaged: a reason"}]
)
def test_only_a_damaged_node_may_fail_or_be_quarantined(
    tmp_path: Path, record: dict[str, str]
) -> None:
    run, line = runs.create(tmp_path, Options("model", ("damage",), 60.0, 7)), json.dumps(record)
    logs = [run.cluster / f"node-{node}/log" for node in (1, 2)]
    for log in logs:
        log.parent.mkdir(parents=True)
        log.write_text(f"{line}\n" * 3)
    found = alarms(run, [(logs[0], range(len(line) + 1, 2 * (len(line) + 1)))])
    assert [one.text.split()[0] for one in found] == ["node-1"] * 2 + ["node-2"] * 3


@pytest.mark.parametrize(("nemesis", "count"), [("full-disk", 1), ("kill", 2)])
def test_only_a_full_disk_excuses_a_lack_of_space(tmp_path: Path, nemesis: str, count: int) -> None:
    run = runs.create(tmp_path, Options("model", (nemesis,), 60.0, 7))
    records = [{"level": "critical", "message": one} for one in (os.strerror(errno.ENOSPC), "bug")]
    log = run.cluster / "node-1/log"
    log.parent.mkdir(parents=True)
    log.write_text("\n".join(map(json.dumps, records)))
    assert len(list(alarms(run))) == count


def test_only_the_wall_clock_of_a_process_jumps(tmp_path: Path) -> None:
    run = runs.create(tmp_path, Options("registers", ("clock",), 60.0, 7))
    environments.prepare(run)
    environ = environments.of_machine(run, "node-1")
    (clock,) = environments.clocks(run)
    environments.set_clock(clock, -1e6)
    command = [sys.executable, "-c", "import time; print(time.time(), time.monotonic())"]
    wall_s, monotonic_s = map(float, subprocess.check_output(command, env=environ).split())
    assert round(wall_s - time.time(), -4) == -1e6
    assert round(monotonic_s - time.monotonic(), -4) == 0


def test_clocks_differ_in_speed_by_one_percent(tmp_path: Path) -> None:
    (tmp_path / "clock").write_bytes(bytes(16))
    clock, seconds = faked_time.Clock(str(tmp_path / "clock")), iter(range(100))
    clock._real_ns = lambda _: next(seconds) * 10**9
    readings = [clock.monotonic_ns() for _ in range(100)]
    assert {later - one for one, later in pairwise(readings)} == {995_000_000, 1_005_000_000}
