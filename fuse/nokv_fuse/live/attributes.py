"""Get and set the attributes of inodes: stat, chmod, chown, truncate, utimes, chattr, access."""

from __future__ import annotations

import os
import time

from msgspec.structs import replace

from nokv.client.inner import expect
from nokv.errors import Stale
from nokv.types.commands import Op, SetAttr
from nokv.types.results import Made, Result
from nokv_fuse.files.file import File
from nokv_fuse.kernel.callers import uses_descriptor
from nokv_fuse.live.context import Context
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import ROOT_NODE, UNCHANGED, Changes, Entry, Who


class Attributes(Context):
    """The operations on attributes."""

    async def getattr(self, who: Who, node: int, handle: int | None) -> Entry:
        """Return the attributes of an inode."""
        found = self.nodes.get(node)
        if handle is None:
            await self._check_lookup(who, found)
        entry = await self._attributes(who, node)
        if found.is_directory:
            await self.moves.check_parent(found, entry.attr)
        return replace(entry, valid_s=0.0) if self.moves.above(found) else entry

    async def _check_lookup(self, who: Who, node: Node) -> None:
        """Raise Stale if the thread has just looked up a node, perhaps by a wrong path."""
        if self.lookups.doubted.get(who.pid) is node or self.moves.is_inherited(node):
            self.lookups.doubted.pop(who.pid, None)
            await self._check_path(who, node)

    async def _check_path(self, who: Who, node: Node) -> None:
        """Do `Moves.check` unless the call names a descriptor: the kernel would not repeat it."""
        if not self.moves.above(node):
            return
        has_no_path = uses_descriptor(who.pid, self.entries.ino(node))
        if has_no_path is None:
            file = self.table.files.get(node.id)
            is_listed = any(one.node is node for one in self.listings.values())
            has_no_path = is_listed or (
                file is not None and any(one.number for one in file.handles)
            )
        if not has_no_path:
            await self.moves.check(who.pid, node)

    async def _find_moves(self, node: Node) -> None:
        """Check the path of an open file under write-back, where no LOOKUP may have done so."""
        if self.table.shared.journal is not None and node.id in self.table.files:
            await self.moves.find(node)

    async def _change_inode(self, who: Who, node: Node, op: Op) -> Result:
        """Run a command, unless the call has found the inode by a path that leads elsewhere."""
        return await self.moves.guard(
            () if node.id in self.table.files else [node],  # LOOKUP checks the path of an open file
            lambda: self._check_path(who, node),
            lambda paths: self.permissions.change(who, op, node, predicates=paths),
        )

    async def _attributes(self, who: Who, node: int) -> Entry:
        found, entries, files = self.nodes.get(node), self.entries, self.table.files
        if (entry := entries.cached(found)) is not None:
            return await entries.current(entry)
        file, asked = files.get(node), self.cache.ask(found, time.monotonic_ns())
        if file is not None and file.contents.unnamed:
            return entries.local(file)
        if node == ROOT_NODE:
            await self.tree.check_root()
        try:
            reply = await self.requests.attributes(found.at)
            if self.lookups.is_overtaken(reply.attr):
                reply = await self.requests.attributes(found.at)
        except Stale:
            if node not in files:
                await self.removals.before_stale(found)
                self.lookups.expect_repeat(who.pid)
                raise
            files[node].lose_name()
            return entries.local(files[node])
        if found.is_directory or node in files:
            self.cache.keep(asked, reply.attr)
        return await entries.current(entries.received(found, reply.attr, reply.hole_bytes))

    def getattr_at_once(self, node: int) -> Entry | None:
        """Return what `getattr` would, or None if that has to wait."""
        found, file = self.nodes.get(node), self.table.files.get(node)
        must_wait = (file and file.has_stale_end) or self.moves.above(found)
        return None if must_wait else self.entries.cached(found)

    async def setattr(self, who: Who, node: int, changes: Changes, handle: int | None) -> Entry:
        """Set attributes.

        The size of an open file changes here first, like its contents. Times travel with
        unpublished contents, owner and mode with those of a new file. All others are set at once.
        """
        self.tree.need_writable()
        if changes == UNCHANGED:  # chown(2) with neither owner nor group
            return await self.getattr(who, node, handle)
        try:
            return await self._setattr(who, self.nodes.get(node), changes, handle)
        except Stale:
            file = self.table.files.get(node)
            if file is None or not await self._precedes_removal(who, file):
                self.lookups.expect_repeat(who.pid)
                raise
        self.lookups.call_ended(who.pid)
        file.lose_name()
        file.set(changes._replace(size=None))
        return self.entries.local(file)

    async def _setattr(self, who: Who, node: Node, changes: Changes, handle: int | None) -> Entry:
        truncates = changes.size is not None
        if handle is not None:
            await self.table.ready(handle, writes=truncates)
        else:
            await self._find_moves(node)
            await self._check_path(who, node)
        file = self.table.files.get(node.id)
        if file is None or file.is_retired:
            return await self._commit_attributes(who, node, changes)
        file.truncations += truncates
        try:
            return await self._setattr_open(who, file, changes, handle)
        finally:
            file.truncations -= truncates

    async def _precedes_removal(self, who: Who, file: File) -> bool:
        """Return whether a repeated call has looked up a file that is deleted by now.

        The call then counts as before the deletion, because the kernel repeats it only once.
        """
        node, may_change = file.node, who.uid in {0, file.contents.attr.uid}
        if not may_change or not self.reservations.is_own(who.pid, node.id):
            return False
        is_elsewhere = self.moves.may_mislead(who.pid, *self.nodes.directories(node)[:1])
        return not is_elsewhere and await self.requests.find(node.at) is None

    def setattr_at_once(
        self, who: Who, node: int, changes: Changes, handle: int | None
    ) -> Entry | None:
        """Do what `setattr` would. Return None, and do nothing, if that may have to wait."""
        file = self.table.files.get(node)
        if file is None or file.is_retired or changes.size is not None or changes == UNCHANGED:
            return None
        if not file.contents.can_wait(who.uid, changes) or self.moves.above(file.node):
            return None
        if file.has_lapsed:
            return None
        self.tree.need_writable()
        if handle is not None:
            self.table.use(handle)
        file.changed_by = who.uid
        file.set(changes)
        return self.entries.local(file)

    async def _setattr_open(
        self, who: Who, file: File, changes: Changes, handle: int | None
    ) -> Entry:
        """Set attributes of an open file."""
        if changes.size is not None:
            opened = None if handle is None else self.table.get(handle)[0]
            if opened is None:
                await self.permissions.check(who, file.node, os.W_OK)
            if not file.contents.removes(changes.size):
                # It may have more bytes. The kernel cannot drop dirty pages during this request.
                await file.fetch_attributes()
            file.changed_by = who.uid
            await file.truncate(changes.size, by=opened, clear_set_id=who.uid != 0)
            if handle is None:
                await file.must_publish()
        changes = changes._replace(size=None)
        given = {name for name, value in changes._asdict().items() if value is not None}
        if not given or file.contents.can_wait(who.uid, changes):
            if given:
                file.changed_by = who.uid
                file.set(changes)
            return self.entries.local(file)
        if file.contents.has_unpublished(given):
            await file.publish()  # a later publish would undo the change
        try:
            return await self._commit_attributes(who, file.node, changes)
        except Stale:
            if self.lookups.has_name(file.node):  # chmod(2) has to find the file that has it now
                raise
        file.lose_name()
        file.set(changes)
        return self.entries.local(file)

    async def _commit_attributes(self, who: Who, node: Node, changes: Changes) -> Entry:
        """Set attributes with a command of their own."""
        asked = self.cache.ask(node, time.monotonic_ns())
        result = await self._change_inode(who, node, SetAttr(node.at, *changes))
        attr = expect(result.value, Made).attr
        if node.is_directory:
            self.cache.keep(asked, attr, is_result=True)
        entry = await self.entries.current(self.entries.received(node, attr))
        # After a new size, only a read shows the holes.
        return replace(entry, valid_s=0.0) if changes.size else entry

    async def set_flags(self, who: Who, node: int, flags: int) -> None:
        """Set the inode flags (`nokv.types.values.InodeFlag`)."""
        found, file = self.nodes.get(node), self.table.files.get(node)
        if file is not None:
            await file.publish()  # the cluster would refuse it afterwards
        result = await self.permissions.change(who, SetAttr(found.at, flags=flags), found)
        self.entries.received(found, expect(result.value, Made).attr)

    async def access(self, who: Who, node: int, mask: int) -> None:
        """Check the caller's permissions. The kernel asks only if it does not check them."""
        await self._check_lookup(who, self.nodes.get(node))
        if mask & os.W_OK:
            self.tree.need_writable()
        if mask:
            await self.permissions.check(who, self.nodes.get(node), mask)
