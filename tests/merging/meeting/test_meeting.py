"""Features that meet agree with a tree in memory, unless a bug is planted between them."""

from __future__ import annotations

import pytest
from tests.merging.machine import SEEN
from tests.merging.meeting.running import run
from tests.unit.rules import edited

from nokv.agent.index.store import Store
from nokv.state.ops.merging.merge_locks import need_unchanged_locked
from nokv.state.ops.merging.merge_steps import _Copier
from nokv.state.ops.views.nested_views import after_accept
from nokv.state.views.inode_numbers import take_number
from nokv.state.views.lifecycle import plan_copy
from nokv.testing.s3server import S3Server

pytestmark = [pytest.mark.s3, pytest.mark.filterwarnings("ignore:.*may need their source")]

BUGS = {
    "returning inode number": (
        (take_number, "ctx.counters.format < SAFE_MERGE_FORMAT", "True"),
        "returning inode number",
        14,
    ),
    "accept damages an import": (
        (after_accept, "move_cloned(ctx, was, number)", "pass"),
        "is damaged",
        12,
    ),
    "lost mark incomplete": (
        (plan_copy, "if inherits or moved", "if moved"),
        'the mark "incomplete" differs',
        10,
    ),
    "merge without an event": (
        (_Copier._make, "ctx.emit(", "(lambda *_, **__: 0)("),
        "the replay of the events differs",
        16,
    ),
    "index keeps a removed name": (
        (Store._unname, "row is not None", "False"),
        "the index differs",
        17,
    ),
    "merge ignores locks": (
        (need_unchanged_locked, "if changed:", "if False:"),
        "a locked file has changed",
        15,
    ),
}
"""The edit that plants a bug, the failure that it must cause, and a seed that finds it."""
HUNTED_SEEDS = 60
"""After a change of the machine, the search goes on with the following seeds."""


def test_a_few_examples_agree_with_a_tree_in_memory(s3: S3Server) -> None:
    SEEN.clear()
    run(s3, 12, examples=4)
    wanted = "alice", "bob", "token", "merge", "refresh", "write-back dies"
    assert all(SEEN[outcome] for outcome in wanted), SEEN


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.seeds(4)
def test_features_agree_with_a_tree_in_memory(s3: S3Server, seed: int) -> None:
    run(s3, seed)


@pytest.mark.timeout(1800)
@pytest.mark.planted("meeting", "name")
@pytest.mark.parametrize("name", BUGS)
def test_the_machine_finds_a_planted_bug(s3: S3Server, name: str) -> None:
    edit, failure, first = BUGS[name]

    def hunt() -> None:
        for seed in range(first, first + HUNTED_SEEDS):
            print(f"{name}: seed {seed}")
            run(s3, seed)

    with edited(*edit), pytest.raises(AssertionError, match=failure):
        hunt()
