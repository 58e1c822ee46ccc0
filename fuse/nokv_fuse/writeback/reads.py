"""Answers lookups, attributes and listings from the overlay."""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice

from nokv.client.inner import st_ino
from nokv.errors import NoAttribute, NotFound
from nokv.types.reads import DirEntry, DirPage
from nokv_fuse.live.readdir import dots
from nokv_fuse.live.xattrs import is_stored
from nokv_fuse.metadata.listing import Listing
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import ACL_BITS, CAPABILITY, ROOT_NODE, Entry, Listed, Opened, Who
from nokv_fuse.writeback.context import OverlayContext
from nokv_fuse.writeback.fallbacks import NeedsCluster, NotDelegated
from nokv_fuse.writeback.overlay import Inode, NotLoaded, Part, need


class OverlayReads(OverlayContext):
    """The operations that change nothing."""

    def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return the inode of a name."""
        node = self.nodes.get(parent)
        overlay = self.overlay(node)
        directory = self.inode(overlay, node)
        if who.uid:
            need(self.caller(who, node), directory, os.X_OK)
        self.check_path(overlay, node)
        node.is_searched = True
        inode = overlay.find(directory, name)
        if inode is None:
            raise NotFound
        self.journal.need_named(self.need_current(inode))
        return self.named(inode, parent, name)

    def known_absent_s(self, parent: int, name: bytes) -> float:
        """Return 0, because `lookup` answers from the overlay."""
        del name
        self.overlay(self.nodes.get(parent))
        return 0.0

    def getattr(self, who: Who, node: int, handle: int | None) -> Entry:
        """Return the attributes of an inode."""
        del who, handle
        return self.getattr_at_once(node)

    def getattr_at_once(self, node: int) -> Entry:
        """Return the attributes of an inode. Those of the root outlast a loss, for umount(8)."""
        found, file = self.nodes.get(node), self.table.files.get(node)
        if (file and file.contents.unnamed) or (node == ROOT_NODE and self.journal.failure):
            raise NotDelegated
        return self.entry(found, self.inode(self.overlay(found), found))

    def readlink(self, who: Who, node: int) -> bytes:
        """Return the target of a symbolic link."""
        del who
        found = self.nodes.get(node)
        overlay = self.overlay(found)
        self.check_path(overlay, found)
        if not (target := self.inode(overlay, found).target):
            raise NotLoaded(Part.TARGET, found.inode)
        return target

    def access(self, who: Who, node: int, mask: int) -> None:
        """Check the caller's permissions."""
        found = self.nodes.get(node)
        need(self.caller(who, found), self.inode(self.overlay(found), found), mask)

    def getxattr(self, who: Who, node: int, name: bytes) -> bytes:
        """Raise the error for an extended attribute, or a Fallback if it may exist."""
        self.check_xattr(node, name)
        # The journal has no extended attributes, but the mode decides who may read them.
        raise NeedsCluster if who.uid and name != CAPABILITY else NotDelegated

    def check_xattr(self, node: int, name: bytes) -> None:
        """Raise NoAttribute if an inode is known to lack an extended attribute."""
        found = self.nodes.get(node)
        if not is_stored(name) or (node == ROOT_NODE and self.journal.failure):
            raise NotDelegated
        inode = self.overlay(found).inode(found.inode)
        if inode.has_no_xattrs or (name in ACL_BITS and not inode.attr.acls & ACL_BITS[name]):
            raise NoAttribute
        if name == CAPABILITY:
            raise NotDelegated

    def listxattr(self, who: Who, node: int) -> tuple[bytes, ...]:
        """Return the names of the extended attributes of a new inode."""
        del who
        found = self.nodes.get(node)
        if not self.overlay(found).inode(found.inode).has_no_xattrs:
            raise NotDelegated
        return ()

    # ------------------------------------------------------------ listings

    def opendir(self, who: Who, node: int) -> Opened:
        """Open a directory."""
        found = self.nodes.get(node)
        overlay = self.overlay(found)
        need(self.caller(who, found), self.inode(overlay, found), os.R_OK)
        self.check_path(overlay, found)
        return self.live.add_listing(Listing(self.live.requests, found))

    def loaded_directory(self, handle: int) -> Inode:
        """Return an open directory whose names are all known."""
        node = self.live.listings[handle].node
        directory = self.overlay(node).inode(node.inode)
        if not directory.is_whole:
            raise NotLoaded(Part.NAMES, node.inode)
        return directory

    async def readdir(
        self, directory: Inode, handle: int, cookie: int, *, plus: bool, limit: int
    ) -> Iterator[Listed]:
        """Return names of a directory from `loaded_directory`, without waiting."""
        listing = self.live.listings[handle]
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
                    self.need_current(inode)
                    entry = self.named(inode, node.id, one.name)
                except NeedsCluster:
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
