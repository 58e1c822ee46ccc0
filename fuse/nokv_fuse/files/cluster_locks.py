"""Locks across machines: the cluster's locks, with the owners that the kernel names.

A lock is released after everything that was written is published. The next owner sees the changes,
because `FileLocks.lock` returns after the kernel has dropped what other machines have changed.

The mount decides alone about locks of a file that has no name, and of a file that it holds for its
own programs. sqlite's WAL mode needs memory that its processes share (`*-shm`), so only one machine
at a time may lock such a file. These locks also protect the log (`*-wal`), which has none itself.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from nokv.client.inner import Core, Session, after_recall, expect
from nokv.concurrency.tasks import shielded
from nokv.errors import LockHeld, SessionExpired, Stale
from nokv.types.commands import Op
from nokv.types.formats import CACHED_LOCKS_FORMAT, CLIENTS_FORMAT
from nokv.types.limits import LOCK_OFFSET_END
from nokv.types.locks import (
    CancelLock,
    LockConflict,
    LockKind,
    LockSet,
    LockWait,
    SetLock,
    TestLock,
    Unlock,
)
from nokv.types.results import Result
from nokv.types.values import At, Attr
from nokv_fuse.cluster import Requests
from nokv_fuse.files.cached_locks import CachedLocks
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import GUARD, Handle
from nokv_fuse.files.lock_reclaims import LockReclaims
from nokv_fuse.files.lock_requests import LockRequests
from nokv_fuse.files.memory import Memory
from nokv_fuse.values import FAILURES, Lock, io_error, os_error

T = TypeVar("T")

CLOSING_S: Final = (0.02, 0.06, 0.17)
"""Pauses before flock(2) without waiting tries again, if another machine has the lock. close(2)
returns there before the kernel sends the RELEASE that ends it."""


class _LapsedError(Exception):
    """The session of a request has lapsed before the program got its lock."""

    def __init__(self, session: Session) -> None:
        self.session: Final = session


class Locking:
    """Sets and releases the locks of a mount. With `caches`, it keeps those of busy files."""

    def __init__(
        self, requests: Requests, memory: Memory, reclaims: LockReclaims, *, caches: bool
    ) -> None:
        self.cached: Final = CachedLocks(requests, reclaims, is_on=caches)
        self.asked: Final = LockRequests()
        self._requests = requests
        self._memory = memory
        self._reclaims = reclaims
        self._waiting: dict[asyncio.Task[Any] | None, asyncio.Future[Any]] = {}
        """The future of each request that waits for a lock."""

    def interrupt(self, request: asyncio.Task[None]) -> None:
        """End a request with EINTR if it waits for a lock."""
        if request in self._waiting:
            self._waiting[request].cancel()

    async def outwait_reclaim(self, file: File) -> None:
        """Wait until a file can get a new lock. Raises InterruptedError or EIO."""
        if self._reclaims.affects(file):
            await self.interruptible(self._reclaims.before_lock(file))

    async def lock(
        self, handle: Handle, file: File, lock: Lock, *, wait: bool, alone: bool
    ) -> None:
        """Set a lock.

        Args:
            handle, file: the open file.
            lock: the lock.
            wait: wait until it is free.
            alone: let no other machine lock the file meanwhile.

        Raises:
            LockHeld: another owner holds a conflicting lock.
            InterruptedError: `interrupt` was called.
            OSError: EIO: the handle has lost its locks, or the cluster is away.
        """
        if not lock.write and file.locks.owns(lock, write=True):
            await file.publish_mapped()  # others may read from now on

        async def attempt() -> None:
            while True:
                await self.outwait_reclaim(file)
                handle.check_lock()
                is_alone = file.locks.guarded or (alone and not file.locks.held)
                try:
                    if is_alone or file.contents.unnamed:
                        return await self._lock_here(handle, file, lock, wait=wait, alone=is_alone)
                    return await self._lock_after_close(handle, file, lock, wait=wait)
                except _LapsedError as lapse:
                    await self.interruptible(self._reclaims.release_rest(file, lapse.session))

        try:
            await after_recall(attempt, self._pause)
        except Stale:  # the file has lost its last name
            await file.publish()
            file.lose_name()
            await self._lock_here(handle, file, lock, wait=wait, alone=False)
        except FAILURES as error:
            raise io_error(error) from error
        handle.is_overtaken = False
        file.touch()
        await file.keep_locks()
        if handle.lost_lock or handle not in file.handles:  # its program was killed meanwhile
            await self.unlock(file, lock)
        handle.check_lock()

    async def name(self, file: File, directory: At, name: bytes) -> Attr:
        """Give a file its first name, and set in the cluster the locks that it has here.

        If another machine is faster, the programs that hold them get EIO from then on.
        """
        async with file.locking:
            attr = await file.gain_name(directory, name)
            for lock in list(file.locks.held):
                try:
                    file.lock_session, _ = await self._request(file, lock, wait=False)
                except OSError:
                    file.lose_locks(file.locks.users)
                    break
        return attr

    async def _lock_after_close(
        self, handle: Handle, file: File, lock: Lock, *, wait: bool
    ) -> None:
        """Set a lock in the cluster, but let another machine finish a close before a refusal."""
        for pause_s in CLOSING_S if lock.kind == LockKind.FLOCK else ():
            try:
                return await self._lock_in_cluster(handle, file, lock, wait=wait)
            except LockHeld:
                if file.locks.conflict(lock) is not None:
                    raise
            await asyncio.sleep(pause_s)
        return await self._lock_in_cluster(handle, file, lock, wait=wait)

    async def _lock_in_cluster(self, handle: Handle, file: File, lock: Lock, *, wait: bool) -> None:
        if self.cached.is_on and lock.kind == LockKind.RECORD:
            if await self._lock_cached(handle, file, lock, wait=wait):
                return
            for other in list(self.cached.files) if wait else ():
                if other.locks.owns(Lock(lock.kind, lock.owner)):
                    await self.cached.end(other)  # or the cluster could miss a deadlock
        async with file.locking:
            await self.cached.give_back(file)
            session, answer = await self._request(file, lock, wait=wait)
            if answer.granted:
                await self._granted(handle, file, lock, session)
            elif lock.kind == LockKind.FLOCK:
                _released(file, lock)  # flock(2) gives the old lock back before it waits
        if not answer.granted:
            await self._wait(session, lock, answer)
            await self._granted(handle, file, lock, session)

    async def _lock_cached(self, handle: Handle, file: File, lock: Lock, *, wait: bool) -> bool:
        """Set a lock under a cached one. Return False if the cluster has to decide."""
        if not file.locks.held:
            await file.publish()  # what was written without a lock
        async with file.locking:
            await self.cached.ask(file, lock)
            session = await self.cached.use(file, lock)
            if session is None:
                return False
            if file.locks.conflict(lock) is not None:
                if wait:
                    return False
                raise LockHeld
            file.locks.grant(lock, handle.number)
            file.lock_session = session
            return True

    async def _granted(self, handle: Handle, file: File, lock: Lock, session: Session) -> None:
        if not file.locks.held:
            await file.publish()  # what was written without a lock
            _need_valid(session)
        file.locks.grant(lock, handle.number)
        file.lock_session = session

    async def _lock_here(
        self, handle: Handle, file: File, lock: Lock, *, wait: bool, alone: bool
    ) -> None:
        """Set a lock that only this mount knows."""
        while True:
            async with file.locking:
                if alone and not file.locks.guarded and not file.contents.unnamed:
                    session, answer = await self._request(file, GUARD, wait=wait)
                    if not answer.granted:
                        await self._wait(session, GUARD, answer)
                    await file.publish()
                    await file.renew()
                    _need_valid(session)
                    file.locks.guarded, file.lock_session = True, session
                if file.locks.conflict(lock) is None:
                    file.locks.grant(lock, handle.number)
                    return
                released = self._memory.progress()
            if not wait:
                raise LockHeld
            await self.interruptible(released)

    async def _request(self, file: File, lock: Lock, *, wait: bool) -> tuple[Session, LockSet]:
        """Ask the cluster for a lock, in the session that holds the others of the file."""
        at, deadline_s = file.at, self._requests.options.deadline_s
        core = await self._requests.home(at)
        op = SetLock(
            *(at, lock.kind, lock.owner, lock.write),
            *(lock.start, lock.length, wait, lock.pid),
            polls=core.router.format >= CACHED_LOCKS_FORMAT,
            uid=file.locks.uids.get(lock.owner) if core.router.format >= CLIENTS_FORMAT else None,
        )

        def undo(result: Result) -> Op:
            answer = expect(result.value, LockSet)
            return _unlock(at, lock) if answer.granted else _cancel(lock, answer)

        while True:
            await self.outwait_reclaim(file)
            session = file.lock_session or await self._session(core, at)
            async with file.asking:
                result = await core.acquire(session, op, deadline_s, undo)
            if result is not None:
                return session, expect(result.value, LockSet)

    async def _session(self, core: Core, at: At) -> Session:
        """Return the current session. The wait for a new one can be interrupted."""
        session = core.session_now
        if session is not None and session.valid:
            return session
        return await self.interruptible(self._requests.session(at))

    async def _wait(self, session: Session, lock: Lock, answer: LockSet) -> None:
        """Wait until a queued lock is granted."""
        place = LockWait(answer.view, answer.inode, lock.owner, answer.ticket)
        try:
            granted = await self.interruptible(session.lock_waits.wait(place))
        except SessionExpired:
            raise _LapsedError(session) from None
        except InterruptedError:
            if not await self._leave_queue(session, lock, answer):
                raise
        else:
            if not granted:
                raise Stale
        _need_valid(session)

    async def _leave_queue(self, session: Session, lock: Lock, answer: LockSet) -> bool:
        """Cancel a request. Return whether the lock was granted first."""
        core = await self._requests.home(At(answer.view, answer.inode))
        asked = core.undo(session, _cancel(lock, answer))
        try:
            result = await asked if asked is not None else None
        except FAILURES:
            if session.valid:
                raise
            return False
        return isinstance(result, Result) and expect(result.value, LockSet).granted

    async def _pause(self, pause_s: float) -> None:
        await self.interruptible(asyncio.sleep(pause_s))

    async def interruptible(self, work: Awaitable[T]) -> T:
        """Return the result of `work`. Raises InterruptedError after `interrupt`."""
        task, waiting = asyncio.current_task(), asyncio.ensure_future(work)
        self._waiting[task] = waiting
        try:
            await asyncio.wait({waiting})
        finally:
            del self._waiting[task]
            waiting.cancel()
        if waiting.cancelled():
            raise os_error(errno.EINTR)
        return waiting.result()

    async def unlock(self, file: File, lock: Lock) -> None:
        """Release the owner's locks in a range, after everything is published.

        Raises:
            OSError: what was written could not be published. The lock is released.
        """
        await file.keep_locks()  # a release would hide that they were lost
        locks, error = file.locks, None
        if not locks.owns(lock):
            return
        if not locks.guarded:
            exclusive = locks.owns(lock, write=True)
            error = await (file.publish_mapped() if exclusive else file.publish())
        async with file.locking:
            if session := await self.cached.use(file, lock._replace(write=False)):
                async with file.asking:
                    await session.stream.abandoned_settled()  # as before `Unlock`: see `Core.undo`
            elif not locks.guarded:
                session = await self._release(file, lock)
            elif locks.is_last(lock):
                error = await file.publish_mapped()
                session = await self._release(file, GUARD)
            _released(file, lock)
        self._memory.progressed()
        if session is not None and not session.valid:
            with suppress(OSError):  # then the lock ends with its session
                await self._reclaims.release_rest(file, session)
        if error is not None:
            raise error

    async def _release(self, file: File, lock: Lock) -> Session | None:
        """Release a lock in the cluster, and return its session, which may have lapsed."""
        core = await self._requests.home(file.at)
        await file.keep_locks()
        session = file.lock_session
        if session is not None and (asked := core.undo(session, _unlock(file.at, lock))):
            async with file.asking:
                with suppress(*FAILURES):
                    await shielded(asked)
        return session

    async def test(self, file: File, lock: Lock, *, alone: bool) -> Lock | None:
        """Return a lock that conflicts with another one, or None."""
        return await after_recall(partial(self._test, file, lock, alone=alone), self._pause)

    async def _test(self, file: File, lock: Lock, *, alone: bool) -> Lock | None:
        if file in self.cached.files:
            async with file.locking:
                if (own := file.locks.conflict(lock)) or self.cached.covers(file, lock):
                    return own
        if file.locks.guarded or file.contents.unnamed:
            return file.locks.conflict(lock)
        asked = GUARD if alone else lock
        session = await self._requests.session(file.at)
        core = await self._requests.home(file.at)
        request = TestLock(
            *(file.at, session.id, asked.kind, asked.owner, asked.write),
            *(asked.start, asked.length),
            polls=core.router.format >= CACHED_LOCKS_FORMAT,
        )
        found = await self._requests.read(request, LockConflict)
        if not found.held:
            return file.locks.conflict(lock)  # a cached lock may have replaced it meanwhile
        if alone:
            return lock._replace(write=True, pid=0)
        end = found.start + found.length if found.length else LOCK_OFFSET_END
        pid = found.pid if found.session == session.id else 0  # of this machine only
        return Lock(lock.kind, found.owner, found.start, end, found.write, pid)


def _need_valid(session: Session) -> None:
    """Raise unless a grant can be recorded. The reclaim of a lapsed session may not know it."""
    if not session.valid:
        raise _LapsedError(session)


def _released(file: File, lock: Lock) -> None:
    """Note that the owner's locks in a range are released."""
    file.locks.release(lock)
    if not file.locks.held:
        file.locks.end()
        file.touch()
        file.lock_session = None


def _unlock(at: At, lock: Lock) -> Unlock:
    return Unlock(at.view, at.inode, lock.kind, lock.owner, lock.start, lock.length)


def _cancel(lock: Lock, answer: LockSet) -> CancelLock:
    return CancelLock(answer.view, answer.inode, lock.kind, answer.ticket)
