"""Retains a file that this mount removes while a system call may still be about to open it.

The kernel repeats a call only once after ESTALE. So a name is *contended* from its first ESTALE on.
If this mount then replaces or removes it, the file remains open until the kernel's FORGET, which
comes when no call uses the file any more.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

from nokv.errors import PredicateFailed
from nokv.types.commands import GenerationIs, Predicate
from nokv.types.reads import BytesReply, GetXattr, ListXattr, NamesReply
from nokv.types.values import At
from nokv_fuse.files.file import File
from nokv_fuse.files.open_files import Hold, OpenFiles
from nokv_fuse.metadata.cache import remember
from nokv_fuse.metadata.nodes import Name, Node

ATTEMPTS: Final = 2
"""If a file changes this often between its read and its removal, it is not retained."""


class Removals:
    """The contended names, and the files that this mount has removed from them."""

    def __init__(self, table: OpenFiles) -> None:
        self._table = table
        self._nodes = table.shared.nodes
        self._contended: dict[Name, None] = {}
        self._locks: WeakValueDictionary[Name, asyncio.Lock] = WeakValueDictionary()
        self._prepared: dict[Name, Hold] = {}
        self._retained: dict[int, tuple[Name, Hold] | None] = {}
        """By node. None for a file that the cluster retains, because it has another name."""
        self._nodes.on_forget = self._forget

    def contend(self, name: Name) -> None:
        """Retain the files of a name from now on."""
        self._contended.pop(name, None)
        remember(self._contended, name, None)

    def is_contended(self, name: Name) -> bool:
        """Return whether a removal has to retain the file of a name."""
        return name in self._contended

    def has(self, node: Node) -> bool:
        """Return whether this mount has removed a file from a contended name."""
        return node.id in self._retained

    def lock(self, name: Name) -> asyncio.Lock:
        """Return the lock that a removal holds until it has updated the table of nodes."""
        return self._locks.setdefault(name, asyncio.Lock())

    async def before_stale(self, node: Node) -> None:
        """Make sure that the file which a call finds after ESTALE will be retained."""
        if node.is_directory:
            return
        for name in filter(None, (*node.names, node.unbound)):
            self.contend(name)
            async with self.lock(name):  # a running removal may retain nothing
                pass
        retained = self._retained.get(node.id)
        if retained is not None and retained[0] in node.names:  # from a late reply to a lookup
            self._nodes.drop(*retained[0])

    async def remove(
        self, name: Name, command: Callable[[tuple[Predicate, ...]], Awaitable[object]]
    ) -> None:
        """Run a command that removes or replaces a name. The caller holds `lock`."""
        for _ in range(ATTEMPTS if name in self._contended else 0):
            directory = self._nodes.get(name[0])
            try:
                if (file := await self._read(name, directory)) is None:
                    break
                with suppress(PredicateFailed):  # an open must not get outdated contents
                    async with self._table.removing(file.node):
                        at, attr = _below(directory.at, name), file.contents.attr
                        await command((GenerationIs(at, attr.generation),))
                    self.retain(name, is_last=attr.nlink <= 1)
                    return
            finally:
                self.abandon(name)
        async with self._table.removing(self._nodes.named(*name)):
            await command(())

    async def _read(self, name: Name, directory: Node) -> File | None:
        """Prepare the file that has a name now, with map and xattrs, if the kernel knows it."""
        requests = self._table.shared.requests
        with suppress(OSError):  # the command finds out what that means
            body = await requests.body(_below(self._nodes.path(directory) or directory.at, name))
            if (node := self._nodes.of(body.attr)) is None:
                body.close()
                return None
            file = self._table.adopt(node, body)
            self.prepare(name, file)
            file.xattrs = {
                one: (await requests.read(GetXattr(node.at, one), BytesReply)).data
                for one in (await requests.read(ListXattr(node.at), NamesReply)).names
            }
            return file
        return None

    def prepare(self, name: Name, file: File) -> None:
        """Keep the file of a name open until `retain` or `abandon`."""
        hold = self._table.hold(file)
        self.abandon(name)
        self._prepared[name] = hold

    def abandon(self, name: Name) -> None:
        """Release the prepared file of a name, if there is one."""
        if (hold := self._prepared.pop(name, None)) is not None:
            hold.file.xattrs = None
            self._table.release(hold)

    def retain(self, name: Name, *, is_last: bool) -> None:
        """Keep the prepared file of a removed name usable until the kernel forgets it."""
        if (hold := self._prepared.get(name)) is None:
            return
        node = hold.file.node
        self._forget(node)
        if is_last:
            self._retained[node.id] = name, self._prepared.pop(name)
            self._table.unpin(hold)
        else:
            self._retained[node.id] = None
            self.abandon(name)

    def _forget(self, node: Node) -> None:
        if (retained := self._retained.pop(node.id, None)) is not None:
            self._table.release(retained[1])


def _below(directory: At, name: Name) -> At:
    return At(directory.view, directory.inode, (*directory.path, name[1]), follow=False)
