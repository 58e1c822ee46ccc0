"""Open and create files."""

from __future__ import annotations

import os
import time
from typing import Final

from nokv.client.inner import OpenBody
from nokv.errors import AlreadyExists, Stale
from nokv.types.commands import Create
from nokv.types.values import DEFAULT_LIST, Attr, FileType
from nokv_fuse.files.contents import SET_GID
from nokv_fuse.files.file import File
from nokv_fuse.live.fsync_close import Closing
from nokv_fuse.live.lookup_mkdir_link import Names
from nokv_fuse.live.permissions import check_flags
from nokv_fuse.metadata.cache import Found, NodeState
from nokv_fuse.metadata.lookup import OPEN_S
from nokv_fuse.metadata.nodes import NOWHERE, Node
from nokv_fuse.values import ACL_BITS, Entry, Opened, Who

ACCESS: Final = (os.R_OK, os.W_OK, os.R_OK | os.W_OK, os.R_OK | os.W_OK)
"""The permissions for each access mode of open(2). The last mode is for ioctl(2) only."""


class Opening(Names, Closing):
    """The operations that return a handle of a file."""

    async def open(self, who: Who, node: int, flags: int) -> Opened:
        """Open a file.

        Raises:
            Stale: the name that the kernel knows leads elsewhere now. The kernel looks it up again,
                but only once, so the thread's next call succeeds.
        """
        with self.reservations.opening(who.pid, node):
            try:
                return await self._open(who, node, flags)
            except Stale:
                found = self.nodes.get(node)
                await self.removals.before_stale(found)
                if not self.removals.has(found):
                    raise
            self.lookups.call_ended(who.pid)  # so that its remaining names are checked
            return await self._open(who, node, flags)

    def open_at_once(self, who: Who, node: int, flags: int) -> Opened | None:
        """Do `open` for the only reader of a file, if its LOOKUP has got the map and the rights."""
        if flags & (os.O_ACCMODE | os.O_TRUNC) != os.O_RDONLY or node in self.table.files:
            return None
        known = self.nodes.get(node)
        found = self.cache.found(who, known)
        if found is None or found.body is None or found.body.attr.version != known.version:
            return None
        may_read = not who.uid or (found.access or 0) & os.R_OK
        if known.is_retired or not may_read or not self.lookups.is_plain(who.pid, known):
            return None
        self.lookups.take(who, known)
        file = self.table.adopt(known, found.body)
        self._outdate_attributes(file, self._looked_up(known))
        return self.table.open(file, flags, writes=False)

    def _looked_up(self, node: Node) -> NodeState:
        return self.cache.ask(node, time.monotonic_ns() - int(OPEN_S * 1e9))

    def _outdate_attributes(self, file: File, asked: NodeState) -> None:
        """Drop the kernel's attributes if it would stop at an old size, or show no holes."""
        attr, node = file.contents.attr, asked.node
        is_sparse = file.contents.stored_bytes < file.contents.size
        if is_sparse or not self.cache.kernel_has(node, attr, time.monotonic_ns()):
            if attr.version >= node.version:
                self.cache.keep(asked, attr)  # the kernel asks for them next
            self.kernel.forget_attributes(node.id)

    async def _open(self, who: Who, node: int, flags: int) -> Opened:
        writes, truncates = flags & os.O_ACCMODE != os.O_RDONLY, flags & os.O_TRUNC
        if writes or truncates:
            self.tree.need_writable()
        found = self.nodes.get(node)
        asked = self._looked_up(found)
        is_retry = self.lookups.is_retrying(who.pid) or self.reservations.is_own(who.pid, node)
        file, known = await self._find_file(who, found, flags, is_retry=is_retry)
        # A late reply about a removed file also retires its node, as if it had left the trash.
        is_held = self.removals.has(found) or self.reservations.has(who.pid, node)
        is_retired = file.is_retired if is_held else found.is_retired
        # Threads outside of this PID namespace share the number 0, and so each other's retries.
        if is_retired and (writes or truncates or not is_retry or not who.pid):
            raise self.lookups.stale(who.pid)
        self.table.check_not_running(node, flags)
        self._outdate_attributes(file, asked)
        opened = self.table.open(file, flags, writes=writes, uid=who.uid)
        try:
            if truncates:
                file.changed_by = who.uid
                await file.truncate(0, by=None, clear_set_id=who.uid != 0)
                return opened
            if file.contents.is_behind:
                await file.renew()
                self.kernel.forget_attributes(node)
            if flags & os.O_ACCMODE != os.O_WRONLY:
                await file.refresh_end(from_start=file.contents.attr.version > known)
                await file.send_size()
        except OSError:
            await self.release(opened.handle, 0)
            raise
        return opened

    async def _find_file(
        self, who: Who, node: Node, flags: int, *, is_retry: bool
    ) -> tuple[File, int]:
        """Return the current file of a node, and the newest version that was known before."""
        caller = self.permissions.caller(who, node)
        is_open = node.id in self.table.files
        found = await self.lookups.open(who, caller, node, is_open=is_open, is_retry=is_retry)
        body = None if found is None else found.body
        if found is not None:
            try:
                await self._check_access(who, node, flags, found)
                if body is not None:
                    body = await self._current(node, body)
            except BaseException:
                if body is not None:
                    body.close()
                raise
        file = self.table.files.get(node.id)
        known = max(node.version, file.contents.attr.version if file is not None else 0)
        if body is None:
            if file is None:
                raise Stale if is_retry else self.lookups.stale(who.pid)
            if found is None:
                file.lose_name()
                self._check_removed(who, node, flags)
            return file, known
        if file is None and node.is_retired:
            if not is_retry:
                body.close()
                raise self.lookups.stale(who.pid)
            self.nodes.revive(node)
        return self.table.adopt(node, body), known

    async def _current(self, node: Node, body: OpenBody) -> OpenBody:
        """Read a file again if a close has overtaken its body. A removed file keeps that."""
        if not self.lookups.is_overtaken(body.attr):
            return body
        try:
            newer = await self.requests.body(node.at)
        except Stale:
            return body
        body.close()
        return newer

    async def _check_access(self, who: Who, node: Node, flags: int, found: Found) -> None:
        check_flags(found.attr, flags)
        try:
            await self.permissions.check(who, node, ACCESS[flags & os.O_ACCMODE], found.access)
        except Stale:
            self._check_removed(who, node, flags)

    def _check_removed(self, who: Who, node: Node, flags: int) -> None:
        file, mask = self.table.files.get(node.id), ACCESS[flags & os.O_ACCMODE]
        if file is None or not self.permissions.check_removed(who, file, mask):
            self.lookups.expect_repeat(who.pid)
            raise Stale

    async def create(
        self, who: Who, parent: int, name: bytes, mode: int, umask: int, flags: int
    ) -> tuple[Entry, Opened]:
        """Create a file and open it.

        Without O_EXCL, open a file that another machine has created since the kernel's lookup.
        """
        directory = self.nodes.get(parent)
        op = Create(directory.at, name, mode & 0o7777, umask)
        try:
            attr = await self._add_name(who, directory, name, op)
        except AlreadyExists:
            if flags & os.O_EXCL:
                raise
            entry = await self.lookup(who, parent, name)
            try:
                if entry.attr.mode >> 12 != FileType.REGULAR:
                    raise Stale from None  # the kernel looks it up again and opens it as it is
                return entry, await self.open(who, entry.node, flags)
            except OSError:
                self.nodes.forget(entry.node, 1)
                raise
        entry = self.entries.named(attr, parent, name)
        node = self.nodes.get(entry.node)
        self.cache.made(node, attr, time.monotonic_ns())
        file = self.table.files.get(node.id) or self.table.add(node, attr, fresh=True)
        return entry, self.table.open(file, flags, writes=True, uid=who.uid)

    async def create_unnamed(
        self, who: Who, parent: int, mode: int, umask: int, flags: int
    ) -> tuple[Entry, Opened]:
        """Create and open a file without a name (O_TMPFILE), which only this mount knows.

        `link` can give it a name.
        """
        self.tree.need_writable()
        directory = (await self._attributes(who, parent)).attr
        gid = directory.gid if directory.mode & SET_GID else who.gid
        if not directory.acls & ACL_BITS[DEFAULT_LIST]:
            mode &= ~umask
        mode, inode = FileType.REGULAR << 12 | mode & 0o7777, next(self.table.numbers)
        times = (self.requests.clock.now_ns(),) * 3
        attr = Attr(NOWHERE, inode, mode, who.uid, gid, 0, 0, *times, 0, 0)
        file = self.table.add(self.nodes.add(attr), attr)
        file.lose_name()
        return self.entries.local(file), self.table.open(file, flags, writes=True, uid=who.uid)
