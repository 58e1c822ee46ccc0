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


def simulate(*arguments: object, hash_seed: str = "0") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.simulation.whole", *map(str, arguments)],
        env=os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(CAMPAIGN)},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("workload", ["registers", "collector", "publish", "bank", "merges"])
def test_a_workload_keeps_its_promises(workload: str) -> None:
    run = simulate("--workload", workload)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.long
@pytest.mark.parametrize("start", range(3))
def test_clusters_keep_every_promise(start: int) -> None:
    run = simulate("--start", start)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.long
def test_a_seed_is_the_same_run_in_every_process() -> None:
    runs = [simulate("--start", 17, hash_seed=hash_seed) for hash_seed in ("1", "2")]
    first, second = (re.findall(r"trace (\w+)", run.stdout) for run in runs)
    assert first == second != []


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
