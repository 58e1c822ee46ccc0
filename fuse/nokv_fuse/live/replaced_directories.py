"""Fails the writers of a file with ESTALE after a publish, accept or rollback of its directory.

POSIX lets a program keep writing to a removed file. But after a directory was replaced, the path
usually still exists, and the user expects the writes there. So the mount reports them as lost.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from nokv.errors import Stale
from nokv.types.values import ROOT_VIEW, At
from nokv_fuse.cluster import Requests
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.files.open_files import OpenFiles
from nokv_fuse.live.mount_root import has_replaced, was_replaced
from nokv_fuse.live.path_history import PathHistory
from nokv_fuse.live.tree import Tree
from nokv_fuse.metadata.nodes import Node, Nodes

_LOG: Final = logging.getLogger("nokv.mount")


@dataclass
class Replacements:
    """Finds out whether the directory of a written file was replaced, or only removed."""

    requests: Requests
    nodes: Nodes
    table: OpenFiles
    tree: Tree
    valid_s: float
    """How long the result of a check is valid."""
    _seen_view: tuple[int, float] = (ROOT_VIEW, 0.0)
    """The view that `_check_view` last accepted, and when."""

    async def follow_top(self) -> None:
        """Switch to the directory at the path of a removed root. See `Tree.follow_root`."""
        root, before = self.nodes.root, self.nodes.root.at
        is_replaced = await self.tree.follow_root()
        for opened in self.table.handles.values() if root.at != before else ():
            above = self.nodes.places(self.table.files[opened.node].node)
            if opened.is_replaced is None and above and above[-1][1] is root:
                opened.is_replaced = is_replaced or None
                opened.top = opened.top or (before.view, before.inode)
                self.nodes.touch(opened)

    async def check(self, opened: Handle, file: File) -> None:
        """Raise Stale if a written file has lost its name because its directory was replaced."""
        try:
            if opened.writes and file.contents.unnamed:
                await self._check_unnamed(opened, file)
            elif self.may_be_trashed(opened, file):
                await self._check_view(opened, file)
        except Stale:
            if not opened.is_logged:
                _LOG.error("changes of %s were lost: it or its directory was replaced", file.path)
            opened.is_logged = True
            raise

    async def _check_unnamed(self, opened: Handle, file: File) -> None:
        """Raise Stale unless the file was unlinked, overwritten, or removed with its directory."""
        node = file.node
        if not self.nodes.places(node) and not opened.is_replaced:
            return
        if opened.is_replaced is None:
            history = await self._history(opened, file, file.contents.attr.version)
            is_gone = not await self.requests.find(At(*history.directory))
            is_gone = is_gone or await self._is_trashed(node)
            opened.is_replaced = history.may_be_replaced_elsewhere or (
                is_gone and (not history.is_removed or await self._is_replaced(node))
            )
        if opened.is_replaced:
            raise Stale("the file's directory was replaced")
        if node.name is not None and await self.requests.find(node.at):
            raise Stale("the file has returned from the trash without what was written to it")

    def may_be_trashed(self, opened: Handle, file: File) -> bool:
        """Return whether a file is written in a view that was not checked recently."""
        view, (seen, seen_s) = file.at.view, self._seen_view
        is_recent = view == seen and time.monotonic() < seen_s + self.valid_s
        return opened.writes and view != ROOT_VIEW and not is_recent

    async def _check_view(self, opened: Handle, file: File) -> None:
        """Raise Stale if a file's view has gone to the trash because a directory was replaced."""
        node, asked_s = file.node, time.monotonic()
        if not opened.is_replaced and not await self._is_trashed(node):
            opened.is_replaced = None
        elif opened.is_replaced is None:
            history = await self._history(opened, file, opened.generation)
            is_removed = history.is_removed and not history.may_be_replaced_elsewhere
            # Another machine may have moved the file before its old directory went.
            directory = At(*history.directory)
            if directory.view != node.view or await self._is_cut_off(directory, 1):
                if not is_removed or await self._is_replaced(node):
                    raise Stale("the file's directory was replaced")
                opened.is_replaced = False
        if opened.is_replaced:
            raise Stale("the file's directory was replaced")
        self._seen_view = node.view, asked_s

    async def _is_trashed(self, node: Node) -> bool:
        """Return whether a file's view is gone. In the trash it takes writes, but has no `..`."""
        places = self.nodes.places(node)
        above = self.nodes.directories(places[0][1]) if places else []
        own = [one for one in above if one.view == node.view != ROOT_VIEW]
        if not own:
            return False
        steps = 1 + sum(one.view != ROOT_VIEW for one in above[len(own) :])
        steps += len(self.tree.top.path) if above[-1].view != ROOT_VIEW else 0
        return await self._is_cut_off(own[-1].at, steps)

    async def _is_cut_off(self, directory: At, steps: int) -> bool:
        """Return whether `..` ends below the root's view, which is at least `steps` above."""
        reached = None
        while found := await self.requests.find(replace(directory, path=(b"..",) * steps)):
            if found.attr.view == ROOT_VIEW or (found.attr.view, found.attr.inode) == reached:
                return False
            reached, steps = (found.attr.view, found.attr.inode), steps + 1  # it was moved deeper
        return True

    async def _is_replaced(self, node: Node) -> bool:
        """Return whether a publish, accept or rollback has replaced a directory above a file."""
        requests, above = self.requests, self.nodes.places(node)
        for inode, directory, name in above[1:]:
            found = await requests.find(At(directory.view, directory.inode, (name,), follow=False))
            if found and not inode.is_of(found.attr) and await has_replaced(requests, found):
                return True
        top = above[-1][1] if above else node
        is_root = top is self.nodes.root
        outside = replace(top.at, path=(b"..",) * (len(self.tree.top.path) if is_root else 1))
        if not top.is_top or await requests.find(outside):
            return False
        # An accept removes a private copy.
        return not is_root or await was_replaced(requests, self.tree.top)

    async def _history(self, opened: Handle, file: File, version: int) -> PathHistory:
        """Return what has happened to the path of a file from a version on."""
        node, above = file.node, self.nodes.places(file.node)
        inodes = [(one.view, one.inode) for one in (node, *(place[1] for place in above))]
        inodes[-1] = opened.top or inodes[-1]
        history = PathHistory(
            inodes, [place[2] for place in above], self.tree.top.path, file.contents.links
        )
        await history.read(self.requests, version)
        return history
