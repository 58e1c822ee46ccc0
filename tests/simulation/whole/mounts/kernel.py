"""The system calls of the simulated kernel, as `fs/namei.c` and `fs/fuse/file.c` run them.

It has no symbolic links or extended attributes, and all programs have one user.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import random
import stat
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from itertools import count, groupby

from tests.simulation.whole.mounts import connection as fuse
from tests.simulation.whole.mounts.dentries import Dentries, Thread
from tests.simulation.whole.mounts.inodes import Inode
from tests.simulation.whole.mounts.mappings import Mappings
from tests.simulation.whole.mounts.rare_events import Event, reach

from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.protocol import Opcode
from nokv_fuse.values import FOPEN_DIRECT_IO, FOPEN_KEEP_CACHE, os_error

LAST_OFFSET = 2**63 - 1


@dataclass(eq=False)
class File:
    """An open file."""

    inode: Inode
    handle: int
    flags: int
    is_direct: bool
    owner: int
    """Of its flock(2)."""
    has_flock: bool = False
    write_errors: int = 0
    """How many errors of its inode it has reported, or preceded it."""

    def check_write_back(self) -> None:
        """Raise an error once after pages of a mapping could not be written."""
        if self.write_errors < len(errors := self.inode.write_errors):
            self.write_errors = len(errors)
            raise errors[-1]


class Kernel:
    """Each call raises the OSError that a program would get."""

    def __init__(self, dentries: Dentries, rng: random.Random) -> None:
        self.dentries = dentries
        self._ask = dentries.connection.ask
        self._rng = rng
        self.mappings = Mappings(dentries.connection, rng)
        self._owners = count(1 << 32)
        self._turns = count()
        self._ahead_pages = rng.choice((0, 2, 32))
        self._listing_bytes = rng.choice((400, 4096))
        self._renaming = asyncio.Lock()
        """Only one rename between directories runs at a time."""

    async def _change(
        self, thread: Thread, opcode: Opcode, inode: Inode, *fields: int | bytes
    ) -> bytes:
        self._begin_change(thread)
        return await self._ask(opcode, inode.node, thread.pid, *fields)

    def _begin_change(self, thread: Thread) -> None:
        thread.changing_s, thread.turn = asyncio.get_running_loop().time(), next(self._turns)

    # ------------------------------------------------------------ names

    async def stat(self, thread: Thread, path: str) -> tuple[Inode, int]:
        """Return the inode of a path, and its size."""

        async def attempt() -> tuple[Inode, int]:
            inode = await self.dentries.walk(thread, path)
            return inode, await self.dentries.getattr(thread, inode)

        return await self.dentries.call(thread, attempt)

    async def chdir(self, thread: Thread, path: str) -> None:
        async def attempt() -> None:
            inode = await self.dentries.walk(thread, path)
            await self.dentries.check_permission(thread, inode)
            inode.users += 1
            self.dentries.unpin(thread.cwd)
            thread.cwd = inode

        await self.dentries.call(thread, attempt)

    async def mkdir(self, thread: Thread, path: str) -> Inode:
        async def attempt() -> Inode:
            return await self._make(thread, path, Opcode.MKDIR, 0o777, 0)

        return await self.dentries.call(thread, attempt)

    async def link(self, thread: Thread, source: str, path: str) -> Inode:
        async def attempt() -> Inode:
            inode = await self.dentries.walk(thread, source)
            return await self._make(thread, path, Opcode.LINK, inode.node)

        return await self.dentries.call(thread, attempt)

    async def _make(self, thread: Thread, path: str, opcode: Opcode, *fields: int) -> Inode:
        directory, name = await self.dentries.parent(thread, path)
        async with directory.lock:
            if await self.dentries.find(thread, directory, name, is_locked=True, is_new=True):
                raise os_error(errno.EEXIST)
            reply = await self._change(thread, opcode, directory, *fields, name)
            directory.attributes_until_s = 0.0
            return await self.dentries.add(thread, directory, name, fuse.entry_of(reply), 0)

    async def remove(self, thread: Thread, path: str, opcode: Opcode) -> None:
        """Run unlink(2) or rmdir(2)."""

        async def attempt() -> None:
            directory, name = await self.dentries.parent(thread, path)
            async with directory.lock:
                inode = await self.dentries.need(thread, directory, name, is_locked=True)
                async with inode.lock:
                    await self._change(thread, opcode, directory, name)
                self._names_changed(directory, inode)
                self.dentries.invalidate_name(directory, name)

        await self.dentries.call(thread, attempt)

    async def rename(self, thread: Thread, source: str, target: str) -> None:
        dentries = self.dentries

        async def attempt() -> None:
            here, name = await dentries.parent(thread, source)
            there, new_name = await dentries.parent(thread, target)
            async with AsyncExitStack() as locks:
                if here is not there:
                    await locks.enter_async_context(self._renaming)
                for one in sorted({here, there}, key=_depth):
                    await locks.enter_async_context(one.lock)
                moved = await dentries.need(thread, here, name, is_locked=True)
                old = await dentries.find(thread, there, new_name, is_locked=True, is_new=True)
                if old is moved:
                    return
                for one in sorted({moved, old or moved}, key=hash):
                    await locks.enter_async_context(one.lock)
                await self._change(thread, Opcode.RENAME, here, there.node, name, new_name)
                self._names_changed(here, there, moved, old or moved)
                if (known := here.names.get(name)) is not None and known.inode is moved:
                    dentries.unbind(here, name)
                    dentries.bind(there, new_name, known)
                else:
                    dentries.unbind(there, new_name)

        await dentries.call(thread, attempt)

    def _names_changed(self, *inodes: Inode) -> None:
        for inode in inodes:
            inode.attributes_until_s = 0.0

    async def listdir(self, thread: Thread, path: str) -> tuple[Inode, list[bytes]]:
        """Open a directory, read it to its end and close it."""

        async def attempt() -> tuple[Inode, int]:
            inode = await self.dentries.walk(thread, path)
            await self.dentries.check_permission(thread, inode)
            handle, _ = fuse.opened_of(
                await self._ask(Opcode.OPENDIR, inode.node, thread.pid, 0, 0)
            )
            inode.users += 1
            return inode, handle

        directory, handle = await self.dentries.call(thread, attempt)
        names, cookie = [], 0
        try:
            while page := await self._read_names(thread, directory, handle, cookie):
                if cookie:
                    reach(Event.LONG_LISTING)
                names += [name for name, _ in page if name not in {b".", b".."}]
                cookie = page[-1][1]
        finally:
            self._release(Opcode.RELEASEDIR, directory, handle, 0)
        return directory, names

    async def _read_names(
        self, thread: Thread, directory: Inode, handle: int, cookie: int
    ) -> list[tuple[bytes, int]]:
        await directory.lock.share()
        try:
            version, fields = self.dentries.version, (handle, cookie, self._listing_bytes, 0, 0, 0)
            reply = await self._ask(Opcode.READDIRPLUS, directory.node, thread.pid, *fields)
            found = list(fuse.names_of(reply))
            for name, _, entry in found:
                if entry.node:
                    await self.dentries.add(thread, directory, name, entry, version)
                    self.dentries.unpin(thread.pinned.pop())
            return [(name, cookie) for name, cookie, _ in found]
        finally:
            directory.lock.unshare()

    # ------------------------------------------------------------ open and close

    async def open(self, thread: Thread, path: str, flags: int) -> File:
        return await self.dentries.call(thread, lambda: self._open(thread, path, flags))

    async def _open(self, thread: Thread, path: str, flags: int) -> File:
        dentries, is_new = self.dentries, bool(flags & os.O_EXCL)
        directory, name = await dentries.parent(thread, path)
        if not flags & os.O_CREAT:
            inode = await dentries.need(thread, directory, name)
        else:
            async with directory.lock:
                inode = await dentries.find(thread, directory, name, is_locked=True, is_new=is_new)
                if inode is None:
                    return await self._create(thread, directory, name, flags)
            if is_new:
                raise os_error(errno.EEXIST)
        await dentries.check_permission(thread, inode)
        flags &= ~os.O_CREAT
        if flags & os.O_TRUNC:
            async with inode.lock:
                reply = await self._change(thread, Opcode.OPEN, inode, flags, 0)
                return await self._opened(inode, reply, flags)
        reply = await self._ask(Opcode.OPEN, inode.node, thread.pid, flags, 0)
        return await self._opened(inode, reply, flags)

    async def _create(self, thread: Thread, directory: Inode, name: bytes, flags: int) -> File:
        mode = stat.S_IFREG | 0o666
        reply = await self._change(thread, Opcode.CREATE, directory, flags, mode, 0, 0, name)
        directory.attributes_until_s = 0.0
        inode = await self.dentries.add(thread, directory, name, fuse.entry_of(reply), 0)
        return await self._opened(inode, reply, flags)

    async def _opened(self, inode: Inode, reply: bytes, flags: int) -> File:
        handle, how = fuse.opened_of(reply)
        inode.users += 1
        if flags & os.O_TRUNC:
            self.dentries.touch(inode)
            inode.size, inode.is_size_valid = 0, False
        if flags & os.O_TRUNC or not how & FOPEN_KEEP_CACHE:
            await inode.drop_pages()
        file = File(inode, handle, flags, bool(how & FOPEN_DIRECT_IO), next(self._owners))
        file.write_errors = len(inode.write_errors)
        return file

    async def reopen(self, thread: Thread, inode: Inode, flags: int) -> File:
        """Open `/proc/self/fd/N`, which leads to an inode without a lookup."""

        async def attempt() -> File:
            await self.dentries.check_permission(thread, inode)
            reply = await self._ask(Opcode.OPEN, inode.node, thread.pid, flags, 0)
            return await self._opened(inode, reply, flags)

        return await self.dentries.call(thread, attempt)

    async def close(
        self, thread: Thread, file: File, shared_s: float = 0.0
    ) -> tuple[OSError | None, asyncio.Task[None]]:
        """Return the error of close(2), and the RELEASE, for which the program does not wait.

        `shared_s`: a child process keeps the file open for so long.
        """
        inode, failure = file.inode, None
        async with inode.lock:
            await self.mappings.unmap(file)
        try:
            file.check_write_back()
            await self._ask(Opcode.FLUSH, inode.node, thread.pid, file.handle, thread.pid)
        except OSError as error:
            failure = error
        owner = file.owner if file.has_flock else 0
        return failure, self._release(Opcode.RELEASE, inode, file.handle, owner, shared_s)

    def _release(
        self, opcode: Opcode, inode: Inode, handle: int, owner: int, after_s: float = 0.0
    ) -> asyncio.Task[None]:
        async def release() -> None:
            await asyncio.sleep(after_s)
            with suppress(OSError):
                await self._ask(opcode, inode.node, 0, handle, 0, 0, owner)
            self.dentries.unpin(inode)

        return asyncio.create_task(release())

    # ------------------------------------------------------------ bytes

    async def read(self, thread: Thread, file: File, offset: int, length: int) -> bytes:
        inode = file.inode
        if file.is_direct:
            return await self._send_read(thread, file, offset, length)
        if offset + length > inode.size:
            await self.dentries.getattr(thread, inode, file.handle)
        data = b""
        while (position := offset + len(data)) < min(offset + length, inode.size):
            index, start = divmod(position, inode.page_bytes)
            if index in inode.pages:
                reach(Event.PAGE_FROM_KERNEL)
                page = inode.pages[index]
            elif index in inode.locked_pages:
                await inode.locked_pages[index].wait()
                continue
            else:
                page = await self._fill(thread, file, index, offset + length)
            data += page[start:][: max(0, min(offset + length, inode.size) - position)]
        return data

    async def _fill(self, thread: Thread, file: File, first: int, end: int) -> bytes:
        """Read a page and those behind it that are missing. Return the first one."""
        inode, size = file.inode, file.inode.page_bytes
        wanted = inode.indices(first * size, min(end + self._ahead_pages * size, inode.size))
        wanted = range(first, min(wanted.stop, -(-inode.size // size)))
        _, run = next(groupby(wanted, lambda one: one in inode.pages or one in inode.locked_pages))
        indices, version = list(run), self.dentries.version
        with inode.locking_pages(indices):
            data = await self._send_read(thread, file, first * size, len(indices) * size)
            is_short = len(data) < len(indices) * size
            is_current = version >= inode.version and not inode.is_size_changing
            if is_short and is_current and first * size + len(data) < inode.size:
                self.dentries.touch(inode)
                inode.size = first * size + len(data)
            data = data.ljust(len(indices) * size, b"\0")
            inode.patch_pages(first * size, data)
        return data[:size]

    async def _send_read(self, thread: Thread, file: File, offset: int, length: int) -> bytes:
        fields = (
            file.handle,
            offset,
            length,
            protocol.READ_LOCKOWNER * file.is_direct,
            0,
            file.flags,
        )
        return await self._ask(Opcode.READ, file.inode.node, thread.pid, *fields)

    async def store(self, thread: Thread, file: File, offset: int, data: bytes) -> None:
        """Change a part of one page through a shared mapping. An error stands for SIGBUS."""
        inode = file.inode
        (index,) = inode.indices(offset, len(data))
        await inode.unlocked(index.__eq__)
        if index not in inode.pages:
            await self._fill(thread, file, index, offset + len(data))
        self._begin_change(thread)
        inode.patch_pages(offset, data)
        self.mappings.changed(file, index)

    async def write(self, thread: Thread, file: File, offset: int, data: bytes) -> None:
        inode = file.inode
        async with inode.lock:
            offset = inode.size if file.flags & os.O_APPEND else offset
            indices, fields = inode.indices(offset, len(data)), (file.handle, offset, len(data))
            if file.is_direct:
                await inode.drop_pages(indices.start, indices.stop)
            else:
                await inode.unlocked(indices.__contains__)
                inode.patch_pages(offset, data)
                inode.is_size_changing = offset + len(data) > inode.size
            partial = [] if file.is_direct else [one for one in indices if one not in inode.pages]
            try:
                with inode.locking_pages(partial):
                    await self._change(thread, Opcode.WRITE, inode, *fields, 0, 0, file.flags, data)
                self.dentries.touch(inode)
                inode.size, inode.is_size_valid = max(inode.size, offset + len(data)), False
            except OSError:
                for index in set(indices) - inode.dirty:
                    inode.pages.pop(index, None)
                raise
            finally:
                inode.is_size_changing = False

    async def truncate(self, thread: Thread, file: File, size: int) -> None:
        inode = file.inode
        async with inode.lock:
            fields = protocol.FATTR_SIZE | protocol.FATTR_FH, file.handle, size, *[0] * 8
            inode.is_size_changing = True
            try:
                reply = await self._change(thread, Opcode.SETATTR, inode, *fields)
            finally:
                inode.is_size_changing = False
            await self.dentries.take_attributes(inode, fuse.attributes_of(reply), 0)

    async def fsync(self, thread: Thread, file: File) -> None:
        async with file.inode.lock:
            await self.mappings.sync(file.inode)
            file.check_write_back()
            await self._ask(Opcode.FSYNC, file.inode.node, thread.pid, file.handle, 0)

    async def lock(
        self,
        thread: Thread,
        file: File,
        kind: int,
        span: tuple[int, int] | None,
        *,
        wait: bool = False,
        alarm_s: float = 0.0,
    ) -> None:
        """Run fcntl(2) for the bytes [start, end), or flock(2). `kind` is F_RDLCK or the like."""
        if span is None:
            file.has_flock |= kind != fcntl.F_UNLCK
            fields = file.owner, 0, LAST_OFFSET, kind, thread.pid, protocol.LOCK_FLOCK
        else:
            fields = thread.pid, span[0], span[1] - 1, kind, thread.pid, 0
        opcode = Opcode.SETLKW if wait else Opcode.SETLK
        await self._ask(opcode, file.inode.node, thread.pid, file.handle, *fields, alarm_s=alarm_s)


def _depth(inode: Inode) -> int:
    return 1 + max((_depth(directory) for directory, _ in inode.places), default=0)
