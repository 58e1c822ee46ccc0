"""The filesystem of `--write-back`: it tries the overlay first, and then the live filesystem.

An operation on the overlay awaits `sleep(0)` before it first waits for anything else. So a binding
can start it without a task (`bindings.calls.EAGER`).
"""

# ruff: noqa: D102 - `Filesystem` describes the operations
from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar, TypeVarTuple

from msgspec.structs import replace

from nokv.concurrency.tasks import shielded
from nokv.host.mounts import PATH_XATTR
from nokv.objects.interface import Data
from nokv.types.values import At
from nokv_fuse.cluster import ignore_error
from nokv_fuse.filesystem import Filesystem
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata.listing import PAGE
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.stats import Stats, WriteBackStats
from nokv_fuse.values import Changes, Entry, Listed, Lock, Opened, Space, Who
from nokv_fuse.writeback.commit_journal import Journal
from nokv_fuse.writeback.fallbacks import Fallback, MustWait, NeedsCluster, NotDelegated
from nokv_fuse.writeback.files import OverlayFiles
from nokv_fuse.writeback.names import OverlayNames
from nokv_fuse.writeback.overlay import NotLoaded
from nokv_fuse.writeback.reads import OverlayReads

T = TypeVar("T")
Args = TypeVarTuple("Args")

_REFUSALS: Final = (NeedsCluster, NotDelegated)


class WriteBackFilesystem(Filesystem):
    """Commits the changes of one view in batches: the private copy, or else the mount's root."""

    writes_back = True

    def __init__(self, live: LiveFilesystem) -> None:
        cover, top = live.tree.cover, live.tree.top
        root, path = (None, cover.copy) if cover else (top.at, top.path)
        self.live: Final = live
        self.absent_s = live.absent_s
        self.journal: Final = Journal(live.table, root, len(path))
        live.table.shared.journal = self.journal
        self._reads = OverlayReads(live, self.journal)
        self._names = OverlayNames(live, self.journal)
        self._files = OverlayFiles(live, self.journal)

    # ------------------------------------------------------------ names

    async def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        return await self._read(self._reads.lookup, self._lookup_live, who, parent, name)

    async def readlink(self, who: Who, node: int) -> bytes:
        return await self._read(self._reads.readlink, self.live.readlink, who, node)

    async def mknod(
        self, who: Who, parent: int, name: bytes, mode: int, rdev: int, umask: int
    ) -> Entry:
        args = who, parent, name, mode, rdev, umask
        return await self._change(self._names.mknod, self.live.mknod, *args)

    async def mkdir(self, who: Who, parent: int, name: bytes, mode: int, umask: int) -> Entry:
        return await self._change(
            self._names.mkdir, self.live.mkdir, who, parent, name, mode, umask
        )

    async def symlink(self, who: Who, parent: int, name: bytes, target: bytes) -> Entry:
        return await self._change(self._names.symlink, self.live.symlink, who, parent, name, target)

    async def link(self, who: Who, node: int, parent: int, name: bytes) -> Entry:
        return await self._change(self._names.link, self.live.link, who, node, parent, name)

    async def unlink(self, who: Who, parent: int, name: bytes) -> None:
        try:
            await self._change(self._names.unlink, self.live.unlink, who, parent, name)
        finally:
            self.live.removals.abandon((parent, name))

    async def rmdir(self, who: Who, parent: int, name: bytes) -> None:
        return await self._change(self._names.rmdir, self.live.rmdir, who, parent, name)

    async def rename(
        self, who: Who, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int
    ) -> None:
        args = who, parent, name, new_parent, new_name, flags
        try:
            await self._change(self._names.rename, self.live.rename, *args)
        finally:
            self.live.removals.abandon((new_parent, new_name))

    # ------------------------------------------------------------ attributes

    async def getattr(self, who: Who, node: int, handle: int | None) -> Entry:
        return await self._read(self._reads.getattr, self.live.getattr, who, node, handle)

    async def setattr(self, who: Who, node: int, changes: Changes, handle: int | None) -> Entry:
        args, only = (who, node, changes, handle), self.live.nodes.get(node)
        return await self._change(self._files.setattr, self.live.setattr, *args, only=only)

    async def set_flags(self, who: Who, node: int, flags: int) -> None:
        args, only = (who, node, flags), self.live.nodes.get(node)
        return await self._change(self._files.set_flags, self.live.set_flags, *args, only=only)

    async def access(self, who: Who, node: int, mask: int) -> None:
        return await self._read(self._reads.access, self.live.access, who, node, mask)

    async def statfs(self, who: Who, node: int) -> Space:
        await self.journal.drain()
        return await self.live.statfs(who, node)

    async def getxattr(self, who: Who, node: int, name: bytes) -> bytes:
        if name != PATH_XATTR.encode():
            return await self._read(self._reads.getxattr, self.live.getxattr, who, node, name)
        await self.journal.drain()
        path = await self.live.getxattr(who, node, name)
        await self.journal.give_back()  # so that the command that asks need not wait for a recall
        return path

    async def listxattr(self, who: Who, node: int) -> tuple[bytes, ...]:
        return await self._read(self._reads.listxattr, self.live.listxattr, who, node)

    async def setxattr(self, who: Who, node: int, name: bytes, value: bytes, flags: int) -> None:
        args, only = (who, node, name, value, flags), self.live.nodes.get(node)
        return await self._change(self._files.setxattr, self.live.setxattr, *args, only=only)

    async def removexattr(self, who: Who, node: int, name: bytes) -> None:
        args, only = (who, node, name), self.live.nodes.get(node)
        return await self._change(self._files.removexattr, self.live.removexattr, *args, only=only)

    # ------------------------------------------------------------ directories

    async def opendir(self, who: Who, node: int) -> Opened:
        return await self._read(self._reads.opendir, self.live.opendir, who, node)

    async def readdir(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        found = await self._try_overlay(self._reads.loaded_directory, handle)
        if not isinstance(found, _REFUSALS):
            return await self._reads.readdir(found, handle, cookie, plus=plus, limit=limit)
        await self._before_live_read(found)
        # The journal may change an inode while its attributes are in flight.
        plus = plus and isinstance(found, NotDelegated)
        return await self.live.readdir(handle, cookie, plus=plus, limit=limit)

    async def fsyncdir(self, handle: int) -> None:
        del handle
        await self.journal.drain(synced=True)

    async def releasedir(self, handle: int) -> None:
        return await self.live.releasedir(handle)

    # ------------------------------------------------------------ files

    async def open(self, who: Who, node: int, flags: int) -> Opened:
        with self.live.reservations.opening(who.pid, node):
            if flags & os.O_TRUNC:
                opened = await self._change(self._files.open, self.live.open, who, node, flags)
            else:
                opened = await self._read(self._files.open, self.live.open, who, node, flags)
        handle, file = self.live.table.get(opened.handle)
        if handle.reads and not file.is_current():  # others may remove it after the delegation
            await asyncio.sleep(0)
            await file.keep_readable()
        return opened

    async def create(
        self, who: Who, parent: int, name: bytes, mode: int, umask: int, flags: int
    ) -> tuple[Entry, Opened]:
        args = who, parent, name, mode, umask, flags
        return await self._change(self._names.create, self.live.create, *args)

    async def create_unnamed(
        self, who: Who, parent: int, mode: int, umask: int, flags: int
    ) -> tuple[Entry, Opened]:
        await self.journal.drain()
        return await self.live.create_unnamed(who, parent, mode, umask, flags)

    async def read(self, handle: int, offset: int, size: int, *, direct: bool = False) -> Data:
        self._check_loss(handle)
        return await self.live.read(handle, offset, size, direct=direct)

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
        opened, file = self.live.table.get(handle)
        if mapped:  # otherwise it is like any write, because write-back merges no pages
            await file.check_mappings()
        in_overlay = partial(self._files.write, append=append, clear_set_id=clear_set_id)
        live = partial(
            self.live.write, handle, offset, data, append=append, clear_set_id=clear_set_id
        )
        with self.live.table.waiting_writes.note(file.node.id, offset, 0 if append else len(data)):
            answer = await self._try_overlay(in_overlay, handle, offset, data, for_change=True)
            if isinstance(answer, NotDelegated):  # only its publish waits for the journal
                return await live()
            if isinstance(answer, NeedsCluster):
                written = await self._change_directly(live, file.at)
                opened.check()
                return written
        if file.has_stale_end:  # the kernel learns from the reply that the file has grown
            await asyncio.sleep(0)
            await file.drop_read_end()
        return answer

    async def fallocate(self, handle: int, mode: int, offset: int, length: int) -> None:
        args, only = (handle, mode, offset, length), self.live.table.get(handle)[1].node
        return await self._change(self._files.fallocate, self.live.fallocate, *args, only=only)

    async def lseek(self, handle: int, offset: int, whence: int) -> int:
        return await self.live.lseek(handle, offset, whence)

    async def copy_file_range(
        self, source: int, offset: int, target: int, target_offset: int, length: int
    ) -> int:
        args, only = (
            (source, offset, target, target_offset, length),
            self.live.table.get(target)[1].node,
        )
        return await self._change(
            self._files.copy_file_range, self.live.copy_file_range, *args, only=only
        )

    async def fsync(self, handle: int) -> None:
        await self.journal.drain(synced=True)
        await self.live.fsync(handle)

    async def flush(self, handle: int, lock_owner: int) -> None:
        with suppress(NotDelegated):
            self._files.flush_at_once(handle)
            return
        await self.live.flush(handle, lock_owner)

    async def release(self, handle: int, lock_owner: int) -> None:
        with suppress(NotDelegated):
            self._files.release_at_once(handle)
            return
        await self.live.release(handle, lock_owner)

    # ------------------------------------------------------------ locks

    async def lock(self, handle: int, lock: Lock, *, wait: bool, uid: int = 0) -> None:
        if wait:
            drained = asyncio.create_task(self.journal.drain())
            drained.add_done_callback(ignore_error)  # after a signal, the next call reports it
            await self.live.locking.interruptible(shielded(drained))
        else:
            await self.journal.drain()
        await self.live.lock(handle, lock, wait=wait, uid=uid)

    async def unlock(self, handle: int, lock: Lock) -> None:
        return await self.live.unlock(handle, lock)

    async def test_lock(self, handle: int, lock: Lock) -> Lock | None:
        await self.journal.drain()
        return await self.live.test_lock(handle, lock)

    def interrupt(self, request: asyncio.Task[None]) -> None:
        self.live.interrupt(request)

    def abandon(self, request: asyncio.Task[None]) -> bool:
        return self.live.abandon(request)

    # ------------------------------------------------------------ fast paths

    def known_absent_s(self, parent: int, name: bytes) -> float:
        return _at_once(self._reads.known_absent_s, self.live.known_absent_s, parent, name) or 0.0

    def getattr_at_once(self, node: int) -> Entry | None:
        return _at_once(self._reads.getattr_at_once, self.live.getattr_at_once, node)

    def setattr_at_once(
        self, who: Who, node: int, changes: Changes, handle: int | None
    ) -> Entry | None:
        return _at_once(self._files.setattr, self.live.setattr_at_once, who, node, changes, handle)

    def check_xattr(self, node: int, name: bytes) -> None:
        _at_once(self._reads.check_xattr, self.live.check_xattr, node, name)

    def read_at_once(self, handle: int, offset: int, size: int) -> Data | None:
        self._check_loss(handle)
        return self.live.read_at_once(handle, offset, size)

    def write_at_once(
        self, handle: int, offset: int, data: Data, *, clear_set_id: bool, mapped: bool = False
    ) -> bool:
        if mapped and self.live.table.get(handle)[1].may_have_lost_mapping:
            return False
        try:
            self._files.write(handle, offset, data, append=False, clear_set_id=clear_set_id)
        except NotDelegated:
            return self.live.write_at_once(handle, offset, data, clear_set_id=clear_set_id)
        except Fallback:
            return False
        return True

    def flush_at_once(self, handle: int) -> bool:
        return bool(_at_once(self._files.flush_at_once, self.live.flush_at_once, handle))

    def release_at_once(self, handle: int) -> bool:
        return bool(_at_once(self._files.release_at_once, self.live.release_at_once, handle))

    # ------------------------------------------------------------ the mount

    def forget(self, node: int, count: int) -> None:
        self.live.forget(node, count)

    def last_attributes(self, who: Who, node: int) -> Entry | None:
        return self.live.last_attributes(who, node)

    async def removed_directory(self, node: int) -> Entry | None:
        return None if self.journal.is_held else await self.live.removed_directory(node)

    async def follow_top(self) -> None:
        root = self.live.nodes.root
        was_delegable = root.at == self.journal.root
        await self.live.follow_top()
        if was_delegable:
            await self.journal.follow(root.at)

    def directory_of(self, node: int) -> int:
        return self.live.directory_of(node)

    def path_of(self, node: int) -> str | None:
        return self.live.path_of(node)

    def stats(self) -> Stats:
        journal = self.journal
        unsent = journal.unsent_steps, journal.unsent_bytes
        totals = journal.batches_total, journal.recalls_total
        failure = "" if journal.failure is None else str(journal.failure.strerror)
        own = WriteBackStats(*unsent, *totals, journal.is_held, failure)
        return replace(self.live.stats(), write_back=own)

    async def close(self) -> None:
        await self.journal.close()
        await self.live.close()

    # ------------------------------------------------------------ overlay or live filesystem

    async def _read(
        self, in_overlay: Callable[[*Args], T], live: Callable[[*Args], Awaitable[T]], *args: *Args
    ) -> T:
        """Run an operation that changes nothing."""
        answer = await self._try_overlay(in_overlay, *args)
        if not isinstance(answer, _REFUSALS):
            return answer
        await self._before_live_read(answer)
        return await live(*args)

    async def _change(
        self,
        in_overlay: Callable[[*Args], T],
        live: Callable[[*Args], Awaitable[T]],
        *args: *Args,
        only: Node | None = None,
    ) -> T:
        """Run a change after all earlier ones. Pass `only` if it changes just that inode."""
        answer = await self._try_overlay(in_overlay, *args, for_change=True)
        if isinstance(answer, NeedsCluster):
            return await self._change_directly(lambda: live(*args), only.at if only else None)
        if isinstance(answer, NotDelegated):
            await self.journal.drain()
            return await live(*args)
        return answer

    async def _try_overlay(
        self, operation: Callable[[*Args], T], *args: *Args, for_change: bool = False
    ) -> T | NeedsCluster | NotDelegated:
        """Return the overlay's answer, or the reason why the live filesystem has to answer."""
        while True:
            try:
                return operation(*args)
            except Fallback as raised:
                fallback = raised.with_traceback(None)
            await asyncio.sleep(0)
            try:
                if isinstance(fallback, NotLoaded):
                    await self.journal.load(fallback, for_change=for_change)
                elif isinstance(fallback, MustWait):
                    await fallback.work()
                else:
                    assert isinstance(fallback, _REFUSALS)
                    return fallback
            except NeedsCluster as refusal:
                return refusal.with_traceback(None)

    async def _before_live_read(self, reason: NeedsCluster | NotDelegated) -> None:
        if isinstance(reason, NeedsCluster):
            await self.journal.drain()
        else:
            await self.journal.drain_moves()

    async def _change_directly(self, change: Callable[[], Awaitable[T]], only: At | None) -> T:
        """Commit a change of the live filesystem after all earlier ones, and before later ones."""
        async with self.journal.paused(only):
            try:
                return await change()
            finally:
                # Not only the dirty files: a timer may have begun a publish.
                for file in [one for one in self.live.table.files.values() if one.contents.changes]:
                    error = await file.publish() if file.at.view == self.journal.view else None
                    if error is not None and file.at == only:
                        raise error

    async def _lookup_live(self, who: Who, parent: int, name: bytes) -> Entry:
        """Look up a name in the cluster. If it is the private copy, write that back from now on."""
        entry = await self.live.lookup(who, parent, name)
        node = self.live.nodes.get(entry.node)
        if not node.is_top:
            return entry
        try:
            await self.journal.follow(node.at)
            answer = await self._try_overlay(self._reads.getattr_at_once, node.id)
        except BaseException:
            self.forget(node.id, 1)
            raise
        if isinstance(answer, Entry):
            return answer
        return replace(entry, valid_s=0.0, name_s=entry.valid_s)

    def _check_loss(self, handle: int) -> None:
        """Raise EIO for a file of the view if the journal has lost changes."""
        if self.journal.failure and self.live.table.get(handle)[1].at.view == self.journal.view:
            self.journal.check()


def _at_once[*Args, T](
    in_overlay: Callable[[*Args], T], live: Callable[[*Args], T | None], *args: *Args
) -> T | None:
    """Run a fast path. Return None if it would have to wait."""
    try:
        return in_overlay(*args)
    except NotDelegated:
        return live(*args)
    except Fallback:
        return None
