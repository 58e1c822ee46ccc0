"""The filesystem of one tree in `.nokv/history`.

The kernel knows only the old permissions, but the present ones count too. So it keeps no name and
no listing, and the cluster checks the user at each lookup and each open.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Protocol

from msgspec.structs import replace

from nokv.errors import Stale, VersionNotPinned
from nokv.objects.interface import Data
from nokv.types.reads import Access
from nokv.types.values import At
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata.listing import PAGE, Listing
from nokv_fuse.snapshot.holds import Holds
from nokv_fuse.snapshot.times import Place
from nokv_fuse.values import Entry, Listed, Opened, Who


class Trees(Protocol):
    """All trees of `.nokv`."""

    holds: Holds

    async def enter(self, who: Who, place: Place) -> Entry:
        """Return a directory that has its own history."""
        ...

    def gap(self, place: Place) -> Entry:
        """Return a directory whose own history is too short."""
        ...

    async def hold(self, place: Place, file: At) -> None:
        """Hold the trees on the way to a place, in whose tree a program has opened `file`."""
        ...


class HistoryFilesystem(LiveFilesystem):
    """Shows a directory at one version. The inherited operations refuse all changes."""

    def attach(self, trees: Trees, place: Place) -> None:
        """Set where the root is. Call this before any request."""
        self._trees = trees
        self._place = place
        self.absent_s = 0.0

    async def root(self, who: Who) -> Entry:
        """Return the root, if its time has not ended and the user may reach it."""
        node = self.nodes.root
        reply = await self.requests.attributes(node.at, self.permissions.caller(who, node))
        return replace(self.entries.received(node, reply.attr), name_s=0.0)

    def lookup_at_once(self, who: Who, parent: int, name: bytes) -> None:
        """Leave each name to `lookup`."""

    async def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return the inode of a name, which may be the root of another tree."""
        directory = self.nodes.get(parent)
        caller = self.permissions.caller(who, directory)
        try:
            reply, _ = await self.requests.look_up(directory.at, name, None, caller, with_map=False)
        except VersionNotPinned:  # the time has ended for this directory, or only for the name
            await self.requests.read(Access(directory.at, os.X_OK), object, caller)
            return self._trees.gap(self._place_of(parent, name))
        except Stale:  # on another shard
            return await self._trees.enter(who, self._place_of(parent, name))
        view = reply.attr.view
        if view != directory.view and view in await self.requests.core.shards.placed():
            return await self._trees.enter(who, self._place_of(parent, name))
        return replace(self.entries.named(reply.attr, parent, name, reply.hole_bytes), name_s=0.0)

    def _place_of(self, parent: int, name: bytes) -> Place:
        if (found := self.nodes.place((parent, name))) is None:
            raise VersionNotPinned
        return self._place.below(*found[1])

    async def opendir(self, who: Who, node: int) -> Opened:
        """Open a directory."""
        found = self.nodes.get(node)
        caller = self.permissions.caller(who, found)
        await self.requests.read(Access(found.at, os.R_OK), object, caller)
        return Opened(self.add_listing(Listing(self.requests, found)).handle)

    async def readdir(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        """Return names without attributes, because each use of a name needs a lookup anyway."""
        del plus
        return await super().readdir(handle, cookie, plus=False, limit=limit)

    def open_at_once(self, who: Who, node: int, flags: int) -> None:
        """Leave each file to `open`."""

    async def open(self, who: Who, node: int, flags: int) -> Opened:
        """Open a file, and keep its time from ending."""
        opened = await super().open(who, node, flags)
        try:
            await self._trees.hold(self._place, self.nodes.get(node).at)
        except BaseException:
            await self.release(opened.handle, 0)
            raise
        return opened

    async def read(self, handle: int, offset: int, size: int, *, direct: bool = False) -> Data:
        """Return a range of bytes."""
        self._trees.holds.extend(self.tree.snapshot)
        return await super().read(handle, offset, size, direct=direct)

    def read_at_once(self, handle: int, offset: int, size: int) -> Data | None:
        """Return what `read` would, or None if that may have to wait."""
        self._trees.holds.extend(self.tree.snapshot)
        return super().read_at_once(handle, offset, size)
