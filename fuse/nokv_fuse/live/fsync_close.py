"""Sync and close files: publish what was written, release locks, and report losses."""

from __future__ import annotations

from contextlib import suppress

from nokv.types.locks import LockKind
from nokv_fuse.live.context import Context
from nokv_fuse.values import Lock


class Closing(Context):
    """The operations behind fsync(2) and close(2)."""

    async def fsync(self, handle: int) -> None:
        """Publish what was written."""
        opened, file = await self.table.ready(handle)
        file.store_early()
        await file.publish(synced=True)
        opened.check()
        await file.outwait_merged()
        if opened.reads:
            await file.keep_readable()
        await self.replacements.check(opened, file)

    async def flush(self, handle: int, lock_owner: int) -> None:
        """Publish what was written, because a process closes a descriptor.

        That releases its record locks, even if it has other descriptors of the file.
        """
        opened, file = self.table.get(handle)
        if opened.writes:
            file.store_early()
            await file.publish()
        await self.locking.unlock(file, Lock(LockKind.RECORD, lock_owner))
        for one in file.handles:
            one.lock_owners.discard(lock_owner)
        opened.check_lock()
        if opened.lost is not None and opened.writes:
            self.table.close_failed(opened.node, opened.lost)
        opened.check()
        await self.replacements.check(opened, file)

    def flush_at_once(self, handle: int) -> bool:
        """Return True if `flush` has nothing to publish, to unlock or to report."""
        opened, file = self.table.get(handle)
        is_clean = opened.lost is None and file.is_idle
        return is_clean and not self.replacements.may_be_trashed(opened, file)

    async def release(self, handle: int, lock_owner: int) -> None:
        """Close a file after its last descriptor, which also releases the locks of the open file.

        Pages that were written through a mapping arrive after the last `flush`.
        """
        opened, file = self.table.get(handle)
        del self.table.handles[handle]
        own = [Lock(LockKind.RECORD, owner) for owner in opened.lock_owners]
        async with file.closing:
            for lock in (Lock(LockKind.FLOCK, lock_owner), *own):
                with suppress(OSError):  # nobody takes the error
                    await self.locking.unlock(file, lock)
            if len(file.handles) == 1:
                await self.locking.cached.end(file)
        if opened.writes or len(file.handles) == 1:
            await file.publish()
        self.table.remove(opened, file)

    def release_at_once(self, handle: int) -> bool:
        """Do what `release` would. Return False, and do nothing, if that may have to wait."""
        file = self.table.get(handle)[1]
        if not file.is_idle:
            return False
        self.table.remove(self.table.handles.pop(handle), file)
        return True
