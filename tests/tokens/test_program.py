"""A token's random requests never read or change anything outside its scopes."""

from __future__ import annotations

from collections import Counter
from typing import get_args

import pytest
from tests.tokens.building import BUILDERS, COMMANDS, READS, REFUSED
from tests.tokens.program import KINDS, Program

from nokv.state.scopes.needs import NEEDS, never
from nokv.types.commands import MergeStep
from nokv.types.tokens import ContinueToken

PROGRAMS = 20
"""Of each seed."""
PARTS = 4
SUCCESSES_MIN = 4
"""Of each kind that a token may send, in the programs of one seed."""


def test_each_kind_has_a_builder_and_a_row_in_the_table() -> None:
    assert set(BUILDERS) == {*COMMANDS, *READS}
    assert set(NEEDS) == {*COMMANDS, *READS, *get_args(MergeStep)}
    assert {kind for kind, need in NEEDS.items() if need is never} == set(REFUSED) - {ContinueToken}


def _run(seed: int, programs: int, focused_steps: int, part: slice) -> None:
    succeeded: Counter[str] = Counter()
    for number in range(seed * programs, (seed + 1) * programs)[part]:
        succeeded += Program(number).run()
    for number, kind in list(enumerate(KINDS, seed))[part]:
        succeeded += Program(number, [kind]).run(focused_steps)
    rare = [kind.__name__ for kind in KINDS[part] if succeeded[kind.__name__] < SUCCESSES_MIN]
    assert not rare, "the programs are too weak for these kinds"


@pytest.mark.seeds(3)
def test_one_random_program(seed: int) -> None:
    assert Program(seed).run().total()


@pytest.mark.more
@pytest.mark.seeds(1)
def test_random_programs(seed: int) -> None:
    _run(seed, PROGRAMS, 20, slice(None))


@pytest.mark.long
@pytest.mark.seeds(1)
@pytest.mark.parametrize("part", range(PARTS))
def test_more_random_programs(seed: int, part: int) -> None:
    _run(seed + 1, 10 * PROGRAMS, 200, slice(part, None, PARTS))
