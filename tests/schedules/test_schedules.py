"""All schedules of short programs on two mounts: `python -m tests.schedules` tries more."""

from __future__ import annotations

import random
import shlex
import sys

import pytest
from tests.schedules import __main__ as command
from tests.schedules.bugs import BUGS
from tests.schedules.cases import CASES, READERS
from tests.schedules.explore import Broken, Case, Schedule, explore
from tests.schedules.random_cases import SCHEDULES, run_seed

pytestmark = pytest.mark.allow_logs(
    "session .* has ended", "the locks of .* have ended", "changes of .* were lost"
)

SAMPLES = 10
"""Schedules of each random case."""
SAMPLES_OF_FOUND = 300
SEEDS_FOR_A_BUG = 500
"""About as many as the search tries in a minute."""
TOO_RARE = "published_twice"
"""Its session must end while one request is in flight, so the search needs more seeds."""
FOUND = {
    "a write keeps the appended word behind it": Case(
        (("A", "rename f h; open f create; append zz"), ("A", "open f; write cc; write dd; close"))
    ),
    "a mount dies while it unlocks": Case(
        (("A", "open f; lock; close"), ("B", "open f; write aa; close")), faults=("die", "expire")
    ),
    "a program reads after another one has lost its write": Case(
        (("A", "open f; count"), ("A", "open f; count")), faults=("end", "expire")
    ),
    "a write is lost with the lock of another program": Case(
        (("A", "open f; lock"), ("A", "open f; write aa; write bb; close")), faults=("end",)
    ),
    "a file is emptied again while the first answer is lost": Case(
        (*[("A", "open f truncate; close")] * 2, ("B", "open f; append aa; close")),
        faults=("lose",),
    ),
    "a changed file is removed before its lock": Case(
        (("A", "open f; lock; read"), ("B", "open f truncate; sync; close; unlink f"))
    ),
}
"""Small forms of random cases that have failed. They have too many schedules to try all."""


@pytest.mark.long(keep=4)
@pytest.mark.parametrize("name", CASES)
def test_every_schedule(name: str) -> None:
    assert explore(CASES[name]) > 1


@pytest.mark.long
@pytest.mark.parametrize("name", READERS)
def test_no_schedule_disturbs_a_reader(name: str) -> None:
    assert explore(READERS[name]) > 1


@pytest.mark.planted("mount", "name")
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug(name: str) -> None:
    """It is found, and the same schedules hold without it.

    `python -m tests.schedules NAME` prints the shortest schedule.
    """
    bug, case = BUGS[name]
    with bug.planted(), pytest.raises(Broken) as found:
        explore(case)
    assert isinstance(found.value.__cause__, AssertionError | OSError), "the bug itself fails"
    explore(case, found.value.tried)


@pytest.mark.long(keep=3)
@pytest.mark.seeds(10)
def test_random_programs(seed: int) -> None:
    run_seed(seed, SAMPLES)


@pytest.mark.more
@pytest.mark.parametrize("name", FOUND)
def test_cases_that_have_failed(name: str) -> None:
    rng = random.Random(0)
    for _ in range(SAMPLES_OF_FOUND):
        Schedule(FOUND[name], [], rng).run()


@pytest.mark.timeout(900)
@pytest.mark.planted("mount", "name")
@pytest.mark.parametrize("name", [one for one in BUGS if one != TOO_RARE])
def test_the_random_search_finds_a_planted_bug(name: str) -> None:
    with BUGS[name][0].planted():
        assert command.search(range(SEEDS_FOR_A_BUG), SCHEDULES) == 1


def test_a_search_prints_a_command_that_repeats_its_failure(monkeypatch, capsys) -> None:
    def run(*arguments: str) -> tuple[int, str]:
        monkeypatch.setattr(sys, "argv", ["schedules", *arguments])
        return command.main(), capsys.readouterr().out

    monkeypatch.setattr("logging.disable", lambda: None)
    with BUGS["no_hand_over"][0].planted():
        code, output = run("--minutes", "1", "--first-seed", "7", "--schedules", "2")
        again = shlex.split(output.rpartition(command.PROGRAM)[2])
        assert run(*again) == (1, output) == (code, output)
    assert run(*again)[0] == 0
    assert run("--minutes", "0", "--schedules", "1")[0] == 0
