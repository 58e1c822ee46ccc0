"""The simulated kernel's write-back of pages that programs change through shared mappings."""

from __future__ import annotations

import asyncio
import contextvars
import random
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING

from tests.simulation.whole.mounts.connection import Connection
from tests.simulation.whole.mounts.inodes import Inode

from nokv_fuse.kernel.protocol import WRITE_CACHE, Opcode

if TYPE_CHECKING:
    from tests.simulation.whole.mounts.kernel import File

DIRTY_S = 2.0
"""The kernel writes a page back within this time."""
ALL_PAGES = range(1 << 60)


class Mappings:
    """A page is locked until its WRITE is answered, so reads and changes of it wait."""

    def __init__(self, connection: Connection, rng: random.Random) -> None:
        self._ask = connection.ask
        self._rng = rng
        self._files: dict[Inode, list[File]] = {}
        """The mapped ones. The WRITEs of all programs use the handle of the last one."""

    def changed(self, file: File, index: int) -> None:
        """Note that a program has changed a page."""
        inode = file.inode
        if file not in (files := self._files.setdefault(inode, [])):
            files.append(file)
        inode.write_back = partial(self._start, inode, contextvars.copy_context())
        if not inode.dirty:
            delay_s = DIRTY_S * self._rng.random() ** 3
            asyncio.get_running_loop().call_later(delay_s, inode.write_back, ALL_PAGES)
        inode.dirty.add(index)

    async def sync(self, inode: Inode) -> None:
        """Write all dirty pages, and wait for those that are being written."""
        if inode.write_back is not None:
            await inode.write_back(ALL_PAGES)

    async def unmap(self, file: File) -> None:
        """Do `sync` for a file that is closed, and end its mapping."""
        inode, files = file.inode, self._files.get(file.inode, [])
        await self.sync(inode)
        while files == [file] and inode.dirty:
            await self.sync(inode)
        if file in files:
            files.remove(file)
        if inode.write_back is not None:
            await inode.unlocked(set(inode.locked_pages).__contains__)

    def _start(
        self, inode: Inode, program: contextvars.Context, pages: range
    ) -> asyncio.Task[None]:
        """Write in a program's context, because the mount's process may be paused or killed."""
        return asyncio.create_task(self._write_back(inode, pages), context=program.copy())

    async def _write_back(self, inode: Inode, pages: range) -> None:
        await inode.unlocked(pages.__contains__)
        dirty = sorted(one for one in inode.dirty if one in pages)
        inode.dirty.difference_update(dirty)
        runs = [list(run) for _, run in groupby(dirty, lambda one: one - dirty.index(one))]
        writes = [
            self._write(inode, self._files[inode][-1], run[0], b"".join(map(inode.pages.get, run)))
            for run in runs
        ]
        with inode.locking_pages(dirty):
            await asyncio.gather(*writes)

    async def _write(self, inode: Inode, file: File, index: int, data: bytes) -> None:
        fields = file.handle, index * inode.page_bytes, len(data), WRITE_CACHE, 0, 0, data
        try:
            await self._ask(Opcode.WRITE, inode.node, 0, *fields)
        except OSError as error:
            inode.write_errors.append(error)
