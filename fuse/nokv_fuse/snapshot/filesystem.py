"""The filesystem of `--snapshot`. The mount caches it in memory, and the kernel without expiry.

The kernel checks all permissions, and may skip OPEN and OPENDIR. So a handle is the id of a node.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Iterable, Iterator
from typing import NoReturn

from msgspec.structs import replace

from nokv.client import AsyncClient
from nokv.client.inner import EAGER_CHUNKS, decode_name, join, st_ino
from nokv.errors import NotFound, ReadOnly
from nokv.objects.interface import Data
from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import UNCOUNTED, DirEntry
from nokv.types.values import Attr, FileType, StoredChunk
from nokv_fuse.files.holes import seek
from nokv_fuse.files.memory import Memory
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.context import WAIT_S
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import Top
from nokv_fuse.live.readdir import ATTRIBUTES_MAX, dots
from nokv_fuse.metadata.directory_cache import DirectoryCache
from nokv_fuse.metadata.listing import DOTS, PAGE
from nokv_fuse.metadata.nodes import UNRECORDED, Node, Touch
from nokv_fuse.snapshot.files import SnapshotFiles
from nokv_fuse.snapshot.metadata import SnapshotMetadata
from nokv_fuse.values import (
    ACL_BITS,
    FAILURES,
    FOPEN_CACHE_DIR,
    FOPEN_KEEP_CACHE,
    FOREVER_S,
    SERVICE,
    Entry,
    Listed,
    Lock,
    Opened,
    Who,
    os_error,
)


class SnapshotFilesystem(LiveFilesystem):
    """Answers reads from memory. The inherited operations refuse all changes of a snapshot.

    `Context` describes the arguments.
    """

    def __init__(
        self,
        fs: AsyncClient,
        top: Top,
        *,
        memory: Memory,
        kernel: Notifications,
        wait_s: float = WAIT_S,
        touch: Touch = UNRECORDED,
    ) -> None:
        assert top.snapshot is not None
        super().__init__(fs, top, memory=memory, wait_s=wait_s, kernel=kernel, touch=touch)
        self.entries.snapshot = 0  # st_ino is that of the live tree, so git trusts its index
        memory.metadata = DirectoryCache(memory.limit_bytes // 2)
        self._metadata = SnapshotMetadata(
            self.requests, self.nodes, self.lookups, memory.metadata, self._ended
        )
        self._files = SnapshotFiles(self.requests, self._metadata, memory)
        self._is_guarded = False

    def guard(self, *, is_guarded: bool) -> None:
        """Let the cluster check each path component, if the snapshot is restricted or has expired.

        The kernel cannot return to OPEN. But before it searches a directory without valid
        attributes, it asks for them in the name of the program.
        """
        self._is_guarded = is_guarded
        if is_guarded:
            for node in self.nodes:
                if node.is_directory:
                    self.kernel.forget_attributes(node.id)

    def _ended(self) -> None:
        if not self._is_guarded:
            self.guard(is_guarded=True)

    async def close(self) -> None:
        """End all reads."""
        self._metadata.close()
        self._files.close()

    # ------------------------------------------------------------ names and attributes

    def lookup_at_once(self, who: Who, parent: int, name: bytes) -> Entry | None:
        """Return what `lookup` would. Raises NotFound."""
        del who
        directory = self.nodes.get(parent)
        directory.is_searched = True
        if (found := self._metadata.named(directory, name)) is not None:
            return self._named(parent, found)
        if self._metadata.is_absent(directory, name):
            raise NotFound
        return None

    async def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return the inode of a name."""
        return self.lookup_at_once(who, parent, name) or self._named(
            parent, await self._metadata.look_up(who, self.nodes.get(parent), name)
        )

    def _named(self, parent: int, found: DirEntry) -> Entry:
        return self._guarded(self.entries.named(_attr(found), parent, found.name, found.hole_bytes))

    def _guarded(self, entry: Entry) -> Entry:
        if self._is_guarded and entry.attr.mode >> 12 == FileType.DIRECTORY:
            return replace(entry, valid_s=0.0, name_s=FOREVER_S)
        return entry

    def getattr_at_once(self, node: int) -> Entry | None:
        """Return what `getattr` would."""
        inode = self.nodes.get(node)
        found = None if self._is_guarded and inode.is_directory else self._metadata.inode(inode)
        return self.entries.received(inode, _attr(found), found.hole_bytes) if found else None

    async def getattr(self, who: Who, node: int, handle: int | None) -> Entry:
        """Return the attributes of an inode."""
        del handle
        inode = self.nodes.get(node)
        if self._is_guarded and inode.is_directory:
            await self.requests.attributes(inode.at, self.permissions.caller(who, inode))
        found = await self._metadata.read_inode(who, inode)
        return self._guarded(self.entries.received(inode, _attr(found), found.hole_bytes))

    def last_attributes(self, who: Who, node: int) -> Entry | None:
        """Return what a directory last had, unless `getattr` has to check the caller."""
        return None if self._is_guarded and who.uid else super().last_attributes(who, node)

    def readlink_at_once(self, node: int) -> bytes | None:
        """Return what `readlink` would."""
        return self._metadata.value(self.nodes.get(node))

    async def readlink(self, who: Who, node: int) -> bytes:
        """Return the target of a symbolic link."""
        del who
        return await self._metadata.read_value(self.nodes.get(node))

    async def getxattr(self, who: Who, node: int, name: bytes) -> bytes:
        """Return the value of an extended attribute. Only ACLs are kept."""
        if name not in ACL_BITS:
            return await super().getxattr(who, node, name)
        self.check_xattr(node, name)
        return await self._metadata.read_value(self.nodes.get(node), name)

    # ------------------------------------------------------------ directories

    async def opendir(self, who: Who, node: int) -> Opened:
        """Open a directory, for a kernel that cannot skip it."""
        del who
        return Opened(node, FOPEN_CACHE_DIR | FOPEN_KEEP_CACHE)

    def readdir_at_once(self, handle: int, cookie: int, *, plus: bool) -> Iterator[Listed] | None:
        """Return what `readdir` would."""
        directory = self.nodes.get(handle)
        found = self._metadata.listed(directory, max(0, cookie - DOTS))
        return None if found is None else self._list(directory, cookie, found, plus=plus)

    async def readdir(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        """Return the next names after `cookie`, as `Directories.readdir` does."""
        del limit
        directory = self.nodes.get(handle)
        found = await self._metadata.read_listed(directory, max(0, cookie - DOTS))
        return self._list(directory, cookie, found, plus=plus)

    def _list(
        self, directory: Node, cookie: int, found: Iterable[DirEntry], *, plus: bool
    ) -> Iterator[Listed]:
        entries, now_ns = self.entries, time.monotonic_ns()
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

    def open_at_once(self, who: Who, node: int, flags: int) -> None:
        """Leave each file to `open`."""

    async def open(self, who: Who, node: int, flags: int) -> Opened:
        """Open a file, for a kernel that cannot skip it."""
        del who
        if flags & (os.O_ACCMODE | os.O_TRUNC):
            raise ReadOnly
        return Opened(node, FOPEN_KEEP_CACHE)

    def read_at_once(self, handle: int, offset: int, size: int) -> Data | None:
        """Return what `read` would."""
        node = self.nodes.get(handle)
        found = self._metadata.inode(node)
        return self._files.read_at_once(node, _attr(found), offset, size) if found else None

    async def read(self, handle: int, offset: int, size: int, *, direct: bool = False) -> Data:
        """Return a range of bytes, shorter only at the end of the file."""
        del direct
        node = self.nodes.get(handle)
        attr = _attr(await self._metadata.read_inode(SERVICE, node))
        try:
            return await self._files.read(node, attr, offset, size)
        except FAILURES as error:
            place = self.nodes.place(node.name)
            path = decode_name(join(place[1])) if place else "a file"
            raise self.requests.read_error(error, path) from error

    def chunk_at_once(self, handle: int, offset: int) -> tuple[Attr, StoredChunk] | None:
        """Return the published attributes and the map at an offset, if they are in memory."""
        node = self.nodes.get(handle)
        if (found := self._metadata.inode(node)) is None:
            return None
        chunk = self._metadata.chunk(node, attr := _attr(found), offset // CHUNK_BYTES)
        return None if chunk is None else (attr, chunk)

    def lseek_at_once(self, handle: int, offset: int, whence: int) -> int | None:
        """Return what `lseek` would."""
        found = self._metadata.inode(self.nodes.get(handle))
        return _seek_without_map(found, offset, whence) if found else None

    async def lseek(self, handle: int, offset: int, whence: int) -> int:
        """Return where the next data (SEEK_DATA) or hole (SEEK_HOLE) of a file begins."""
        node = self.nodes.get(handle)
        found = await self._metadata.read_inode(SERVICE, node)
        if (position := _seek_without_map(found, offset, whence)) is not None:
            return position
        attr = _attr(found)
        indices = range(offset // CHUNK_BYTES, -(-attr.size // CHUNK_BYTES))
        chunks = {index: await self._metadata.read_chunk(node, attr, index) for index in indices}
        return seek(chunks, attr.size, offset, whence)

    # ------------------------------------------------------------ handles have no state

    async def write(self, *_: object, **__: object) -> NoReturn:
        """Raise ReadOnly. The kernel sends a change only if root has remounted with `rw`."""
        raise ReadOnly

    async def fallocate(self, *_: object, **__: object) -> NoReturn:
        """Raise ReadOnly."""
        raise ReadOnly

    def write_at_once(self, *_: object, **__: object) -> NoReturn:
        """Raise ReadOnly."""
        raise ReadOnly

    async def fsync(self, handle: int) -> None:
        """Do nothing."""

    async def flush(self, handle: int, lock_owner: int) -> None:
        """Do nothing."""

    async def release(self, handle: int, lock_owner: int) -> None:
        """Do nothing."""

    async def unlock(self, handle: int, lock: Lock) -> None:
        """Do nothing."""

    def flush_at_once(self, handle: int) -> bool:
        """Succeed."""
        del handle
        return True

    def release_at_once(self, handle: int) -> bool:
        """Succeed."""
        del handle
        return True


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
