"""Look up names and create them: lookup, readlink, mknod, mkdir, symlink, link."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

from msgspec.structs import replace

from nokv.client.inner import expect
from nokv.errors import NotFound
from nokv.types.commands import Create, Link, Mkdir, Mknod, Op, Predicate, Rename, Symlink
from nokv.types.limits import NAME_BYTES_MAX
from nokv.types.results import Done, Made, Result
from nokv.types.values import At, Attr
from nokv_fuse.live.attributes import Attributes
from nokv_fuse.metadata.cache import remember
from nokv_fuse.metadata.nodes import NOWHERE, Node
from nokv_fuse.values import FAILURES, ROOT_NODE, Entry, Who, io_error, lost_in_crash


class Names(Attributes):
    """The operations that find or add a name."""

    async def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return the inode of a name."""
        directory, tree = self.nodes.get(parent), self.tree
        directory.is_searched = True
        if parent == ROOT_NODE and time.monotonic() > tree.checked_s + self.cache.valid_s:
            await tree.check_root()
        if tree.is_covered(parent, name):
            return await self._private_copy(parent, name)
        caller = self.permissions.caller(who, directory)
        is_repeated, before = self.lookups.is_repeating(who.pid), self.nodes.named(parent, name)
        sent_ns = time.monotonic_ns()
        self.reservations.looking_up(who.pid)
        try:
            found = await self.lookups.look_up(who, caller, directory, name)
        except NotFound:
            if before is not None:
                self.entries.saw_change(directory, self.requests.clock.now_ns())
            raise
        if tree.is_original(found.attr):
            return await self._private_copy(parent, name)
        known = self.nodes.named(parent, name)
        may_be_late = known is not before or self.table.shared.journal is not None
        if may_be_late and known is not None and not known.is_of(found.attr):
            # A rename may have overtaken the reply, so the next removal cannot trust `nodes`.
            self.removals.contend((parent, name))
        entry = self.entries.looked_up(found, parent, name, sent_ns)
        node = self.nodes.get(entry.node)
        if node is not before:
            self.entries.saw_change(directory, found.attr.ctime_ns)
        if found.target is not None and self.table.shared.journal is None and not tree.snapshot:
            node.target, entry = found.target, replace(entry, name_s=0.0)
        if is_repeated and found.body is not None and (found.access or 0) & os.R_OK:
            self.reservations.add(who.pid, self.table.adopt(node, found.body))
            found = replace(found, body=None, is_reserved=True)
        entry = await self.entries.current(entry)
        self.lookups.keep(who, node, found)
        self.moves.trust(who.pid, node, whole=is_repeated)
        if not self.moves.above(directory):
            return entry
        # The kernel ignores ESTALE for a name that it knows, so the next request has to get it.
        remember(self.lookups.doubted, who.pid, node)
        self.kernel.forget_attributes(node.id)
        return replace(entry, valid_s=0.0)

    def lookup_at_once(self, who: Who, parent: int, name: bytes) -> Entry | None:
        """Return what `lookup` would for a known file, or None if that has to wait."""
        directory, node = self.nodes.get(parent), self.nodes.named(parent, name)
        if node is None or node.is_directory:
            return None
        found = self.lookups.on_page(who, directory, name)
        if found is None:
            return self._file_at_once(who, directory, name, node)
        if not node.is_of(found.attr) or found.attr.version != node.given:
            return None
        directory.is_searched = True
        return self.entries.named(found.attr, parent, name, found.hole_bytes)

    def _file_at_once(self, who: Who, directory: Node, name: bytes, node: Node) -> Entry | None:
        """Look up a file in a delegated directory, and keep it for its OPEN."""
        caller, sent_ns = self.permissions.caller(who, directory), time.monotonic_ns()
        if (found := self.lookups.file_at_once(who, caller, directory, name, node)) is None:
            return None
        directory.is_searched = True
        self.reservations.looking_up(who.pid)
        entry = self.entries.looked_up(found, directory.id, name, sent_ns)
        self.lookups.keep(who, self.nodes.get(entry.node), found)
        return entry

    async def _private_copy(self, parent: int, name: bytes) -> Entry:
        """Return the directory that is shown instead of the original."""
        assert self.tree.cover is not None
        reply = await self.requests.attributes(At(path=self.tree.cover.copy))
        entry = self.entries.named(reply.attr, parent, name)
        self.nodes.get(entry.node).is_top = True
        return replace(entry, name_s=None)

    def known_absent_s(self, parent: int, name: bytes) -> float:
        """Return how long a name counts as absent without `lookup`; 0: it may exist."""
        directory = self.nodes.get(parent)
        if len(name) > NAME_BYTES_MAX or self.moves.above(directory):
            return 0.0
        return self.cache.absent_s(directory, name, time.monotonic_ns())

    async def readlink(self, who: Who, node: int) -> bytes:
        """Return the target of a symbolic link."""
        found = self.nodes.get(node)
        return await self.lookups.read_link(who, self.permissions.caller(who, found), found)

    async def mknod(
        self, who: Who, parent: int, name: bytes, mode: int, rdev: int, umask: int
    ) -> Entry:
        """Create a file, FIFO, socket or device."""
        directory = self.nodes.get(parent)
        return await self._make(who, directory, name, Mknod(directory.at, name, mode, rdev, umask))

    async def mkdir(self, who: Who, parent: int, name: bytes, mode: int, umask: int) -> Entry:
        """Create a directory."""
        directory, sent_ns = self.nodes.get(parent), time.monotonic_ns()
        op = Mkdir(directory.at, name, mode & 0o7777, umask)
        entry = await self._make(who, directory, name, op)
        made = self.nodes.get(entry.node)
        self.cache.made(made, entry.attr, sent_ns)
        # Another program may have found it before this result came, and made names in it. Only
        # the cluster checks the permissions of a squashed caller.
        if made.lookups == 1 and not who.is_squashed:
            self.cache.was_empty(made, sent_ns)
        return entry

    async def symlink(self, who: Who, parent: int, name: bytes, target: bytes) -> Entry:
        """Create a symbolic link."""
        directory = self.nodes.get(parent)
        return await self._make(who, directory, name, Symlink(directory.at, name, target))

    async def link(self, who: Who, node: int, parent: int, name: bytes) -> Entry:
        """Give a file another name."""
        directory, found = self.nodes.get(parent), self.nodes.get(node)
        if found.view == NOWHERE:
            return await self._link_unnamed(who, found, directory, name)
        await self.table.complete([found])
        self.cache.making(directory, name)
        op = Link(found.at, directory.at, name)
        result = await self._change_names(who, op, [directory], linked=[found])
        return self.entries.named(expect(result.value, Made).attr, parent, name)

    async def _link_unnamed(self, who: Who, node: Node, directory: Node, name: bytes) -> Entry:
        """Give a file of O_TMPFILE its first name."""
        await self.moves.find(directory)
        await self.moves.check(who.pid, directory)
        await self.permissions.check(who, directory, os.W_OK | os.X_OK)
        if node.id not in self.table.files:
            raise lost_in_crash()
        self.cache.making(directory, name)
        try:
            with self.cache.changing(directory):
                attr = await self.locking.name(self.table.files[node.id], directory.at, name)
        except FAILURES as error:
            raise io_error(error) from error
        self.nodes.settle(node, attr)
        return self.entries.named(attr, directory.id, name)

    async def _make(self, who: Who, directory: Node, name: bytes, op: Op) -> Entry:
        return self.entries.named(
            await self._add_name(who, directory, name, op), directory.id, name
        )

    async def _add_name(self, who: Who, directory: Node, name: bytes, op: Op) -> Attr:
        """Run a command that makes a name, and return the attributes of its inode."""
        self.cache.making(directory, name)
        result = await self._change_names(who, op, [directory], links=isinstance(op, Mkdir))
        return expect(result.value, Made).attr

    async def _change_names(
        self,
        who: Who,
        op: Op,
        parents: list[Node],
        moved: Sequence[Node] = (),
        predicates: tuple[Predicate, ...] = (),
        *,
        links: int = 0,
        linked: Sequence[Node] = (),
    ) -> Result:
        """Run a command that changes names in directories, which get `links` more links.

        The kernel then asks for their attributes. They are known unless a directory was `moved`.
        """
        used = [*parents, *linked]
        # The LOOKUP of a new name has just checked the path, unless absent names are cached.
        is_checked = isinstance(op, Create | Mkdir | Mknod | Symlink) and not self.absent_s
        before = [self.cache.ask(one, time.monotonic_ns()) for one in parents]
        result = await self.moves.guard(
            () if is_checked else used,
            lambda: self.moves.check(who.pid, *used, whole=isinstance(op, Link | Rename)),
            lambda paths: self.permissions.change(
                who, op, *parents, *moved, predicates=paths + predicates
            ),
        )
        value = result.value
        time_ns = value.time_ns if isinstance(value, Done) else expect(value, Made).attr.ctime_ns
        if time_ns and not any(one.is_directory for one in moved):
            for asked in before:
                self.cache.names_changed(asked, time_ns, links)
        return result
