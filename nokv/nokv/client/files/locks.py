"""Advisory locks: like flock(2) for whole files, like fcntl(2) for byte ranges.

A lock belongs to the client's session and ends with it. `held` is therefore False as soon as the
session may have expired. If the caller gives up while it waits for a lock, the client releases the
lock even if it is granted later.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from itertools import count
from typing import Final, Self

from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.lock_waits import after_recall
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.client.paths import decode_name, join
from nokv.concurrency.tasks import shielded
from nokv.errors import (
    DeadlineExceeded,
    InvalidArgument,
    LockHeld,
    NokvError,
    SessionExpired,
    Stale,
    Unavailable,
)
from nokv.types.commands import Op
from nokv.types.formats import CACHED_LOCKS_FORMAT
from nokv.types.locks import (
    TO_THE_END,
    CancelLock,
    LockKind,
    LockSet,
    LockWait,
    SetLock,
    Unlock,
)
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.results import Result
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr
from nokv.wire.codec import checked, expect
from nokv.wire.rpc import Consistency

LOOK_S: Final = 1.0
"""A lock's holder looks so often whether the path still leads to the locked file."""

_owners = count(1)
"""Numbers of lock owners in this process. Each acquisition is a new owner."""


class AsyncLock:
    """A lock made by `fs.lock`: use it with `async with`, or call `acquire` and `release`.

    It has one holder at a time, so each task or thread needs its own.
    """

    def __init__(
        self,
        core: Core,
        options: Options,
        at: At,
        *,
        shared: bool,
        span: tuple[int, int] | None,
        timeout_s: float | None,
    ) -> None:
        self._core = core
        self._options = options._replace(consistency=Consistency.LINEARIZABLE, max_stale_ms=0)
        self._at = at
        self._shared = shared
        self._kind = LockKind.FLOCK if span is None else LockKind.RECORD
        self._start, self._length = span or (0, TO_THE_END)
        self._timeout_s = timeout_s
        self._owner = 0
        """New for each acquisition, so that undoing an old request cannot release a newer lock."""
        self._session: Session | None = None
        self._file: tuple[int, int] | None = None
        """(view, inode) of the locked file."""
        self._is_acquiring = False
        self._replaced = False
        self._following: asyncio.Task[object] | None = None

    @property
    def held(self) -> bool:
        """Whether the lock is held: its session is certainly alive, and its file was not replaced.

        A task in the background notices within two seconds that the file was removed, replaced or
        rolled back. It needs the cluster, and an event loop that is not blocked.
        """
        return self._session is not None and self._session.valid and not self._replaced

    def check(self) -> None:
        """Raise Stale unless the lock is held.

        Raises:
            Stale: the lock was not acquired, its session has ended, or the path leads to another
                file.
        """
        if not self.held:
            message = "the lock is not held"
            raise Stale(
                message, hint="acquire it again; the protected data may have changed meanwhile"
            )

    async def acquire(self) -> None:
        """Wait for the lock.

        Each lock object counts as a separate owner, so no deadlock is detected. Take several locks
        in a fixed order, or with a timeout.

        Raises:
            InvalidArgument: this object holds the lock, or already waits for it.
            LockHeld: another owner held the lock until the timeout.
            Stale: the file was removed or replaced before the lock was granted.
            SessionExpired: the session ended meanwhile, as after an outage. Acquire it again.
            LockLimit: the file or session has too many locks or waiting requests.
            DeadlineExceeded, Unavailable: no answer came. If the lock was granted, it is released.
        """
        if self._session is not None and not self.held:
            await self.release()  # it was lost
        if self._session is not None or self._is_acquiring:
            message = "the lock is already acquired, or being acquired"
            raise InvalidArgument(message, hint="call fs.lock(path) in each task or thread")
        self._is_acquiring = True
        try:
            await after_recall(self._acquire)
        except NokvError as error:
            error.filename = decode_name(join(self._at.path))
            raise
        finally:
            self._is_acquiring = False

    async def _acquire(self) -> None:
        for _ in range(2):
            attr = await self._look(self._at)
            self._core = await self._core.shards.core(shard_of(attr.view, attr.inode))
            session = await self._core.session(self._options.deadline_s)
            granted = await self._acquire_in(session, attr)
            if granted is not None:
                return
        message = "the session ended twice before the lock could be requested"
        raise SessionExpired(message)

    async def _look(self, at: At) -> Attr:
        return (await ask(self._core, self._options, GetAttr(at), AttrReply)).attr

    async def _acquire_in(self, session: Session, attr: Attr) -> bool | None:
        """Acquire the lock. Return None if the session ended before the request was applied."""
        view, ino = attr.view, attr.inode
        self._owner = next(_owners)
        op = SetLock(
            At(view, ino),
            self._kind,
            self._owner,
            not self._shared,
            self._start,
            self._length,
            self._timeout_s != 0,
            os.getpid(),
            polls=self._core.router.format >= CACHED_LOCKS_FORMAT,
        )
        given_up = _Undo(self._core, session, (view, ino, self._kind), self._owner)
        try:
            result = await self._submit(session, op, given_up.settled)
            if result is None:
                return None
            answer = expect(result.value, LockSet)
            if not answer.granted:
                await self._wait(session, answer)
            if await self._is_replaced((view, ino)):  # another owner may hold the new file's lock
                raise Stale
            session.check()
        except BaseException as error:
            given_up.undo()
            if isinstance(error, SessionExpired):
                self._core.check_open()
            if isinstance(error, Stale):  # the cluster's message names only an inode
                message = "the file was removed or replaced before its lock was granted"
                hint = "acquire it again; best lock a file that nobody replaces"
                raise Stale(message, hint=hint) from None
            raise
        self._session, self._file, self._replaced = session, (view, ino), False
        self._following = asyncio.create_task(self._follow(session, (view, ino)))
        self._core.cancel_at_close(self._following)
        return True

    async def _follow(self, session: Session, file: tuple[int, int]) -> None:
        """Notice when the path no longer leads to the locked file."""
        while session.valid and not self._replaced:
            await asyncio.sleep(LOOK_S)
            with contextlib.suppress(Unavailable, DeadlineExceeded):
                self._replaced = await self._is_replaced(file)

    async def _is_replaced(self, file: tuple[int, int]) -> bool:
        """Return whether the path leads to another file, or the locked one is gone.

        A file that was renamed keeps its lock until another one takes its path.
        """
        for at in (self._at, At(*file)):
            try:
                attr = await self._look(at)
            except Unavailable, DeadlineExceeded:
                raise
            except NokvError:
                continue
            return (attr.view, attr.inode) != file
        return True

    async def _submit(
        self, session: Session, op: Op, on_settled: Callable[[Result | NokvError], None]
    ) -> Result | None:
        stream = session.stream
        if stream.full:
            await stream.room(self._options.deadline_s)
        try:
            result = await stream.submit(
                op, timeout_s=self._options.deadline_s, on_settled=on_settled
            )
        except SessionExpired:
            return None
        return checked(result)

    async def _wait(self, session: Session, answer: LockSet) -> None:
        wait = LockWait(answer.view, answer.inode, self._owner, answer.ticket)
        try:
            async with asyncio.timeout(self._timeout_s):
                granted = await session.lock_waits.wait(wait)
        except TimeoutError:
            cancel = CancelLock(answer.view, answer.inode, self._kind, answer.ticket)
            given_up = await self._core.submit(session, cancel, (), self._options.deadline_s)
            if given_up is not None and expect(given_up.value, LockSet).granted:
                return
            message = f"the lock was not free within {self._timeout_s:g} s"
            raise LockHeld(message) from None
        if not granted:
            raise Stale

    async def release(self) -> None:
        """Release the lock.

        This succeeds even if the cluster does not answer: the client repeats the command until the
        session ends, which also releases the lock.
        """
        session, file = self._session, self._file
        if session is None or file is None:
            message = "the lock is not acquired"
            raise InvalidArgument(message)
        self._session = self._file = None
        if self._following is not None:
            self._following.cancel()
        if not session.valid:
            return
        asked = self._core.undo(session, Unlock(*file, self._kind, self._owner))
        if asked is None:
            return
        with contextlib.suppress(TimeoutError, DeadlineExceeded):
            async with asyncio.timeout(self._options.deadline_s):
                await shielded(asked)

    async def __aenter__(self) -> Self:
        """Acquire it."""
        await self.acquire()
        return self

    async def __aexit__(self, *_: object) -> None:
        """Release it."""
        await self.release()


class _Undo:
    """Releases a lock whose caller gave up, as soon as the outcome of the request is known."""

    def __init__(
        self, core: Core, session: Session, place: tuple[int, int, int], owner: int
    ) -> None:
        self._core = core
        self._session = session
        self._place = place
        """(view, inode, kind)."""
        self._owner = owner
        self._answer: LockSet | None = None
        self._known = False
        self._given_up = False

    def settled(self, outcome: Result | NokvError) -> None:
        """Record the outcome of the request. Called once."""
        self._known = True
        if isinstance(outcome, Result) and isinstance(outcome.value, LockSet):
            self._answer = outcome.value
        if self._given_up:
            self._undo()

    def undo(self) -> None:
        """Release the lock now, or when the outcome is known."""
        self._given_up = True
        if self._known:
            self._undo()

    def _undo(self) -> None:
        answer = self._answer
        if answer is None or not self._session.valid:
            return
        unlock = Unlock(*self._place, self._owner)
        if answer.granted:
            self._core.undo(self._session, unlock)
            return
        asked = self._core.undo(self._session, CancelLock(*self._place, answer.ticket))
        if asked is not None:  # the lock may have been granted before the cancel
            asked.add_done_callback(lambda _: self._core.undo(self._session, unlock))
