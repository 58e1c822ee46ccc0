"""The state machine and the model agree on the predicate `Unchanged`."""

from __future__ import annotations

import pytest
from tests.machine.merging import ROOT, Drawing, MergeMachine, Outcomes, rule
from tests.machine.running import run

from nokv.types import commands as c
from nokv.types.formats import UNCHANGED_FORMAT
from nokv.types.values import At
from nokv.types.views import SnapshotDelete


class UnchangedMachine(MergeMachine):
    outcomes = Outcomes()

    def start(self, shard: int | None = None, without: tuple[str, ...] = ()) -> None:
        super().start(shard, without)
        self.chosen += [self.rules()["require_unchanged"]] * len(self.chosen)

    @rule
    def require_unchanged(self, draw: Drawing) -> None:
        """Run a command if a directory is as in a snapshot, perhaps after work in it."""
        self.flush(draw)
        state = self.world.model.state
        named = [one for one in state.forest.inodes.values() if one.is_directory and one.names]
        if draw.crowded() or not named or state.loosened or state.format < UNCHANGED_FORMAT:
            return
        top = draw.one(named).key
        self._snapshot("seen", top, ROOT)
        if draw.chance(2):
            self._work(draw, draw.one((top, draw.one(named).key)))
        unchanged = c.Unchanged(At(*top), draw.snapshot() if draw.chance(4) else "seen")
        result = self.act(SnapshotDelete("seen"), ROOT, (unchanged,))
        self.outcomes.note("require_unchanged", result.code)


@pytest.mark.long(keep=1)
@pytest.mark.seeds(4)
def test_unchanged(seed: int) -> None:
    run(UnchangedMachine, [seed])
