"""A shard with a history, whose tests play the leader."""

from __future__ import annotations

from tests.unit.state.files import stored
from tests.unit.state.shard import ROOT, at
from tests.unit.state.viewing import Views

from nokv.errors import NokvError
from nokv.server.shard.history_duty import HistoryDuty
from nokv.types.commands import RemoveTree, Rename, SetAttr, Unlink
from nokv.types.moments import MINUTE_NS, ListMoments, RecordMoment, SetHistory
from nokv.types.values import Caller


def entry(path):
    above, _, name = path.rpartition("/")
    return at(above), name.encode()


class Remembering(Views):
    def __init__(self, **how):
        super().__init__(**how)
        self.internal(SetHistory(is_on=True))
        self.duty = HistoryDuty(self.machine)

    def record(self) -> int:
        self.internal(RecordMoment())
        return self.machine.version - 1

    def minutes(self, count: int = 1, step: int = 1) -> None:
        """Let time pass, and do the leader's work."""
        for _ in range(0, count, step):
            self.cluster_ns += step * MINUTE_NS
            self.wall_ns += step * MINUTE_NS
            while op := self.duty.next_command(self.cluster_ns, disks_low=False):
                self.internal(op)
            if self.machine.pending_work():
                self.reap(512)

    def times(self, path: str, caller: Caller = ROOT) -> list[int]:
        """Return the moments at which a path existed."""
        return [one.version for one in self.read(ListMoments(at(path)), caller).rows if one.attr]

    def outcome(self, request, caller: Caller = ROOT) -> type[NokvError] | None:
        try:
            self.read(request, caller)
        except NokvError as error:
            return type(error)
        return None

    def write(self, path: str, size: int = 10) -> None:
        self.publish(path, stored(10))
        self.set(path, size=size)

    def set(self, path: str, **attributes) -> None:
        self.do(SetAttr(at(path), **attributes))

    def remove(self, path: str) -> None:
        self.do((RemoveTree if self.stat(path).mode >> 12 == 4 else Unlink)(*entry(path)))

    def move(self, path: str, to: str) -> None:
        self.do(Rename(*entry(path), *entry(to)))
