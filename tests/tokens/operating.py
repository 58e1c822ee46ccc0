"""An operator who moves, replaces and removes the scopes while the token works.

Each action notes in `Survey.paths` where the rules put the scopes afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from msgspec import structs
from tests.tokens.drawing import Draw
from tests.tokens.survey import Area
from tests.tokens.twins import ROOT, Refused
from tests.tokens.world import DAY_NS, USER, Path, entry, joined

from nokv.types import commands as c
from nokv.types.reads import GetAttr, GetDrops
from nokv.types.trash import RestoreTrash, Trash
from nokv.types.values import At, Scope
from nokv.types.views import (
    Accept,
    Clone,
    CloneFirst,
    Flatten,
    Rollback,
    SnapshotCreate,
    WorkspaceConvert,
)


class Operator:
    """Root, who sends each command to both twins."""

    def __init__(self, draw: Draw) -> None:
        self.draw, self.world, self.survey = draw, draw.world, draw.survey
        self.do = self.world.do

    def act(self) -> str:
        """Do one thing, unless the state refuses it; return what it was."""
        actions: list[Callable[[Path], None]] = [
            *(self.rename, self.roll_back, self.accept, self.merge, self.replace, self.move),
            *(self.convert, self.trash, self.remove, self.reap, self.flatten, self.hide),
        ]
        action, path = self.draw.one(actions), self._directory()
        try:
            action(path)
        except Refused as refused:
            return f"{action.__name__} {joined(path)!r}: {refused}"
        finally:
            self.survey.forget()
        return f"{action.__name__} {joined(path)!r}"

    def _directory(self) -> Path:
        """Return a scope's directory or one above it, below the top."""
        top = self.world.top
        paths = [path for path in self.survey.paths.values() if path[: len(top)] == top]
        path = self.draw.one(paths or [self.world.path("moved")])
        return path[: len(top) + 1] if self.draw.chance(3) else path

    def _below(self, path: Path) -> dict[Scope, Path]:
        return {one: at for one, at in self.survey.paths.items() if at[: len(path)] == path}

    def _moved(self, old: Path, new: Path) -> None:
        self.survey.paths |= {one: new + at[len(old) :] for one, at in self._below(old).items()}

    def _ended(self, scopes: dict[Scope, Path]) -> dict[Scope, Path]:
        for one in scopes:
            del self.survey.paths[one]
        return scopes

    def _look(self) -> None:
        """Let the survey note the views of the scopes, which are about to be replaced again."""
        self.survey.forget()
        self.survey.nodes(Area.WRITE)

    def _snapshot(self, path: Path) -> str:
        name = self.draw.label()
        self.do(SnapshotCreate(At(path=path), name, joined(path), DAY_NS))
        return name

    def _copy(self, since: str) -> str:
        """Return a snapshot of a changed copy, which lies outside."""
        copy = self.world.path(self.draw.label())
        self.do(Clone(At(), *entry(copy), since))
        self.do(c.Create(At(path=copy), self.draw.label().encode(), 0o666))
        return self._snapshot(copy)

    def rename(self, path: Path) -> None:
        new = (*path[:-1], self.draw.label().encode())
        self.do(c.Rename(*entry(path), *entry(new)))
        self._moved(path, new)

    def roll_back(self, path: Path) -> None:
        """Roll back, perhaps over a rename or rollback of a scope below."""
        name, before = self._snapshot(path), self._below(path)
        inner = [at for at in before.values() if at != path]
        if inner and self.draw.chance(2):
            self.draw.one((self.rename, self.roll_back, self.accept))(self.draw.one(inner))
            self._look()
        self.do(Rollback(*entry(path), name, joined(path), DAY_NS))
        self.survey.paths |= before

    def accept(self, path: Path) -> None:
        since = self._snapshot(path)
        self.do(Accept(*entry(path), since, self._copy(since), joined(path), DAY_NS))

    def merge(self, path: Path) -> None:
        seen = self._snapshot(path)
        source, replacement = self._copy(seen), self._copy(seen)
        self.do(c.Merge(seen, source, (), (), DAY_NS, replacement=replacement))

    def replace(self, path: Path) -> None:
        """Publish new contents, and perhaps bring the old ones back."""
        if path not in self.survey.paths.values():
            return
        view = self.world.twins.ask(GetAttr(At(path=path[:-1]))).attr.view
        stage = self.do(c.StageBegin(view, 0o40777)).attr.inode
        self.do(c.Create(At(view, stage), b"f", 0o666))
        old = self.do(c.StageSwap(view, stage, *entry(path), c.StageMode.REPLACE, trash=True))
        nested = self._ended({one: at for one, at in self._below(path).items() if at != path})
        if self.draw.chance(2):
            self._look()
            entry_id = old.replaced.view, old.replaced.trash
            self.do(RestoreTrash(*entry_id, *entry(path), exchange=True))
            self.survey.paths |= nested

    def move(self, path: Path) -> None:
        new = self.world.path(f"moved/{self.draw.label()}")
        if path != new[:-1]:
            self.do(c.Atomic((CloneFirst(At(path=path), *entry(new)), c.RemoveTree(*entry(path)))))
            self._moved(path, new)

    def convert(self, path: Path) -> None:
        self.do(WorkspaceConvert(*entry(path)))

    def trash(self, path: Path) -> None:
        """Put it into the trash, and mostly restore it under another name."""
        trashed = self.do(Trash(*entry(path)), self.draw.one((ROOT, USER)))
        scopes = self._ended(self._below(path))
        if not self.draw.chance(3):
            new = (*path[:-1], self.draw.label().encode())
            self.do(RestoreTrash(trashed.view, trashed.trash, *entry(new)))
            self.survey.paths |= scopes
            self._moved(path, new)

    def remove(self, path: Path) -> None:
        """Remove a scope, and put a workspace with secrets in its place."""
        around = [at for at in self.survey.paths.values() if at == path[: len(at)]]
        if around == [path]:
            self.do(c.RemoveTree(*entry(path)))
            self._ended(self._below(path))
            self.world.directory(path, is_view=True)
            self._put_secret(path)

    def hide(self, path: Path) -> None:
        """Write a secret beside a scope."""
        if not any(at == path[:-1][: len(at)] for at in self.survey.paths.values()):
            self._put_secret(path[:-1])

    def _put_secret(self, directory: Path) -> None:
        with self.world.twins.only_full():
            self.world.secret((*directory, b"old"))

    def reap(self, _path: Path) -> None:
        """Reap and collect, so that ended views disappear. Each shard has its own drop queue."""
        twins = self.world.twins
        for _ in range(3):
            self.do(c.Reap(1000), ROOT, 0)
            twins.now_ns += 1000
            for shard in (twins.full, twins.bare):
                machine = shard.machine
                known = filter(None, (machine.marks_of(one) for one, _ in machine.live_sessions()))
                marks = (
                    structs.replace(one, number=one.number + 1, floor=machine.version)
                    for one in known
                )
                shard.apply([twins.command(ROOT, 0, c.SessionMarks(tuple(marks)))], twins.now_ns)
                reply: Any = machine.read(ROOT, GetDrops(0, 1000, 0))[1]
                done = c.Collected(tuple((one.drop, one.through) for one in reply.drops))
                shard.apply([twins.command(ROOT, 0, done)], twins.now_ns)

    def flatten(self, _path: Path) -> None:
        views = [node.view for node in self.survey.roots(Area.WRITE, Area.READ)]
        view = self.draw.one(views)
        for _ in range(self.draw.one((1, 20))):
            with suppress(Refused):
                self.do(Flatten(view, 1000), ROOT, 0)
