"""The commands of `make proof`, and how each one is judged."""

from __future__ import annotations

import random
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
from nokv_campaign.nemeses import applying, matrix, time_for

CAMPAIGNS = {
    "model-campaign": ("model", "kill,partition,pause,client-kill,worker-kill", 0),
    "mount-campaign": ("locks", "kill,partition,mount-kill,mount-pause", 0),
    "publish": ("publish", "kill,partition,client-kill,store-errors", 1),
    "snapshots": ("snapshots", "kill,restart,one-way,worker-kill", 2),
    "collector": ("collector", "kill,damage,partition,worker-kill,client-kill", 1),
    "registers": ("registers", "kill,pause,partition,clock", 2),
}
"""The workload, the nemeses and the number of shards of each step. With 0, the seed chooses."""
IN_TURN = "matrix-campaign"
FAULTS_S = 60
MODEL_MINUTES = 3
SIMULATOR_MINUTES = 5
SCHEDULES_MINUTES = 1
SEEDS_OF_MODEL = 1000
"""One seed of the proof has so many of its own, which is more than the search gets through."""
LIMIT_S = 15 * 60
"""For one step, and so for all jobs together."""

LONG = (sys.executable, "-m", "pytest", "-q")
LONG += ("--target=test-long", "--target=bugs", "--target=test-mount")
LONG += ("--ignore=tests/simulation/whole/test_peer_bugs.py",)  # It can exceed the limit of a step.


def start_engine(stack: ExitStack) -> tuple[list[str], str]:
    """Return the prefix of a command that can use Docker, or else why there is no engine."""
    if reason := missing():
        return [], reason
    try:
        add_to_path("seaweedfs")  # The engine has no network to download its image.
        return stack.enter_context(engine()).enter, ""
    except (ProgramUnavailable, AssertionError) as error:
        return [], str(error)[-500:]


def campaign(name: str, seed: int, enter: Sequence[str]) -> Step:
    """Return a campaign in the containers of the engine that `enter` leads to, or in processes."""
    return _campaign(name, seed, enter, *CAMPAIGNS[name])


def pair_in_turn(turn: int) -> dict[str, str]:
    """Return an entry of the matrix, in an order in which the workload changes often."""
    pairs = matrix()
    random.Random(0).shuffle(pairs)
    return pairs[turn % len(pairs)]


def matrix_campaign(pair: dict[str, str], seed: int) -> Step:
    """Return a campaign in processes, where each nemesis works without further setup."""
    return _campaign(IN_TURN, seed, (), pair["workload"], pair["nemesis"], 0)


def _campaign(
    name: str, seed: int, enter: Sequence[str], workload: str, nemesis: str, shards: int
) -> Step:
    time_s = max(FAULTS_S, time_for(applying(workload) if nemesis == "all" else nemesis.split(",")))
    options = ["--hosts", "containers" if enter else "processes", "--workload", workload]
    options += ["--nemesis", nemesis, "--time", time_s, "--seed", seed]
    options += ["--shards", shards] if shards else []
    program = *enter, sys.executable, "-m", "nokv_campaign.main"
    return Step(name, lambda to: [*program, "--dir", to, "run", *options], LIMIT_S, by_verdict)


def by_verdict(code: int, folder: Path) -> Outcome:
    for run in runs.all_runs(folder):
        if (verdict := run.verdict) is None:
            return Outcome.WRONG if run.history.exists() else Outcome.NO_VERDICT
        if verdict.outcome == runs.Outcome.VIOLATION:
            return Outcome.LATE if verdict.only_deadlines else Outcome.WRONG
        if code == 0:
            return Outcome.PASSED
    return Outcome.NO_VERDICT


def model(seed: int) -> Step:
    command = [sys.executable, "-m", "tests.machine.long_run", "--minutes", MODEL_MINUTES]
    return Step("model", lambda _: [*command, "--start", seed * SEEDS_OF_MODEL], LIMIT_S)


def simulator(first_seed: int) -> Step:
    """Return the search on simulated clusters with mounts. It uses both cores."""
    command = [sys.executable, "-m", "tests.simulation.whole", "--workload", "mounts"]
    command += ["--minutes", SIMULATOR_MINUTES, "--start", first_seed, "--jobs", 2]
    return Step("simulator", lambda _: command, LIMIT_S)


def schedules(first_seed: int) -> Step:
    command = [sys.executable, "-m", "tests.schedules"]
    command += ["--minutes", SCHEDULES_MINUTES, "--first-seed", first_seed]
    return Step("schedules", lambda _: command, LIMIT_S)


def target(name: str, *arguments: str) -> Step:
    """Return a make target that passes ARGS to pytest."""

    def command(to: Path) -> list[str]:
        return ["make", "-s", name, f"ARGS={shlex.join([*_judged(to), *arguments])}"]

    return Step(name, command, LIMIT_S, by_pytest)


def libraries() -> Step:
    """Return a step that gets more time, because it shares the cores with the model at first."""
    return replace(target("test-libraries"), limit_s=LIMIT_S + 60 * MODEL_MINUTES)


def reboot() -> Step:
    """Return a step that gets more time, because it first builds the machines' image."""
    step = target("test-hosts", "-k", "test_reboot.py")
    return replace(step, name="reboot", limit_s=LIMIT_S + 5 * 60)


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
