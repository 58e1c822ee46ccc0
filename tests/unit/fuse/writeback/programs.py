"""System calls by path on a `Filesystem`, and the tree that the cluster has."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from tests.unit.client.loopback import Cluster
from tests.unit.fuse.calls import ROOT, close, write

from nokv.client import AsyncClient
from nokv.client.inner import Options, components
from nokv.types.reads import ReadDir
from nokv.types.values import At, Attr, Caller, FileType
from nokv.types.write_back import GetWriteBack
from nokv_fuse.cluster import Requests
from nokv_fuse.filesystem import Filesystem
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import find_top
from nokv_fuse.values import Changes, Entry, Who, os_error
from nokv_fuse.writeback.filesystem import WriteBackFilesystem

DIRECTORY, REGULAR = FileType.DIRECTORY, FileType.REGULAR


def plain(attr: Attr) -> tuple[int, ...]:
    """Return the attributes that do not depend on the time, or on the order of commands."""
    return attr.mode, attr.uid, attr.gid, attr.nlink, attr.size, attr.acls, attr.flags


def exact(attr: Attr) -> tuple[int, ...]:
    return *plain(attr), attr.inode, attr.atime_ns, attr.mtime_ns, attr.ctime_ns


def committed(cluster: Cluster, top: str, path: str = "") -> dict[str, Attr]:
    """Return all entries below a directory of the cluster, without waiting."""
    at = At(path=components(f"{top}/{path}"))
    page = cluster.machine.read(Caller(), ReadDir(at, plus=True))[1]
    found = {path: page.directory}
    for one in page.entries:
        below = f"{path}/{one.name.decode()}".lstrip("/")
        found |= committed(cluster, top, below) if one.file_type == DIRECTORY else {below: one.attr}
    return found


def delegation(cluster: Cluster, top: str) -> Any:
    return cluster.machine.read(Caller(), GetWriteBack(At(path=components(top))))[1]


class Program:
    """Does what the kernel does for a program, but caches nothing."""

    def __init__(self, fs: Filesystem) -> None:
        self.fs, self.who = fs, ROOT
        self.journal: Any = fs.journal if fs.writes_back else None
        self.live: Any = fs.live if fs.writes_back else fs
        self._given: list[int] = []

    def _node(self, entry: Entry) -> int:
        self._given.append(entry.node)
        return entry.node

    def forget(self) -> None:
        """Forget the nodes that no handle uses."""
        opened = [self.live.nodes.get(one.node) for one in self.live.table.handles.values()]
        used = {one.id for node in opened for one in (node, *self.live.nodes.directories(node))}
        for node in self._given:
            if node not in used:
                self.fs.forget(node, 1)
        self._given = [node for node in self._given if node in used]

    async def find(self, path: str, kind: int = 0) -> int:
        entry = None
        for name in filter(None, path.split("/")):
            if entry and entry.attr.mode >> 12 != DIRECTORY:
                raise os_error(errno.ENOTDIR)
            entry = await self.fs.lookup(self.who, entry.node if entry else 1, name.encode())
            self._node(entry)
        if kind and kind != (entry.attr.mode >> 12 if entry else DIRECTORY):
            raise os_error(errno.EINVAL)
        return entry.node if entry else 1

    async def place(self, path: str) -> tuple[int, bytes]:
        directory, _, name = path.rpartition("/")
        return await self.find(directory, DIRECTORY), name.encode()

    async def attr(self, node: int) -> Attr:
        return (self.fs.getattr_at_once(node) or await self.fs.getattr(self.who, node, None)).attr

    async def stat(self, path: str) -> Attr:
        return await self.attr(await self.find(path))

    async def create(self, path: str, mode: int = 0o644) -> int:
        flags = os.O_RDWR | os.O_EXCL
        entry, opened = await self.fs.create(self.who, *await self.place(path), mode, 0, flags)
        self._node(entry)
        return opened.handle

    async def open(self, path: str, flags: int = os.O_RDWR) -> int:
        return (await self.fs.open(self.who, await self.find(path, REGULAR), flags)).handle

    async def write(self, handle: int, offset: int, data: bytes, *, append: bool = False) -> None:
        await write(self.fs, handle, offset, data, append=append)

    async def read(self, handle: int) -> bytes:
        found = self.fs.read_at_once(handle, 0, 1 << 30)
        return bytes(await self.fs.read(handle, 0, 1 << 30) if found is None else found)

    async def close(self, handle: int) -> None:
        await close(self.fs, handle)

    async def put(self, path: str, data: bytes = b"") -> None:
        handle = await self.create(path)
        if data:
            await self.write(handle, 0, data)
        await self.close(handle)

    async def get(self, path: str) -> bytes:
        handle = await self.open(path, os.O_RDONLY)
        try:
            return await self.read(handle)
        finally:
            await self.close(handle)

    async def mkdir(self, path: str, mode: int = 0o777) -> None:
        self._node(await self.fs.mkdir(self.who, *await self.place(path), mode, 0))

    async def mkfifo(self, path: str) -> None:
        self._node(await self.fs.mknod(self.who, *await self.place(path), 0o010644, 0, 0))

    async def symlink(self, path: str, target: bytes) -> None:
        self._node(await self.fs.symlink(self.who, *await self.place(path), target))

    async def readlink(self, path: str) -> bytes:
        return await self.fs.readlink(self.who, await self.find(path, FileType.SYMLINK))

    async def link(self, old: str, new: str) -> None:
        self._node(await self.fs.link(self.who, await self.find(old), *await self.place(new)))

    async def unlink(self, path: str) -> None:
        await self.find(path)
        await self.fs.unlink(self.who, *await self.place(path))

    async def rmdir(self, path: str) -> None:
        await self.fs.rmdir(self.who, *await self.place(path))

    async def rename(self, old: str, new: str, flags: int = 0) -> None:
        for path in (old, new):
            with suppress(FileNotFoundError):
                await self.find(path)
        await self.fs.rename(self.who, *await self.place(old), *await self.place(new), flags)

    async def set(self, path: str, changes: Changes) -> None:
        node, fs = await self.find(path, REGULAR * (changes.size is not None)), self.fs
        if fs.setattr_at_once(self.who, node, changes, None) is None:
            await fs.setattr(self.who, node, changes, None)

    async def setxattr(self, path: str, name: bytes, value: bytes) -> None:
        await self.fs.setxattr(self.who, await self.find(path), name, value, 0)

    async def getxattr(self, path: str, name: bytes) -> bytes:
        self.fs.check_xattr(node := await self.find(path), name)
        return await self.fs.getxattr(self.who, node, name)

    async def listdir(self, path: str) -> list[str]:
        handle = (await self.fs.opendir(self.who, await self.find(path, DIRECTORY))).handle
        names, cookie = [], 0
        while found := list(await self.fs.readdir(handle, cookie, plus=True, limit=2)):
            self._given += [one.entry.node for one in found if one.entry]
            names, cookie = names + [one.name.decode() for one in found], found[-1].cookie
        await self.fs.releasedir(handle)
        return names[2:]

    async def sync(self) -> None:
        await self.fs.fsyncdir(0)


@asynccontextmanager
async def mounted(
    fs: AsyncClient, path: str, *, write_back: bool = True, **how: Any
) -> AsyncIterator[Program]:
    """Show a directory, by default with write-back."""
    top = await find_top(Requests(fs.core, Options(20.0)), components(path))
    live = LiveFilesystem(fs, top, **({"wait_s": 20.0} | how))
    operations = WriteBackFilesystem(live) if write_back else live
    try:
        yield Program(operations)
    finally:
        await operations.close()


USERS = ROOT, Who(1, 10, 0, is_squashed=True), Who(2, 10, 0, is_squashed=True)
"""These have no further groups."""
