"""The commands of `make proof`, and how each one is judged."""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from tests.containers.engine import engine, missing
from tests.proof.running import Outcome, Step

from nokv.testing.programs import ProgramUnavailable, add_to_path
from nokv_campaign import runs

CAMPAIGNS = {
    "publish": ("kill,partition,client-kill,store-errors", 1),
    "snapshots": ("kill,restart,one-way,worker-kill", 2),
    "collector": ("kill,partition,worker-kill,client-kill", 1),
    "registers": ("kill,pause,partition,clock", 2),
}
"""The nemeses of each workload, and its number of shards."""
FAULTS_S = 60
MODEL_MINUTES = 3
SEEDS_OF_MODEL = 1000
"""One seed of the proof has so many of its own, which is more than the search gets through."""
LIMIT_S = 15 * 60
"""For one step, and so for all jobs together."""

LONG = (sys.executable, "-m", "pytest", "-q")
LONG += ("--target=test-long", "--target=bugs", "--target=test-mount")


def start_engine(stack: ExitStack) -> tuple[list[str], str]:
    """Return the prefix of a command that can use Docker, or else why there is no engine."""
    if reason := missing():
        return [], reason
    try:
        add_to_path("seaweedfs")  # The engine has no network to download its image.
        return stack.enter_context(engine()).enter, ""
    except (ProgramUnavailable, AssertionError) as error:
        return [], str(error)[-500:]


def campaign(workload: str, seed: int, enter: Sequence[str]) -> Step:
    """Return a campaign in the containers of the engine that `enter` leads to, or in processes."""
    nemesis, shards = CAMPAIGNS[workload]
    options = ["--hosts", "containers" if enter else "processes", "--workload", workload]
    options += ["--nemesis", nemesis, "--shards", shards, "--time", FAULTS_S, "--seed", seed]
    program = *enter, sys.executable, "-m", "nokv_campaign.main"
    return Step(workload, lambda to: [*program, "--dir", to, "run", *options], LIMIT_S, by_verdict)


def by_verdict(code: int, folder: Path) -> Outcome:
    verdict = next((run.verdict for run in runs.all_runs(folder)), None)
    if verdict and verdict.outcome == runs.Outcome.VIOLATION:
        return Outcome.LATE if verdict.only_deadlines else Outcome.WRONG
    return Outcome.PASSED if verdict and code == 0 else Outcome.NO_VERDICT


def model(seed: int) -> Step:
    command = [sys.executable, "-m", "tests.machine.long_run", "--minutes", MODEL_MINUTES]
    return Step("model", lambda _: [*command, "--start", seed * SEEDS_OF_MODEL], LIMIT_S)


def target(name: str, *arguments: str) -> Step:
    """Return a make target that passes ARGS to pytest."""

    def command(to: Path) -> list[str]:
        return ["make", "-s", name, f"ARGS={shlex.join([*_judged(to), *arguments])}"]

    return Step(name, command, LIMIT_S, by_pytest)


def reboot() -> Step:
    return replace(target("test-hosts", "-k", "test_reboot.py"), name="reboot")


def long_tests(file: str, *, is_required: bool = False) -> Step:
    return Step(file, lambda to: [*LONG, *_judged(to), file], LIMIT_S, by_pytest, is_required)


def long_files(*among: str) -> set[str]:
    """Return the files that have tests of `make test-long`, `make bugs` or `make test-mount`."""
    done = subprocess.run(
        [*LONG, "--collect-only", *among], stdout=subprocess.PIPE, text=True, check=False
    )
    if done.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        errors = done.stdout.partition("\n\n")[2]  # after the list of tests
        sys.exit(f"{errors}\nagain: {shlex.join(done.args)}")
    return {line.partition("::")[0] for line in done.stdout.splitlines() if ".py::" in line}


def _judged(folder: Path) -> list[str]:
    return ["--exitfirst", f"--failures-in={folder}"]


def by_pytest(code: int, folder: Path) -> Outcome:
    if code == 0:
        return Outcome.PASSED
    return Outcome.LATE if (folder / "late").exists() else Outcome.WRONG
