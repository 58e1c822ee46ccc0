"""The values and errors that a `Filesystem` exchanges with a binding."""

from __future__ import annotations

import errno
import os
from contextvars import ContextVar
from typing import Final, NamedTuple

from msgspec import Struct

from nokv.errors import (
    DeadlineExceeded,
    NotReady,
    ObjectStoreError,
    ObjectStoreFull,
    Overloaded,
    SessionExpired,
    Unavailable,
    UploadFailed,
    WindowFull,
)
from nokv.types.limits import LOCK_OFFSET_END
from nokv.types.locks import TO_THE_END, LockKind
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, Attr, Caller

ROOT_NODE: Final = 1
"""The kernel's id of the mount's root."""

TREE_BITS: Final = 40
"""The bits of a node id above these select its tree: 0 for the mounted directory, and a number for
each snapshot below `.nokv`."""

HIDDEN: Final = b".nokv"
"""The directory at the root of a mount that shows snapshots."""

READ_AHEAD_BYTES: Final = 2 << 20
"""How far the kernel reads ahead. It also reads so much around each page fault of a mapped file."""

PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")

FOREVER_S: Final = 1e8
"""How long the kernel may cache what never changes."""

SENT_NS: Final = ContextVar[int]("SENT_NS")
"""A monotonic time before the kernel sent the current request; default: now. After the mount was
suspended, the names in a queued request may have expired."""

CAPABILITY: Final = b"security.capability"
"""The extended attribute with a program's capabilities(7). A write to the file removes it."""

ACL_BITS: Final = {ACCESS_LIST: 1, DEFAULT_LIST: 2}
"""The bits of `Attr.acls`."""

FOPEN_DIRECT_IO: Final = 1
"""In `Opened.flags`: the kernel keeps no pages of the file for this handle."""

FOPEN_KEEP_CACHE: Final = 2
"""The pages that the kernel has of the file are still right."""

FOPEN_CACHE_DIR: Final = 8
"""The kernel may keep the names of an opened directory."""


class Who(Struct, frozen=True, gc=False):
    """The process that made a request."""

    uid: int
    gid: int
    pid: int
    """Its thread, as the mount's process sees it; 0: it runs outside the mount's PID namespace."""
    is_squashed: bool = False
    """Whether it counts as nobody or as a token's user, without the groups of the process."""


SERVICE: Final = Who(0, 0, 0)
"""The caller of a request that this process makes for itself."""


class Entry(Struct, frozen=True, gc=False):
    """An inode as the kernel gets it."""

    node: int
    """The kernel's id of the inode. Each `Entry` of a name counts as one lookup (`forget`)."""
    ino: int
    """st_ino: different for every file of the volume. See `nodes.st_ino` and `Node.ino`."""
    attr: Attr
    """The attributes, with the unpublished changes of this mount."""
    valid_s: float
    """How long the kernel may cache the attributes."""
    name_s: float | None = None
    """How long it may use the name without asking again; None: as long as the attributes."""
    stored_bytes: int | None = None
    """The size without holes; None: not known."""


class Opened(Struct, frozen=True, gc=False):
    """An open file or directory."""

    handle: int
    flags: int = 0
    """FOPEN_* flags of the kernel."""


class Listed(Struct, frozen=True, gc=False):
    """One name of a directory."""

    name: bytes
    cookie: int
    """Where a listing continues after this name."""
    ino: int
    file_type: int
    """nokv.types.values.FileType."""
    entry: Entry | None
    """With `plus`: the inode, which counts as a lookup. None for `.` and `..`."""


class Changes(NamedTuple):
    """The attributes to set. None leaves one as it is."""

    mode: int | None = None
    """Permission bits."""
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime_ns: int | None = None
    """nokv.types.commands.TIME_NOW: the current time."""
    mtime_ns: int | None = None


UNCHANGED: Final = Changes()


class Space(NamedTuple):
    """The total and the free space for a directory, as statfs(2) reports it."""

    blocks: int
    free: int
    """Free blocks."""
    available: int
    """The free blocks that also fit the disk of a local store."""
    files: int
    """Inodes in use and free."""
    files_free: int
    block_bytes: int


class Lock(NamedTuple):
    """A lock, or a range to unlock."""

    kind: LockKind
    owner: int
    """The kernel's number of the process; of a flock: of the open file."""
    start: int = 0
    end: int = LOCK_OFFSET_END
    """The first byte after the range."""
    write: bool = True
    """Whether it is exclusive."""
    pid: int = 0

    @property
    def length(self) -> int:
        """Number of bytes, as `nokv.types.locks` has it."""
        return TO_THE_END if self.end == LOCK_OFFSET_END else self.end - self.start

    def overlaps(self, other: Lock) -> bool:
        """Return whether both are of one kind and have a byte in common."""
        return self.kind == other.kind and self.start < other.end and other.start < self.end


FAILURES: Final = (
    DeadlineExceeded,
    NotReady,
    ObjectStoreError,
    Overloaded,
    SessionExpired,
    Unavailable,
    WindowFull,
)
"""Errors of the cluster and the object store. Programs get EIO, or ENOSPC if the store is full,
because they would misunderstand EAGAIN, ESTALE or ETIMEDOUT."""


class Reported(OSError):
    """An error whose cause was logged already."""


def os_error(code: int) -> OSError:
    """Return the error of an errno."""
    return OSError(code, os.strerror(code))


def lost_in_crash() -> OSError:
    """Return the error for a handle or file that did not survive a crash of the mount."""
    return Reported(errno.EIO, "the process of the mount has crashed: open the file again")


def io_error(error: OSError) -> OSError:
    """Convert a failure of the cluster or the store to EIO or ENOSPC. Return others unchanged."""
    if not isinstance(error, FAILURES):
        return error
    reason = error.__cause__ if isinstance(error, UploadFailed) else error
    return OSError(errno.ENOSPC if isinstance(reason, ObjectStoreFull) else errno.EIO, str(error))


def access_of(attr: Attr, caller: Caller) -> int | None:
    """Return which of R_OK, W_OK and X_OK a caller has; None if an ACL decides."""
    if not caller.uid:
        return 7
    if caller.uid == attr.uid:
        return attr.mode >> 6 & 7
    if attr.acls & ACL_BITS[ACCESS_LIST]:
        return None
    return attr.mode >> 3 & 7 if attr.gid in (caller.gid, *caller.groups) else attr.mode & 7


Ctimes = tuple[int, int] | None
"""The ctime of a file's last publish by this mount, and the earlier one that programs get instead.

They may have seen that before close(2). If it moved, git would take the file for changed.
From CTIME_FORMAT on, the cluster stores the earlier one.
"""

Holes = tuple[int, int]
"""A generation of a file, and the bytes in its holes."""


def stored_bytes(attr: Attr, holes: Holes) -> int:
    """Return the size of a published file without its holes, as far as they are known."""
    return attr.size - holes[1] if attr.generation == holes[0] else attr.size
