"""Random merges through the SDK agree with an oracle on deep copies."""

from __future__ import annotations

import pytest
from hypothesis import seed as seeded
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test
from tests.merging.machine import SEEN, Merging


def run(seed: int, examples: int, **more: object) -> None:
    how = settings(max_examples=examples, stateful_step_count=8, **more)
    run_state_machine_as_test(seeded(seed)(lambda: Merging()), settings=how)  # noqa: PLW0108


@pytest.mark.long(keep=1)
@pytest.mark.seeds(8)
def test_merges_agree_with_deep_copies(seed: int) -> None:
    SEEN.clear()
    run(seed, 50)
    assert all(SEEN[outcome] for outcome in ("exact", "resolved", "with views")), SEEN
