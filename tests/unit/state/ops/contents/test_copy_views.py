"""Random programs of copies, views, the trash and the collector, against deep copies."""

from __future__ import annotations

import pytest
from tests.unit.state.ops.contents.copying import OPS, run

from nokv.state.context import Context
from nokv.state.ops.gc import collect_objects
from nokv.state.store.records import View
from nokv.state.views import flatten

STEPS = (12, 20, 40, 60)


@pytest.mark.long(keep=2)
@pytest.mark.seeds(8)
def test_programs(seed: int) -> None:
    run(seed, STEPS[seed % len(STEPS)])


@pytest.mark.seeds(4)
def test_programs_that_flatten_often(seed: int) -> None:
    run(seed, STEPS[seed % len(STEPS)], [*OPS, *["flatten"] * 6, "gc", "gc"])


@pytest.mark.long
def test_the_programs_do_what_they_are_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Among few programs views lose their origins, and a deposed collector deletes something."""
    ends: list[int] = []

    def counted(ctx: Context, number: int, view: View) -> View:
        ends.append(number)
        return flatten.end_origin(ctx, number, view)

    monkeypatch.setattr(collect_objects, "end_origin", counted)
    ops = [*OPS, *["flatten"] * 6, *["gc", "plan", "exec"] * 2]
    stale = sum(run(seed, 40, ops).stale_deletions for seed in range(220, 232))
    assert ends
    assert stale
