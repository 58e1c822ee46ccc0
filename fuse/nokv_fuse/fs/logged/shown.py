"""Reads names and attributes in the image of a delegated view, and gives them to the kernel."""

from __future__ import annotations

import os
import time
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final

from nokv.errors import NoAttribute, NotFound
from nokv.types.reads import DirEntry, DirPage
from nokv.types.values import Caller
from nokv_fuse.fs.directories import Directories, dots
from nokv_fuse.fs.entries import Entries
from nokv_fuse.fs.permissions import Permissions
from nokv_fuse.fs.xattrs import is_stored
from nokv_fuse.metadata.listing import Listing
from nokv_fuse.metadata.nodes import Node, st_ino
from nokv_fuse.values import ACCESS_LISTS, CAPABILITY, ROOT_NODE, Entry, Listed, Opened, Who
from nokv_fuse.writeback.detours import Hard, Outside
from nokv_fuse.writeback.image import Image, Inode, Part, Unknown, need
from nokv_fuse.writeback.journal import Journal


class Shown:
    """The operations that change nothing, and what those that do have in common."""

    def __init__(
        self, journal: Journal, entries: Entries, permissions: Permissions, directories: Directories
    ) -> None:
        self.journal: Final = journal
        self.table: Final = entries.table
        self.cache: Final = entries.cache
        self.nodes: Final = entries.nodes
        self.now_ns: Final = entries.table.shared.requests.clock.now_ns
        """The time for files."""
        self._entries = entries
        self._permissions = permissions
        self._directories = directories

    # ------------------------------------------------------------ from nodes to inodes

    def covered(self, number: int) -> Node:
        """Return a node whose changes go through the journal. Raises Outside for others."""
        node = self.nodes.get(number)
        if node.view != self.journal.view:
            raise Outside
        return node

    def image(self, node: Node) -> Image:
        """Return the image for a read."""
        image = self.journal.readable() if node.view == self.journal.view else None
        if image is None:
            raise Outside
        return image

    def inode(self, image: Image, node: Node) -> Inode:
        """Return the inode of a node, unless the ordinary code has to bring that up to date."""
        if node.is_retired or node.is_elsewhere:
            raise Hard
        inode = image.inode(node.inode)
        if not self._is_current(node, inode):
            raise Hard
        return inode

    def _is_current(self, node: Node, inode: Inode) -> bool:
        """Return False if an open file lacks what others have changed before the delegation."""
        file = self.table.files.get(node.id)
        if file is None:
            return True
        is_behind = inode.attr.generation > file.contents.attr.generation
        return not (is_behind or file.contents.unnamed or file.hides_bytes)

    def caller(self, who: Who, node: Node, gid: int | None = None) -> Caller:
        """Return the caller with its groups."""
        return self._permissions.caller(who, node, gid=gid)

    def check_path(self, image: Image, node: Node) -> None:
        """Raise Hard if the kernel may have found a node by a name that others have changed."""
        since_ns = self.journal.since_ns
        oldest_ns = time.monotonic_ns() - self.cache.used_ns
        if oldest_ns >= since_ns:
            return
        if node.links and any(oldest_ns <= given < since_ns for given in node.links.values()):
            raise Hard
        while node.name and not node.is_top and (above := self.nodes.known(node.name[0])):
            if oldest_ns <= node.named_ns < since_ns and above.view == node.view:
                found = image.find(image.inode(above.inode), node.name[1])
                if found is None or not node.is_of(found.attr):
                    raise Hard
            node = above

    # ------------------------------------------------------------ from inodes to the kernel

    def need_plain(self, inode: Inode) -> Node | None:
        """Raise Hard unless memory knows all about an inode. Return its node, if it has one."""
        node = self.nodes.of(inode.attr)
        if inode.attr.view != self.journal.view or (node and not self._is_current(node, inode)):
            raise Hard
        return node

    def entry(self, node: Node, inode: Inode) -> Entry:
        """Return the attributes of a node."""
        return self._entries.logged(node, inode.attr, inode.hole_bytes, time.monotonic_ns())

    def named(self, inode: Inode, parent: int, name: bytes) -> Entry:
        """Return the entry of a name, which counts as a lookup."""
        now_ns = time.monotonic_ns()
        node = self.nodes.give(inode.attr, parent, name, now_ns)
        self._entries.forget_surplus()
        return self._entries.logged(node, inode.attr, inode.hole_bytes, now_ns)

    # ------------------------------------------------------------ operations

    def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return the inode of a name."""
        node = self.nodes.get(parent)
        image = self.image(node)
        directory = self.inode(image, node)
        if who.uid:
            need(self.caller(who, node), directory, os.X_OK)
        self.check_path(image, node)
        node.is_searched = True
        inode = image.find(directory, name)
        if inode is None:
            raise NotFound
        self.need_plain(inode)
        return self.named(inode, parent, name)

    def known_absent_s(self, parent: int, name: bytes) -> float:
        """Return 0, because `lookup` knows."""
        del name
        self.image(self.nodes.get(parent))
        return 0.0

    def getattr(self, who: Who, node: int, handle: int | None) -> Entry:
        """Return the attributes of an inode."""
        del who, handle
        return self.getattr_at_once(node)

    def getattr_at_once(self, node: int) -> Entry:
        """Return the attributes of an inode. Those of the root outlast a loss, for umount(8)."""
        found, file = self.nodes.get(node), self.table.files.get(node)
        if (file and file.contents.unnamed) or (node == ROOT_NODE and self.journal.failure):
            raise Outside
        return self.entry(found, self.inode(self.image(found), found))

    def readlink(self, who: Who, node: int) -> bytes:
        """Return the target of a symbolic link."""
        del who
        found = self.nodes.get(node)
        image = self.image(found)
        self.check_path(image, found)
        if not (target := self.inode(image, found).target):
            raise Unknown(Part.TARGET, found.inode)
        return target

    def access(self, who: Who, node: int, mask: int) -> None:
        """Check the caller's permissions."""
        found = self.nodes.get(node)
        need(self.caller(who, found), self.inode(self.image(found), found), mask)

    def getxattr(self, who: Who, node: int, name: bytes) -> bytes:
        """Raise the error for an extended attribute, or a Detour if it may exist."""
        self.check_xattr(node, name)
        # The journal has no extended attributes, but the mode decides who may read them.
        raise Hard if who.uid and name != CAPABILITY else Outside

    def check_xattr(self, node: int, name: bytes) -> None:
        """Raise NoAttribute if an inode is known to lack an extended attribute."""
        found = self.nodes.get(node)
        if not is_stored(name) or (node == ROOT_NODE and self.journal.failure):
            raise Outside
        inode = self.image(found).inode(found.inode)
        if inode.is_bare or (name in ACCESS_LISTS and not inode.attr.acls & ACCESS_LISTS[name]):
            raise NoAttribute
        if name == CAPABILITY:
            raise Outside

    def listxattr(self, who: Who, node: int) -> tuple[bytes, ...]:
        """Return the names of the extended attributes of a new inode."""
        del who
        found = self.nodes.get(node)
        if not self.image(found).inode(found.inode).is_bare:
            raise Outside
        return ()

    # ------------------------------------------------------------ listings

    def opendir(self, who: Who, node: int) -> Opened:
        """Open a directory."""
        found = self.nodes.get(node)
        image = self.image(found)
        need(self.caller(who, found), self.inode(image, found), os.R_OK)
        self.check_path(image, found)
        return self._directories.add(Listing(self.table.shared.requests, found))

    def whole(self, handle: int) -> Inode:
        """Return an open directory whose names are all known."""
        node = self._directories.listings[handle].node
        directory = self.image(node).inode(node.inode)
        if not directory.is_whole:
            raise Unknown(Part.NAMES, node.inode)
        return directory

    async def readdir(
        self, directory: Inode, handle: int, cookie: int, *, plus: bool, limit: int
    ) -> Iterator[Listed]:
        """Return names of a directory from `whole`, without waiting."""
        listing = self._directories.listings[handle]
        self.cache.listed(listing.node)
        if not cookie:
            self.journal.read_ahead(directory)
        pages = partial(_page, listing, directory, max(1, limit))
        found = await listing.entries(cookie, plus=plus, limit=limit, pages=pages)
        self.nodes.touch(listing)
        return self._listed(listing.node, directory, cookie, found, plus=plus)

    def _listed(
        self,
        node: Node,
        directory: Inode,
        cookie: int,
        found: Iterable[tuple[int, DirEntry]],
        *,
        plus: bool,
    ) -> Iterator[Listed]:
        yield from dots(node, cookie, 0)
        for position, one in found:
            entry, inode = None, directory.names.get(one.name)
            if plus and inode is not None:
                try:
                    self.need_plain(inode)
                    entry = self.named(inode, node.id, one.name)
                except Hard:
                    pass  # the kernel looks it up
            ino = entry.ino if entry is not None else st_ino(one.view, one.inode)
            yield Listed(one.name, position, ino, one.file_type, entry)


def _page(listing: Listing, directory: Inode, limit: int, after: bytes) -> DirPage:
    """Return the next names that still exist. Sorting once keeps `rm -r` linear."""
    names = directory.names
    if listing.order is None:
        listing.order = sorted(names)
    order = listing.order
    following = (order[at] for at in range(bisect_right(order, after), len(order)))
    present = ((name, inode.attr) for name in following if (inode := names.get(name)))
    entries = tuple(
        DirEntry(name, attr.inode, attr.mode >> 12, attr.view)
        for name, attr in islice(present, limit)
    )
    last = entries[-1].name if entries else after
    return DirPage(entries, len(entries) == limit, directory.attr, last)
