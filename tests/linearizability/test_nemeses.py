"""The nemeses really act: a campaign finds a bug that only its fault exposes."""

from __future__ import annotations

import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest
from tests.linearizability.planting import campaign

from nokv_campaign import environments, faked_time, runs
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
