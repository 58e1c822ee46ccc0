"""One function for each kind of request: it calls `Filesystem` and encodes the result."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec import Struct

from nokv.errors import NoAttribute, NotFound, NotSupported, Stale
from nokv.objects.interface import Data
from nokv.types.commands import TIME_NOW
from nokv.types.limits import NAME_BYTES_MAX, UINT63_MAX
from nokv.types.locks import LockKind
from nokv.types.values import InodeFlag
from nokv_fuse.filesystem import Filesystem
from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.callers import is_umount
from nokv_fuse.kernel.protocol import Opcode
from nokv_fuse.values import (
    ACL_BITS,
    PAGE_BYTES,
    ROOT_NODE,
    Changes,
    Entry,
    Listed,
    Lock,
    Opened,
    Space,
    Who,
    os_error,
)

ROOT_S: Final = 1.0
"""After this time, the root gets its last attributes, because umount(8) begins with stat(2)."""


class Answer(Struct, frozen=True):
    """The data of a reply, and the resources to release if the kernel does not accept it."""

    data: Data
    nodes: tuple[int, ...] = ()
    """Nodes with one more lookup."""
    handle: int | None = None
    """An opened file or directory."""
    undo: Callable[[], Awaitable[None]] | None = None
    """Releases a lock."""


Call = Callable[[Filesystem, Who, int, Any], Awaitable[Data | Answer | None]]
"""Gets the caller, the node that the request is about, and the arguments in the class that
`protocol.LAYOUTS` names. Returns None if the reply has no data.

If the kernel has skipped OPEN or OPENDIR, the handle is 0, and the node takes its place."""


def _entry(entry: Entry) -> Answer:
    return Answer(protocol.encode_entry(entry), (entry.node,))


def _attributes(entry: Entry) -> bytes:
    return protocol.encode_attributes(entry.ino, entry.attr, entry.valid_s, entry.stored_bytes)


def _opened(opened: Opened) -> Answer:
    return Answer(protocol.encode_opened(opened.handle, opened.flags), handle=opened.handle)


# ---------------------------------------------------------------- names


async def _lookup(fs: Filesystem, who: Who, node: int, args: protocol.Name) -> Answer:
    try:
        return _entry(await fs.lookup(who, node, args.name))
    except NotFound:
        if not fs.absent_s:
            raise
        return Answer(protocol.encode_absent(fs.absent_s))


async def _symlink(fs: Filesystem, who: Who, node: int, args: protocol.SymLink) -> Answer:
    return _entry(await fs.symlink(who, node, args.name, args.target))


async def _mknod(fs: Filesystem, who: Who, node: int, args: protocol.MakeNode) -> Answer:
    return _entry(await fs.mknod(who, node, args.name, args.mode, args.rdev, args.umask))


async def _mkdir(fs: Filesystem, who: Who, node: int, args: protocol.MakeDirectory) -> Answer:
    return _entry(await fs.mkdir(who, node, args.name, args.mode, args.umask))


async def _unlink(fs: Filesystem, who: Who, node: int, args: protocol.Name) -> None:
    await fs.unlink(who, node, args.name)


async def _rmdir(fs: Filesystem, who: Who, node: int, args: protocol.Name) -> None:
    await fs.rmdir(who, node, args.name)


async def _rename(fs: Filesystem, who: Who, node: int, args: protocol.Rename) -> None:
    await fs.rename(who, node, args.name, args.new_parent, args.new_name, 0)


async def _rename2(fs: Filesystem, who: Who, node: int, args: protocol.Rename2) -> None:
    await fs.rename(who, node, args.name, args.new_parent, args.new_name, args.flags)


async def _link(fs: Filesystem, who: Who, node: int, args: protocol.Link) -> Answer:
    return _entry(await fs.link(who, args.node, node, args.name))


async def _readlink(fs: Filesystem, who: Who, node: int, _: protocol.Nothing) -> bytes:
    return await fs.readlink(who, node)


# ---------------------------------------------------------------- attributes


async def _getattr(fs: Filesystem, who: Who, node: int, args: protocol.GetAttr) -> bytes:
    handle = args.handle if args.flags & protocol.GETATTR_HANDLE else None
    if node == ROOT_NODE and (last := fs.last_attributes(who, node)) is not None:
        await asyncio.sleep(0)  # see EAGER
        with suppress(TimeoutError):
            async with asyncio.timeout(ROOT_S):
                return _attributes(await fs.getattr(who, node, handle))
        return _attributes(last)
    return _attributes(await fs.getattr(who, node, handle))


async def in_removed_directory(
    fs: Filesystem, request: protocol.Header, args: object
) -> bytes | None:
    """Answer as a local disk does if a request was Stale because its directory is removed.

    Otherwise return None. OPENDIR needs no answer, because it succeeds if the kernel repeats it.
    """
    if request.opcode == Opcode.OPENDIR:
        return None
    if (directory := await fs.removed_directory(request.node)) is None:
        return None
    if request.opcode == Opcode.GETATTR:
        return _attributes(directory)
    if isinstance(args, protocol.GetXattr):  # The kernel needs the ACL on its way to `..`.
        raise NoAttribute if args.name in ACL_BITS else Stale
    raise NotFound


async def _setattr(fs: Filesystem, who: Who, node: int, args: protocol.SetAttr) -> bytes:
    return _attributes(await fs.setattr(who, node, *_changes(args)))


def _changes(args: protocol.SetAttr) -> tuple[Changes, int | None]:
    """Return what a SETATTR changes, and its handle."""
    fields, atime_ns, mtime_ns = args.fields, None, None
    if fields & protocol.FATTR_ATIME:
        atime_ns = _time(fields & protocol.FATTR_ATIME_NOW, args.atime_s, args.atime_ns)
    if fields & protocol.FATTR_MTIME:
        mtime_ns = _time(fields & protocol.FATTR_MTIME_NOW, args.mtime_s, args.mtime_ns)
    changes = Changes(
        mode=args.mode & 0o7777 if fields & protocol.FATTR_MODE else None,
        uid=args.uid if fields & protocol.FATTR_UID else None,
        gid=args.gid if fields & protocol.FATTR_GID else None,
        size=args.size if fields & protocol.FATTR_SIZE else None,
        atime_ns=atime_ns,
        mtime_ns=mtime_ns,
    )
    return changes, args.handle if fields & protocol.FATTR_FH else None


def _time(now: int, seconds: int, rest_ns: int) -> int:
    return TIME_NOW if now else storable_time(seconds * 1_000_000_000 + rest_ns)


def storable_time(time_ns: int) -> int:
    """Return the nearest time that the cluster can store, as Linux does elsewhere."""
    return min(max(0, time_ns), UINT63_MAX)


async def _access(fs: Filesystem, who: Who, node: int, args: protocol.Access) -> None:
    await fs.access(who, node, args.mask)


async def _statfs(fs: Filesystem, who: Who, node: int, _: protocol.Nothing) -> bytes:
    # umount(8) needs only the type, which the kernel adds. It must not wait for the cluster.
    is_unused = node == ROOT_NODE and is_umount(who.pid)
    space = Space(0, 0, 0, 0, 0, PAGE_BYTES) if is_unused else await fs.statfs(who, node)
    return protocol.encode_space(*space, NAME_BYTES_MAX)


async def _getxattr(fs: Filesystem, who: Who, node: int, args: protocol.GetXattr) -> bytes:
    return sized(await fs.getxattr(who, node, args.name), args.size)


async def _listxattr(fs: Filesystem, who: Who, node: int, args: protocol.ListXattr) -> bytes:
    names = await fs.listxattr(who, node)
    return sized(b"".join(name + b"\0" for name in names), args.size)


def sized(data: bytes, size: int) -> bytes:
    """Return data for a buffer of `size` bytes, or the data's length for a buffer of none.

    Raises OSError if the buffer is too small.
    """
    if not size:
        return protocol.encode_number(len(data))
    if len(data) > size:
        raise os_error(errno.ERANGE)
    return data


async def _setxattr(fs: Filesystem, who: Who, node: int, args: protocol.SetXattr) -> None:
    await fs.setxattr(who, node, args.name, args.value[: args.size], args.flags)


async def _removexattr(fs: Filesystem, who: Who, node: int, args: protocol.Name) -> None:
    await fs.removexattr(who, node, args.name)


_FLAGS: Final = (
    (InodeFlag.IMMUTABLE, protocol.FS_IMMUTABLE_FL, protocol.FS_XFLAG_IMMUTABLE),
    (InodeFlag.APPEND, protocol.FS_APPEND_FL, protocol.FS_XFLAG_APPEND),
)
"""The inode flags, and both ways in which the kernel writes them."""


def _check_ioctl(_: Filesystem, __: Who, ___: int, args: protocol.Ioctl) -> None:
    """Refuse other commands. Python asks for each file that it opens whether it is a terminal."""
    known = protocol.FS_IOC_SETFLAGS, protocol.FS_IOC_GETFLAGS, protocol.FS_IOC_FSGETXATTR
    if args.command not in known:
        raise os_error(errno.ENOTTY)


async def _ioctl(fs: Filesystem, who: Who, node: int, args: protocol.Ioctl) -> bytes:
    """Get or set the inode flags, as lsattr(1) and chattr(1) do."""
    _check_ioctl(fs, who, node, args)
    if args.command == protocol.FS_IOC_SETFLAGS:
        wanted = int.from_bytes(args.data[:4], "little")
        flags = sum(flag for flag, bit, _ in _FLAGS if wanted & bit)
        if wanted & ~sum(bit for _, bit, _ in _FLAGS):
            message = f"inode flags {wanted:#x}"
            raise NotSupported(message)
        await fs.set_flags(who, node, flags)
        return protocol.encode_ioctl(b"")
    column = 1 if args.command == protocol.FS_IOC_GETFLAGS else 2
    now = (await fs.getattr(who, node, None)).attr.flags
    found = sum(one[column] for one in _FLAGS if now & one[0])
    return protocol.encode_ioctl(found.to_bytes(args.out_bytes, "little"))


# ---------------------------------------------------------------- files


async def _open(fs: Filesystem, who: Who, node: int, args: protocol.Open) -> Answer:
    return _opened(await fs.open(who, node, args.flags))


async def _create(fs: Filesystem, who: Who, node: int, args: protocol.Create) -> Answer:
    return _created(*await fs.create(who, node, args.name, args.mode, args.umask, args.flags))


async def _tmpfile(fs: Filesystem, who: Who, node: int, args: protocol.Create) -> Answer:
    return _created(*await fs.create_unnamed(who, node, args.mode, args.umask, args.flags))


def _created(entry: Entry, opened: Opened) -> Answer:
    return Answer(
        b"".join((_entry(entry).data, _opened(opened).data)), (entry.node,), opened.handle
    )


async def _read(fs: Filesystem, _: Who, node: int, args: protocol.Read) -> Data:
    return await fs.read(args.handle or node, args.offset, args.size, direct=args.is_direct)


async def _write(fs: Filesystem, _: Who, __: int, args: protocol.Write) -> bytes:
    append = bool(args.flags & os.O_APPEND)
    clear = bool(args.write_flags & protocol.WRITE_KILL_SUIDGID)
    written = await fs.write(
        args.handle,
        args.offset,
        bytes(args.data[: args.size]),
        append=append,
        clear_set_id=clear,
        mapped=args.is_mapped,
    )
    if append and args.flags & os.O_DSYNC:  # the kernel syncs only what passes through its pages
        await asyncio.sleep(0)  # see EAGER
        await fs.fsync(args.handle)
    return protocol.encode_number(written)


async def _flush(fs: Filesystem, _: Who, __: int, args: protocol.Flush) -> None:
    await fs.flush(args.handle, args.lock_owner)


async def _fsync(fs: Filesystem, _: Who, __: int, args: protocol.Fsync) -> None:
    await fs.fsync(args.handle)


async def _release(fs: Filesystem, _: Who, __: int, args: protocol.Release) -> None:
    await fs.release(args.handle, args.lock_owner)


async def _fallocate(fs: Filesystem, _: Who, __: int, args: protocol.Allocate) -> None:
    await fs.fallocate(args.handle, args.mode, args.offset, args.length)


async def _lseek(fs: Filesystem, _: Who, node: int, args: protocol.Seek) -> bytes:
    return protocol.encode_long(await fs.lseek(args.handle or node, args.offset, args.whence))


async def _copy(fs: Filesystem, _: Who, __: int, args: protocol.CopyRange) -> bytes:
    return protocol.encode_number(await _copied(fs, args))


async def _copy_64(fs: Filesystem, _: Who, __: int, args: protocol.CopyRange) -> bytes:
    return protocol.encode_long(await _copied(fs, args))


async def _copied(fs: Filesystem, args: protocol.CopyRange) -> int:
    return await fs.copy_file_range(
        args.handle, args.offset, args.target_handle, args.target_offset, args.length
    )


# ---------------------------------------------------------------- locks


def _range(args: protocol.Lock) -> Lock:
    kind = LockKind.FLOCK if args.flags & protocol.LOCK_FLOCK else LockKind.RECORD
    write = args.type == fcntl.F_WRLCK
    return Lock(kind, args.owner, args.start, args.end + 1, write, args.pid)


async def _getlk(fs: Filesystem, _: Who, __: int, args: protocol.Lock) -> bytes:
    found = await fs.test_lock(args.handle, _range(args))
    if found is None:
        return protocol.encode_lock(args.start, args.end, fcntl.F_UNLCK, 0)
    kind = fcntl.F_WRLCK if found.write else fcntl.F_RDLCK
    return protocol.encode_lock(found.start, found.end - 1, kind, found.pid)


async def _setlk(fs: Filesystem, who: Who, _: int, args: protocol.Lock, *, wait: bool) -> Answer:
    if args.type == fcntl.F_UNLCK:
        await fs.unlock(args.handle, _range(args))
        return Answer(b"")
    await fs.lock(args.handle, _range(args), wait=wait, uid=who.uid)
    return Answer(b"", undo=partial(fs.unlock, args.handle, _range(args)))


# ---------------------------------------------------------------- directories


async def _opendir(fs: Filesystem, who: Who, node: int, _: protocol.Open) -> Answer:
    return _opened(await fs.opendir(who, node))


async def _readdir(fs: Filesystem, _: Who, node: int, args: protocol.Read, *, plus: bool) -> Answer:
    limit = args.size // (protocol.SMALLEST_NAME + plus * len(protocol.NO_ENTRY))
    found = await fs.readdir(args.handle or node, args.offset, plus=plus, limit=limit)
    return _filled(fs, found, args.size, plus=plus)


def _filled(fs: Filesystem, found: Iterable[Listed], room: int, *, plus: bool) -> Answer:
    """Fill the kernel's buffer with names."""
    parts: list[bytes] = []
    nodes: list[int] = []
    encode = protocol.encode_listed if plus else protocol.encode_name
    for listed in found:
        part, entry = encode(listed), listed.entry
        room -= len(part)
        if room < 0:
            if entry is not None:
                fs.forget(entry.node, 1)
            break
        parts.append(part)
        if entry is not None:
            nodes.append(entry.node)
    return Answer(b"".join(parts), tuple(nodes))


async def _fsyncdir(fs: Filesystem, _: Who, __: int, args: protocol.Fsync) -> None:
    await fs.fsyncdir(args.handle)


async def _releasedir(fs: Filesystem, _: Who, __: int, args: protocol.Release) -> None:
    await fs.releasedir(args.handle)


CALLS: Final[dict[int, Call]] = {
    Opcode.LOOKUP: _lookup,
    Opcode.GETATTR: _getattr,
    Opcode.SETATTR: _setattr,
    Opcode.READLINK: _readlink,
    Opcode.SYMLINK: _symlink,
    Opcode.MKNOD: _mknod,
    Opcode.MKDIR: _mkdir,
    Opcode.UNLINK: _unlink,
    Opcode.RMDIR: _rmdir,
    Opcode.RENAME: _rename,
    Opcode.LINK: _link,
    Opcode.OPEN: _open,
    Opcode.READ: _read,
    Opcode.WRITE: _write,
    Opcode.STATFS: _statfs,
    Opcode.RELEASE: _release,
    Opcode.FSYNC: _fsync,
    Opcode.SETXATTR: _setxattr,
    Opcode.GETXATTR: _getxattr,
    Opcode.LISTXATTR: _listxattr,
    Opcode.REMOVEXATTR: _removexattr,
    Opcode.FLUSH: _flush,
    Opcode.OPENDIR: _opendir,
    Opcode.READDIR: partial(_readdir, plus=False),
    Opcode.RELEASEDIR: _releasedir,
    Opcode.FSYNCDIR: _fsyncdir,
    Opcode.ACCESS: _access,
    Opcode.CREATE: _create,
    Opcode.IOCTL: _ioctl,
    Opcode.GETLK: _getlk,
    Opcode.SETLK: partial(_setlk, wait=False),
    Opcode.SETLKW: partial(_setlk, wait=True),
    Opcode.FALLOCATE: _fallocate,
    Opcode.READDIRPLUS: partial(_readdir, plus=True),
    Opcode.RENAME2: _rename2,
    Opcode.LSEEK: _lseek,
    Opcode.TMPFILE: _tmpfile,
    Opcode.COPY_FILE_RANGE: _copy,
    Opcode.COPY_FILE_RANGE_64: _copy_64,
}


# ---------------------------------------------------------------- without waiting


def _lookup_at_once(
    fs: Filesystem, who: Who, node: int, args: protocol.Name
) -> bytes | Answer | None:
    try:
        if (entry := fs.lookup_at_once(who, node, args.name)) is not None:
            return _entry(entry)
    except NotFound:
        return protocol.encode_absent(fs.absent_s)
    absent_s = fs.known_absent_s(node, args.name) if fs.absent_s else 0.0
    return protocol.encode_absent(absent_s) if absent_s else None


def _readlink_at_once(fs: Filesystem, _: Who, node: int, __: protocol.Nothing) -> bytes | None:
    return fs.readlink_at_once(node)


def _open_at_once(fs: Filesystem, who: Who, node: int, args: protocol.Open) -> Answer | None:
    opened = fs.open_at_once(who, node, args.flags)
    return None if opened is None else _opened(opened)


def _opendir_at_once(fs: Filesystem, who: Who, node: int, _: protocol.Open) -> Answer | None:
    opened = fs.opendir_at_once(who, node)
    return None if opened is None else _opened(opened)


def _releasedir_at_once(fs: Filesystem, _: Who, __: int, args: protocol.Release) -> bytes | None:
    return b"" if fs.releasedir_at_once(args.handle) else None


def _readdir_at_once(
    fs: Filesystem, _: Who, node: int, args: protocol.Read, *, plus: bool
) -> Answer | None:
    found = fs.readdir_at_once(args.handle or node, args.offset, plus=plus)
    return None if found is None else _filled(fs, found, args.size, plus=plus)


def _lseek_at_once(fs: Filesystem, _: Who, node: int, args: protocol.Seek) -> bytes | None:
    position = fs.lseek_at_once(args.handle or node, args.offset, args.whence)
    return None if position is None else protocol.encode_long(position)


def _getattr_at_once(fs: Filesystem, _: Who, node: int, __: protocol.GetAttr) -> bytes | None:
    entry = fs.getattr_at_once(node)
    return None if entry is None else _attributes(entry)


def _setattr_at_once(fs: Filesystem, who: Who, node: int, args: protocol.SetAttr) -> bytes | None:
    entry = fs.setattr_at_once(who, node, *_changes(args))
    return None if entry is None else _attributes(entry)


def _write_at_once(fs: Filesystem, _: Who, __: int, args: protocol.Write) -> bytes | None:
    if args.flags & os.O_APPEND:
        return None
    data, clear = args.data[: args.size], bool(args.write_flags & protocol.WRITE_KILL_SUIDGID)
    is_done = fs.write_at_once(
        args.handle, args.offset, data, clear_set_id=clear, mapped=args.is_mapped
    )
    return protocol.encode_number(len(data)) if is_done else None


def _read_at_once(fs: Filesystem, _: Who, node: int, args: protocol.Read) -> Data | None:
    return fs.read_at_once(args.handle or node, args.offset, args.size)


def _flush_at_once(fs: Filesystem, _: Who, __: int, args: protocol.Flush) -> bytes | None:
    return b"" if fs.flush_at_once(args.handle) else None


def _release_at_once(fs: Filesystem, _: Who, __: int, args: protocol.Release) -> bytes | None:
    return b"" if fs.release_at_once(args.handle) else None


def _getxattr_at_once(fs: Filesystem, _: Who, node: int, args: protocol.GetXattr) -> None:
    fs.check_xattr(node, args.name)


AtOnce = Callable[[Filesystem, Who, int, Any], Data | Answer | None]

AT_ONCE: Final[dict[int, AtOnce]] = {
    Opcode.LOOKUP: _lookup_at_once,
    Opcode.READLINK: _readlink_at_once,
    Opcode.OPEN: _open_at_once,
    Opcode.OPENDIR: _opendir_at_once,
    Opcode.RELEASEDIR: _releasedir_at_once,
    Opcode.READDIR: partial(_readdir_at_once, plus=False),
    Opcode.READDIRPLUS: partial(_readdir_at_once, plus=True),
    Opcode.LSEEK: _lseek_at_once,
    Opcode.GETATTR: _getattr_at_once,
    Opcode.SETATTR: _setattr_at_once,
    Opcode.READ: _read_at_once,
    Opcode.WRITE: _write_at_once,
    Opcode.FLUSH: _flush_at_once,
    Opcode.RELEASE: _release_at_once,
    Opcode.GETXATTR: _getxattr_at_once,
    Opcode.IOCTL: _check_ioctl,
}
"""Frequent requests that the mount can mostly answer from its memory, which is faster without a
task. Each function returns None, and changes nothing, if the request needs its `CALLS`."""

EAGER: Final = frozenset(
    {
        *(Opcode.LOOKUP, Opcode.CREATE, Opcode.MKDIR, Opcode.SYMLINK, Opcode.LINK, Opcode.READLINK),
        *(Opcode.UNLINK, Opcode.RMDIR, Opcode.RENAME, Opcode.RENAME2, Opcode.OPEN, Opcode.WRITE),
        *(Opcode.OPENDIR, Opcode.READDIR, Opcode.READDIRPLUS, Opcode.RELEASEDIR),
    }
)
"""With write-back, these `CALLS` mostly end without waiting. Before they wait, they pause once
without a future, so they need a task only from then on."""
