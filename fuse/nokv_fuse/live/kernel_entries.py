"""Turns the cluster's attributes into entries for the kernel, with the unpublished changes."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from nokv.client.inner import st_ino
from nokv.types.delegations import NAME_LEASE_S
from nokv.types.values import Attr, FileType
from nokv_fuse.files.contents import with_ctime
from nokv_fuse.files.file import File
from nokv_fuse.files.open_files import OpenFiles
from nokv_fuse.metadata.cache import Cache, Found
from nokv_fuse.metadata.lookup import leases_names
from nokv_fuse.metadata.nodes import DIRECTORY, Node, Nodes
from nokv_fuse.values import FOREVER_S, Entry, stored_bytes

_SYMLINK: Final = int(FileType.SYMLINK)

RECENT_NS: Final = 10 * 10**9
"""An older change precedes all attributes that the kernel still uses, even if clocks differ."""


@dataclass
class Entries:
    """Builds every `Entry`, and records it in the node table, the cache and the open file."""

    nodes: Nodes
    cache: Cache
    table: OpenFiles
    snapshot: int
    """The id of the snapshot that goes into st_ino, or 0."""
    owner: tuple[int, int] | None
    """The uid and gid to show for everything, because a user namespace has no others."""

    def named(self, attr: Attr, parent: int, name: bytes, hole_bytes: int | None = None) -> Entry:
        """Return the entry of a name, which counts as a lookup."""
        now_ns = time.monotonic_ns()
        self.table.seen(attr)
        node = self.nodes.give(attr, parent, name, now_ns)
        self.forget_surplus()
        return self.received(node, attr, hole_bytes, now_ns)

    def looked_up(self, found: Found, parent: int, name: bytes, sent_ns: int) -> Entry:
        """Return the entry for a LOOKUP, and make sure that the kernel uses no older attributes.

        It ignores the attributes in a reply if it has received others since its request.
        """
        attr, node = found.attr, self.nodes.of(found.attr)
        if node is not None and not node.is_directory:
            file = self.table.files.get(node.id)
            is_new = attr.version > max(node.version, file.contents.attr.version if file else 0)
            if is_new or sent_ns < node.given_ns < node.mixed_until_ns:
                self.table.shared.kernel.forget_attributes(node.id)
        entry = self.named(attr, parent, name, found.hole_bytes)
        if found.is_leased and attr.mode >> 12 == DIRECTORY and entry.name_s is not None:
            left_s = NAME_LEASE_S - (time.monotonic_ns() - sent_ns) / 1e9
            return replace(entry, name_s=max(0.0, left_s))
        return entry

    def listed(
        self, attr: Attr, parent: int, name: bytes, hole_bytes: int, valid_s: float, now_ns: int
    ) -> Entry | None:
        """Return the entry of a listed name, or None if the kernel has to look it up."""
        if self.nodes.is_outdated(attr):
            return None
        files = self.table.files
        if files:
            self.table.seen(attr)
        node = self.nodes.give(attr, parent, name, now_ns)
        if node.id not in files:
            self.cache.give(node, attr, hole_bytes, now_ns)
            ino, shown = self.ino(node), with_ctime(attr, node.ctimes)
            return Entry(
                node.id,
                ino,
                self._owned(shown),
                valid_s,
                self._name_s(attr),
                attr.size - hole_bytes,
            )
        entry = self.received(node, attr, hole_bytes, now_ns)
        if files[node.id].has_stale_end:  # LOOKUP shows the bytes first
            self.nodes.forget(node.id, 1)
            return None
        return entry

    def received(
        self, node: Node, attr: Attr, hole_bytes: int | None = None, now_ns: int = 0
    ) -> Entry:
        """Return the entry for attributes that the cluster has just sent."""
        self.cache.give(node, attr, hole_bytes, now_ns or time.monotonic_ns())
        file = self.table.files.get(node.id)
        if file is not None:
            file.seen(attr)
            if hole_bytes is not None:
                file.contents.count(node.holes)
        return self._shown(node, attr, self.cache.valid_s)

    def cached(self, node: Node) -> Entry | None:
        """Return the attributes of an inode if they are known and still valid."""
        kept, file = self.cache.attributes(node, time.monotonic_ns()), self.table.files.get(node.id)
        if kept is None or (file and (file.contents.unnamed or not file.contents.is_counted)):
            return None
        return self._shown(node, *kept)

    def local(self, file: File) -> Entry:
        """Return the attributes without asking the cluster. The kernel must not keep them."""
        return self._shown(file.node, file.contents.attr, 0.0, file)

    def unconfirmed(self, node: Node, attr: Attr) -> Entry:
        """Return attributes that the cluster cannot confirm. The kernel must not keep them."""
        return self._shown(node, attr, 0.0)

    def saw_change(self, directory: Node, ctime_ns: int) -> None:
        """Expire older attributes of a directory whose names have changed, and of those above it.

        A program may have waited for that change. tar(1) fails if its first stat(2) is older.
        """
        shared = self.table.shared
        age_ns = shared.requests.clock.now_ns() - ctime_ns
        if age_ns > RECENT_NS or shared.requests.options.at_version:
            return
        directories = self.nodes.directories(directory)
        if self.cache.is_behind(directories, ctime_ns, age_ns, time.monotonic_ns()):
            for one in directories:
                self.cache.outdated(one)
                shared.kernel.forget_attributes(one.id)

    def from_overlay(self, node: Node, attr: Attr, hole_bytes: int, now_ns: int) -> Entry:
        """Return the entry for attributes from the overlay of write-back."""
        self.cache.give(node, attr, hole_bytes, now_ns)
        file = self.table.files.get(node.id)
        stored = attr.size - hole_bytes if file is None else file.stored_bytes
        shown = self._owned(with_ctime(attr, node.ctimes if file is None else file.contents.ctimes))
        return Entry(node.id, self.ino(node), shown, self.cache.valid_s, None, stored)

    async def current(self, entry: Entry) -> Entry:
        """Return an entry with the current size, after the kernel has dropped a stale last page."""
        file = self.table.files.get(entry.node)
        if file is None or not file.has_stale_end:
            return entry
        await file.refresh_end()
        return replace(
            entry, attr=self._owned(file.contents.shown()), stored_bytes=file.stored_bytes
        )

    def forget_surplus(self) -> None:
        """Make the kernel forget old files and directories if it knows too many."""
        if old := self.nodes.surplus():
            closed = [one for one in old if one.id not in self.table.files]
            self.table.shared.kernel.forget_files(closed)

    def ino(self, node: Node) -> int:
        """Return st_ino of a node."""
        return node.ino or st_ino(node.view, node.inode, self.snapshot)

    def _shown(self, node: Node, attr: Attr, valid_s: float, file: File | None = None) -> Entry:
        file = file or self.table.files.get(node.id)
        if file is not None:
            attr, stored = file.contents.shown(), file.stored_bytes
        else:
            attr, stored = with_ctime(attr, node.ctimes), stored_bytes(attr, node.holes)
        ino = node.ino or st_ino(attr.view, attr.inode, self.snapshot)
        return Entry(node.id, ino, self._owned(attr), valid_s, self._name_s(attr), stored)

    def _name_s(self, attr: Attr) -> float | None:
        """Give a name no lifetime, so that the next call with its path sends LOOKUP."""
        kind, shared = attr.mode >> 12, self.table.shared
        if kind == DIRECTORY:
            return (
                0.0
                if shared.journal is None and leases_names(shared.requests, self.cache)
                else None
            )
        if kind == _SYMLINK and ((node := self.nodes.of(attr)) is None or node.target is None):
            return None
        return None if self.cache.valid_s == FOREVER_S else 0.0

    def _owned(self, attr: Attr) -> Attr:
        return attr if self.owner is None else replace(attr, uid=self.owner[0], gid=self.owner[1])
