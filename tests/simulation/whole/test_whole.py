"""Whole clusters on a simulated event loop, as `python -m tests.simulation.whole` runs them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

CAMPAIGN = Path(__file__).parents[2] / "linearizability"
HUNT = {
    "stale read": "registers",
    "lost dedupe": "registers",
    "published uploads swept": "collector",
    "no floors": "collector",
    "no pins": "snapshots",
    "lock for two": "counter",
    "watch with a gap": "registers",
}
"""For each planted bug, a workload that finds it with every third seed at least."""

HUNT_FROM = {"stale read": 6, "lost dedupe": 7, "no floors": 1}
"""The first seed that found a bug, if it is not 0. It only saves time."""

HUNTS_MAX = 30

SEALED = """
import random, time, nokv
from tests.simulation.whole import loop, repeatable
nokv.CLOCK = time.monotonic
repeatable.seal(loop.Loop(random.Random(1)), random.Random(1))
assert time.monotonic() == 1
"""


def simulate(*arguments: object, hash_seed: str = "0") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.simulation.whole", *map(str, arguments)],
        env=os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(CAMPAIGN)},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    "workload", ["registers", "collector", "publish", "bank", "merges", "model", "damage"]
)
def test_a_workload_keeps_its_promises(workload: str) -> None:
    run = simulate("--workload", workload)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.long
def test_a_read_from_a_node_that_lacks_the_shard_is_no_violation() -> None:
    run = simulate("--workload", "model", "--start", 700119)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.more
def test_a_node_that_starts_with_an_undecodable_row_is_repaired() -> None:
    run = simulate("--workload", "damage", "--start", 176)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.long
@pytest.mark.parametrize("start", range(3))
def test_clusters_keep_every_promise(start: int) -> None:
    run = simulate("--start", start)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("workload", ["mounts", "registers", "tokens", "model", "merges"])
def test_a_seed_is_the_same_run_in_every_process(workload: str) -> None:
    seed = 2004 if workload == "mounts" else 1  # It is a short one.
    alone = simulate("--workload", workload, "--start", seed, hash_seed="1")
    second = simulate("--workload", workload, "--start", seed - 1, "--seeds", 2, hash_seed="2")
    traces = [re.findall(rf"seed {seed}: .* trace (\w+)", run.stdout) for run in (alone, second)]
    assert traces[0] == traces[1] != []


@pytest.mark.parametrize("call", ["random.Random()", "random.random()", "nokv.CLOCK()"])
def test_what_would_not_repeat_is_refused(call: str) -> None:
    done = subprocess.run([sys.executable, "-c", SEALED + call], capture_output=True, check=False)
    assert b"Unrepeatable" in done.stderr


@pytest.mark.planted("cluster", "bug")
@pytest.mark.parametrize("bug", HUNT)
def test_a_planted_bug_is_found(bug: str) -> None:
    for seed in range(HUNT_FROM.get(bug, 0), HUNTS_MAX):
        run = simulate("--bug", bug, "--workload", HUNT[bug], "--start", seed)
        if run.returncode:
            break
    assert run.returncode == 1, run.stdout + run.stderr
    assert f"--start {seed} --workload {HUNT[bug]} --bug '{bug}'" in run.stdout


@pytest.mark.long
def test_a_small_fleet_keeps_its_sessions() -> None:
    command = [sys.executable, "-m", "tests.simulation.whole.fleet", "--machines", "20"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
