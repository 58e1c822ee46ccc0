"""Tells the writers of a file when a publish, accept or rollback has replaced its directory.

A program may go on with a file that was removed or replaced, also with its directory. But nobody
means that by replacing a directory: nobody would find what the program writes.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from nokv.client.inner import query
from nokv.errors import NokvError, Stale
from nokv.types.events import EventKind, places
from nokv.types.reads import EventsReply, ReadEvents
from nokv.types.shards import shard_of
from nokv.types.values import ROOT_VIEW, At, Attr
from nokv_fuse.cluster import ROOT, Requests
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.files.table import OpenFiles
from nokv_fuse.fs.top import has_replaced, was_replaced
from nokv_fuse.fs.tree import Tree
from nokv_fuse.metadata.nodes import Node, Nodes

PAGES_MAX: Final = 64
"""Pages of the event feed that are read for one file."""

_LOG: Final = logging.getLogger("nokv.mount")


@dataclass
class Replacements:
    """Finds out whether the directory of a written file was replaced, or only removed."""

    requests: Requests
    nodes: Nodes
    table: OpenFiles
    tree: Tree
    valid_s: float
    """How long the result of a check counts."""
    _seen_view: tuple[int, float] = (ROOT_VIEW, 0.0)
    """The view that `_check_view` last accepted, and when."""

    async def follow_top(self) -> None:
        """Go on with the directory at the path of a removed root. See `Tree.follow_root`."""
        if await self.tree.follow_root():
            for opened in self.table.handles.values():
                above = self.nodes.places(self.table.files[opened.node].node)
                if opened.is_replaced is None and above and above[-1][1] is self.nodes.root:
                    opened.is_replaced = True
                    self.nodes.touch(opened)

    async def check(self, opened: Handle, file: File) -> None:
        """Raise Stale if a written file has lost its name because its directory was replaced."""
        try:
            if opened.writes and file.contents.unnamed:
                await self._check_unnamed(opened, file)
            elif self.may_be_trashed(opened, file):
                await self._check_view(opened, file.node)
        except Stale:
            if not opened.is_logged:
                _LOG.error("changes of %s were lost: it or its directory was replaced", file.path)
            opened.is_logged = True
            raise

    async def _check_unnamed(self, opened: Handle, file: File) -> None:
        """Raise Stale unless a file has no name because somebody removed or replaced it."""
        node = file.node
        if node.name is None and not opened.is_replaced:
            return
        if opened.is_replaced is None:
            above = self.nodes.directories(node)
            is_gone = bool(above) and not await self.requests.find(above[0].at)
            is_gone = is_gone or await self._is_trashed(node)
            opened.is_replaced = is_gone and (
                await self._is_replaced(node)
                or await _was_never_removed(self.requests, file.contents.attr)
            )
        if opened.is_replaced:
            raise Stale("the file's directory was replaced")
        if await self.requests.find(node.at):
            raise Stale("the file has returned from the trash without what was written to it")

    def may_be_trashed(self, opened: Handle, file: File) -> bool:
        """Return whether a file is written in a view that was not checked recently."""
        view, (seen, seen_s) = file.at.view, self._seen_view
        is_recent = view == seen and time.monotonic() < seen_s + self.valid_s
        return opened.writes and view != ROOT_VIEW and not is_recent

    async def _check_view(self, opened: Handle, node: Node) -> None:
        """Raise Stale if a file's view has gone to the trash because a directory was replaced."""
        asked_s = time.monotonic()
        if opened.is_replaced or (await self._is_trashed(node) and await self._is_replaced(node)):
            raise Stale("the file's directory was replaced")
        self._seen_view = node.view, asked_s

    async def _is_trashed(self, node: Node) -> bool:
        """Return whether a file's view is gone. In the trash it takes writes, but has no `..`."""
        above = self.nodes.directories(node)
        own = [one for one in above if one.view == node.view != ROOT_VIEW]
        if not own:
            return False
        steps = 1 + sum(one.view != ROOT_VIEW for one in above[len(own) :])
        steps += len(self.tree.top.path) if above[-1].view != ROOT_VIEW else 0
        return not await self.requests.find(replace(own[-1].at, path=(b"..",) * steps))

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


async def _was_never_removed(requests: Requests, file: Attr) -> bool:
    """Return whether nobody has removed a file or a directory above it since `file.version`.

    So if it is gone, a directory was replaced. Returns False if the feed cannot show that.
    """
    itself = file.view, file.inode
    followed: set[tuple[int, int]] = set()
    """The file and all directories that were above it."""
    options, cursor = requests.options._replace(caller=ROOT), file.version - 1
    with suppress(NokvError):
        core = await requests.core.shards.core(shard_of(*itself))
        for _ in range(PAGES_MAX):
            page = await query(core, options, ReadEvents(cursor), EventsReply)
            for event in page.events:
                inode = event.inode_view, event.inode
                if not followed:  # only the file's own event names its directories
                    if (inode, event.version) != (itself, file.version):
                        return False
                    followed.add(itself)
                if event.kind == EventKind.REMOVE and inode in followed:
                    return False
                if inode in followed or event.other in followed:
                    followed.update(places(event.view, event.chain))
                    followed.update(places(event.view, event.to_chain))
            if not page.more:
                return bool(followed)
            cursor = page.cursor
    return False
