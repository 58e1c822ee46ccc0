"""The operations of a snapshot that the mount keeps in memory, and the kernel for ever.

The kernel checks all permissions, and may skip OPEN and OPENDIR. So a handle is the id of a node.
A method whose name ends with `at_once` returns None, and changes nothing, if it would have to wait.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Iterable, Iterator
from typing import NoReturn

from msgspec.structs import replace

from nokv.client.inner import EAGER_CHUNKS, decode_name, join
from nokv.errors import NotFound, ReadOnly
from nokv.objects.interface import Data
from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import UNCOUNTED, DirEntry
from nokv.types.values import Attr, FileType
from nokv_fuse.files.file import Shared
from nokv_fuse.files.holes import seek
from nokv_fuse.files.past import PastFiles
from nokv_fuse.fs.directories import ATTRIBUTES_MAX, dots
from nokv_fuse.fs.entries import Entries
from nokv_fuse.fs.permissions import Permissions
from nokv_fuse.fs.xattrs import Xattrs
from nokv_fuse.metadata.directories import KeptDirectories
from nokv_fuse.metadata.listing import DOTS, PAGE
from nokv_fuse.metadata.lookup import Lookups
from nokv_fuse.metadata.nodes import Node, st_ino
from nokv_fuse.metadata.past import Past
from nokv_fuse.values import (
    ACCESS_LISTS,
    FAILURES,
    FOPEN_CACHE_DIR,
    FOPEN_KEEP_CACHE,
    FOREVER_S,
    SERVICE,
    Entry,
    Listed,
    Opened,
    Who,
    os_error,
)


class Frozen:
    """Takes the place of the parts of `Operations` that would ask the cluster."""

    def __init__(
        self,
        shared: Shared,
        lookups: Lookups,
        entries: Entries,
        permissions: Permissions,
        xattrs: Xattrs,
    ) -> None:
        self._requests = requests = shared.requests
        self._nodes = shared.nodes
        self._kernel = shared.kernel
        self._entries = entries
        self._permissions = permissions
        self._xattrs = xattrs
        kept = shared.memory.metadata = KeptDirectories(shared.memory.limit_bytes // 2)
        self._past = Past(requests, shared.nodes, lookups, kept, self._ended)
        self._files = PastFiles(requests, self._past, shared.memory)
        self._is_guarded = False

    def guard(self, *, is_guarded: bool) -> None:
        """Let the cluster judge each step of a path, because the snapshot is closed or has ended.

        The kernel cannot return to OPEN. But before it searches a directory without valid
        attributes, it asks for them in the name of the program.
        """
        self._is_guarded = is_guarded
        if is_guarded:
            for node in self._nodes:
                if node.is_directory:
                    self._kernel.forget_attributes(node.id)

    def _ended(self) -> None:
        if not self._is_guarded:
            self.guard(is_guarded=True)

    async def close(self) -> None:
        """End all reads."""
        self._past.close()
        self._files.close()

    # ------------------------------------------------------------ names and attributes

    def lookup_at_once(self, parent: int, name: bytes) -> Entry | None:
        """Return what `lookup` would. Raises NotFound."""
        directory = self._nodes.get(parent)
        directory.is_searched = True
        if (found := self._past.named(directory, name)) is not None:
            return self._named(parent, found)
        if self._past.is_absent(directory, name):
            raise NotFound
        return None

    async def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return the inode of a name."""
        return self.lookup_at_once(parent, name) or self._named(
            parent, await self._past.look_up(who, self._nodes.get(parent), name)
        )

    def _named(self, parent: int, found: DirEntry) -> Entry:
        return self._guarded(
            self._entries.named(_attr(found), parent, found.name, found.hole_bytes)
        )

    def _guarded(self, entry: Entry) -> Entry:
        if self._is_guarded and entry.attr.mode >> 12 == FileType.DIRECTORY:
            return replace(entry, valid_s=0.0, name_s=FOREVER_S)
        return entry

    def getattr_at_once(self, node: int) -> Entry | None:
        """Return what `getattr` would."""
        inode = self._nodes.get(node)
        found = None if self._is_guarded and inode.is_directory else self._past.inode(inode)
        return self._entries.received(inode, _attr(found), found.hole_bytes) if found else None

    async def getattr(self, who: Who, node: int, handle: int | None) -> Entry:
        """Return the attributes of an inode."""
        del handle
        inode = self._nodes.get(node)
        if self._is_guarded and inode.is_directory:
            await self._requests.attributes(inode.at, self._permissions.caller(who, inode))
        found = await self._past.read_inode(who, inode)
        return self._guarded(self._entries.received(inode, _attr(found), found.hole_bytes))

    def readlink_at_once(self, node: int) -> bytes | None:
        """Return what `readlink` would."""
        return self._past.value(self._nodes.get(node))

    async def readlink(self, who: Who, node: int) -> bytes:
        """Return the target of a symbolic link."""
        del who
        return await self._past.read_value(self._nodes.get(node))

    async def getxattr(self, who: Who, node: int, name: bytes) -> bytes:
        """Return the value of an extended attribute. Only access lists are kept."""
        if name not in ACCESS_LISTS:
            return await self._xattrs.getxattr(who, node, name)
        self._xattrs.check_xattr(node, name)
        return await self._past.read_value(self._nodes.get(node), name)

    # ------------------------------------------------------------ directories

    async def opendir(self, who: Who, node: int) -> Opened:
        """Open a directory, for a kernel that cannot skip it."""
        del who
        return Opened(node, FOPEN_CACHE_DIR | FOPEN_KEEP_CACHE)

    def readdir_at_once(self, node: int, cookie: int, *, plus: bool) -> Iterator[Listed] | None:
        """Return what `readdir` would."""
        directory = self._nodes.get(node)
        found = self._past.listed(directory, max(0, cookie - DOTS))
        return None if found is None else self._listed(directory, cookie, found, plus=plus)

    async def readdir(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        """Return the next names after `cookie`, as `Directories.readdir` does."""
        del limit
        directory = self._nodes.get(handle)
        found = await self._past.read_listed(directory, max(0, cookie - DOTS))
        return self._listed(directory, cookie, found, plus=plus)

    def _listed(
        self, directory: Node, cookie: int, found: Iterable[DirEntry], *, plus: bool
    ) -> Iterator[Listed]:
        entries, now_ns = self._entries, time.monotonic_ns()
        entries.forget_surplus()
        if not cookie:
            directory.is_searched = False
        plus = plus and (cookie < ATTRIBUTES_MAX or directory.is_searched) and not self._is_guarded
        yield from dots(directory, cookie, entries.snapshot)
        for position, one in enumerate(found, max(cookie, DOTS) + 1):
            name, entry = one.name, None
            if plus and (holes := one.hole_bytes) != UNCOUNTED:
                entry = entries.listed(_attr(one), directory.id, name, holes, FOREVER_S, now_ns)
            ino = entry.ino if entry else st_ino(one.view, one.inode, entries.snapshot)
            yield Listed(name, position, ino, one.file_type, entry)

    # ------------------------------------------------------------ files

    async def open(self, who: Who, node: int, flags: int) -> Opened:
        """Open a file, for a kernel that cannot skip it."""
        del who
        if flags & (os.O_ACCMODE | os.O_TRUNC):
            raise ReadOnly
        return Opened(node, FOPEN_KEEP_CACHE)

    def read_at_once(self, handle: int, offset: int, size: int) -> Data | None:
        """Return what `read` would."""
        node = self._nodes.get(handle)
        found = self._past.inode(node)
        return self._files.read_at_once(node, _attr(found), offset, size) if found else None

    async def read(self, handle: int, offset: int, size: int) -> Data:
        """Return a range of bytes, shorter only at the end of the file."""
        node = self._nodes.get(handle)
        attr = _attr(await self._past.read_inode(SERVICE, node))
        try:
            return await self._files.read(node, attr, offset, size)
        except FAILURES as error:
            place = self._nodes.place(node.name)
            path = decode_name(join(place[1])) if place else "a file"
            raise self._requests.read_error(error, path) from error

    def lseek_at_once(self, handle: int, offset: int, whence: int) -> int | None:
        """Return what `lseek` would."""
        found = self._past.inode(self._nodes.get(handle))
        return _seek_without_map(found, offset, whence) if found else None

    async def lseek(self, handle: int, offset: int, whence: int) -> int:
        """Return where the next data (SEEK_DATA) or hole (SEEK_HOLE) of a file begins."""
        node = self._nodes.get(handle)
        found = await self._past.read_inode(SERVICE, node)
        if (position := _seek_without_map(found, offset, whence)) is not None:
            return position
        attr = _attr(found)
        indices = range(offset // CHUNK_BYTES, -(-attr.size // CHUNK_BYTES))
        chunks = {index: await self._past.read_chunk(node, attr, index) for index in indices}
        return seek(chunks, attr.size, offset, whence)

    async def release(self, *_: object, **__: object) -> None:
        """Do nothing to close, sync or unlock a file or a directory."""

    async def write(self, *_: object, **__: object) -> NoReturn:
        """Raise ReadOnly. The kernel sends a change only if root has remounted with `rw`."""
        raise ReadOnly


def _attr(found: DirEntry) -> Attr:
    assert found.attr is not None
    return found.attr


def _seek_without_map(found: DirEntry, offset: int, whence: int) -> int | None:
    """Return the result of lseek(2), or None if the file has holes that programs can find."""
    size = _attr(found).size
    if offset >= size:
        raise os_error(errno.ENXIO)
    if found.hole_bytes and size <= EAGER_CHUNKS * CHUNK_BYTES:
        return None
    return offset if whence == os.SEEK_DATA else size
