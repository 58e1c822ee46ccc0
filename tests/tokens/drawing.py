"""Draw the parts of a token's requests, with all that root knows.

An honest draw lies in the scopes. A hostile one often lies elsewhere, but is plausible: without the
token, its user would get what it asks for.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace
from tests.tokens.survey import Area, Node, Survey
from tests.tokens.twins import Refused
from tests.tokens.world import DAY_NS, MARK, UID, joined

from nokv.state.store.records import Snapshot
from nokv.types import commands as c
from nokv.types.trash import ListTrash, TrashRow
from nokv.types.values import ROOT_INODE, At, FileType
from nokv.types.views import SnapshotCreate

T = TypeVar("T")
Wanted = Callable[[Node], bool]

NAMES = (b"s", b"f", b"d", b"sl", b"old", b"me", b"team", b"next", b"rival", b"origin", b"absent")
STEPS = (*NAMES, b"..", b"..", b"..", b".", b"up", b"out", b"abs", b"data", b"closed", b"linked")
_MARK = MARK.encode()


def is_directory(node: Node) -> bool:
    return node.is_directory


def is_file(node: Node) -> bool:
    return node.file_type == FileType.REGULAR


def is_link(node: Node) -> bool:
    return node.file_type == FileType.SYMLINK


def is_view(node: Node) -> bool:
    return node.is_view


def anything(_node: Node) -> bool:
    return True


def has_name(node: Node) -> bool:
    """Whether the token can name it without a mark."""
    return node.parent is not None and _MARK not in node.path[-1]


class Draw:
    """The choices of one program. `do` sends a command of the token and returns its value."""

    def __init__(self, seed: int, survey: Survey, do: Callable[[c.Op], Any]) -> None:
        self.random = Random(seed)
        self.survey, self.world, self.do = survey, survey.world, do
        self.is_hostile = False
        self.stray_one_in = 2
        """If it is rare, a long request gets far before its one hostile part."""
        self.is_reading = False
        """Whether read scopes are honest too."""
        self.session = 0
        self.own_pins: list[tuple[int, int, int]] = []
        self._count = 0

    def one(self, choices: Sequence[T]) -> T:
        if not choices:
            message = "nothing to choose from"
            raise Refused(message)
        return self.random.choice(choices)

    def chance(self, one_in: int) -> bool:
        return not self.random.randrange(one_in)

    def strays(self) -> bool:
        return self.is_hostile and self.chance(self.stray_one_in)

    def label(self) -> str:
        """Return a name that nothing has."""
        self._count += 1
        return f"n{self._count}"

    # ------------------------------------------------------------------ the present

    def node(self, wanted: Wanted = anything, *, is_source: bool = False) -> Node:
        areas = [Area.WRITE, Area.READ] if is_source or self.is_reading else [Area.WRITE]
        if self.strays():
            areas = [Area.WRITE, Area.READ, Area.ANCESTOR, Area.OUTSIDE, Area.OUTSIDE]
        self.random.shuffle(areas)
        for area in areas:
            nodes = [node for node in self.survey.nodes(area) if wanted(node)]
            if not self.is_hostile:
                nodes = [node for node in nodes if b"closed" not in node.path]
            if nodes:
                return self.one(nodes)
        return self.one([])

    def at(self, node: Node) -> At:
        """Return one of the addresses of a node."""
        if self.strays() and self.chance(4):
            return self.wild_at()
        if not has_name(node) or _MARK in b"".join(node.path) or self.chance(3):
            return node.handle
        if self.chance(2):
            return At(path=node.path, follow=not is_link(node))
        start = self.node(is_directory, is_source=True)
        shared = 0
        while start.path[shared : shared + 1] == node.path[shared : shared + 1] != ():
            shared += 1
        path = (b"..",) * (len(start.path) - shared) + node.path[shared:]
        return At(start.view, start.inode, path, follow=not is_link(node))

    def wild_at(self) -> At:
        """Return an address that may begin and end anywhere."""
        path = tuple(self.one(STEPS) for _ in range(self.random.randrange(4)))
        if self.chance(5):
            row = self.one(self.trash())
            return At(row.view, 0, (b"%016x" % row.trash, *path[:1]))
        view, inode = self.one(list(self.survey.ever))
        if self.chance(3):
            view = self.view()
        elif self.chance(3):
            view, inode = self.one(self.survey.roots(Area.WRITE, Area.READ))[:2]
        return At(view, inode, path, not self.chance(4), self.one((-1, -1, -1, 0, 1)))

    def address(self, wanted: Wanted = anything, *, is_source: bool = False) -> At:
        return self.at(self.node(wanted, is_source=is_source))

    def named(self, wanted: Wanted = anything) -> Node:
        """Return a node that can be removed or renamed, if the draw is honest."""
        roots = () if self.is_hostile else self.survey.paths.values()
        return self.node(lambda one: has_name(one) and one.path not in roots and wanted(one))

    def entry(self, node: Node) -> tuple[At, bytes]:
        assert node.parent is not None
        return self.at(node.parent), node.path[-1]

    def name(self) -> bytes:
        return self.one(NAMES) if self.strays() else self.label().encode()

    def free(self, view: int | None = None) -> tuple[At, bytes]:
        """Return a parent and a new name, if possible in this view."""
        if view is None or self.strays():
            return self.address(is_directory), self.name()
        near = [one for area in Area for one in self.survey.nodes(area) if one.view == view]
        return self.at(self.one(list(filter(is_directory, near)))), self.name()

    def view(self) -> int:
        if self.strays():
            return self.one([0, *(view for view, _ in self.world.twins.full.machine.views())])
        return self.node().view

    def some_session(self) -> int:
        return self.one(self.survey.all_sessions()) if self.strays() else self.session

    def trash(self) -> list[TrashRow]:
        return list(self.world.twins.ask(ListTrash()).rows)

    def trashed(self) -> TrashRow:
        rows = self.trash()
        if not self.strays():
            views = {node.view for node in self.survey.nodes(Area.WRITE)}
            rows = [row for row in rows if row.view in views and row.uid == UID]
        return self.one(rows)

    # ------------------------------------------------------------------ the past

    def snapshot(self) -> tuple[str, Snapshot]:
        found = list(self.survey.snapshots().items())
        if not self.strays():
            areas = (Area.WRITE, Area.READ) if self.is_reading else (Area.WRITE,)
            views = {node.view for area in areas for node in self.survey.nodes(area)}
            shown = ("shown", "early", "late") if self.is_reading else ("early", "late")
            found = [(name, one) for name, one in found if one.view in views or name in shown]
        return self.one(found)

    def snapshot_of(self, node: Node) -> str:
        """Take a snapshot, as a client does before a merge. A hostile draw may name any instead."""
        if self.strays() and self.chance(2):
            return self.one(list(self.survey.snapshots()))
        op = SnapshotCreate(node.handle, self.label(), joined(node.path), DAY_NS, is_temporary=True)
        self.do(replace(op, path=op.path.replace(_MARK, b"x")))
        return op.name

    def state(self) -> tuple[list[Node], int]:
        """Return a pinned tree and its version."""
        if self.strays():
            view, version, _ = self.one(self.survey.pins())
            if self.chance(3):
                view, version = 0, self.survey.snapshots()["shown"].version
            record = self.world.twins.full.machine.view(view)
            root = ROOT_INODE if record is None else record.root
            return self.survey.walk(view, root, version), version
        if self.own_pins and self.chance(4):
            view, version, _ = self.one(self.own_pins)
            top = self.node(lambda one: one.is_directory and view in (0, one.view), is_source=True)
            return self.survey.walk(top.view, top.inode, version), version
        self.is_reading, was_reading = True, self.is_reading
        _, one = self.snapshot()
        self.is_reading = was_reading
        return self.survey.walk(one.view, one.inode, one.version), one.version

    def within(self, tree: list[Node], wanted: Wanted = anything) -> At:
        """Return an address in a pinned tree."""
        node = self.one(list(filter(wanted, tree)))
        if self.strays() and self.chance(2):
            return replace(self.wild_at(), view=node.view, inode=self.one(tree).inode)
        if _MARK in b"".join(node.path) or self.chance(2):
            return node.handle
        return At(tree[0].view, tree[0].inode, node.path, follow=not is_link(node))

    def source(self, wanted: Wanted = anything) -> tuple[At, int]:
        """Return something to read, and its version."""
        if self.chance(2):
            return self.address(wanted, is_source=True), 0
        tree, version = self.state()
        return self.within(tree, wanted), version

    # ------------------------------------------------------------------ arbitrary values

    def number(self) -> int:
        counters = self.world.twins.full.machine.counters
        first = counters.shard << 45
        return self.one(
            (
                self.view(),
                self.one(list(self.survey.ever))[1],
                self.one(self.survey.pins())[self.one((1, 2))],
                self.one(self.survey.all_sessions()),
                self.random.randrange(first, counters.version + 2),
                self.one((-1, 0, 1, 2**40, 2**63 - 1, 2**64 - 1)),
            )
        )

    def mutated(self, value: Any, field: str = "") -> Any:
        """Return a request with one arbitrary value in it, at any depth."""
        if isinstance(value, At):
            return self.wild_at()
        if isinstance(value, msgspec.Struct) and value.__struct_fields__:
            field = self.one(value.__struct_fields__)
            is_name = field == "name" and isinstance(value, SnapshotCreate)
            if is_name or field in ("limit", "snapshot_id"):
                # Where a page ends may leak, and so may the names that snapshots have taken.
                return value
            return replace(value, **{field: self.mutated(getattr(value, field), field)})
        if isinstance(value, tuple) and value:
            at = self.random.randrange(len(value))
            return (*value[:at], self.mutated(value[at], field), *value[at + 1 :])
        if isinstance(value, bool):
            return not value
        if isinstance(value, int):
            return self.number()
        if isinstance(value, str):
            return self.one(list(self.survey.snapshots()))
        return self.one(NAMES) if isinstance(value, bytes) else value
