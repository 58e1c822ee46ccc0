"""Under Hypothesis, model and state machine agree, and each invariant finds a planted bug."""

from __future__ import annotations

from contextlib import closing

import hypothesis
import pytest
from tests.machine.bugs import BUGS
from tests.machine.operating import OperatorMachine
from tests.machine.rules import NamespaceMachine
from tests.machine.running import focused
from tests.machine.shrinking import play
from tests.machine.stateful import drive
from tests.machine.world import World

from nokv.types.shards import EndTree

CHECKS = {
    "patch_cuts": World.check_publishes,
    "deletions_are_final": World.check_snapshots,
    "pins_hold_nothing": World.check_collection,
    "sweeps_the_living": World.check_orphans,
    "links_are_free": World.compare,
}
"""A planted bug -> the check that must notice it."""
COMMANDS_MAX = 30
"""In a shrunk program."""


def test_model_and_state_machine_agree():
    drive(OperatorMachine, max_examples=hypothesis.settings.default.max_examples // 2)


@pytest.mark.long
def test_they_agree_on_the_history():
    drive(focused("moments"), max_examples=hypothesis.settings.default.max_examples // 8)


@pytest.mark.more
def test_each_rule_works_in_a_shard_that_has_lost_its_last_tree(monkeypatch):
    monkeypatch.setattr("tests.machine.rules.readdress", lambda *_: ())  # so the tree is empty
    for seed, run in enumerate(OperatorMachine.rules().values()):
        example = OperatorMachine(seed)
        with closing(example.world):
            example.start(shard=1)
            assert not example.act(EndTree(1)).code
            run(example, example.draw)
            example.finish()


class Noticed(Exception):
    """A check has failed."""


def checked_world(check):
    """Return a world that runs a check after each entry, and raises Noticed if it fails."""
    world = NamespaceMachine.make_world()

    def apply(*arguments, **named):
        try:
            return World.apply(world, *arguments, **named)
        finally:  # the comparison with the model may notice the bug in the same entry
            try:
                check(world)
            except AssertionError as error:
                raise Noticed from error

    world.apply = apply
    return world


@pytest.mark.timeout(900)
@pytest.mark.planted("state", "name")
@pytest.mark.parametrize("name", CHECKS)
def test_hypothesis_finds_and_shrinks_a_planted_bug(name):
    bug = BUGS[name]
    with bug.planted():
        with pytest.raises(AssertionError) as found:
            drive(focused(bug.area), max_examples=1_000)
        program = found.value.__notes__[-1]
        print(program)
        with pytest.raises(Noticed):
            play(lambda: checked_world(CHECKS[name]), program)
    play(lambda: checked_world(CHECKS[name]), program)
    assert program.count("Command(") <= COMMANDS_MAX
