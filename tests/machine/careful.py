"""Examples that avoid failures, so that the histories of their views get deep.

They begin with copies of copies, and flatten every view in the end.
"""

from __future__ import annotations

from random import Random

from tests.machine.drawing import Drawing, Kind, anything, directory, view_root
from tests.machine.rules import BODY, IMPORTED, POPULATION, VOLUME, NamespaceMachine, rule
from tests.machine.world import internal

from nokv.types import commands as c
from nokv.types.formats import STATE_FORMAT
from nokv.types.results import Reaped
from nokv.types.trash import EmptyTrash, Trash, Trashed
from nokv.types.values import At, Caller
from nokv.types.views import Clone, CloneFirst, Flatten
from nokv_model.core.tree import NOBODY, Inode

FLATTEN_STEPS = 100
UNLIKELY = 16
"""Whatever is as rare as one draw in so many is meant to fail."""

CLONED: tuple[c.Op, ...] = (
    c.Mkdir(At(path=(b"a", b"b")), b"b", 0o777),
    c.Publish(At(path=(b"a", b"b", b"b")), b"a", 0, 0o666, 30, 2, (BODY,)),
    c.Link(At(path=(b"d",)), At(path=(b"a", b"c")), b"a"),
    Clone(At(path=(b"a",)), At(), b"e"),
    Clone(At(path=(b"e",)), At(), b"f"),
)


def inner_tree(inode: Inode) -> bool:
    """Directories with entries inside a view, which it may inherit."""
    return bool(inode.view and inode.entries) and not view_root(inode)


class CarefulDrawing(Drawing):
    """Draws as root, leaves out what is meant to fail, and prefers what lies in views."""

    def chance(self, of: int) -> bool:
        return super().chance(of) and of < UNLIKELY

    def caller(self) -> Caller:
        return Caller()

    def _inodes(self, session: int) -> list[Inode]:
        forest = self._model.state.forest
        every = super()._inodes(session)
        found = [one for one in every if forest.owner_session(one) != NOBODY]
        return [one for one in found if one.view or self.chance(2)] or every

    def entry(self, session: int = 0, *, kind: Kind = anything) -> tuple[At, bytes]:
        is_inner = kind is directory and self.chance(2)
        return super().entry(session, kind=inner_tree if is_inner else kind)


class CarefulMachine(NamespaceMachine):
    """An example of this kind."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.draw = CarefulDrawing(Random(seed), self.world.model, self.sessions)

    def found(self, draw: Drawing, number: int | None) -> None:
        if number is not None:  # one of two shards
            super().found(draw, number)
            return
        begin = c.InitVolume(VOLUME, 7, 0o777), c.RaiseFormat(STATE_FORMAT)
        self.world.apply([internal(op) for op in begin])
        for op in (*POPULATION, IMPORTED, *CLONED):
            result = self.act(op)
            assert not result.code, result
        self.world.commit()

    def finish(self) -> None:
        views = [view.number for view in self.world.model.state.live_views()]
        for view in self.draw.some(views, len(views), len(views)):
            self._flatten(self.draw, view)
        super().finish()

    @rule
    def flatten(self, draw: Drawing) -> None:
        self.flush(draw)
        self._flatten(draw, draw.view())

    def _flatten(self, draw: Drawing, view: int) -> None:
        """Flatten a view to the end, which single steps rarely reach."""
        step = internal(Flatten(view, draw.one((3, 100, 100))))
        for _ in range(2):  # in between, the collector releases the origin
            for _ in range(FLATTEN_STEPS):
                self.world.settle()
                [result] = self.world.apply([step])
                if not isinstance(result.value, Reaped) or not result.value.more:
                    break
            self._let_go(draw)
        self.world.compare()

    @rule
    def restore_to_another_view(self, draw: Drawing) -> None:
        """Trash a tree, clone it from there, and delete the entry, as a client does."""
        self.flush(draw)
        entry = None if draw.crowded() else self.act(Trash(*draw.entry(kind=directory))).value
        if isinstance(entry, Trashed):
            source = At(entry.view, 0, (b"%016x" % entry.trash,), follow=False)
            self.act(CloneFirst(source, *draw.place()))
            if draw.chance(2):
                self.act(EmptyTrash(((entry.view, entry.trash),)))
