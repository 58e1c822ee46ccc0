"""Maps nodes to paths of the namespace, through a replaced root or a private copy."""

from __future__ import annotations

import errno
import time
from typing import Final

from msgspec.structs import replace

from nokv.client.inner import Components, decode_name, join
from nokv.errors import NotADirectory, NotFound, ReadOnly, Stale
from nokv.types.values import At, Attr
from nokv_fuse.cluster import Requests
from nokv_fuse.live.mount_root import Cover, Top, find_top, was_replaced
from nokv_fuse.metadata.cache import Cache
from nokv_fuse.metadata.nodes import Node, Nodes
from nokv_fuse.values import os_error


class Tree:
    """The position of a mount in the namespace."""

    def __init__(
        self, requests: Requests, nodes: Nodes, cache: Cache, top: Top, cover: Cover | None
    ) -> None:
        self.top = top
        self.cover: Final = cover
        self.snapshot: Final = top.snapshot.snapshot if top.snapshot is not None else 0
        """The id of the snapshot that is shown; 0: the current state."""
        self.checked_s = time.monotonic()
        """When the root was last seen at a path."""
        self._replaced_ns = 0
        """When the mount last switched to another root."""
        self._requests = requests
        self._nodes = nodes
        self._cache = cache

    def need_writable(self) -> None:
        """Raise ReadOnly in a snapshot."""
        if self.snapshot:
            raise ReadOnly

    async def check_root(self) -> None:
        """Raise Stale if the root of the mount was removed.

        A clone in the trash can still be read and written, but has no parent.
        """
        if self.top.path and not self._requests.holds(self._nodes.root.at):
            await self._requests.attributes(replace(self._nodes.root.at, path=(b"..",)))
            self.checked_s = time.monotonic()

    async def follow_root(self) -> bool:
        """Switch to the directory at a removed root's path. Return whether it is a replacement.

        Raises:
            Stale: the root was removed, and nothing is at its path.
        """
        try:
            await self.check_root()
        except Stale:
            path, root = self.top.path, self._nodes.root
            try:
                top = await find_top(self._requests, path)
            except NotFound, NotADirectory:
                message = f"the mounted directory {decode_name(join(path))} was removed"
                raise Stale(message) from None
            is_replaced = await was_replaced(self._requests, top) and root.at != top.at
            self.top, root.view, root.inode = top, top.at.view, top.at.inode
            self._replaced_ns = time.monotonic_ns()
            self._cache.drop(root)
            self._nodes.touch(root)
            return is_replaced
        return False

    async def is_removed(self, directory: Node) -> bool:
        """Return whether a directory is gone, and nothing has replaced it or one above it."""
        requests = self._requests
        if self.snapshot or await requests.find(directory.at):
            return False
        for one, above, name in self._nodes.places(directory):
            try:
                await requests.attributes(At(above.view, above.inode, (name,), follow=False))
            except Stale:
                continue
            except NotFound:
                if above.is_top:
                    return one.given_ns > self._replaced_ns
                if (path := self._nodes.path(above)) and await requests.find(path, above.at):
                    return True
            else:
                break
        return False

    def above(self, node: Node) -> list[At]:
        """Return the directories above a node, up to the root of the volume."""
        root = self._nodes.root.at
        below = [one.at for one in self._nodes.directories(node)]
        return below + [replace(root, path=(b"..",) * n) for n in range(1, len(self.top.path) + 1)]

    async def path(self, node: Node) -> Components:
        """Return a node's path in the namespace, after a check that it still leads there."""
        place = (node, ()) if node.is_top else self._nodes.place(node.name)
        if place is None:
            message = "the directory has no name any more"
            raise Stale(message)
        path = self.top.path
        if place[0] is not self._nodes.root:
            assert self.cover is not None
            path = self.cover.copy
        elif self.cover is not None:  # below it, the namespace has the original
            raise OSError(errno.EXDEV, "the directory is outside the private copy")
        path += place[1]
        if path and not await self._requests.find(At(path=path), node.at):
            message = f"the directory is not at {decode_name(join(path))} any more"
            raise Stale(message)
        return path

    def is_covered(self, parent: int, name: bytes, *, above: bool = False) -> bool:
        """Return whether the private copy is shown at a name; with `above`, at it or below it."""
        if self.cover is None or name not in self.cover.path:
            return False
        top, path = self._nodes.place((parent, name)) or (None, ())
        covered = self.cover.path
        return top is self._nodes.root and path == (covered[: len(path)] if above else covered)

    def is_original(self, attr: Attr) -> bool:
        """Return whether the private copy covers this inode, under whatever name."""
        return self.cover is not None and self.cover.original == At(attr.view, attr.inode)

    def need_free(self, parent: int, name: bytes) -> None:
        """Raise EBUSY, as for a mounted directory, at and above the covered one."""
        if self.is_covered(parent, name, above=True):
            raise os_error(errno.EBUSY)
