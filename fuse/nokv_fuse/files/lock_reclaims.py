"""Continues the locks of open files in the next session, after their session has lapsed.

Calls on such a file wait for the cluster's decision. If it refuses, the file is fenced: its
unstored changes are dropped, and the handles that used its locks get EIO from then on.

A reclaim never takes `File.locking` or drains the journal, because their holders wait for it.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Coroutine
from contextlib import suppress
from math import inf
from typing import Any, Final

from nokv.client.inner import Core, Session
from nokv.concurrency.tasks import shielded
from nokv.errors import LockHeld, ResultTooLarge, Stale
from nokv.types.formats import RECLAIM_FORMAT
from nokv.types.locks import LockKind, ReclaimLocks
from nokv.types.values import At
from nokv_fuse.files.file import File, Shared
from nokv_fuse.files.handles import GUARD, Handle
from nokv_fuse.values import FAILURES

RETRY_S: Final = 0.25
"""Pause after the cluster has not accepted a request."""

_LOG: Final = logging.getLogger("nokv.mount")


class LockReclaims:
    """The reclaims of a tree. `files` has its open files, by node."""

    def __init__(self, shared: Shared, files: dict[int, File]) -> None:
        self._shared = shared
        self._requests = shared.requests
        self._files = files
        self._watched: set[Session] = set()
        self._running: dict[At, asyncio.Task[None]] = {}
        """By inode, because a reclaim can outlast its open file."""

    @property
    def is_busy(self) -> bool:
        """Whether the cluster has yet to decide about some locks."""
        return bool(self._running) or any(one.has_lapsed for one in self._files.values())

    def watch(self, session: Session) -> None:
        """Reclaim the locks of a session as soon as it lapses, before the leader expires it."""

        async def after_end() -> None:
            await session.ended.wait()
            self._watched.remove(session)
            for file in self._files.values():
                if file.lock_session is session:
                    self._start(file)

        if session not in self._watched:
            self._watched.add(session)
            self._spawn(after_end())

    async def wait(self, file: File) -> None:
        """Wait until the locks of a file are valid again, or lost. They are lost at `--wait`."""
        try:
            async with asyncio.timeout(self._requests.options.deadline_s):
                await self.decided(file)
        except TimeoutError:
            if file.has_lapsed:
                self._fence(file, "the cluster did not answer in time")

    async def decided(self, file: File) -> None:
        """Do `wait` without a deadline."""
        while file.has_lapsed:
            await shielded(self._start(file))

    def affects(self, file: File) -> bool:
        """Return whether a new lock of a file must wait for a reclaim."""
        return file.has_lapsed or file.at in self._running

    async def before_lock(self, file: File) -> None:
        """Wait until no reclaim `affects` a file. Raises EIO at `--wait`."""
        try:
            async with asyncio.timeout(self._requests.options.deadline_s):
                while self.affects(file):
                    await shielded(self._start(file))
        except TimeoutError:
            raise OSError(errno.EIO, "the cluster did not answer in time") from None

    async def release_rest(self, file: File, old: Session) -> None:
        """End what a lapsed session has on a file beyond its programs' locks. Raises EIO.

        A grant or a release may have crossed the lapse, and would block others until the expiry.
        """
        await self.before_lock(file)
        if (await self._requests.home(file.at)).router.format >= RECLAIM_FORMAT:
            with suppress(LockHeld, Stale):
                await self._requests.do(ReclaimLocks(file.at, old.id))

    def release_soon(self, file: File, old: Session) -> None:
        """Do `release_rest` in the background."""

        async def release() -> None:
            with suppress(OSError):  # then it ends with its session
                await self.release_rest(file, old)

        self._spawn(release())

    # ------------------------------------------------------------ SQLite in WAL mode

    async def bind_log(self, handle: Handle, file: File) -> None:
        """Treat a change of a `*-wal` like one under the locks of its database. Raises EIO."""
        file.was_locked = True
        while file.lock_session is None and not file.contents.unnamed:
            session = await self._requests.session(file.at)
            handle.check_lock()
            if (lapsed := self._lapsed_guard(file)) is None:
                file.lock_session = file.lock_session or session
            else:
                await self.wait(lapsed)
        file.locks.users.add(handle.number)
        file.touch()

    def _lapsed_guard(self, file: File) -> File | None:
        """Return a file whose lapsed locks also protect this one.

        A checkpoint writes to the database under the locks of `*-shm`. The log has no lock at all.
        """
        if file.node.is_named(b"-wal"):
            guards = self._beside(file, b"-wal", b"-shm", b"")
        else:
            guards = self._beside(file, b"", b"-shm")
        return next((one for one in guards if one.has_lapsed), None)

    def _beside(self, file: File, suffix: bytes, *others: bytes) -> list[File]:
        """Return the open files whose names have one of the other suffixes instead."""
        nodes, name = self._shared.nodes, file.node.name
        if name is None:
            return []
        named = (nodes.named(name[0], name[1].removesuffix(suffix) + one) for one in others)
        found = (self._files.get(node.id) for node in named if node is not None)
        return [one for one in found if one is not None and one is not file]

    # ------------------------------------------------------------ one reclaim

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._requests.core.cancel_at_close(task)
        return task

    def _start(self, file: File) -> asyncio.Task[None]:
        if file.at not in self._running:
            assert file.lock_session is not None
            self._running[file.at] = self._spawn(self._reclaim(file, file.at, file.lock_session))
        return self._running[file.at]

    async def _reclaim(self, file: File, at: At, old: Session) -> None:
        try:
            await self._move(file, old)
        except OSError as error:
            if file.lock_session is old:
                self._refused(file, error)
        finally:
            del self._running[at]
            self._shared.memory.progressed()

    async def _move(self, file: File, old: Session) -> None:
        """Move the locks to the current session. Raises the cluster's refusal."""
        core = await self._requests.home(file.at)
        if core.router.format < RECLAIM_FORMAT:
            raise LockHeld("the nodes are too old to give them back")
        await old.retire(None)  # or a late publish could follow the next unlock
        while True:
            async with file.asking:
                op = _claim(file, old)
            session = await self._send(core, file, op)
            if file.lock_session is old:
                file.lock_session = session
                file.touch()
                return
            if not (op.records or op.flocks):
                return
            old = session  # a call has given up meanwhile, so release them

    async def _send(self, core: Core, file: File, op: ReclaimLocks) -> Session:
        """Repeat a command until it has an outcome, and return its session."""
        while True:
            with suppress(*FAILURES, ResultTooLarge):  # or the token has no room for a session
                session = await core.session(self._requests.options.deadline_s)
                if (lapsed := self._lapsed_guard(file)) is not None:
                    await self.decided(lapsed)
                    continue
                if await core.submit(session, op, (), inf) is not None:
                    return session
            await asyncio.sleep(RETRY_S)

    def _refused(self, file: File, error: OSError) -> None:
        if not file.handles:
            file.lock_session = None
        elif isinstance(error, Stale) and file.node.may_be_removed:  # by this mount
            file.lock_session = None
            file.lose_name()
        else:
            self._fence(file, getattr(error, "message", error))

    def _fence(self, file: File, reason: object) -> None:
        """End the locks of a file, and of those that they protect: see `_lapsed_guard`."""
        assert file.lock_session is not None
        _LOG.warning("the locks of %s have ended with their session: %s", file.path, reason)
        session, lost = file.lock_session, self._shared.lost_sessions
        lost[session.shard] = max(session.id, lost.get(session.shard, 0))
        databases = self._beside(file, b"-shm", b"")
        logs = self._beside(file, b"-shm", b"-wal")
        file.fence(all_writers=any(one.write for one in file.locks.held))
        for database in databases:
            if database.has_lapsed:  # its own reclaim then releases its locks
                self._start(database)
                database.fence(all_writers=True)
        for log in logs:
            log.locks.users.update(one.number for one in log.handles)
            log.fence(all_writers=True)


def _claim(file: File, old: Session) -> ReclaimLocks:
    """Return the command that asks for the locks that the programs of a file rely on."""
    if file.lock_session is not old:
        return ReclaimLocks(file.at, old.id)
    held = [GUARD] if file.locks.guarded else file.locks.held
    has_changes = bool(file.contents.changes) or file.node.is_named(b"-wal")
    records, flocks = (file.locks.ranges(held, kind, with_users=True) for kind in LockKind)
    return ReclaimLocks(file.at, old.id, records, flocks, has_changes)
