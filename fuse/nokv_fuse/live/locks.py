"""The locks of fcntl(2) and flock(2). A new lock also invalidates the caches of its file."""

from __future__ import annotations

import asyncio
import errno
import time
from contextlib import suppress

from nokv.errors import Stale
from nokv.types.locks import LockKind
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.live.context import Context
from nokv_fuse.values import Lock, os_error


class FileLocks(Context):
    """The operations on locks. `Locking` sets them in the cluster."""

    async def lock(self, handle: int, lock: Lock, *, wait: bool, uid: int = 0) -> None:
        """Lock a range of a file. See `Locking.lock`.

        Nobody writes to the files of a snapshot, so all locks to read them are granted.
        """
        if self.tree.snapshot:
            if lock.write:
                raise os_error(errno.ENOLCK)
            return
        opened, file = self.table.use(handle)
        while (earlier := self.locking.asked.abandoned(file, lock)) is not None:
            await self.locking.interruptible(asyncio.wait({earlier}))
        file.locks.note_user(lock.owner, uid)
        with self.locking.asked.running(file, lock) as request:
            try:
                await self._lock(opened, file, lock, wait=wait)
            finally:
                if request.is_abandoned:
                    with suppress(OSError):
                        await self.locking.unlock(file, lock)

    async def _lock(self, opened: Handle, file: File, lock: Lock, *, wait: bool) -> None:
        await self.locking.outwait_reclaim(file)
        if file.node.is_retired:
            message = "the file was replaced while it was open"
            raise Stale(message)
        file.was_locked, is_guarded = True, file.locks.guarded
        file.is_lock_settled = False
        if lock.kind == LockKind.RECORD:
            opened.lock_owners.add(lock.owner)
        async with file.closing:
            pass
        await self.locking.lock(opened, file, lock, wait=wait, alone=file.node.is_named(b"-shm"))
        if not is_guarded and opened in file.handles:
            await self._revalidate(file)
            await file.confirm_lock(opened)
            file.is_lock_settled = True

    async def _revalidate(self, file: File) -> None:
        """Make the kernel drop what other machines have changed: pages, attributes and names.

        After a lock, programs check that the file still has a name, or is the one at its path.
        """
        node, shared = file.node, self.table.shared
        asked = self.cache.ask(node, time.monotonic_ns())
        is_at_path = await file.renew(self.nodes.path(node))
        self.cache.locked(asked, file.contents.attr, self.nodes.directories(node))
        await file.send_size()
        shared.kernel.forget_attributes(node.id)
        shared.requests.commands += 1  # listings and scans drop what they have read ahead
        if (node.links or not is_at_path) and (names := await self.lookups.outdated_names(node)):
            await shared.kernel.forget_names(names)

    async def unlock(self, handle: int, lock: Lock) -> None:
        """Release the owner's locks in a range."""
        opened, file = self.table.get(handle)
        await self.locking.unlock(file, lock)
        opened.check_lock()

    def interrupt(self, request: asyncio.Task[None]) -> None:
        """Fail a request with EINTR if it waits for a lock."""
        self.locking.interrupt(request)

    def abandon(self, request: asyncio.Task[None]) -> bool:
        """Let a request release the lock that it gets. Return False if that is not safe."""
        return self.locking.asked.abandon(request)

    async def test_lock(self, handle: int, lock: Lock) -> Lock | None:
        """Return a lock that conflicts with another one, or None."""
        if self.tree.snapshot:
            return None
        await self.locking.outwait_reclaim(self.table.get(handle)[1])
        file = self.table.use(handle)[1]
        return await self.locking.test(file, lock, alone=file.node.is_named(b"-shm"))
