"""Random merges through the SDK agree with an oracle on deep copies."""

from __future__ import annotations

import pytest
from tests.merging.machine import SEEN
from tests.merging.running import EXAMPLES, SEEDS, run


def check(seed: int, examples: int) -> None:
    """Search until each outcome was checked. A new Hypothesis draws other examples from a seed."""
    SEEN.clear()
    wanted = "exact", "resolved", "with views", "replaced", "disjoint", "base restored"
    for turn in range(5):
        run(seed + 1_000_000 * turn, examples)
        if all(SEEN[outcome] for outcome in wanted):
            return
    pytest.fail(f"not all outcomes were reached: {SEEN}")


@pytest.mark.more
def test_a_few_merges_agree_with_deep_copies() -> None:
    check(1, 24)


@pytest.mark.long
@pytest.mark.seeds(SEEDS)
def test_merges_agree_with_deep_copies(seed: int) -> None:
    check(seed, EXAMPLES)
