"""The state and the checks that all operations on the overlay share."""

from __future__ import annotations

import time
from typing import Final

from nokv.types.values import Attr, Caller
from nokv_fuse.files.file import File
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import Entry, Who
from nokv_fuse.writeback.commit_journal import Journal
from nokv_fuse.writeback.fallbacks import NeedsCluster, NotDelegated
from nokv_fuse.writeback.overlay import Inode, Overlay


class OverlayContext:
    """The base class of the operations on the overlay.

    These never wait. If one cannot answer, it raises a `Fallback` before it changes anything.
    """

    def __init__(self, live: LiveFilesystem, journal: Journal) -> None:
        self.live: Final = live
        self.journal: Final = journal
        self.table: Final = live.table
        self.cache: Final = live.cache
        self.nodes: Final = live.nodes
        self.clock: Final = live.requests.clock

    # ------------------------------------------------------------ from nodes to inodes

    def delegated(self, number: int) -> Node:
        """Return a node whose changes go through the journal. Raises NotDelegated for others."""
        node = self.nodes.get(number)
        if node.view != self.journal.view:
            raise NotDelegated
        return node

    def overlay(self, node: Node) -> Overlay:
        """Return the overlay for a read."""
        overlay = self.journal.readable() if node.view == self.journal.view else None
        if overlay is None:
            raise NotDelegated
        return overlay

    def inode(self, overlay: Overlay, node: Node) -> Inode:
        """Return the inode of a node. Raises NeedsCluster if the node is outdated."""
        if node.is_retired or self.live.moves.above(node):
            raise NeedsCluster
        inode = overlay.inode(node.inode)
        if not self._is_current(node, inode):
            raise NeedsCluster
        return inode

    def reached(self, overlay: Overlay, node: Node) -> Inode:
        """Return the inode of a node that a change may have found by a path."""
        self.check_path(overlay, node)
        return self.inode(overlay, node)

    def _is_current(self, node: Node, inode: Inode) -> bool:
        """Return False if an open file lacks what others have changed before the delegation."""
        file = self.table.files.get(node.id)
        if file is None:
            return True
        is_behind = inode.attr.generation > file.contents.attr.generation
        return not (is_behind or file.contents.unnamed or file.has_stale_end)

    def file(self, node: Node, attr: Attr, hole_bytes: int) -> File:
        """Return the open file of a node. The caller gives it a handle next."""
        if (file := self.table.files.get(node.id)) is None:
            file = self.table.add(node, attr)
            file.contents.count((attr.generation, hole_bytes))
        return file

    def caller(self, who: Who, node: Node, gid: int | None = None) -> Caller:
        """Return the caller with its groups."""
        return self.live.permissions.caller(who, node, gid=gid)

    def check_path(self, overlay: Overlay, node: Node) -> None:
        """Raise NeedsCluster if the kernel may have found a node by an outdated name."""
        since_ns = self.journal.since_ns
        oldest_ns = time.monotonic_ns() - self.cache.used_ns
        if oldest_ns >= since_ns:
            return
        if node.links and any(oldest_ns <= given < since_ns for given in node.links.values()):
            raise NeedsCluster
        while node.name and not node.is_top and (above := self.nodes.known(node.name[0])):
            if oldest_ns <= node.named_ns < since_ns and above.view == node.view:
                found = overlay.find(overlay.inode(above.inode), node.name[1])
                if found is None or not node.is_of(found.attr):
                    raise NeedsCluster
            node = above

    # ------------------------------------------------------------ from inodes to the kernel

    def need_current(self, inode: Inode) -> Node | None:
        """Return the node of an inode, if any. Raise NeedsCluster unless the overlay is current."""
        node = self.nodes.of(inode.attr)
        if inode.attr.view != self.journal.view or (node and not self._is_current(node, inode)):
            raise NeedsCluster
        return node

    def entry(self, node: Node, inode: Inode) -> Entry:
        """Return the attributes of a node."""
        return self.live.entries.from_overlay(
            node, inode.attr, inode.hole_bytes, time.monotonic_ns()
        )

    def named(self, inode: Inode, parent: int, name: bytes) -> Entry:
        """Return the entry of a name, which counts as a lookup."""
        now_ns = time.monotonic_ns()
        node = self.nodes.give(inode.attr, parent, name, now_ns)
        self.live.entries.forget_surplus()
        return self.live.entries.from_overlay(node, inode.attr, inode.hole_bytes, now_ns)
