"""Read pinned states in batches, for code that asks for one inode at a time.

The code that plans a merge is synchronous. If it needs something that is not loaded, it gets
`Missing`. `Loader.each` then loads what all calls have missed, and repeats these calls.
"""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Awaitable, Callable, Hashable, Iterable
from functools import partial
from typing import Any, Final, TypeVar, cast

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.concurrency.tasks import in_parallel
from nokv.paging import Pages
from nokv.types.merges import (
    ChangesReply,
    FindChanges,
    ListNodes,
    Node,
    NodesReply,
    ReadNodes,
    Region,
)
from nokv.types.reads import Read
from nokv.types.values import At
from nokv.wire.rpc import Consistency

T = TypeVar("T")

PAGE: Final = 512
"""Inodes that a node examines per request, which takes it a few milliseconds."""

PARALLEL: Final = 8

TURN: Final = 1024
"""Items after which other tasks get their turn, such as the one that keeps the session alive."""


class Missing(Exception):
    """Something is not loaded yet. Change nothing before the last read that may raise this."""


def _missed[T](items: Iterable[T], work: Callable[[T], object]) -> list[T]:
    missed = []
    for item in items:
        try:
            work(item)
        except Missing:
            missed.append(item)
    return missed


class Loader:
    """Loads what the planning of one merge has missed."""

    def __init__(self, core: Core, options: Options) -> None:
        self.core = core
        self._options = options._replace(consistency=Consistency.LINEARIZABLE)
        self._facts: dict[Hashable, object] = {}
        self._wanted: dict[Hashable, Callable[[], Awaitable[object]]] = {}

    def options(self, version: int) -> Options:
        """Return the options that read a pinned version."""
        return self._options._replace(at_version=version)

    def ask(self, read: Read, version: int, kind: type[T]) -> Awaitable[T]:
        """Return the answer to a read of a pinned version."""
        return query(self.core, self.options(version), read, kind)

    def want(self, key: Hashable, load: Callable[[], Awaitable[object]]) -> None:
        """Run `load` in the next round, once for each key."""
        self._wanted.setdefault(key, load)

    def fact(self, key: Hashable, load: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `load`, which runs once for each key. Raises Missing."""
        if key in self._facts:
            return cast("T", self._facts[key])
        self.want(key, partial(self._learn, key, load))
        raise Missing

    async def _learn(self, key: Hashable, load: Callable[[], Awaitable[object]]) -> None:
        self._facts[key] = await load()

    async def each(self, items: Iterable[T], work: Callable[[T], object]) -> None:
        """Call `work` for each item until it does not raise Missing."""
        waiting = list(items)
        while True:
            missed = []
            for first in range(0, len(waiting), TURN):
                if first:
                    await asyncio.sleep(0)
                missed += _missed(waiting[first : first + TURN], work)
            waiting = missed
            if not waiting:
                return
            loads: list[Callable[[], Any]] = [*self._wanted.values()]
            assert loads, "something is missing, and nothing is wanted"
            self._wanted.clear()
            await in_parallel(loads, lambda load: load(), PARALLEL)

    @staticmethod
    def need_all(items: Iterable[T], work: Callable[[T], object]) -> None:
        """Call `work` for each item, and raise Missing only then, so that one round loads all."""
        if _missed(items, work):
            raise Missing

    async def changes(self, left: At, left_version: int, right: At, version: int) -> ChangesReply:
        """Return all pages of `FindChanges` as one."""

        async def read(after: int) -> ChangesReply:
            request = FindChanges(left, left_version, right, version, after, PAGE)
            return await self.ask(request, version, ChangesReply)

        inodes, closed = list[int](), list[int]()
        async for page in Pages(read, 0):
            inodes += page.inodes
            closed += page.closed
        return ChangesReply(tuple(inodes), tuple(closed), 0)


class Reader:
    """The inodes of one region. An inode is loaded together with its ancestors."""

    def __init__(self, loader: Loader, region: Region) -> None:
        self.region = region
        self._loader = loader
        self._at = At(region.view, region.inode)
        self._nodes: dict[int, Node | None] = {}
        self._entries: dict[int, dict[bytes, int]] = {}
        """Directory -> name -> inode, or 0 if the name is free."""
        self._listed: set[int] = set()
        self._wanted: dict[tuple[int, bytes], None] = {}
        if self.is_gone:  # no owner matches, so the target counts as changed
            top = Node(region.inode, (), stat.S_IFDIR, -1, -1, 0, (b"", b""), (), *_NO_CONTENTS)
            self._nodes[region.inode] = top

    @property
    def is_gone(self) -> bool:
        """Whether this is a part of a base that nothing has kept. It then looks empty."""
        return not self.region.version

    def prefetch(self, ino: int) -> None:
        """Load an inode with the next round."""
        if ino not in self._nodes and not self.is_gone:
            self._want(ino, b"")

    def node(self, ino: int) -> Node | None:
        """Return an inode, or None if it is not below the region's top. Raises Missing."""
        if ino in self._nodes or self.is_gone:
            return self._nodes.get(ino)
        self._want(ino, b"")
        raise Missing

    def entry(self, directory: int, name: bytes) -> int:
        """Return the inode that has a name, or 0. Raises Missing."""
        found = self._entries.get(directory, {}).get(name)
        if found is not None or directory in self._listed or self.is_gone:
            return found or 0
        self._want(directory, name)
        raise Missing

    def listing(self, directory: int) -> list[int]:
        """Return the inodes that a directory names. Raises Missing."""
        if not self.is_gone:
            self._loader.fact((self, directory), partial(self._list, directory))
        return [ino for ino in self._entries.get(directory, {}).values() if ino]

    def _want(self, ino: int, name: bytes) -> None:
        self._wanted[ino, name] = None
        self._loader.want(self, self._load)

    async def _load(self) -> None:
        wanted, self._wanted, done = tuple(self._wanted), {}, 0
        while done < len(wanted):
            read = ReadNodes(self._at, self.region.version, wanted[done : done + PAGE])
            done += (await self._take(read)).answered
        for ino, name in wanted:
            if name:
                self._entries.setdefault(ino, {}).setdefault(name, 0)
            else:
                self._nodes.setdefault(ino, None)

    async def _list(self, directory: int) -> None:
        request = partial(ListNodes, self._at, self.region.version, directory)
        async for _ in Pages(lambda after: self._take(request(after)), b""):
            pass
        self._listed.add(directory)

    async def _take(self, read: ReadNodes | ListNodes) -> NodesReply:
        reply = await self._loader.ask(read, self.region.version, NodesReply)
        for node in reply.nodes:
            self._nodes[node.inode] = node
            for directory, name in node.names:
                self._entries.setdefault(directory, {})[name] = node.inode
        return reply


_NO_CONTENTS: Final = (0, 0, b"", b"", 0, 0, 0, 0)
