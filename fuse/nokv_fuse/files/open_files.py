"""The table of open files and their handles."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count
from typing import Final

from nokv.client.inner import OpenBody
from nokv.types.values import Attr
from nokv_fuse.files.file import File, Shared
from nokv_fuse.files.handles import Handle
from nokv_fuse.files.lock_reclaims import LockReclaims
from nokv_fuse.files.waiting_writes import WaitingWrites
from nokv_fuse.metadata.cache import Cache
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import FOPEN_DIRECT_IO, FOPEN_KEEP_CACHE, Opened, lost_in_crash, os_error

FMODE_EXEC: Final = 0x20
"""The kernel adds this flag to the OPEN of execve(2)."""

IGNORED_S: Final = 1.0
"""A program that renames a file so soon after a failed close(2) has ignored the error, as Rust's
`File` does."""


@dataclass
class Hold:
    """A handle that the mount has opened for itself."""

    handle: Handle
    file: File
    is_pinned: bool = True
    """Whether it counts as a lookup, so that the node outlasts the kernel's FORGET."""


class OpenFiles:
    """Finds the `File` of a node or a handle. A file is open until its last handle is removed."""

    def __init__(self, shared: Shared, cache: Cache) -> None:
        self.shared: Final = shared
        self.files: Final[dict[int, File]] = {}
        """By node."""
        self.handles: Final[dict[int, Handle]] = {}
        """By number."""
        self.numbers = count(1)
        self.waiting_writes: Final = WaitingWrites()
        self.cache: Final = cache
        self.incomplete: Final[dict[int, OSError]] = {}
        """The files whose close has just failed, or whose changes a crash has lost, and that were
        not opened again."""
        self.reclaims: Final = LockReclaims(shared, self.files)
        shared.reclaims = self.reclaims
        self.on_read_open: Callable[[], None] = lambda: None
        """Called when a program opens a file for reading."""
        self._touch = shared.nodes.touch

    def add(
        self, node: Node, attr: Attr, body: OpenBody | None = None, *, fresh: bool = False
    ) -> File:
        """Open a file. The caller gives it a handle next."""
        file = self.files[node.id] = File(self.shared, node, attr, body, fresh=fresh)
        return file

    def adopt(self, node: Node, body: OpenBody) -> File:
        """Pass a body to the file of a node, which it opens if necessary: see `add`."""
        if (file := self.files.get(node.id)) is None:
            return self.add(node, body.attr, body)
        self.seen(body.attr)
        file.adopt(body)
        return file

    def open(self, file: File, flags: int, *, writes: bool, uid: int = 0) -> Opened:
        """Make a handle, and decide whether the kernel keeps its pages."""
        node, generation = file.node, file.contents.attr.generation
        reads = flags & os.O_ACCMODE != os.O_WRONLY
        handle = Handle(next(self.numbers), node.id, generation, reads, writes)
        handle.executes, handle.uid = bool(flags & FMODE_EXEC), uid
        file.handles.add(handle)
        self.handles[handle.number] = handle
        if reads:
            self.on_read_open()
            if writes:
                file.note_handles()
        self._touch(handle)
        self._touch(file)
        if writes and self.incomplete.pop(node.id, None) is not None:
            self._touch(self)
        is_written = any(one.writes for one in file.handles)
        is_cached = self.cache.keeps_pages(node, generation, is_written=is_written)
        if flags & os.O_APPEND:  # the kernel does not know where appended bytes are
            return Opened(handle.number, FOPEN_DIRECT_IO)
        return Opened(handle.number, FOPEN_KEEP_CACHE if is_cached else 0)

    def check_not_running(self, node: int, flags: int) -> None:
        """Raise ETXTBSY for O_RDONLY | O_TRUNC on a running program.

        With these flags, the kernel checks that only after OPEN has emptied the file.
        """
        if flags & (os.O_ACCMODE | os.O_TRUNC) == os.O_RDONLY | os.O_TRUNC:
            file = self.files.get(node)
            if file is not None and any(one.executes for one in file.handles):
                raise os_error(errno.ETXTBSY)

    def get(self, number: int) -> tuple[Handle, File]:
        """Return a handle and its file. Raises EIO if it has not survived a crash."""
        try:
            handle = self.handles[number]
        except KeyError:
            raise lost_in_crash() from None
        return handle, self.files[handle.node]

    async def ready(self, number: int, *, writes: bool = False) -> tuple[Handle, File]:
        """Do `use` after a reclaim of the file's locks has ended."""
        handle, file = self.get(number)
        if writes and file.node.is_named(b"-wal"):
            await self.reclaims.bind_log(handle, file)
        await file.keep_locks()
        return self.use(number, writes=writes)

    def use(self, number: int, *, writes: bool = False) -> tuple[Handle, File]:
        """Return a handle and its file for a program. Raises EIO if it has lost its locks.

        The caller must not answer while the file `has_lapsed`.
        """
        handle, file = self.get(number)
        handle.check_lock(writes=writes)
        self.cache.used(file.node, handle.generation)
        if writes and file.locks.held and number not in file.locks.users:
            file.locks.users.add(number)
            file.touch()
        return handle, file

    def remove(self, handle: Handle, file: File) -> None:
        """Take a closed handle from its file, and close the file if it was the last one."""
        file.handles.remove(handle)
        if handle.reads and handle.writes:
            file.note_handles()
        self._touch(handle)
        self._touch(file)
        if not file.handles:
            del self.files[handle.node]
            contents = file.contents
            self.cache.closed(file.node, contents.attr.version, contents.ctimes, contents.holes)
            file.close()

    def hold(self, file: File) -> Hold:
        """Keep a file open for reading until `release`."""
        handle = Handle(0, file.node.id, 0, reads=True, writes=False)
        file.handles.add(handle)
        file.node.lookups += 1
        return Hold(handle, file)

    def unpin(self, hold: Hold) -> None:
        """Let the node of a held file be forgotten."""
        if hold.is_pinned:
            hold.is_pinned = False
            self.shared.nodes.forget(hold.handle.node, 1)

    def release(self, hold: Hold) -> None:
        """Close a hold, after a publish of the attributes that waited for the last close."""
        file = hold.file

        def close(_: object = None) -> None:
            self.remove(hold.handle, file)
            self.unpin(hold)

        if len(file.handles) == 1 and file.contents.changes and not file.contents.unnamed:
            self.shared.start(file).add_done_callback(close)
        else:
            close()

    def seen(self, attr: Attr) -> None:
        """Pass attributes to an open file, whose node they may retire before the kernel gets it."""
        node = self.shared.nodes.of(attr) if self.files else None
        if node is None or (file := self.files.get(node.id)) is None:
            return
        if file.contents.unnamed:  # it is back from the trash; its programs keep their own copy
            self.shared.nodes.retire(node)
        elif attr.is_whole:
            file.seen(attr)

    def close_failed(self, node: int, error: OSError) -> None:
        """Remember for `complete` that a close(2) reports lost changes."""
        self.incomplete[node] = error
        asyncio.get_running_loop().call_later(IGNORED_S, self.incomplete.pop, node, None)

    def is_incomplete(self, node: Node) -> bool:
        """Return whether `complete` may raise."""
        file = self.files.get(node.id)
        return node.id in self.incomplete or (file is not None and not file.may_be_named)

    async def complete(self, nodes: Iterable[Node]) -> None:
        """Publish these files before they get a new name. Raise if that would hide a loss."""
        for node in nodes:
            if (error := self.incomplete.pop(node.id, None)) is not None:
                self._touch(self)
                raise error
            if (file := self.files.get(node.id)) is not None:
                await file.complete()

    @asynccontextmanager
    async def removing(self, node: Node | None) -> AsyncIterator[None]:
        """Enclose the removal of a name. Read the map of an open file, and delay publishes."""
        if node is None:
            yield
            return
        if (file := self.files.get(node.id)) is not None:
            await file.keep_locks()  # afterwards, the cluster could not decide about them
        async with self.shared.exchange(node):
            file, node.may_be_removed = self.files.get(node.id), True
            if file is not None and not file.contents.unnamed:
                with suppress(OSError):
                    await file.read_map()
            yield

    async def close(self) -> None:
        """Publish what is pending, and close all files."""
        await self.shared.finish()
        await self.shared.inline.close()
        for file in self.files.values():
            file.close()
