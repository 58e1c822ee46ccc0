"""Move and remove names: rename, unlink, rmdir."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import cached_property, partial
from typing import Final

from nokv.errors import CrossesShard, NotFound, Stale
from nokv.types.commands import Rename, RenameFlag, Rmdir, Unlink
from nokv.types.values import At
from nokv_fuse.live.lookup_mkdir_link import Names
from nokv_fuse.metadata.nodes import Name, Node
from nokv_fuse.values import Who

LEAVING_MAX: Final = 4096


class RenameUnlink(Names):
    """The operations that take a name from an inode. Each commits one command."""

    @cached_property
    def _leaving(self) -> dict[Name, At]:
        """Names whose rename to another shard was refused, with the directory there."""
        return {}

    async def _await_copy(self, removed: Name) -> None:
        """If `mv` removes what it has copied to another shard, wait for the backup of the copy."""
        parent = self.nodes.get(removed[0])
        above = self.nodes.directories(parent)
        for name in (removed, *(one.name for one in above)):
            if name in self._leaving:
                with suppress(NotFound, Stale):
                    await self.requests.core.shards.back_up(parent.at, self._leaving[name])
                self._leaving.pop(name, None)

    async def unlink(self, who: Who, parent: int, name: bytes) -> None:
        """Remove a name of a file."""
        directory, place = self.nodes.get(parent), (parent, name)
        if self._leaving:
            await self._await_copy(place)
        op = Unlink(directory.at, name)
        command = partial(self._change_names, who, op, [directory], self._known(place))
        async with self.removals.lock(place):
            await self.removals.remove(place, command)
            await self._note_hard_links(place)
            self.nodes.drop(parent, name)
        self.cache.unlinked(who, directory, name)

    async def rmdir(self, who: Who, parent: int, name: bytes) -> None:
        """Remove an empty directory. Programs that work in it can still ask for its attributes."""
        self.tree.need_free(parent, name)
        if self._leaving:
            await self._await_copy((parent, name))
        directory, removed = self.nodes.get(parent), self.nodes.named(parent, name)
        attr = None
        if removed is not None:
            with suppress(OSError):
                attr = (await self._attributes(who, removed.id)).attr
        await self._change_names(who, Rmdir(directory.at, name), [directory], links=-1)
        self.nodes.drop(parent, name)
        if removed is not None and attr is not None:
            self.cache.removed(removed, attr, time.monotonic_ns())

    async def rename(
        self, who: Who, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int
    ) -> None:
        """Move or exchange names, as renameat2(2) does.

        An open file is published first, so that other machines find it complete at its new name.
        """
        old, new = (parent, name), (new_parent, new_name)
        self.tree.need_free(*old)
        self.tree.need_free(*new)
        source, target = self.nodes.get(parent), self.nodes.get(new_parent)
        await self.table.complete(self._known(old))
        self.cache.making(target, new_name)
        op = Rename(source.at, name, target.at, new_name, flags)
        parents = [source] if source is target else [source, target]
        command = partial(self._change_names, who, op, parents, self._known(old, new))
        exchange = bool(flags & RenameFlag.EXCHANGE)
        async with self.removals.lock(new):
            try:
                with self.moves.own(self._known(old, new)):
                    await (command() if exchange else self.removals.remove(new, command))
            except CrossesShard:
                if len(self._leaving) >= LEAVING_MAX:
                    del self._leaving[next(iter(self._leaving))]
                self._leaving[old] = target.at
                raise
            if not exchange:
                await self._note_hard_links(new)
            self.nodes.move(old, new, exchange=exchange, now_ns=time.monotonic_ns())

    async def _note_hard_links(self, removed: Name) -> None:
        """Remember the removed name of a written file if it has another, for `Replacements`."""
        for node in self._known(removed):
            file = self.table.files.get(node.id)
            if file is not None and any(one.writes for one in file.handles):
                node.former = removed
                with suppress(OSError):  # the removal itself has succeeded
                    if not await self.requests.find(node.at):
                        node.former = None

    def _known(self, *names: Name) -> list[Node]:
        """Return the inodes that the kernel knows under these names."""
        return [node for name in names if (node := self.nodes.named(*name)) is not None]
