"""The two readers that follow the events: a replay in memory, and the index of `find`."""

from __future__ import annotations

import json

from tests.merging.together.expected import Place, assert_equal, below, files
from tests.merging.together.rights import may_read
from tests.merging.trees import Thing, Tree, is_within, last, parent

from nokv.agent import Verbs
from nokv.client import AsyncClient
from nokv.types.events import EventKind
from nokv.types.reads import Event

LISTED = (EventKind.MOVE_IN, EventKind.CLONE, EventKind.ROLLBACK)
"""After these events, a reader lists the tree that they name."""


class Replay:
    """Rebuilds a directory from its events. It looks only at the inodes that they name."""

    def __init__(self, top: str, tree: Tree, cursor: int) -> None:
        self._top, self._root, self._cursor = top, tree[top][:2], cursor
        self._names: dict[Place, dict[str, Place]] = {}
        self._things: dict[Place, Thing] = {}
        self._list(below(tree, top))

    async def check(self, fs: AsyncClient, tree: Tree) -> None:
        tree = {path: thing for path, thing in tree.items() if is_within(path, self._top)}
        page = await fs.read_events(self._cursor, path=self._top)
        assert not page.more
        for event in page.events:
            assert event.version > self._cursor, "an event is repeated"
            self._apply(event, tree)
        self._cursor = page.cursor
        wanted = {path: thing[:5] for path, thing in tree.items()}
        assert_equal(dict(self._walk(self._top, self._root)), wanted, "the replay of the events")

    def _apply(self, event: Event, tree: Tree) -> None:
        here, there = (
            self._names.setdefault((event.view, chain[0]), {}) if chain else {}
            for chain in (event.chain, event.to_chain)
        )
        name, place = event.name.decode(), (event.inode_view, event.inode)
        path = next((path for path, thing in tree.items() if thing[:2] == place), None)
        if event.kind in (EventKind.REMOVE, EventKind.RENAME):
            here.pop(name, None)
            there[event.to_name.decode()] = place
        elif event.kind == EventKind.EXCHANGE:
            here[name], there[event.to_name.decode()] = event.other, place
        elif event.kind != EventKind.SNAPSHOT:
            if name:
                here[name] = place
            if path and event.kind in LISTED:
                self._list(below(tree, path))
            elif path:
                self._things[place] = tree[path]

    def _list(self, part: Tree) -> None:
        for path, thing in part.items():
            self._things[thing[:2]], self._names[thing[:2]] = thing, {}
            if path:
                self._names[part[parent(path)][:2]][last(path)] = thing[:2]

    def _walk(self, path: str, place: Place):
        yield path, self._things.get(place, place)[:5]
        for name, child in self._names.get(place, {}).items():
            yield from self._walk(f"{path}/{name}", child)


async def check_index(fs: AsyncClient, top: str, tree: Tree) -> None:
    """Compare the names, sizes and contents that `find` shows a user with the tree."""
    closed = [path for path, thing in tree.items() if not may_read(thing, fs.core.caller.uid)]
    visible = {
        path: thing
        for path, thing in tree.items()
        if is_within(parent(path), top) and not any(is_within(parent(path), one) for one in closed)
    }
    numbers = {
        path: json.loads(data)["n"] for path, data in files(visible).items() if path not in closed
    }
    wanted = {
        path: [len(data), numbers.get(path)] if numbers else [len(data)]
        for path, data in files(visible).items()
    }
    table = await Verbs(fs).find(top, show="size, n" if numbers else "size", limit=1000)
    assert_equal({path: rest for path, *rest in table.rows}, wanted, "the index")
