"""Examples with a history, which is recorded, held, read, copied and ended between other steps."""

from __future__ import annotations

from tests.machine.drawing import Drawing, directory, regular
from tests.machine.rules import NamespaceMachine, rule
from tests.machine.world import ROOT, internal

from nokv.state.store.families import Family
from nokv.state.store.records import decode_drop
from nokv.types import moments as m
from nokv.types.commands import RaiseFormat, RemoveTree, Rename, SetAttr, Unlink
from nokv.types.copies import Copy, CopyMode
from nokv.types.formats import STATE_FORMAT
from nokv.types.trash import Trash
from nokv.types.values import At


class HistoryMachine(NamespaceMachine):
    """Each step also does something with the history."""

    def found(self, draw: Drawing, number: int | None) -> None:
        super().found(draw, number)
        for op in RaiseFormat(STATE_FORMAT), m.SetHistory(is_on=True), m.RecordMoment():
            self.world.internal(op)

    def step(self) -> None:
        super().step()
        rules = (
            self.record_moment,
            self.record_moment,
            self.close_and_remove,
            self.use_moment,
            self.end_moments,
            self.give_up_bodies,
        )
        self.draw.one([one for one in rules if one])(self.draw)

    def finish(self) -> None:
        self.world.check_history_rights()
        super().finish()

    @rule
    def record_moment(self, draw: Drawing) -> None:
        if draw.chance(3):
            self.queue(draw, "record_moment", internal(m.RecordMoment()))
        else:
            self.flush(draw)
            if draw.chance(3):
                self.world.check_history_rights()
            step_ns = draw.one((0, m.MINUTE_NS, 8 * m.MINUTE_NS, m.HOUR_NS))
            self.world.apply([internal(m.RecordMoment())], cluster_step=step_ns)

    @rule
    def close_and_remove(self, draw: Drawing) -> None:
        """No moment sees the last rights or place of this entry."""
        self.flush(draw)
        parent, name = draw.entry()
        target = At(parent.view, parent.inode, (*parent.path, name))
        self.act(SetAttr(target, mode=draw.one((0o700, 0o755, 0o777)), uid=draw.one((None, 1, 2))))
        place = draw.place()
        if draw.chance(2) and not self.act(Rename(parent, name, *place)).code:
            parent, name = place
        self.act(draw.one((Unlink, RemoveTree, Trash))(parent, name))
        self.world.check_history_rights()

    @rule
    def use_moment(self, draw: Drawing) -> None:
        self.flush(draw)
        state = self.world.model.state
        if not state.moments:
            return
        version, kind = draw.one(list(state.moments)), draw.one((regular, directory))
        shown = state.moments[version].shown
        inodes = [one for one in shown.inodes.values() if shown.is_shown(one)]
        at = At(*draw.one([one for one in inodes if kind(one)] or inodes).key)
        if kind is regular:
            self.act(Copy(at, *draw.place(), CopyMode.REPLACE, 0o644, version))
        elif at.view in state.views and state.views[at.view].dead and draw.chance(2):
            root = At(*state.root_of(at.view))
            self.act(m.ChangeHistory(draw.often((root,), (at,)), m.HistoryChange.FORGET, version))
        else:
            self.act(m.HoldMoment(at, draw.often((version,), (0, -1, version + 1))))

    @rule
    def give_up_bodies(self, draw: Drawing) -> None:
        """Unlike the leader, name small bodies too, and those of recent or held moments."""
        self.flush(draw)
        if draw.chance(2):  # so that the earlier moments are not recent any more
            self.world.apply([internal(m.RecordMoment())], cluster_step=m.HOUR_NS)
            self.world.apply([internal(m.RecordMoment())], cluster_step=20 * m.MINUTE_NS)
        bodies = []
        for key, value in self.world.rows(Family.DROP):
            drop = decode_drop(value)
            pins = self.world.machine._txn.stored_pins(drop.view)
            is_pinned = any(drop.born <= version < drop.death for version in pins)
            if drop.size_bytes and not (drop.history or is_pinned):
                bodies.append(m.RemovedBody(int.from_bytes(key), drop.view, drop.inode, drop.body))
        self.world.apply([internal(m.GiveUpBodies(tuple(bodies[: m.GIVEN_UP_MAX])))])

    @rule
    def end_moments(self, draw: Drawing) -> None:
        state = self.world.model.state
        if draw.chance(3):
            root = At(*state.root_of(draw.one(list(state.views))))
            change = draw.often((0, 1, 2, 2), (3,))
            op = m.ChangeHistory(draw.parent() if draw.chance(6) else root, change)
            self.send(draw, "end_moments", self.session(draw), op)
        elif draw.chance(3):
            self.act(m.ReleaseMoment(draw.one((-1, *(hold for _, hold in state.moment_holds)))))
        elif draw.chance(12) or not state.history.is_on:
            self.world.internal(m.SetHistory(not state.history.is_on))
            self.world.read(ROOT, m.GetHistorySetting())
        else:
            floors = ((draw.view(), draw.one((2**62, *state.moments))),)
            self.queue(draw, "end_moments", internal(m.TrimMoments(floors, draw.chance(5))))
