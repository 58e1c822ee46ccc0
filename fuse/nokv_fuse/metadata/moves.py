"""Keeps system calls out of a directory that another machine has moved away from their path.

The kernel uses the name of a directory for a moment without asking. A request names only the inode,
so it may come from a wrong path, or rightly from a working directory or a descriptor. ESTALE
separates the two: the kernel walks the path again and asks for each name, but only once in a call.

So each thread gets one ESTALE for each move. If it returns to the directory, it works there. It
then waits until the kernel has dropped the wrong name, so that its later calls cannot use that.

A call can keep the directory for several requests, each of which may stall. So a move expires after
a number of ticks, and no tick passes while the mount is paused or an earlier request still runs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import Final, NamedTuple

from nokv.errors import CrossesShard, PredicateFailed, Stale
from nokv.types.commands import LeadsTo, Predicate
from nokv.types.delegations import NAME_LATE_S
from nokv.types.formats import LEADS_TO_FORMAT
from nokv.types.results import Result
from nokv.types.values import At, Attr
from nokv_fuse.cluster import Requests
from nokv_fuse.metadata.cache import Cache
from nokv_fuse.metadata.new_paths import NewPaths
from nokv_fuse.metadata.nodes import Node, Nodes

TICKS: Final = 16
"""The ticks in `Cache.used_ns`, if nothing stalls."""


class _Move(NamedTuple):
    tick: int
    """When the mount noticed it."""
    threads: set[int]
    """The threads that have walked a path again since."""
    restarted: set[int]
    """Those that have repeated a whole call. Only this counts for rename(2) and link(2): after
    ESTALE from GETATTR, they walk at most one of their two paths again."""
    is_inherited: bool


class Moves:
    """The inodes that have recently lost the name by which the kernel knew them.

    `on_stale` receives each thread that gets ESTALE.
    """

    def __init__(
        self,
        requests: Requests,
        nodes: Nodes,
        cache: Cache,
        new_paths: NewPaths,
        on_stale: Callable[[int], None],
    ) -> None:
        self._requests = requests
        self._nodes = nodes
        self._cache = cache
        self._new_paths = new_paths
        self._on_stale = on_stale
        self._moves: dict[Node, _Move] = {}
        """Oldest first."""
        self._own: list[Node] = []
        self._tick = 0
        self.unanswered: Callable[[], set[int]] = set
        """Returns the numbers of the kernel's requests that are running."""
        nodes.on_move = self._note

    # ------------------------------------------------------------ noticing moves

    @contextmanager
    def own(self, nodes: Sequence[Node]) -> Iterator[None]:
        """Enclose a rename by this mount. The kernel follows it, so it misleads no call."""
        self._own += nodes
        try:
            yield
        finally:
            for node in nodes:
                self._own.remove(node)

    def _note(self, node: Node) -> None:
        if not node.is_displaced and node not in self._own:
            node.is_displaced = True
            self.add(node)
            if node.is_directory:
                self._new_paths.follow(node)

    def add(self, node: Node, *, is_inherited: bool = False) -> None:
        """Begin to guard a moved inode. `is_inherited`: an earlier process has noticed its move."""
        if not self._moves:
            self._plan_tick(self.unanswered())
        self._moves.pop(node, None)
        self._moves[node] = _Move(self._tick, set(), set(), is_inherited)
        node.has_moved = True
        self._nodes.touch(node)

    def _plan_tick(self, awaited: set[int]) -> None:
        delay_s = self._cache.used_ns / 1e9 / TICKS
        asyncio.get_running_loop().call_later(delay_s, self._expire, awaited)

    def _expire(self, awaited: set[int]) -> None:
        """Count a tick if the requests of the last one have ended, and forget the old moves."""
        moves, running = self._moves, self.unanswered()
        if awaited.isdisjoint(running):
            self._tick, awaited = self._tick + 1, running
        for node in list(takewhile(lambda one: moves[one].tick + TICKS <= self._tick, moves)):
            del moves[node]
            node.has_moved = False
            self._nodes.touch(node)
        if moves:
            self._plan_tick(awaited)

    def path(self, node: Node) -> At | None:
        """Return the path for a read that checks it; None if there is nothing to check."""
        return None if self._requests.options.at_version else self._nodes.path(node)

    async def find(self, *nodes: Node) -> None:
        """Read the paths of nodes, and note each name on them that leads elsewhere."""
        for node in nodes:
            path, places = self.path(node), self._nodes.places(node)
            if path is None or await self._requests.find(path, node.at):
                continue
            for one, above, name in places[: len(path.path)]:
                at = At(above.view, above.inode, (name,), follow=False)
                if not await self._requests.find(at, one.at) and one.name == (above.id, name):
                    self._note(one)

    async def check_parent(self, node: Node, attr: Attr) -> None:
        """Notice a move by a directory's attributes, which the kernel needs before it uses `..`."""
        name = node.name or node.former
        parent = name and self._nodes.known(name[0])
        if parent and (parent.view, parent.inode) != (attr.view, attr.parent):
            await self.find(node)
        if node.is_displaced:
            await self._new_paths.wait(node)

    def above(self, *nodes: Node) -> list[Node]:
        """Return these nodes and their ancestors, if a running call may have used a wrong name."""
        if not self._moves:
            return []
        on_paths = {one for node in nodes for one in (node, *self._nodes.directories(node))}
        return [one for one in on_paths if one.has_moved]

    def is_inherited(self, node: Node) -> bool:
        """Return whether an earlier process may have looked up a node by a wrong path."""
        return any(self._moves[one].is_inherited for one in self.above(node))

    # ------------------------------------------------------------ threads

    def may_mislead(self, thread: int, *nodes: Node) -> bool:
        """Return whether a thread may have reached one of the nodes by a wrong name."""
        return any(thread not in self._moves[one].threads for one in self.above(*nodes))

    def trust(self, thread: int, *moved: Node, whole: bool = False) -> None:
        """Note that a thread has looked up these inodes, or is about to walk their path again."""
        for one in moved:
            if one in self._moves:
                self._moves[one].threads.add(thread)
                if whole:
                    self._moves[one].restarted.add(thread)

    async def outwait(self, thread: int, *nodes: Node) -> None:
        """Wait until the kernel has dropped the wrong names for which a thread is trusted."""
        for one in [one for one in self.above(*nodes) if thread in self._moves[one].threads]:
            await self._new_paths.wait(one)
            if one.is_directory and one.is_displaced:
                end_s = one.named_ns / 1e9 + self._cache.valid_s + NAME_LATE_S
                await asyncio.sleep(end_s - time.monotonic())

    async def check(self, thread: int, *nodes: Node, whole: bool = False) -> None:
        """Raise Stale if a thread has to walk again, because of a move that is known already.

        `whole`: the call may have two paths, and the error restarts it.
        """
        if not self._moves:
            return
        moves = (self._moves[one] for one in self.above(*nodes))
        if any(thread not in (one.restarted if whole else one.threads) for one in moves):
            await self.find(*nodes)  # a second move must not cause a second ESTALE
            self.trust(thread, *self.above(*nodes), whole=whole)
            self._on_stale(thread)
            message = "the path leads elsewhere now"
            raise Stale(message)
        await self.outwait(thread, *nodes)

    async def guard(
        self,
        nodes: Sequence[Node],
        check: Callable[[], Awaitable[None]],
        command: Callable[[tuple[Predicate, ...]], Awaitable[Result]],
    ) -> Result:
        """Run a command if the paths of nodes still lead to them, or else if `check` returns.

        `command` puts the predicates that it gets before its own.
        """
        await check()
        paths = [(path, one) for one in nodes if (path := self._nodes.path(one)) is not None]
        if self._requests.core.router.format >= LEADS_TO_FORMAT:
            try:
                return await command(tuple(LeadsTo(at, one.view, one.inode) for at, one in paths))
            except PredicateFailed as error:
                if error.predicate not in range(len(paths)):
                    raise
            except CrossesShard:  # a path may lead to another shard now
                if not paths:
                    raise
        await self.find(*nodes)
        await check()
        return await command(())
