"""Keeps a lock on a whole file between the record locks of programs, which then cost no command.

Every command about a cached lock holds `File.locking`. So no program gets or releases a lock while
the cluster may know more than the mount.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Final

from nokv.client.inner import Core, Session, expect
from nokv.errors import NokvError
from nokv.types.commands import Op
from nokv.types.formats import CACHED_LOCKS_FORMAT, CLIENTS_FORMAT
from nokv.types.limits import CACHED_RANGES_MAX
from nokv.types.locks import CacheLock, LockKind, LockSet, ReturnLock
from nokv.types.results import Result
from nokv_fuse.cluster import Requests
from nokv_fuse.files.file import File
from nokv_fuse.files.lock_reclaims import LockReclaims
from nokv_fuse.values import Lock

RENEW_S: Final = 0.25
"""How often a cached lock is renewed. Another machine waits about so long for it."""

RETRY_S: Final = 0.25
"""Pause after the cluster has refused to take a lock back."""


@dataclass(slots=True)
class _Cached:
    core: Core
    session: Session
    owner: int
    """New for each grant, so that a late command cannot affect a later lock."""
    write: bool
    was_used: bool = True
    """Since the last renewal."""
    due: asyncio.Event = field(default_factory=asyncio.Event)
    """Ends the wait for the next renewal."""

    async def run(self, op: Op) -> Result | None:
        """Return the result of a command, or None once the session has ended.

        It has no deadline, because the mount must know whether it or the cluster has the locks.
        """
        if not self.session.valid:
            return None
        sending = asyncio.create_task(self.core.submit(self.session, op, (), inf))
        try:
            while self.session.valid and not sending.done():
                await asyncio.wait({sending}, timeout=self.session.left_s)
            return sending.result() if sending.done() else None
        finally:
            sending.cancel()


def _is_granted(result: Result | None) -> bool:
    return result is not None and expect(result.value, LockSet).granted


class CachedLocks:
    """The cached locks of a mount. Unless noted, the caller of a method holds `File.locking`."""

    def __init__(self, requests: Requests, reclaims: LockReclaims, *, is_on: bool) -> None:
        self._reclaims = reclaims
        self._requests = requests
        self.is_on: Final = is_on
        self.files: Final[dict[File, _Cached]] = {}

    def covers(self, file: File, lock: Lock) -> bool:
        """Return whether no other machine can hold a lock that conflicts with this one."""
        cached = self.files.get(file)
        if cached is None or not cached.session.valid:
            return False
        return lock.kind == LockKind.RECORD and (cached.write or not lock.write)

    async def ask(self, file: File, lock: Lock) -> None:
        """Note a program's request, and get a cached lock if the file is locked often."""
        now_s = asyncio.get_running_loop().time()
        write = file.lock_history.note(now_s, write=lock.write)
        if write is None:
            return
        at, owner, core = file.at, secrets.randbits(64), await self._requests.home(file.at)
        old, result = self.files.get(file), None
        if old is not None and lock.write and not old.write:
            await self.give_back(file)
            cached = _Cached(core, old.session, owner, write)
            with suppress(NokvError):
                result = await cached.run(CacheLock(at, owner, write, replaces=True))
        elif old is None and not file.locks.held and core.router.format >= CACHED_LOCKS_FORMAT:
            cached = _Cached(core, await self._requests.session(at), owner, write)
            op, undo = CacheLock(at, owner, write), ReturnLock(at.view, at.inode, owner)
            deadline_s = self._requests.options.deadline_s
            with suppress(PermissionError):
                result = await core.acquire(cached.session, op, deadline_s, lambda _: undo)
        else:
            return
        if _is_granted(result):
            self.files[file] = cached
            core.cancel_at_close(asyncio.create_task(self._keep(file, cached)))
        else:
            file.lock_history.refused(now_s)

    async def use(self, file: File, lock: Lock) -> Session | None:
        """Return the session under whose cached lock a range can be locked or unlocked.

        If there is none, the cluster has all locks of the file afterwards.
        """
        # One lock can split another.
        if not self.covers(file, lock) or len(file.locks.held) + 2 > CACHED_RANGES_MAX:
            await self.give_back(file)
            return None
        self.files[file].was_used = True
        return self.files[file].session

    async def give_back(self, file: File) -> None:
        """Replace the cached lock, if any, with those of the programs, unless its session ends."""
        cached = self.files.get(file)
        if cached is None:
            return
        locks = () if file.contents.unnamed else file.locks.held
        with_users = cached.core.router.format >= CLIENTS_FORMAT
        held = file.locks.ranges(locks, LockKind.RECORD, with_users=with_users)
        op = ReturnLock(file.at.view, file.at.inode, cached.owner, held)
        try:
            while True:
                with suppress(NokvError):
                    await cached.run(op)
                    break
                await asyncio.sleep(RETRY_S)
        finally:
            del self.files[file]
            cached.due.set()
        if not cached.session.valid:  # a new leader keeps that session, and its lock
            self._reclaims.release_soon(file, cached.session)

    async def end(self, file: File) -> None:
        """Do `give_back` for a caller that does not hold `File.locking`."""
        if file in self.files:
            async with file.locking:
                await self.give_back(file)

    def end_soon(self) -> None:
        """Begin to return all cached locks. The caller need not hold anything."""
        for cached in self.files.values():
            cached.was_used = False
            cached.due.set()

    async def _keep(self, file: File, cached: _Cached) -> None:
        while self.files.get(file) is cached:
            with suppress(TimeoutError):
                async with asyncio.timeout(RENEW_S):
                    await cached.due.wait()
            cached.due.clear()
            async with file.locking:
                if self.files.get(file) is cached and not await self._renew(file, cached):
                    await self.give_back(file)

    async def _renew(self, file: File, cached: _Cached) -> bool:
        """Return whether programs still use a cached lock, and no other machine waits for it."""
        if not cached.was_used:
            return False
        cached.was_used = False
        op = CacheLock(file.at, cached.owner, cached.write, renews=True)
        with suppress(NokvError):
            if _is_granted(await cached.run(op)):
                return True
        file.lock_history.refused(asyncio.get_running_loop().time())
        return False
