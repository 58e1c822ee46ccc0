"""Waiting for locks: one request to the leader covers all waiting locks of a session."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

from nokv.client.cluster.backoff import backoff_s
from nokv.client.cluster.node_routing import Router
from nokv.errors import LockCached, NokvError, SessionExpired, TokenRefused
from nokv.types.locks import LocksWaited, LockWait, WaitLocks
from nokv.types.values import Caller
from nokv.wire.rpc import Query, QueryReply

POLL_TIMEOUT_S: Final = 10.0
"""Timeout of one request. The leader answers within three seconds."""

PAUSE_S: Final = 0.05
"""Pause after an answer without a change."""

RECALL_S: Final = 1.0
"""A running mount returns a cached lock within this time."""

STALLED_PAUSE_S: Final = 0.5
"""Pause between requests that meet a cached lock after that time."""


async def after_recall[T](
    request: Callable[[], Awaitable[T]],
    stalled: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> T:
    """Repeat a request until it meets no cached lock, which ends at the latest with its session.

    `stalled` makes the pauses after RECALL_S.
    """
    now_s = asyncio.get_running_loop().time
    end_s = now_s() + RECALL_S
    while True:
        try:
            return await request()
        except LockCached:
            await (asyncio.sleep(PAUSE_S) if now_s() < end_s else stalled(STALLED_PAUSE_S))


class LockWaits:
    """The lock requests of one session that are waiting in a queue.

    Args:
        router: finds the leader.
        session: the session that owns the requests.
        caller: the user and groups that ask.
        valid: returns whether the session is alive.
        rng: random numbers for the delays between retries.
    """

    def __init__(
        self,
        router: Router,
        session: int,
        caller: Caller,
        valid: Callable[[], bool],
        rng: random.Random,
    ) -> None:
        self._router = router
        self._session = session
        self._caller = caller
        self._valid = valid
        self._rng = rng
        self._waits: dict[int, tuple[LockWait, asyncio.Future[bool]]] = {}
        self._asking: asyncio.Task[None] | None = None

    async def wait(self, wait: LockWait) -> bool:
        """Wait until a request leaves the queue. Return whether the lock was granted.

        False means that the file was deleted.

        Raises:
            SessionExpired: the session has ended.
            TokenRefused: the client's token has.
        """
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waits[wait.ticket] = (wait, done)
        self._ask_anew()
        try:
            return await done
        finally:
            self._waits.pop(wait.ticket, None)
            if not self._waits:
                self.close()

    def close(self) -> None:
        """Stop asking. Waiting callers receive SessionExpired."""
        if self._asking is not None:
            self._asking.cancel()
            self._asking = None
        self._fail(SessionExpired("the session ended while it waited for the lock"))

    def _ask_anew(self) -> None:
        if self._asking is not None:
            self._asking.cancel()
        self._asking = asyncio.get_running_loop().create_task(self._ask(), name="nokv-lock-waits")

    async def _ask(self) -> None:
        failures = 0
        while self._waits:
            if not self._valid():
                self._fail(SessionExpired(f"session {self._session:x} has ended"))
                return
            waits = tuple(wait for wait, _ in self._waits.values())
            request = Query(self._caller, WaitLocks(self._session, waits))
            try:
                reply = await self._router.call_leader(request, POLL_TIMEOUT_S)
            except (SessionExpired, TokenRefused) as error:
                self._fail(error)
                return
            except NokvError:
                failures += 1
                await asyncio.sleep(backoff_s(failures, self._rng))
                continue
            failures = 0
            value = reply.value if isinstance(reply, QueryReply) else None
            over = value.over if isinstance(value, LocksWaited) else ()
            for outcome in over:
                found = self._waits.pop(outcome.ticket, None)
                if found is not None and not found[1].done():
                    found[1].set_result(outcome.granted)
            if not over:
                await asyncio.sleep(PAUSE_S)

    def _fail(self, error: NokvError) -> None:
        waits, self._waits = self._waits, {}
        for _, done in waits.values():
            if not done.done():
                done.set_exception(error)
