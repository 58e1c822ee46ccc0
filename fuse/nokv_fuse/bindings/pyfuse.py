"""A second binding to the kernel, through pyfuse3 and libfuse.

It runs the same `Filesystem` as `direct.py`. A fault that only one of them shows is in that one.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from typing import Any, Final, TypeVar

import pyfuse3
import pyfuse3.asyncio
from msgspec.structs import replace
from pyfuse3 import EntryAttributes, FileInfo, RequestContext, SetattrFields, StatvfsData

from nokv.client.inner import st_ino
from nokv.errors import NotFound, ReadOnly, Stale
from nokv.host import mounts
from nokv.objects.interface import Data
from nokv.types.limits import NAME_BYTES_MAX
from nokv_fuse.bindings.calls import storable_time
from nokv_fuse.bindings.direct import KILLED_POLL_S, OWN_XATTRS, errno_of, own_xattr
from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.filesystem import Filesystem, SnapshotTrees
from nokv_fuse.kernel.callers import is_killed, squashed
from nokv_fuse.kernel.notifications import Notifications, look_up
from nokv_fuse.kernel.notifier import Notifier
from nokv_fuse.kernel.protocol import Header, Opcode, blocks
from nokv_fuse.metadata.nodes import Name, Node
from nokv_fuse.values import (
    FOPEN_DIRECT_IO,
    FOPEN_KEEP_CACHE,
    ROOT_NODE,
    SERVICE,
    TREE_BITS,
    Changes,
    Entry,
    Listed,
    Opened,
    Who,
    os_error,
)

T = TypeVar("T")

REQUESTS_MAX: Final = 1000
"""How many requests run side by side."""
IDLE_MAX: Final = 50
"""How many tasks wait for a request. pyfuse3 never frees those that end, so few should."""

LACKING: Final = (
    "with pyfuse3, locks hold on this machine only, fallocate fails, and everything is slower"
)

_session_loop: Final = pyfuse3._session_loop  # noqa: SLF001 - see `_receive`


async def _receive(*arguments: object) -> None:
    """Receive requests, also after one was taken back because its program was killed.

    Otherwise pyfuse3 fails when it reads nothing, and loses one of its tasks. It also fails if the
    directory is unmounted while it reads a request.
    """
    while True:
        try:
            await _session_loop(*arguments)
        except BlockingIOError:
            continue
        except ConnectionAbortedError:
            return
        return


pyfuse3._session_loop = _receive  # noqa: SLF001


def _is_unexpected(record: logging.LogRecord) -> bool:
    """Return False if pyfuse3 reports that the kernel does not wait for a reply any more."""
    return record.args != (os.strerror(errno.ENOENT),)


logging.getLogger("pyfuse3").addFilter(_is_unexpected)


class Pyfuse(pyfuse3.Operations):  # type: ignore[misc] # pyfuse3 may be missing
    """A mounted filesystem: the counterpart of `Device` and `Binding`.

    pyfuse3 uses one number as the kernel's id of an inode and as its st_ino. So the kernel gets
    st_ino, and this class translates it into the node of `Filesystem`. The high bits of a handle
    select the `Filesystem` that opened it, as those of a node do.
    """

    supports_dot_lookup = False

    def __init__(
        self,
        source: str,
        directory: str,
        flags: int = 0,
        *,
        kernel_checks: bool = True,
        shared: bool = True,
    ) -> None:
        """Mount `directory`. The arguments are those of `Device`."""
        super().__init__()
        self.warnings = (
            [LACKING] if mounts.is_shared() or not shared else [LACKING, mounts.NOT_SHARED]
        )
        self.enable_acl = kernel_checks
        self._fs: Filesystem
        self._metrics: Metrics
        self._requests = count()
        self._snapshots: SnapshotTrees | None = None
        self._squash = ""
        self._nodes = {ROOT_NODE: ROOT_NODE}
        """The nodes that the kernel knows, by st_ino."""
        self._inos = {ROOT_NODE: ROOT_NODE}
        """The reverse of `_nodes`."""
        self._lookups: Counter[int] = Counter()
        """How often the kernel got each st_ino."""
        self._appending: set[int] = set()
        """Handles with O_APPEND."""
        self._listed: dict[int, int] = {}
        """The nodes of opened directories. In a mounted snapshot, the handle is the node."""
        self._abandoned: set[asyncio.Task[None]] = set()
        """The requests of killed programs that are still running."""
        self._fd = mounts.mount(
            source, directory, flags, kernel_checks=kernel_checks, shared=shared
        )
        pyfuse3.asyncio.enable()
        pyfuse3.init(self, f"/dev/fd/{self._fd}", set())
        self._notifier = Notifier[int](
            lambda node: pyfuse3.invalidate_inode(self._inos.get(node, 0))
        )
        self._ends = Notifier[tuple[int, int, bytes]](self._drop_end)
        self.notifications: Final = Notifications(
            self.invalidate,
            self.drop_end,
            self.forget_attributes,
            self.forget_files,
            look_up=partial(look_up, directory),
        )
        """Only locks need `forget_names`, and the kernel decides about them alone."""

    async def answer(
        self,
        fs: Filesystem,
        snapshots: SnapshotTrees | None,
        squash: str,
        metrics: Metrics,
    ) -> None:
        """Answer all requests, until the directory is unmounted."""
        self._metrics = metrics
        self._fs, self._snapshots, self._squash = fs, snapshots, squash
        await pyfuse3.main(IDLE_MAX, REQUESTS_MAX)
        for task in self._abandoned:
            task.cancel()

    def stop(self) -> None:
        """End `answer`."""
        pyfuse3.terminate()

    def invalidate(self, node: int, _: int = 0) -> asyncio.Future[None]:
        """Make the kernel drop the pages and attributes of an inode. Return a future for it."""
        return self._notifier.invalidate(node)

    def drop_end(self, node: int, _: int, last: int, byte: bytes) -> asyncio.Future[None]:
        """Make the kernel drop the pages of a file, then send it the last byte."""
        return self._ends.invalidate((node, last, byte))

    def _drop_end(self, end: tuple[int, int, bytes]) -> None:
        node, last, byte = end
        ino = self._inos.get(node, 0)
        pyfuse3.invalidate_inode(ino)
        if byte:
            pyfuse3.notify_store(ino, last, byte)

    def forget_attributes(self, node: int) -> None:
        """Make the kernel drop the attributes of an inode. It does so at once."""
        with suppress(OSError):  # the kernel has forgotten the inode, or the mount
            pyfuse3.invalidate_inode(self._inos.get(node, 0), attr_only=True)

    def forget_files(self, files: Sequence[Node]) -> None:
        """Make the kernel forget those of these files that no program uses."""
        for parent, name in (name for one in files if not one.is_directory for name in one.names):
            pyfuse3.invalidate_entry_async(self._inos.get(parent, 0), name, ignore_enoent=True)

    def close(self) -> None:
        """Close the connection. libfuse's session remains, because a notification may use it."""
        self._notifier.close()
        self._ends.close()
        os.close(self._fd)

    # ------------------------------------------------------------ calls of Filesystem

    def _find(self, node: int, *names: Name) -> Filesystem:
        """Return the filesystem of a node or a handle. See `SnapshotTrees.route`."""
        found = self._snapshots.route(node, *names) if self._snapshots else self._fs
        if found is None:
            raise ReadOnly
        return found

    @contextmanager
    def _request(self, opcode: Opcode, node: int = 0) -> Iterator[list[Data]]:
        """Count a request, and turn its exception into an errno. The block may append the answer.

        After any exception other than FUSEError, pyfuse3 would never answer.
        """
        header = Header(0, opcode, next(self._requests), node, 0, 0, 0, 0, 0)
        answer: list[Data] = []
        code = 0
        self._metrics.begin(header)
        try:
            yield answer
        except Exception as error:  # noqa: BLE001 - see above
            code = errno_of(error, header)
        self._metrics.end(header, answer[0] if answer else b"", code)
        if code:
            raise pyfuse3.FUSEError(code)

    async def _ask(
        self,
        ctx: RequestContext,
        opcode: Opcode,
        ino: int,
        call: Callable[[Filesystem, Who, int], Awaitable[T]],
        *names: tuple[int, bytes],
    ) -> T:
        """Run `call` with the filesystem, the caller and the node. Give up if the caller is killed.

        `names` has the parent's st_ino and the name of each entry that the request is about.
        """
        node, who = self._nodes[ino], squashed(Who(ctx.uid, ctx.gid, ctx.pid), self._squash)
        if opcode == Opcode.SETATTR and not who.is_squashed:  # see `setattr`
            who = replace(who, uid=0, gid=0)
        with self._request(opcode, node):
            fs = self._find(node, *[(self._nodes[parent], name) for parent, name in names])

            async def work() -> T:
                try:
                    return await call(fs, who, node)
                except Stale:
                    if node != ROOT_NODE:
                        raise
                    await fs.follow_top()
                    return await call(fs, who, node)

            task = asyncio.create_task(work())
            while not (await asyncio.wait({task}, timeout=KILLED_POLL_S))[0]:
                if who.pid and is_killed(who.pid):
                    undo = asyncio.create_task(self._withdraw(fs, opcode, task))
                    self._abandoned.add(undo)
                    undo.add_done_callback(self._abandoned.discard)
                    raise os_error(errno.EINTR)
            return task.result()

    async def _withdraw(self, fs: Filesystem, opcode: Opcode, task: asyncio.Task[Any]) -> None:
        """Release the lookups and the handle of a request whose program was killed."""
        with suppress(OSError):
            result = await task
            for one in result if opcode == Opcode.CREATE else (result,):
                if isinstance(one, Opened) and opcode == Opcode.OPENDIR:
                    await fs.releasedir(one.handle)
                elif isinstance(one, Opened):
                    await fs.release(one.handle, 0)
                elif isinstance(one, Entry) and opcode not in {Opcode.GETATTR, Opcode.SETATTR}:
                    (self._snapshots or self._fs).forget(one.node, 1)

    # ------------------------------------------------------------ names

    def _given(self, entry: Entry) -> EntryAttributes:
        """Return an entry that counts as a lookup."""
        ino = self._ino(entry)
        self._nodes[ino], self._inos[entry.node] = entry.node, ino
        self._lookups[ino] += 1
        return self._attributes(entry)

    def _ino(self, entry: Entry) -> int:
        """Return st_ino, which pyfuse3 also uses as node id. A retired node may still have it."""
        if entry.node in self._inos:
            return self._inos[entry.node]
        return entry.ino if entry.ino not in self._nodes else st_ino(entry.node, entry.ino, 1)

    def _attributes(self, entry: Entry) -> EntryAttributes:
        found = _attributes(entry)
        found.st_ino = self._ino(entry)
        return found

    async def forget(self, inodes: Sequence[tuple[int, int]]) -> None:
        """Subtract from lookup counts."""
        for ino, lookups in inodes:
            if ino in self._lookups:
                (self._snapshots or self._fs).forget(self._nodes[ino], lookups)
                self._lookups[ino] -= lookups
                if self._lookups[ino] <= 0:
                    del self._lookups[ino], self._inos[self._nodes.pop(ino)]

    async def lookup(self, parent: int, name: bytes, ctx: RequestContext) -> EntryAttributes:
        """Return the inode of a name."""
        entry = await self._ask(
            ctx,
            Opcode.LOOKUP,
            parent,
            lambda fs, who, node: fs.lookup(who, node, name),
            (parent, name),
        )
        return self._given(entry)

    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, ctx: RequestContext
    ) -> EntryAttributes:
        """Create a file, FIFO, socket or device."""
        entry = await self._ask(
            ctx,
            Opcode.MKNOD,
            parent,
            lambda fs, who, node: fs.mknod(who, node, name, mode, rdev, ctx.umask),
            (parent, name),
        )
        return self._given(entry)

    async def mkdir(
        self, parent: int, name: bytes, mode: int, ctx: RequestContext
    ) -> EntryAttributes:
        """Create a directory."""
        entry = await self._ask(
            ctx,
            Opcode.MKDIR,
            parent,
            lambda fs, who, node: fs.mkdir(who, node, name, mode, ctx.umask),
            (parent, name),
        )
        return self._given(entry)

    async def symlink(
        self, parent: int, name: bytes, target: bytes, ctx: RequestContext
    ) -> EntryAttributes:
        """Create a symbolic link."""
        entry = await self._ask(
            ctx,
            Opcode.SYMLINK,
            parent,
            lambda fs, who, node: fs.symlink(who, node, name, target),
            (parent, name),
        )
        return self._given(entry)

    async def link(
        self, ino: int, parent: int, name: bytes, ctx: RequestContext
    ) -> EntryAttributes:
        """Give a file another name."""
        entry = await self._ask(
            ctx,
            Opcode.LINK,
            ino,
            lambda fs, who, node: fs.link(who, node, self._nodes[parent], name),
            (parent, name),
        )
        return self._given(entry)

    async def readlink(self, ino: int, ctx: RequestContext) -> bytes:
        """Return the target of a symbolic link."""
        return await self._ask(
            ctx, Opcode.READLINK, ino, lambda fs, who, node: fs.readlink(who, node)
        )

    async def unlink(self, parent: int, name: bytes, ctx: RequestContext) -> None:
        """Remove a name of a file."""
        await self._ask(
            ctx,
            Opcode.UNLINK,
            parent,
            lambda fs, who, node: fs.unlink(who, node, name),
            (parent, name),
        )

    async def rmdir(self, parent: int, name: bytes, ctx: RequestContext) -> None:
        """Remove an empty directory."""
        await self._ask(
            ctx,
            Opcode.RMDIR,
            parent,
            lambda fs, who, node: fs.rmdir(who, node, name),
            (parent, name),
        )

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        ctx: RequestContext,
    ) -> None:
        """renameat2(2)."""
        await self._ask(
            ctx,
            Opcode.RENAME,
            parent,
            lambda fs, who, node: fs.rename(
                who, node, name, self._nodes[new_parent], new_name, flags
            ),
            (parent, name),
            (new_parent, new_name),
        )

    # ------------------------------------------------------------ attributes

    async def getattr(self, ino: int, ctx: RequestContext) -> EntryAttributes:
        """Return the attributes of an inode."""
        entry = await self._ask(
            ctx, Opcode.GETATTR, ino, lambda fs, who, node: fs.getattr(who, node, None)
        )
        return self._attributes(entry)

    async def setattr(
        self,
        ino: int,
        attr: EntryAttributes,
        fields: SetattrFields,
        handle: int | None,
        ctx: RequestContext,
    ) -> EntryAttributes:
        """Set attributes.

        The kernel has checked the permission. Some changes are open to others than the owner:
        touch(1), and a write that clears the set-id bits. pyfuse3 does not mark them, so all are
        made as root.
        """
        number = None if handle is None else _number(handle)
        changes = Changes(
            mode=attr.st_mode & 0o7777 if fields.update_mode else None,
            uid=attr.st_uid if fields.update_uid else None,
            gid=attr.st_gid if fields.update_gid else None,
            size=attr.st_size if fields.update_size else None,
            atime_ns=storable_time(attr.st_atime_ns) if fields.update_atime else None,
            mtime_ns=storable_time(attr.st_mtime_ns) if fields.update_mtime else None,
        )
        entry = await self._ask(
            ctx, Opcode.SETATTR, ino, lambda fs, who, node: fs.setattr(who, node, changes, number)
        )
        return self._attributes(entry)

    async def access(self, ino: int, mask: int, ctx: RequestContext) -> bool:
        """Check the caller's permissions."""
        await self._ask(ctx, Opcode.ACCESS, ino, lambda fs, who, node: fs.access(who, node, mask))
        return True

    async def statfs(self, ctx: RequestContext) -> StatvfsData:
        """Return the room in the mounted directory. pyfuse3 does not name another one."""
        space = await self._ask(
            ctx, Opcode.STATFS, ROOT_NODE, lambda fs, who, node: fs.statfs(who, node)
        )
        found = pyfuse3.StatvfsData()
        found.f_bsize = found.f_frsize = space.block_bytes
        found.f_blocks, found.f_files = space.blocks, space.files
        found.f_bfree, found.f_bavail = space.free, space.available
        found.f_ffree = found.f_favail = space.files_free
        found.f_namemax = NAME_BYTES_MAX
        return found

    async def getxattr(self, ino: int, name: bytes, ctx: RequestContext) -> bytes:
        """Return the value of an extended attribute."""
        if name in OWN_XATTRS:
            return own_xattr(name, self._metrics, self._fs, self._squash)
        return await self._ask(
            ctx, Opcode.GETXATTR, ino, lambda fs, who, node: fs.getxattr(who, node, name)
        )

    async def listxattr(self, ino: int, ctx: RequestContext) -> Sequence[bytes]:
        """Return the names of the extended attributes."""
        return await self._ask(
            ctx, Opcode.LISTXATTR, ino, lambda fs, who, node: fs.listxattr(who, node)
        )

    async def setxattr(self, ino: int, name: bytes, value: bytes, ctx: RequestContext) -> None:
        """Set an extended attribute. pyfuse3 has checked the flags."""
        await self._ask(
            ctx, Opcode.SETXATTR, ino, lambda fs, who, node: fs.setxattr(who, node, name, value, 0)
        )

    async def removexattr(self, ino: int, name: bytes, ctx: RequestContext) -> None:
        """Remove an extended attribute."""
        await self._ask(
            ctx, Opcode.REMOVEXATTR, ino, lambda fs, who, node: fs.removexattr(who, node, name)
        )

    # ------------------------------------------------------------ files

    def _opened(self, node: int, opened: Opened, flags: int) -> FileInfo:
        handle = node >> TREE_BITS << TREE_BITS | opened.handle
        if flags & os.O_APPEND:
            self._appending.add(handle)
        return pyfuse3.FileInfo(
            fh=handle,
            direct_io=bool(opened.flags & FOPEN_DIRECT_IO),
            keep_cache=bool(opened.flags & FOPEN_KEEP_CACHE),
        )

    async def open(self, ino: int, flags: int, ctx: RequestContext) -> FileInfo:
        """Open a file."""
        node = self._nodes[ino]
        opened = await self._ask(
            ctx, Opcode.OPEN, ino, lambda fs, who, node: fs.open(who, node, flags)
        )
        return self._opened(node, opened, flags)

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, ctx: RequestContext
    ) -> tuple[FileInfo, EntryAttributes]:
        """Create a file and open it."""
        entry, opened = await self._ask(
            ctx,
            Opcode.CREATE,
            parent,
            lambda fs, who, node: fs.create(who, node, name, mode, ctx.umask, flags),
            (parent, name),
        )
        return self._opened(entry.node, opened, flags), self._given(entry)

    async def read(self, handle: int, offset: int, size: int) -> Data:
        """Return a range of bytes."""
        with self._request(Opcode.READ) as answer:
            answer.append(await self._find(handle).read(_number(handle), offset, size))
        return answer[0]

    async def write(self, handle: int, offset: int, data: bytes) -> int:
        """Write bytes. The kernel clears the set-id bits itself."""
        append = handle in self._appending
        with self._request(Opcode.WRITE) as answer:
            written = await self._find(handle).write(
                _number(handle), offset, data, append=append, clear_set_id=False
            )
            answer.append(written.to_bytes(4, "little"))
        return written

    async def flush(self, handle: int) -> None:
        """Publish what was written, because a process closes a descriptor."""
        with self._request(Opcode.FLUSH):
            await self._find(handle).flush(_number(handle), 0)

    async def fsync(self, handle: int, _: object) -> None:
        """Publish what was written."""
        with self._request(Opcode.FSYNC):
            await self._find(handle).fsync(_number(handle))

    async def release(self, handle: int) -> None:
        """Close a file."""
        self._appending.discard(handle)
        with self._request(Opcode.RELEASE):
            await self._find(handle).release(_number(handle), 0)

    # ------------------------------------------------------------ directories

    async def opendir(self, ino: int, ctx: RequestContext) -> int:
        """Open a directory."""
        node = self._nodes[ino]
        opened = await self._ask(
            ctx, Opcode.OPENDIR, ino, lambda fs, who, node: fs.opendir(who, node)
        )
        handle = node >> TREE_BITS << TREE_BITS | opened.handle
        self._listed[handle] = node
        return handle

    async def readdir(self, handle: int, cookie: int, token: object) -> None:
        """Fill the kernel's buffer with names, each with its inode.

        pyfuse3 cannot leave the attributes out, so look up what `Filesystem` listed without them.
        """
        with self._request(Opcode.READDIRPLUS):
            fs, node = self._find(handle), self._listed.get(handle, handle)
            for listed in await fs.readdir(_number(handle), cookie, plus=True):
                entry = listed.entry
                if listed.name not in {b".", b".."} and entry is None:
                    try:
                        entry = await fs.lookup(SERVICE, node, listed.name)
                    except NotFound:
                        continue
                shown = self._attributes(entry) if entry else _directory(listed)
                if not pyfuse3.readdir_reply(token, listed.name, shown, listed.cookie):
                    if entry:
                        (self._snapshots or self._fs).forget(entry.node, 1)
                    break
                if entry:
                    self._given(entry)

    async def fsyncdir(self, handle: int, _: object) -> None:
        """Commit the changes that write-back has in memory."""
        await self._fs.fsyncdir(handle)

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        self._listed.pop(handle, None)
        with self._request(Opcode.RELEASEDIR):
            await self._find(handle).releasedir(_number(handle))


def _number(handle: int) -> int:
    """Return a handle as its `Filesystem` know it."""
    return handle & (1 << TREE_BITS) - 1


def _attributes(entry: Entry) -> EntryAttributes:
    attr, found = entry.attr, EntryAttributes()
    found.attr_timeout = entry.valid_s
    found.entry_timeout = entry.valid_s if entry.name_s is None else entry.name_s
    found.st_mode, found.st_nlink, found.st_rdev = attr.mode, attr.nlink, attr.rdev
    found.st_uid, found.st_gid = attr.uid, attr.gid
    stored_bytes = attr.size if entry.stored_bytes is None else entry.stored_bytes
    found.st_size, found.st_blocks = attr.size, blocks(stored_bytes)
    found.st_atime_ns, found.st_mtime_ns = attr.atime_ns, attr.mtime_ns
    found.st_ctime_ns = attr.ctime_ns
    return found


def _directory(listed: Listed) -> EntryAttributes:
    """Return the attributes of `.` or `..`, of which the kernel uses only these."""
    found = EntryAttributes()
    found.st_ino, found.st_mode = listed.ino, listed.file_type << 12
    return found
