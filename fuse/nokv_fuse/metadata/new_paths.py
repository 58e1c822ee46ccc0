"""Shows the kernel where a moved directory is now, so that `..` and getcwd(3) follow it.

No notification can do that. The kernel moves a directory only when a lookup finds it elsewhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from nokv.client.inner import Components
from nokv.types.limits import DEPTH_MAX
from nokv.types.values import At
from nokv_fuse.cluster import Requests
from nokv_fuse.metadata.listing import read_pages
from nokv_fuse.metadata.nodes import Node, Nodes

TASKS_MAX: Final = 64
SEARCH_S: Final = 10.0
PATIENCE_S: Final = 1.0
"""How long a request waits. The lookup may need a lock that the kernel holds for that request."""


class NewPaths:
    """Finds moved directories in the background. `look_up` makes the kernel walk a path."""

    def __init__(
        self, requests: Requests, nodes: Nodes, look_up: Callable[[Components], Awaitable[None]]
    ) -> None:
        self._requests = requests
        self._nodes = nodes
        self._look_up = look_up
        self._tasks: dict[Node, asyncio.Task[None]] = {}

    def follow(self, node: Node) -> None:
        """Begin to search for a directory."""
        if node not in self._tasks and len(self._tasks) < TASKS_MAX:
            task = self._tasks[node] = asyncio.create_task(self._follow(node))
            task.add_done_callback(lambda _: self._tasks.pop(node))

    async def wait(self, node: Node) -> None:
        """Wait a moment until the kernel knows the new path of a directory."""
        if node in self._tasks:
            await asyncio.wait([self._tasks[node]], timeout=PATIENCE_S)

    async def _follow(self, node: Node) -> None:
        with suppress(OSError):  # it was removed, or the time is over
            async with asyncio.timeout(SEARCH_S):
                if node.is_displaced and (path := await self._path(node.at)):
                    await self._look_up(path)

    async def _path(self, at: At) -> Components | None:
        """Return the present path of a directory; None if it is outside of the mount."""
        path: Components = ()
        while at != self._nodes.root.at:
            above = (await self._requests.attributes(At(at.view, at.inode, (b"..",)))).attr
            parent = At(above.view, above.inode)
            if parent == at or len(path) > DEPTH_MAX or not (name := await self._name(parent, at)):
                return None
            at, path = parent, (name, *path)
        return path

    async def _name(self, parent: At, at: At) -> bytes | None:
        node = self._nodes.of(at)
        if node is not None and (last := node.name or node.former) is not None:
            guess = At(parent.view, parent.inode, (last[1],), follow=False)
            if await self._requests.find(guess, at):
                return last[1]
        async for page in read_pages(self._requests.read, parent):
            for one in page.entries:
                if At(one.view, one.inode) == at:
                    return one.name
        return None
