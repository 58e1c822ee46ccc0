"""Examples in which sessions delegate views and send batches, while others work there or end."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace
from tests.machine import building
from tests.machine.careful import CarefulDrawing, CarefulMachine
from tests.machine.drawing import Drawing, directory, view_root
from tests.machine.rules import Outcomes, rule
from tests.machine.world import ROOT, internal, tried

from nokv.client.cluster.confine import readdress
from nokv.errors import NokvError
from nokv.types import commands as c
from nokv.types.values import At
from nokv.types.views import Accept, Clone, SnapshotCreate, SnapshotDelete
from nokv.types.write_back import INODES_MAX, GetWriteBack
from nokv_model.core.access import Resolver
from nokv_model.core.tree import Inode
from nokv_model.model import Model

STEPS = (
    *(building.mkdir, building.create, building.publish_create, building.rename) * 2,
    *(building.symlink, building.link, building.unlink, building.rmdir, building.exchange),
    *(building.chmod, building.utimens, building.truncate, building.publish_replace),
    *(building.publish_patch, building.publish_append, building.publish_packed, building.compact),
)
OWN_RULES = ("delegate_writes", "batch", "batch", "batch", "return_writes", "get_write_back")
"""Each example has these, besides those that it draws."""


class InView(CarefulDrawing):
    """Draws the inodes of one view."""

    view_number = 0

    def _inodes(self, session: int) -> list[Inode]:
        inodes = super()._inodes(session)
        return [one for one in inodes if one.view == self.view_number] or inodes


class WriteBackMachine(CarefulMachine):
    """An example of this kind."""

    outcomes = Outcomes()

    def start(self, shard: int | None = None, without: tuple[str, ...] = ()) -> None:
        super().start(shard, without)
        rules = self.rules()
        own = [rules[name] for name in (*OWN_RULES, "end_holder", "accept_copy")]
        self.chosen += own * (1 + len(self.chosen) // len(own))

    def _holder(self, draw: Drawing) -> tuple[At, int, int] | None:
        """Return root, token and sending session of a delegation; mostly the right ones."""
        self.flush(draw)
        state = self.world.model.state
        if not state.writers:
            self.delegate_writes(draw)
            return None
        view, writer = draw.one(list(state.writers.items()))
        is_own = writer.session in self.alive() and not draw.chance(6)
        session = writer.session if is_own else self.session(draw)
        return At(*state.root_of(view)), writer.token - draw.chance(12), session

    @rule
    def delegate_writes(self, draw: Drawing) -> None:
        session = self.session(draw)
        root = draw.at(kind=directory if draw.chance(8) else view_root)
        inodes = draw.one((0, 3, 100, 100, 100, 100, INODES_MAX, INODES_MAX + 1))
        self.send(draw, "delegate_writes", session, c.DelegateWrites(root, inodes, draw.chance(4)))

    @rule
    def return_writes(self, draw: Drawing) -> None:
        if (holder := self._holder(draw)) and draw.chance(2):
            root, token, session = holder
            self.send(draw, "return_writes", session, c.ReturnWrites(root, token, draw.chance(3)))

    @rule
    def end_holder(self, draw: Drawing) -> None:
        """End a holder's session, and open another one."""
        if (holder := self._holder(draw)) and draw.chance(2):
            nonce = (100 + len(self.sessions)).to_bytes(16, "big")
            if len(self.alive()) > 1:
                self.queue(draw, "expire_session", internal(c.ExpireSession(holder[2])))
            self.queue(draw, "open_session", internal(c.OpenSession(nonce, 10**9)))

    @rule
    def get_write_back(self, draw: Drawing) -> None:
        self.ask(draw, "get_write_back", GetWriteBack(draw.at()))

    @rule
    def accept_copy(self, draw: Drawing) -> None:
        """Accept a view as a client does, or make a copy that a later step can accept."""
        self.flush(draw)
        if draw.crowded():
            return
        inodes = self.world.model.state.forest.inodes.values()
        named = [one for one in inodes if one.is_directory and one.names]
        pairs = [(a, b) for a in named for b in named if a.number == b.number and a.view < b.view]
        if not pairs:
            self.act(Clone(draw.parent(), *draw.place()))
            return
        original, changed = draw.one(pairs)
        [(parent, name)] = original.names
        self.act(SnapshotCreate(At(*changed.key), "changed", b"/a", 0))
        self.act(SnapshotCreate(At(*original.key), "since", b"/a", 0))
        op = Accept(At(*parent), name, "since", "changed", b"/a", 10**9, draw.chance(4))
        self.outcomes.note("accept_copy", self.act(op).code)
        for snapshot in ("changed", "since"):
            self.act(SnapshotDelete(snapshot))

    @rule
    def batch(self, draw: Drawing) -> None:
        """Send steps that build on each other. Now and then one of them must fail."""
        if not (holder := self._holder(draw)):
            return
        root, token, session = holder
        model = self.world.model
        writer = model.state.writers[root.view]
        op, lowest = c.Replay(root, writer.token, writer.batches + 1, ()), writer.numbers.start
        for _ in range(draw.number(0, 8)):
            steps: list[c.Step] = []
            for inner in self._operations(draw, model, root.view, session):
                lowest += draw.one((0, 0, 2))
                time_ns = draw.number(0, 99)
                new = c.NewInode(lowest, *(draw.number(0, 3) for _ in range(4)))
                steps.append(c.Step(time_ns, inner, new if _makes(model, inner) else None))
                lowest += steps[-1].new is not None
            longer = replace(op, steps=(*op.steps, *steps))
            if after := tried(self.world.model, session, longer):
                op, model = longer, after
            elif draw.chance(12):
                op = longer
        if op.steps and draw.chance(8):
            op = _spoiled(draw, op, writer.numbers)
        number = op.number + draw.one((0,) * 8 + (-1, -1, 1, -2))
        self.send(draw, "batch", session, replace(op, token=token, number=number))

    def _operations(
        self, draw: Drawing, model: Model, view: int, session: int
    ) -> tuple[c.InnerOp, ...]:
        """Draw one operation, or a pack with its files, with the numbers of inodes as addresses."""

        def by_number(at: At) -> At:
            try:
                return At(*Resolver(model.state.forest, ROOT).resolve(at).key)
            except NokvError:
                return at

        inside = InView(Random(draw.number(0, 2**32)), model, self.sessions)
        inside.view_number = view
        op = readdress(inside.one(STEPS)(inside, session), by_number)
        return op.ops if isinstance(op, c.Atomic) else (op,)


def _makes(model: Model, op: c.InnerOp) -> bool:
    """Return whether an operation makes an inode, if it succeeds."""
    if isinstance(op, c.Publish | c.PublishPacked):
        parent = model.state.forest.inodes.get((op.parent.view, op.parent.inode))
        return bool(op.name and parent and op.name not in parent.entries)
    return isinstance(op, c.Mkdir | c.Create | c.Symlink)


def _spoiled(draw: Drawing, op: c.Replay, numbers: range) -> c.Replay:
    """Return the batch with one malformed step."""
    at = draw.number(0, len(op.steps) - 1)
    step = op.steps[at]
    new = step.new or c.NewInode(numbers.start, 0, 0, 0, 0)
    wrong = (
        replace(step, time_ns=-1),
        replace(step, new=None if step.new else new),
        replace(step, new=replace(new, inode=draw.one((numbers.start - 1, numbers.stop)))),
        replace(step, new=replace(new, uid=-1)),
        replace(step, op=c.Mkdir(At(), b"outside", 0o755), new=new),
        replace(step, op=c.Mkdir(replace(op.root, path=(b"..",)), b"outside", 0o755), new=new),
        replace(step, op=c.RemoveTree(op.root, b"a")),
    )
    return replace(op, steps=(*op.steps[:at], draw.one(wrong), *op.steps[at + 1 :]))
