"""The kernel's FUSE protocol as plain data: decode its requests, encode the replies.

The names follow linux/fuse.h. Every number is little-endian, because Linux runs FUSE in the byte
order of the machine and NoKV supports x86-64 and arm64.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum, IntFlag
from functools import lru_cache
from struct import Struct
from typing import Any, Final

import msgspec

from nokv.types.values import Attr
from nokv_fuse.values import PAGE_BYTES, Entry, Listed

MAJOR: Final = 7
MINOR: Final = 45
"""The newest version of the protocol that this module knows."""
MINOR_MIN: Final = 34
"""Linux 5.15."""


class Malformed(ValueError):
    """A message of the kernel is shorter than its kind requires, or has another length."""


class Opcode(IntEnum):
    """The kinds of requests."""

    LOOKUP = 1
    FORGET = 2
    GETATTR = 3
    SETATTR = 4
    READLINK = 5
    SYMLINK = 6
    MKNOD = 8
    MKDIR = 9
    UNLINK = 10
    RMDIR = 11
    RENAME = 12
    LINK = 13
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    SETXATTR = 21
    GETXATTR = 22
    LISTXATTR = 23
    REMOVEXATTR = 24
    FLUSH = 25
    INIT = 26
    OPENDIR = 27
    READDIR = 28
    RELEASEDIR = 29
    FSYNCDIR = 30
    GETLK = 31
    SETLK = 32
    SETLKW = 33
    ACCESS = 34
    CREATE = 35
    INTERRUPT = 36
    DESTROY = 38
    IOCTL = 39
    BATCH_FORGET = 42
    FALLOCATE = 43
    READDIRPLUS = 44
    RENAME2 = 45
    LSEEK = 46
    COPY_FILE_RANGE = 47
    TMPFILE = 51
    COPY_FILE_RANGE_64 = 53


class InitFlag(IntFlag):
    """The features that INIT negotiates, as far as NoKV uses them."""

    ASYNC_READ = 1 << 0
    POSIX_LOCKS = 1 << 1
    ATOMIC_O_TRUNC = 1 << 3
    BIG_WRITES = 1 << 5
    DONT_MASK = 1 << 6
    FLOCK_LOCKS = 1 << 10
    DO_READDIRPLUS = 1 << 13
    ASYNC_DIO = 1 << 15
    NO_OPEN_SUPPORT = 1 << 17
    PARALLEL_DIROPS = 1 << 18
    POSIX_ACL = 1 << 20
    MAX_PAGES = 1 << 22
    CACHE_SYMLINKS = 1 << 23
    NO_OPENDIR_SUPPORT = 1 << 24
    HANDLE_KILLPRIV_V2 = 1 << 28
    INIT_EXT = 1 << 30
    DIRECT_IO_ALLOW_MMAP = 1 << 36
    HAS_RESEND = 1 << 39


RESENT: Final = 1 << 63
"""Set in the number of a request that was read once, and that the kernel has queued again."""


# The fields that a SETATTR changes. They are plain numbers, because an IntFlag is slow.
FATTR_MODE: Final = 1 << 0
FATTR_UID: Final = 1 << 1
FATTR_GID: Final = 1 << 2
FATTR_SIZE: Final = 1 << 3
FATTR_ATIME: Final = 1 << 4
FATTR_MTIME: Final = 1 << 5
FATTR_FH: Final = 1 << 6
FATTR_ATIME_NOW: Final = 1 << 7
FATTR_MTIME_NOW: Final = 1 << 8

GETATTR_HANDLE: Final = 1
READ_LOCKOWNER: Final = 2
"""Only a READ that bypasses the kernel's pages has it."""
WRITE_CACHE: Final = 1
WRITE_KILL_SUIDGID: Final = 4
LOCK_FLOCK: Final = 1
FS_IOC_GETFLAGS: Final = 0x80086601
FS_IOC_SETFLAGS: Final = 0x40086602
FS_IOC_FSGETXATTR: Final = 0x801C581F
FS_IMMUTABLE_FL: Final = 0x10
FS_APPEND_FL: Final = 0x20
FS_XFLAG_IMMUTABLE: Final = 0x08
FS_XFLAG_APPEND: Final = 0x10


# ---------------------------------------------------------------- requests


class _Message(msgspec.Struct, gc=False):
    """A part of a request. A named tuple would take longer to create."""


class Nothing(_Message):
    """Arguments of READLINK, STATFS and DESTROY."""


class Name(_Message):
    """Arguments of LOOKUP, UNLINK, RMDIR and REMOVEXATTR."""

    name: bytes


class Forget(_Message):
    """Arguments of FORGET."""

    lookups: int


class BatchForget(_Message):
    """Arguments of BATCH_FORGET: pairs of a node and its number of lookups."""

    nodes: int
    pairs: bytes


class GetAttr(_Message):
    """Arguments of GETATTR."""

    flags: int
    handle: int


class SetAttr(_Message):
    """Arguments of SETATTR."""

    fields: int
    handle: int
    size: int
    lock_owner: int
    atime_s: int
    mtime_s: int
    atime_ns: int
    mtime_ns: int
    mode: int
    uid: int
    gid: int


class SymLink(_Message):
    """Arguments of SYMLINK."""

    name: bytes
    target: bytes


class MakeNode(_Message):
    """Arguments of MKNOD."""

    mode: int
    rdev: int
    umask: int
    name: bytes


class MakeDirectory(_Message):
    """Arguments of MKDIR."""

    mode: int
    umask: int
    name: bytes


class Rename(_Message):
    """Arguments of RENAME."""

    new_parent: int
    name: bytes
    new_name: bytes


class Rename2(_Message):
    """Arguments of RENAME2."""

    new_parent: int
    flags: int
    name: bytes
    new_name: bytes


class Link(_Message):
    """Arguments of LINK."""

    node: int
    name: bytes


class Open(_Message):
    """Arguments of OPEN and OPENDIR."""

    flags: int
    open_flags: int


class Create(_Message):
    """Arguments of CREATE and TMPFILE."""

    flags: int
    mode: int
    umask: int
    open_flags: int
    name: bytes


class Read(_Message):
    """Arguments of READ, READDIR and READDIRPLUS."""

    handle: int
    offset: int
    size: int
    read_flags: int
    lock_owner: int
    flags: int

    @property
    def is_direct(self) -> bool:
        """Whether the bytes bypass the kernel's pages."""
        return bool(self.read_flags & READ_LOCKOWNER)


class Write(_Message):
    """Arguments of WRITE."""

    handle: int
    offset: int
    size: int
    write_flags: int
    lock_owner: int
    flags: int
    data: bytes | memoryview
    """After `decode`, a view of the message."""

    @property
    def is_mapped(self) -> bool:
        """Whether the kernel writes back pages of a mapping."""
        return bool(self.write_flags & WRITE_CACHE)


class Release(_Message):
    """Arguments of RELEASE and RELEASEDIR."""

    handle: int
    flags: int
    release_flags: int
    lock_owner: int


class Flush(_Message):
    """Arguments of FLUSH."""

    handle: int
    lock_owner: int


class Fsync(_Message):
    """Arguments of FSYNC and FSYNCDIR."""

    handle: int
    flags: int


class SetXattr(_Message):
    """Arguments of SETXATTR."""

    size: int
    flags: int
    name: bytes
    value: bytes


class GetXattr(_Message):
    """Arguments of GETXATTR."""

    size: int
    name: bytes


class ListXattr(_Message):
    """Arguments of LISTXATTR."""

    size: int


class Lock(_Message):
    """Arguments of GETLK, SETLK and SETLKW."""

    handle: int
    owner: int
    start: int
    end: int
    type: int
    pid: int
    flags: int


class Access(_Message):
    """Arguments of ACCESS."""

    mask: int


class Interrupt(_Message):
    """Arguments of INTERRUPT: the number of another request."""

    unique: int


class Init(_Message):
    """Arguments of INIT. Linux 5.17 and later send `more`, which begins with the upper flags."""

    major: int
    minor: int
    read_ahead: int
    flags: int
    more: bytes


class Ioctl(_Message):
    """Arguments of IOCTL."""

    handle: int
    flags: int
    command: int
    argument: int
    in_bytes: int
    out_bytes: int
    data: bytes


class Allocate(_Message):
    """Arguments of FALLOCATE."""

    handle: int
    offset: int
    length: int
    mode: int


class Seek(_Message):
    """Arguments of LSEEK."""

    handle: int
    offset: int
    whence: int


class CopyRange(_Message):
    """Arguments of COPY_FILE_RANGE."""

    handle: int
    offset: int
    target_node: int
    target_handle: int
    target_offset: int
    length: int
    flags: int


class Layout(msgspec.Struct, frozen=True):
    """The form of a request's arguments: numbers, then names ended by NUL, then other bytes."""

    kind: Callable[..., Any]
    numbers: Struct
    names: int = 0
    data: bool = False


_NAME: Final = Layout(Name, Struct("<"), 1)
_NOTHING: Final = Layout(Nothing, Struct("<"))
_OPEN: Final = Layout(Open, Struct("<II"))
_CREATE: Final = Layout(Create, Struct("<IIII"), 1)
_READ: Final = Layout(Read, Struct("<QQIIQI4x"))
_RELEASE: Final = Layout(Release, Struct("<QIIQ"))
_FSYNC: Final = Layout(Fsync, Struct("<QI4x"))
_LOCK: Final = Layout(Lock, Struct("<QQQQIII4x"))
_COPY: Final = Layout(CopyRange, Struct("<QQQQQQQ"))

LAYOUTS: Final[dict[int, Layout]] = {
    Opcode.LOOKUP: _NAME,
    Opcode.FORGET: Layout(Forget, Struct("<Q")),
    Opcode.GETATTR: Layout(GetAttr, Struct("<I4xQ")),
    Opcode.SETATTR: Layout(SetAttr, Struct("<I4xQQQqq8xII4xI4xII4x")),
    Opcode.READLINK: _NOTHING,
    Opcode.SYMLINK: Layout(SymLink, Struct("<"), 2),
    Opcode.MKNOD: Layout(MakeNode, Struct("<III4x"), 1),
    Opcode.MKDIR: Layout(MakeDirectory, Struct("<II"), 1),
    Opcode.UNLINK: _NAME,
    Opcode.RMDIR: _NAME,
    Opcode.RENAME: Layout(Rename, Struct("<Q"), 2),
    Opcode.LINK: Layout(Link, Struct("<Q"), 1),
    Opcode.OPEN: _OPEN,
    Opcode.READ: _READ,
    Opcode.WRITE: Layout(Write, _READ.numbers, data=True),
    Opcode.STATFS: _NOTHING,
    Opcode.RELEASE: _RELEASE,
    Opcode.FSYNC: _FSYNC,
    Opcode.SETXATTR: Layout(SetXattr, Struct("<II"), 1, data=True),
    Opcode.GETXATTR: Layout(GetXattr, Struct("<I4x"), 1),
    Opcode.LISTXATTR: Layout(ListXattr, Struct("<I4x")),
    Opcode.REMOVEXATTR: _NAME,
    Opcode.FLUSH: Layout(Flush, Struct("<Q8xQ")),
    Opcode.INIT: Layout(Init, Struct("<IIII"), data=True),
    Opcode.OPENDIR: _OPEN,
    Opcode.READDIR: _READ,
    Opcode.RELEASEDIR: _RELEASE,
    Opcode.FSYNCDIR: _FSYNC,
    Opcode.GETLK: _LOCK,
    Opcode.SETLK: _LOCK,
    Opcode.SETLKW: _LOCK,
    Opcode.ACCESS: Layout(Access, Struct("<I4x")),
    Opcode.CREATE: _CREATE,
    Opcode.INTERRUPT: Layout(Interrupt, Struct("<Q")),
    Opcode.DESTROY: _NOTHING,
    Opcode.IOCTL: Layout(Ioctl, Struct("<QIIQII"), data=True),
    Opcode.BATCH_FORGET: Layout(BatchForget, Struct("<I4x"), data=True),
    Opcode.FALLOCATE: Layout(Allocate, Struct("<QQQI4x")),
    Opcode.READDIRPLUS: _READ,
    Opcode.RENAME2: Layout(Rename2, Struct("<QI4x"), 2),
    Opcode.LSEEK: Layout(Seek, Struct("<QQI4x")),
    Opcode.COPY_FILE_RANGE: _COPY,
    Opcode.TMPFILE: _CREATE,
    Opcode.COPY_FILE_RANGE_64: _COPY,
}

HEADER: Final = Struct("<IIQQIIIHH")


class Header(_Message):
    """The header of every request."""

    length: int
    opcode: int
    unique: int
    node: int
    uid: int
    gid: int
    pid: int
    """The thread that waits for the reply; 0 if it is not visible from here."""
    extension: int
    """Bytes after the arguments, in units of 8. Always 0 without the flags that ask for them."""
    padding: int


def decode_header(message: memoryview) -> Header:
    """Return the header of a request.

    Raises:
        Malformed: the message is shorter than a header.
    """
    if len(message) < HEADER.size:
        raise Malformed(f"{len(message)} bytes are shorter than a header")
    return Header(*HEADER.unpack_from(message))


def decode(header: Header, message: memoryview) -> Any:  # noqa: ANN401 - one of the classes above
    """Return the arguments of a request, in the class that `LAYOUTS` names; None if unknown.

    Raises:
        Malformed: the message has not the length that its header or its kind requires.
    """
    if header.length != len(message):
        raise Malformed(f"the header promises {header.length} bytes, there are {len(message)}")
    layout = LAYOUTS.get(header.opcode)
    if layout is None:
        return None
    start = HEADER.size + layout.numbers.size
    if len(message) < start:
        raise Malformed(f"{len(message)} bytes are too few for opcode {header.opcode}")
    fields = layout.numbers.unpack_from(message, HEADER.size)
    if not layout.names and not layout.data:
        return layout.kind(*fields)
    if header.opcode == Opcode.WRITE:
        return layout.kind(*fields, message[start:])
    rest = bytes(message[start:])
    if not layout.names:
        return layout.kind(*fields, rest)
    *names, rest = rest.split(b"\0", layout.names)
    if len(names) != layout.names:
        raise Malformed(f"a name of opcode {header.opcode} has no end")
    return layout.kind(*fields, *names, rest) if layout.data else layout.kind(*fields, *names)


_PAIR: Final = Struct("<QQ")


def forgotten(arguments: BatchForget) -> Iterable[tuple[int, int]]:
    """Return the nodes of a BATCH_FORGET, each with its number of lookups.

    Raises:
        Malformed: there are fewer than promised.
    """
    length = arguments.nodes * _PAIR.size
    if len(arguments.pairs) < length:
        raise Malformed(f"BATCH_FORGET promises {arguments.nodes} nodes")
    return _PAIR.iter_unpack(arguments.pairs[:length])


# ---------------------------------------------------------------- replies

REPLY: Final = Struct("<IiQ")
_INIT: Final = Struct("<IIIIHHIIHHI28x")
_ATTR: Final = Struct("<QQQqqqIIIIIIIIII")
_VALID: Final = Struct("<QI4x")
_NODE: Final = Struct("<QQQQII")
_OPENED: Final = Struct("<QI4x")
_DIRENT: Final = Struct("<QQII")
_STATFS: Final = Struct("<QQQQQIII28x")
_NUMBER: Final = Struct("<I4x")
_LONG: Final = Struct("<Q")
_LOCKED: Final = Struct("<QQII")

SECOND_NS: Final = 1_000_000_000

BLOCK_BYTES: Final = 4096
"""The size that stat(2) recommends for reads and writes."""


def encode_reply(unique: int, n_bytes: int = 0, error: int = 0) -> bytes:
    """Return what precedes the data of a reply, which has `n_bytes`; none after an errno."""
    return REPLY.pack(REPLY.size + n_bytes, -error, unique)


def encode_init(
    minor: int, read_ahead: int, flags: int, write_bytes: int, background: int
) -> bytes:
    """Return the mount's side of INIT.

    Args:
        minor: version of the protocol.
        read_ahead: bytes that the kernel may read ahead.
        flags: the `InitFlag`s that both support.
        write_bytes: the largest WRITE, in whole pages.
        background: how many requests the kernel may send for no waiting program.
    """
    low, high = flags & 0xFFFFFFFF, flags >> 32
    pages = write_bytes // PAGE_BYTES
    congested = background * 3 // 4
    return _INIT.pack(
        MAJOR, minor, read_ahead, low, background, congested, write_bytes, 1, pages, 0, high
    )


def blocks(n_bytes: int) -> int:
    """Return st_blocks of a file."""
    return (n_bytes + 511) // 512


def _attributes(ino: int, attr: Attr, stored_bytes: int | None) -> bytes:
    atime_ns, mtime_ns, ctime_ns = attr.atime_ns, attr.mtime_ns, attr.ctime_ns
    return _ATTR.pack(
        ino,
        attr.size,
        blocks(attr.size if stored_bytes is None else stored_bytes),
        atime_ns // SECOND_NS,
        mtime_ns // SECOND_NS,
        ctime_ns // SECOND_NS,
        atime_ns % SECOND_NS,
        mtime_ns % SECOND_NS,
        ctime_ns % SECOND_NS,
        attr.mode,
        attr.nlink,
        attr.uid,
        attr.gid,
        attr.rdev,
        BLOCK_BYTES,
        0,
    )


@lru_cache(8)
def _duration(seconds: float) -> tuple[int, int]:
    return int(seconds), int(seconds % 1 * SECOND_NS)


def encode_attributes(
    ino: int, attr: Attr, valid_s: float, stored_bytes: int | None = None
) -> bytes:
    """Return the reply to GETATTR and SETATTR. The kernel may keep it for `valid_s`."""
    return _VALID.pack(*_duration(valid_s)) + _attributes(ino, attr, stored_bytes)


def encode_entry(entry: Entry) -> bytes:
    """Return the reply to LOOKUP and to each request that makes a name."""
    name, name_ns = valid, valid_ns = _duration(entry.valid_s)
    if entry.name_s is not None:
        name, name_ns = _duration(entry.name_s)
    valid_part = _NODE.pack(entry.node, 0, name, valid, name_ns, valid_ns)
    return valid_part + _attributes(entry.ino, entry.attr, entry.stored_bytes)


def encode_absent(valid_s: float) -> bytes:
    """Return the reply to LOOKUP of a name that the kernel may treat as absent for a while."""
    name, name_ns = _duration(valid_s)
    return _NODE.pack(0, 0, name, 0, name_ns, 0) + bytes(_ATTR.size)


NO_ENTRY: Final = bytes(_NODE.size + _ATTR.size)
"""Of a name in READDIRPLUS whose attributes the kernel has to look up."""


SMALLEST_NAME: Final = _DIRENT.size + 8
"""Bytes of the shortest name in READDIR."""


def encode_opened(handle: int, flags: int) -> bytes:
    """Return the reply to OPEN and OPENDIR, and the second part of the reply to CREATE."""
    return _OPENED.pack(handle, flags)


def encode_name(listed: Listed) -> bytes:
    """Return one name of READDIR."""
    name, length = listed.name, len(listed.name)
    head = _DIRENT.pack(listed.ino, listed.cookie, length, listed.file_type)
    return head + name + bytes(-length % 8)


def encode_listed(listed: Listed) -> bytes:
    """Return one name of READDIRPLUS."""
    entry = NO_ENTRY if listed.entry is None else encode_entry(listed.entry)
    return entry + encode_name(listed)


def encode_space(
    blocks: int,
    free: int,
    available: int,
    files: int,
    files_free: int,
    block_bytes: int,
    name_max: int,
) -> bytes:
    """Return the reply to STATFS."""
    return _STATFS.pack(
        blocks, free, available, files, files_free, block_bytes, name_max, block_bytes
    )


def encode_number(number: int) -> bytes:
    """Return the reply to WRITE, COPY_FILE_RANGE, and to questions for the size of attributes."""
    return _NUMBER.pack(number)


def encode_long(number: int) -> bytes:
    """Return the reply to LSEEK and COPY_FILE_RANGE_64."""
    return _LONG.pack(number)


def encode_lock(start: int, end: int, kind: int, pid: int) -> bytes:
    """Return the reply to GETLK."""
    return _LOCKED.pack(start, end, kind, pid)


def encode_ioctl(data: bytes) -> bytes:
    """Return the reply to IOCTL."""
    return bytes(16) + data


# ---------------------------------------------------------------- notifications


def _notification(kind: int, body: bytes) -> bytes:
    return REPLY.pack(REPLY.size + len(body), kind, 0) + body


NOTIFY_INVAL_INODE: Final = 2
_INVAL_INODE: Final = Struct("<Qqq")


def encode_inval_inode(node: int, offset: int = 0) -> bytes:
    """Return a notification: drop the attributes of an inode, and its pages from an offset on.

    With an offset of -1, the pages remain.
    """
    body = _INVAL_INODE.pack(node, offset, 0)
    return _notification(NOTIFY_INVAL_INODE, body)


NOTIFY_STORE: Final = 4
_STORE: Final = Struct("<QQII")


def encode_store(node: int, offset: int, data: bytes) -> bytes:
    """Return a notification: these are bytes of a file, which is at least so long."""
    body = _STORE.pack(node, offset, len(data), 0) + data
    return _notification(NOTIFY_STORE, body)


NOTIFY_INVAL_ENTRY: Final = 3
_INVAL_ENTRY: Final = Struct("<QII")


def encode_inval_entry(parent: int, name: bytes) -> bytes:
    """Return a notification: forget a name, and its inode if no program uses it."""
    body = _INVAL_ENTRY.pack(parent, len(name), 0) + name + b"\0"
    return _notification(NOTIFY_INVAL_ENTRY, body)


NOTIFY_PRUNE: Final = 9
MINOR_PRUNE: Final = 45
"""Linux 6.18."""
_PRUNE: Final = Struct("<I12x")


def encode_prune(nodes: Sequence[int]) -> bytes:
    """Return a notification: forget those of these inodes that no program uses."""
    body = _PRUNE.pack(len(nodes)) + b"".join(map(_LONG.pack, nodes))
    return _notification(NOTIFY_PRUNE, body)
