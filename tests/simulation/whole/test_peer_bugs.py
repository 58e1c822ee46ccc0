"""The search must find each bug of `EDITS`, without a recorded seed."""

from __future__ import annotations

import pytest
from tests.simulation.whole.bugs import EDITS
from tests.simulation.whole.test_whole import simulate
from tests.unit.rules import edited

SEEDS = 400
"""About ten times as many as the rarest bug needs."""


@pytest.mark.parametrize("bug", EDITS)
def test_a_bug_can_be_planted_in_the_present_code(bug: str) -> None:
    function, old, new = EDITS[bug]
    changed = getattr(function, "fget", function)
    before = changed.__code__
    with edited(function, old, new):
        assert changed.__code__ is not before


@pytest.mark.timeout(3600)
@pytest.mark.planted("cluster", "bug")
@pytest.mark.parametrize("bug", EDITS)
def test_a_planted_edit_is_found(bug: str) -> None:
    run = simulate(
        "--workload", "mounts", "--bug", bug, "--start", 4000, "--seeds", SEEDS, "--first"
    )
    assert run.returncode == 1, run.stdout + run.stderr
    assert "again: " in run.stdout
