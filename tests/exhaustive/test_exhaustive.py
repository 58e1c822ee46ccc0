"""Every program of a few steps on a tiny tree: `python -m tests.exhaustive` goes deeper."""

from __future__ import annotations

import pytest
from tests.exhaustive.canonical import canonical
from tests.exhaustive.explore import Disagreement, Search
from tests.exhaustive.programs import CORE, alphabet, start
from tests.machine.bugs import BUGS

DEPTH = 3
TRASH = (
    "trash /a/a",
    "trash /a",
    "restore",
    "restore /c",
    "empty",
    "expire trash",
    "reap",
    "crash",
)
TRASH_AND_NAMES = (*TRASH, "link /a/a /b", "trash /b", "delete tree /a", "rename /a/a /a/b")
TRASH_AND_VIEWS = (
    *TRASH,
    "snapshot /a t",
    "rollback /a t",
    "clone /a /b",
    "trash /b",
    "trash /b/a",
)
COMPACTION = (
    "compact /a/a",
    "compact the first /a/a",
    "compact /b/a",
    "clear a part of /a/a",
    "patch /a/a",
    "patch the tail of /a/a",
    "snapshot /a t",
    "rollback /a t",
    "clone /a /b",
    "flatten",
    "delete tree /b",
    "reap",
    "collect",
    "crash",
)
PACKS = (
    "pack /a/a /a/b",
    "patch /a/a",
    "clear a part of /a/a",
    "compact /a/a",
    "copy /a/a /b",
    "delete /a/a",
    "delete /a/b",
    "snapshot /a t",
    "drop t",
    "clone /a /b",
    "flatten",
    "delete tree /b",
    "reap",
    "collect",
    "crash",
)
REPACKS = (
    *PACKS[1:],
    "repack the first half",
    "repack the second half",
    "publish /a/a",
    "trash /a/a",
    "delete tree /a",
    "expire session",
)
SHARDS = (
    "place /a/b",
    "place /b",
    "displace",
    "swap /a/b /b",
    "delete tree /a",
    "trash /a",
    "snapshot /a t",
    "rollback /a t",
    "clone /a /b",
    "reap",
    "crash",
)
THIRD = {"delete /b/b", "patch /b/b"}
"""Steps that succeed after two others only."""
REFUSED_AT_FIRST = {"drop s", "drop t", "clone @s /b", "clone @t /b", "rollback /a t"}


def test_every_program_of_two_steps() -> None:
    """Model and state machine agree after every step; `make campaign` tries longer programs."""
    explored = Search(2, reduce=True).run()
    assert set(alphabet()) - set(explored.succeeded) == THIRD


@pytest.mark.long
def test_every_program_of_one_step_of_each_kind() -> None:
    _search(CORE)


@pytest.mark.long
def test_the_reduction_leaves_no_state_out() -> None:
    """It goes on from each state once only; `make campaign` does without it."""
    every = Search(DEPTH, reduce=False, only=CORE[::2]).run()
    reduced = Search(DEPTH, reduce=True, only=CORE[::2]).run()
    assert every.states == reduced.states
    assert every.steps > reduced.steps


@pytest.mark.long
def test_every_program_of_the_trash() -> None:
    """Beside what else holds files: other names, clones, snapshots and what a rollback replaces."""
    for kinds in (TRASH_AND_NAMES, TRASH_AND_VIEWS):
        _search(kinds)


@pytest.mark.long
def test_every_program_of_compaction() -> None:
    """Beside later writes and holes, and what else shows the file."""
    _search(COMPACTION)


@pytest.mark.long
def test_every_program_of_packs() -> None:
    """Beside changes, copies, snapshots and clones of one of the files."""
    _search(PACKS)


@pytest.mark.long
def test_every_program_of_rewritten_packs() -> None:
    """Beside all that may happen to the files between a survey and its command, and afterwards."""
    _search(REPACKS, PACKS[:1])


@pytest.mark.long
def test_every_program_of_entries_that_lead_to_other_shards() -> None:
    """Beside what moves, copies or removes the directory above."""
    _search(SHARDS)


def _search(kinds: tuple[str, ...], first: tuple[str, ...] = ()) -> None:
    explored = Search(DEPTH, reduce=True, only=kinds).run(first)
    lacking = set(kinds) - set(explored.succeeded)
    assert not lacking, f"steps that no program of {DEPTH} steps succeeds with: {lacking}"


def test_states_that_differ_in_counters_only_are_one() -> None:
    """A refused command uses a version, and changes nothing else."""
    tiny = start()
    before = canonical(tiny.world.kv)
    other = tiny.fork()
    for name in sorted(REFUSED_AT_FIRST):
        result = alphabet()[name](other)
        assert result is not None
        assert result.code, name
    assert canonical(other.world.kv) == before
    alphabet()["snapshot / s"](other)
    assert canonical(other.world.kv) != before


@pytest.mark.planted("state", "off_by_one")
def test_a_planted_bug_is_found_by_its_shortest_program() -> None:
    """A record that was born just before a pin leaves no history."""
    with BUGS["off_by_one"].planted(), pytest.raises(Disagreement) as found:
        Search(2, reduce=True).run()
    assert len(found.value.program) == 2
