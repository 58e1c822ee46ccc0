"""The interface between the bindings and the filesystems that they serve.

| implementation | in | serves |
|---|---|---|
| `LiveFilesystem` | `live/filesystem.py` | a plain mount |
| `WriteBackFilesystem` | `writeback/filesystem.py` | `--write-back` |
| `SnapshotFilesystem` | `snapshot/filesystem.py` | `--snapshot` |
| `SnapshotDirectory` | `snapshot/dot_nokv.py` | `.nokv`, and its lists of snapshots and times |
| `HistoryFilesystem` | `snapshot/history.py` | one time in `.nokv/history` |
"""

# ruff: noqa: ARG002 - the defaults ignore their arguments
from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Protocol

from nokv.errors import ReadOnly
from nokv.objects.interface import Data
from nokv_fuse.metadata.listing import PAGE
from nokv_fuse.stats import Stats
from nokv_fuse.values import Changes, Entry, Listed, Lock, Opened, Space, Who


class Filesystem(Protocol):
    """The operations of a mount. Use them from one event loop.

    They raise OSErrors whose errno is the answer for the kernel. The defaults refuse with EROFS,
    or do nothing.

    A fast path, named `..._at_once`, never waits, so a binding needs no task for it. It returns
    None or False, and changes nothing, if the request needs the full operation.
    """

    absent_s: float = 0.0
    """How long the kernel may remember that a name is absent."""
    writes_back: bool = False
    """Whether changes return before their commit. See `bindings.calls.EAGER` for a further duty."""

    # ------------------------------------------------------------ names

    async def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return the inode of a name."""
        raise ReadOnly

    async def readlink(self, who: Who, node: int) -> bytes:
        """Return the target of a symbolic link."""
        raise ReadOnly

    async def mknod(
        self, who: Who, parent: int, name: bytes, mode: int, rdev: int, umask: int
    ) -> Entry:
        """Create a file, FIFO, socket or device."""
        raise ReadOnly

    async def mkdir(self, who: Who, parent: int, name: bytes, mode: int, umask: int) -> Entry:
        """Create a directory."""
        raise ReadOnly

    async def symlink(self, who: Who, parent: int, name: bytes, target: bytes) -> Entry:
        """Create a symbolic link."""
        raise ReadOnly

    async def link(self, who: Who, node: int, parent: int, name: bytes) -> Entry:
        """Give a file another name."""
        raise ReadOnly

    async def unlink(self, who: Who, parent: int, name: bytes) -> None:
        """Remove a name of a file."""
        raise ReadOnly

    async def rmdir(self, who: Who, parent: int, name: bytes) -> None:
        """Remove an empty directory."""
        raise ReadOnly

    async def rename(
        self, who: Who, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int
    ) -> None:
        """Move or exchange names, as renameat2(2) does."""
        raise ReadOnly

    # ------------------------------------------------------------ attributes

    async def getattr(self, who: Who, node: int, handle: int | None) -> Entry:
        """Return the attributes of an inode."""
        raise ReadOnly

    async def setattr(self, who: Who, node: int, changes: Changes, handle: int | None) -> Entry:
        """Set mode, owner, size or times, and return the new attributes."""
        raise ReadOnly

    async def set_flags(self, who: Who, node: int, flags: int) -> None:
        """Set the inode flags, as chattr(1) does."""
        raise ReadOnly

    async def access(self, who: Who, node: int, mask: int) -> None:
        """Raise unless the caller has these permissions."""
        raise ReadOnly

    async def statfs(self, who: Who, node: int) -> Space:
        """Return the total and the free space for a directory."""
        raise ReadOnly

    async def getxattr(self, who: Who, node: int, name: bytes) -> bytes:
        """Return the value of an extended attribute."""
        raise ReadOnly

    async def listxattr(self, who: Who, node: int) -> tuple[bytes, ...]:
        """Return the names of the extended attributes."""
        raise ReadOnly

    async def setxattr(self, who: Who, node: int, name: bytes, value: bytes, flags: int) -> None:
        """Set an extended attribute or an ACL."""
        raise ReadOnly

    async def removexattr(self, who: Who, node: int, name: bytes) -> None:
        """Remove an extended attribute or an ACL."""
        raise ReadOnly

    # ------------------------------------------------------------ directories

    async def opendir(self, who: Who, node: int) -> Opened:
        """Open a directory."""
        raise ReadOnly

    async def readdir(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        """Return up to `limit` names after `cookie`; with `plus`, also their attributes."""
        raise ReadOnly

    async def fsyncdir(self, handle: int) -> None:
        """Wait until all changes of names are committed."""
        return

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        return

    # ------------------------------------------------------------ files

    async def open(self, who: Who, node: int, flags: int) -> Opened:
        """Open a file."""
        raise ReadOnly

    async def create(
        self, who: Who, parent: int, name: bytes, mode: int, umask: int, flags: int
    ) -> tuple[Entry, Opened]:
        """Create a file and open it."""
        raise ReadOnly

    async def create_unnamed(
        self, who: Who, parent: int, mode: int, umask: int, flags: int
    ) -> tuple[Entry, Opened]:
        """Create and open a file without a name (O_TMPFILE)."""
        raise ReadOnly

    async def read(self, handle: int, offset: int, size: int, *, direct: bool = False) -> Data:
        """Return a range of bytes, shorter only at the end of the file.

        `direct`: they bypass the kernel's pages.
        """
        raise ReadOnly

    async def write(
        self,
        handle: int,
        offset: int,
        data: bytes,
        *,
        append: bool,
        clear_set_id: bool,
        mapped: bool = False,
    ) -> int:
        """Write bytes and return their number. `mapped`: they are pages of a mapping."""
        raise ReadOnly

    async def fallocate(self, handle: int, mode: int, offset: int, length: int) -> None:
        """Punch a hole, or check that there is space for a range."""
        raise ReadOnly

    async def lseek(self, handle: int, offset: int, whence: int) -> int:
        """Return where the next data (SEEK_DATA) or hole (SEEK_HOLE) begins."""
        raise ReadOnly

    async def copy_file_range(
        self, source: int, offset: int, target: int, target_offset: int, length: int
    ) -> int:
        """Copy a range from one handle to another, and return the number of copied bytes."""
        raise ReadOnly

    async def fsync(self, handle: int) -> None:
        """Wait until all changes of a file are stored."""
        return

    async def flush(self, handle: int, lock_owner: int) -> None:
        """Handle the close(2) of one descriptor."""
        return

    async def release(self, handle: int, lock_owner: int) -> None:
        """Close a handle after its last descriptor."""
        return

    # ------------------------------------------------------------ locks

    async def lock(self, handle: int, lock: Lock, *, wait: bool, uid: int = 0) -> None:
        """Lock a range of a file."""
        raise ReadOnly

    async def unlock(self, handle: int, lock: Lock) -> None:
        """Release the owner's locks in a range."""
        return

    async def test_lock(self, handle: int, lock: Lock) -> Lock | None:
        """Return a lock that conflicts with this one, or None."""
        raise ReadOnly

    def interrupt(self, request: asyncio.Task[None]) -> None:
        """Fail a request with EINTR if it waits for a lock."""
        return

    def abandon(self, request: asyncio.Task[None]) -> bool:
        """Let a request release the lock that it gets. Return False if that is not safe."""
        return False

    # ------------------------------------------------------------ fast paths

    def lookup_at_once(self, who: Who, parent: int, name: bytes) -> Entry | None:
        """Try `lookup`."""
        return None

    def known_absent_s(self, parent: int, name: bytes) -> float:
        """Return how long a name counts as absent without `lookup`; 0 if it may exist."""
        return 0.0

    def readlink_at_once(self, node: int) -> bytes | None:
        """Try `readlink`."""
        return None

    def getattr_at_once(self, node: int) -> Entry | None:
        """Try `getattr`."""
        return None

    def setattr_at_once(
        self, who: Who, node: int, changes: Changes, handle: int | None
    ) -> Entry | None:
        """Try `setattr`."""
        return None

    def check_xattr(self, node: int, name: bytes) -> None:
        """Raise the error of `getxattr` if it is known without waiting."""
        return

    def opendir_at_once(self, who: Who, node: int) -> Opened | None:
        """Try `opendir`. `releasedir_at_once` must be able to undo it."""
        return None

    def releasedir_at_once(self, handle: int) -> bool:
        """Try `releasedir`."""
        return False

    def open_at_once(self, who: Who, node: int, flags: int) -> Opened | None:
        """Try `open`. `release_at_once` must be able to undo it."""
        return None

    def readdir_at_once(self, handle: int, cookie: int, *, plus: bool) -> Iterator[Listed] | None:
        """Try `readdir`."""
        return None

    def read_at_once(self, handle: int, offset: int, size: int) -> Data | None:
        """Try `read`."""
        return None

    def write_at_once(
        self, handle: int, offset: int, data: Data, *, clear_set_id: bool, mapped: bool = False
    ) -> bool:
        """Try `write` at a position. The bytes are valid only during the call."""
        return False

    def lseek_at_once(self, handle: int, offset: int, whence: int) -> int | None:
        """Try `lseek`."""
        return None

    def flush_at_once(self, handle: int) -> bool:
        """Try `flush`."""
        return False

    def release_at_once(self, handle: int) -> bool:
        """Try `release`."""
        return False

    # ------------------------------------------------------------ the mount

    def forget(self, node: int, count: int) -> None:
        """Subtract from the lookup count of a node. The kernel never uses it again after 0."""
        return

    async def follow_top(self) -> None:
        """Switch to the directory that has replaced the root, after a request raised Stale."""
        return

    def last_attributes(self, who: Who, node: int) -> Entry | None:
        """Return what a directory last had, without a lifetime; None if that is not known."""
        return None

    async def removed_directory(self, node: int) -> Entry | None:
        """After a request raised Stale, return a directory that was removed, and not replaced."""
        return None

    def directory_of(self, node: int) -> int:
        """Return the directory of a file, or else the node itself."""
        return node

    def path_of(self, node: int) -> str | None:
        """Return the path of a node in the mount, if it is known."""
        return None

    def stats(self) -> Stats:
        """Return the state of caches and connections, without asking the cluster."""
        ...

    async def close(self) -> None:
        """Store what programs have written, and stop all background work."""
        return


class SnapshotTrees(Filesystem, Protocol):
    """The directory `.nokv`. Its `forget` accepts all nodes of the mount."""

    def route(self, node: int, *names: tuple[int, bytes]) -> Filesystem | None:
        """Return the filesystem of a node; None if the kernel has forgotten its snapshot.

        `names` has the parent and the name of each entry that the request is about.
        """
        ...
