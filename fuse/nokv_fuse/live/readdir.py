"""Open, list and close directories."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from nokv.client.inner import st_ino
from nokv.errors import Stale
from nokv.types.reads import UNCOUNTED, DirEntry
from nokv.types.values import FileType
from nokv_fuse.live.context import Context
from nokv_fuse.metadata.listing import DOTS, PAGE, Listing
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import FOPEN_CACHE_DIR, FOPEN_KEEP_CACHE, Listed, Opened, Who

ATTRIBUTES_MAX: Final = 10_000
"""Names of a directory that are listed with attributes before a program asks for any. Each costs
memory here and in the kernel."""


class Directories(Context):
    """The open directories."""

    async def opendir(self, who: Who, node: int) -> Opened:
        """Open a directory."""
        found = self.nodes.get(node)
        caller = self.permissions.caller(who, found)
        listing, is_allowed = await self.lookups.open_directory(who, caller, found)
        if not is_allowed:
            with suppress(Stale):  # nothing is in a removed directory
                await self.permissions.check(who, found, os.R_OK)
        return self.add_listing(listing)

    def opendir_at_once(self, who: Who, node: int) -> Opened | None:
        """Do `opendir` if the directory is delegated, and memory has its names."""
        found = self.nodes.get(node)
        listing = self.lookups.directory_at_once(who, self.permissions.caller(who, found), found)
        return None if listing is None else self.add_listing(listing)

    def add_listing(self, listing: Listing) -> Opened:
        """Return the handle of a directory that was opened."""
        listing.node.is_searched = False
        number = listing.handle = next(self.listing_numbers)
        self.listings[number] = listing
        self.nodes.touch(listing)
        return Opened(number, FOPEN_CACHE_DIR | FOPEN_KEEP_CACHE if self.tree.snapshot else 0)

    async def readdir(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        """Return up to `limit` names after `cookie`, which is 0 or that of a listed name.

        With `plus`, they have attributes, but after ATTRIBUTES_MAX names only if the kernel has
        looked up one meanwhile. Each `Entry` counts as a lookup once the iterator has returned it.
        So the binding has to `forget` the one that does not fit its reply. An entry that exists
        during the whole listing appears exactly once.
        """
        listing = self.listings[handle]
        self.cache.listed(listing.node)
        plus = plus and (cookie < ATTRIBUTES_MAX or listing.node.is_searched)
        found = await listing.entries(cookie, plus=plus, limit=limit)
        self.nodes.touch(listing)
        if not cookie:
            self.entries.saw_change(listing.node, listing.ctime_ns)
        self.entries.forget_surplus()
        valid_s = max(0.0, self.cache.valid_s - listing.age_s)
        return self._listed(listing.node, cookie, found, valid_s)

    def _listed(
        self, directory: Node, cookie: int, found: Iterable[tuple[int, DirEntry]], valid_s: float
    ) -> Iterator[Listed]:
        snapshot, cover, now_ns = self.tree.snapshot, self.tree.cover, time.monotonic_ns()
        yield from dots(directory, cookie, snapshot)
        covered = cover.original.inode if cover is not None else None  # LOOKUP shows the copy
        for position, one in found:
            attr, name, holes, entry = one.attr, one.name, one.hole_bytes, None
            if attr is not None and holes != UNCOUNTED and one.inode != covered:
                entry = self.entries.listed(attr, directory.id, name, holes, valid_s, now_ns)
            ino = entry.ino if entry is not None else st_ino(one.view, one.inode, snapshot)
            yield Listed(name, position, ino, one.file_type, entry)

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        self.releasedir_at_once(handle)

    def releasedir_at_once(self, handle: int) -> bool:
        """Close a directory, unless a process has done so right before it crashed."""
        if (listing := self.listings.pop(handle, None)) is not None:
            self.nodes.touch(listing)
        return True


def dots(directory: Node, cookie: int, snapshot: int) -> Iterator[Listed]:
    """Yield those of `.` and `..` that come after a cookie."""
    for position in range(cookie, DOTS):
        ino = st_ino(directory.view, directory.inode, snapshot)
        yield Listed((b".", b"..")[position], position + 1, ino, FileType.DIRECTORY, None)
