"""All schedules of short programs on two mounts: `python -m tests.schedules` tries more."""

from __future__ import annotations

import random

import pytest
from tests.schedules.bugs import BUGS
from tests.schedules.cases import CASES, READERS, random_case
from tests.schedules.explore import Broken, Schedule, explore

pytestmark = pytest.mark.allow_logs("session .* has ended", "changes of .* were lost")

SAMPLES = 10
"""Schedules of each random case."""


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
    rng = random.Random(seed)
    case = random_case(rng)
    for _ in range(SAMPLES):
        Schedule(case, [], rng).run()
