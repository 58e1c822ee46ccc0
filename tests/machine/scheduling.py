"""Examples with schedules of snapshots, which run between the changes of their directories."""

from __future__ import annotations

from tests.machine.drawing import Drawing
from tests.machine.rules import NamespaceMachine
from tests.machine.world import internal

from nokv.types.formats import SCHEDULE_FORMAT
from nokv.types.schedules import PERIODS_NS, ListSchedules, RemoveSchedule, RunSchedule, SetSchedule

COUNTS = (1, 0, 0, 0), (2, 2, 0, 0), (0, 1, 2, 0), (1, 0, 0, 2)
BAD_COUNTS = (0, 0, 0, 0), (2, -1, 0, 0), (1024, 0, 0, 0), (0, 0, 2**62, 0)


class ScheduleMachine(NamespaceMachine):
    """Each step also changes, runs or lists schedules."""

    def found(self, draw: Drawing, number: int | None) -> None:
        super().found(draw, int(draw.chance(3)) if number is None else number)
        assert self.world.model.state.format >= SCHEDULE_FORMAT

    def step(self) -> None:
        super().step()
        draw, numbers = self.draw, tuple(self.world.model.state.schedules)
        if len(numbers) < 3 or draw.chance(6):
            path = draw.often((b"/v/a", b"/v/a/b"), (b"a",))
            op = SetSchedule(draw.parent(0), path, draw.often(COUNTS, BAD_COUNTS))
            self.send(draw, "set_schedule", self.session(draw), op)
        elif draw.chance(6):
            removal = RemoveSchedule(draw.one((*numbers, -1)))
            self.send(draw, "remove_schedule", self.session(draw), removal)
        if draw.chance(2):
            self.flush(draw)
            runs = [internal(RunSchedule(number)) for number in (*numbers, 0)]
            self.world.apply(runs, cluster_step=draw.one((1, *PERIODS_NS.values())))
        self.ask(draw, "list_schedules", ListSchedules(draw.one((0, *numbers)), draw.one((1, 9))))
