"""A client's session: renewals, reported progress, and everything that ends with it.

The client considers the session alive for its time to live less a margin. It counts from *sending*
the last answered renewal, on a clock that runs during suspend. The client therefore always stops
before the leader may expire the session.

After the end, no upload or download starts, open files are stale, and nothing moves to the next
session. Only commands that were already sent are still asked for, because they have an outcome.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from nokv.client.cluster.backoff import backoff_s
from nokv.client.cluster.clock import boot_ns
from nokv.client.cluster.command_stream import AGAIN, CommandStream
from nokv.client.cluster.lock_waits import LockWaits
from nokv.client.cluster.node_routing import Router
from nokv.client.cluster.read_versions import ReadVersions
from nokv.client.cluster.upload_numbers import LEASE_TIMEOUT_S, UploadNumbers
from nokv.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NokvError,
    SessionExpired,
    TokenRefused,
    Unavailable,
    WindowFull,
)
from nokv.types.commands import COMMAND_FORMAT, Command, ExpireSession, LeaseUploads, OpenSession
from nokv.types.limits import SESSION_TTL_NS_DEFAULT, SESSION_TTL_NS_MAX, STAGES_MAX, UPLOAD_WINDOW
from nokv.types.results import Leased, Result, SessionOpened
from nokv.types.values import Caller, Marks
from nokv.wire.codec import encode_command, failure_of, result_codec
from nokv.wire.connection import error_of
from nokv.wire.rpc import RENEWAL_WAIT_S, Propose, Renew, RenewReply, ResultsReply

log = logging.getLogger("nokv.client")

TTL_NS_MIN: Final = 5_000_000_000
"""Shortest time to live that clients request. The margin must be a small part of it."""

MARGIN_NS: Final = 1_000_000_000
"""The client stops this long before the end of its time to live ..."""
DRIFT_PARTS: Final = 1000
"""... and a thousandth of that time earlier, which exceeds the drift between two clocks."""

RENEWALS_PER_TTL: Final = 6
CROWDED_RENEWALS_PER_TTL: Final = 3
"""While a node has thousands of clients, whose renewals would take much of the leader's time."""
STANDBY_S: Final = 10.0, 30.0
"""At a random age in this range, a session connects to all nodes. After an election, the handshakes
of thousands of clients would take longer than their sessions last."""
LEASE_POLL_S: Final = 1.0
"""Interval of renewals while a read lease waits to be applied."""


class Session:
    """An open session, made by `Session.open`. `close` ends it in the cluster too.

    Use it from one event loop.
    """

    def __init__(
        self,
        router: Router,
        opened: SessionOpened,
        sent_ns: int,
        caller: Caller,
        rng: random.Random,
        clock_ns: Callable[[], int],
    ) -> None:
        self.id: Final = opened.session
        self.shard: Final = router.shard
        self.ttl_ns: Final = opened.ttl_ns
        self.stream: Final = CommandStream(router, opened.session, caller, rng)
        self.read_versions: Final = ReadVersions(opened.floor, opened.ttl_ns // 2)
        self.uploads: Final = UploadNumbers(self._lease_uploads)
        self.lock_waits: Final = LockWaits(router, opened.session, caller, lambda: self.valid, rng)
        self.staging: Final = asyncio.Semaphore(STAGES_MAX)
        """Lets publishes of directories wait instead of exceeding the cluster's limit."""
        self.ended: Final = asyncio.Event()
        """Set within a renewal's interval after the session has lapsed."""
        self._router = router
        self._rng = rng
        self._clock_ns = clock_ns
        self._margin_ns = MARGIN_NS + opened.ttl_ns // DRIFT_PARTS
        self._valid_until_ns = sent_ns + opened.ttl_ns - self._margin_ns
        self._dead: NokvError | None = None
        self._lapsed = False
        self._closing = False
        self._frame = 0
        self._full_since_s = (-1, 0.0)
        """The watermark at which the upload window was full, and since when (event loop time)."""
        self._renewed = asyncio.Event()
        self._keeper: asyncio.Task[None] | None = None
        self.stream.on_dead = self._die
        loop = asyncio.get_running_loop()
        self._keeper = loop.create_task(self._keep_alive(), name=f"nokv-session-{opened.session:x}")
        standby = loop.call_later(rng.uniform(*STANDBY_S), router.connect_to_all)
        self._keeper.add_done_callback(lambda _: standby.cancel())

    @classmethod
    async def open(
        cls,
        router: Router,
        *,
        ttl_ns: int,
        caller: Caller,
        timeout_s: float,
        token: bytes = b"",
        rng: random.Random | None = None,
        clock_ns: Callable[[], int] = boot_ns,
    ) -> Session:
        """Open a session. Repeating the request after a lost answer opens the same session.

        `token`: 16 random bytes that identify the request, if the caller may repeat it.

        Raises:
            InvalidArgument: the time to live is not within TTL_NS_MIN and SESSION_TTL_NS_MAX.
            Unavailable, DeadlineExceeded: no leader answered in time.
        """
        if not TTL_NS_MIN <= ttl_ns <= SESSION_TTL_NS_MAX:
            message = f"session_ttl_s is out of range: {ttl_ns / 1e9:g}"
            raise InvalidArgument(message, hint=f"use {TTL_NS_MIN / 1e9:g} to 3600 s")
        rng = rng or random.Random()
        loop = asyncio.get_running_loop()
        sent_ns, end = clock_ns(), loop.time() + timeout_s
        op = OpenSession(token or os.urandom(16), ttl_ns)
        data = encode_command(Command(COMMAND_FORMAT, 0, 0, 0, caller, op))
        result = await propose_until(router, data, timeout_s, rng)
        opened, now_ns = result.value, clock_ns()
        if not isinstance(opened, SessionOpened):
            raise failure_of(result)
        if now_ns - sent_ns > opened.ttl_ns // RENEWALS_PER_TTL:
            # The first attempt may have opened it, so the wait has used up its time to live.
            renewal = Renew(Marks(opened.session, 0, opened.floor, 0))
            with suppress(SessionExpired):
                await router.call_leader(renewal, max(0.001, end - loop.time()), timeout_s)
                sent_ns = now_ns
        return cls(router, opened, sent_ns, caller, rng, clock_ns)

    # ------------------------------------------------------------ life

    @property
    def valid(self) -> bool:
        """Whether the session is certainly alive, so that uploads and downloads may start.

        Once this was False, a late renewal changes nothing: the caller has given up its locks.
        """
        if self._clock_ns() >= self._valid_until_ns:
            self._lapsed = True
        return self._dead is None and not self._lapsed

    @property
    def left_s(self) -> float:
        """How long the session remains valid if no node answers any more."""
        return (self._valid_until_ns - self._clock_ns()) / 1e9 if self.valid else 0.0

    def check(self) -> None:
        """Check that the session is valid.

        Raises:
            SessionExpired: it has ended.
            TokenRefused: the client's token has.
        """
        self._router.credential.check()
        if not self.valid:
            message = f"session {self.id:x} has ended"
            raise SessionExpired(
                self._dead.message if self._dead is not None else message,
                hint="open the file or start the upload again",
            )

    def now_ns(self) -> int:
        """Return the time of the session's clock, in ns."""
        return self._clock_ns()

    def _die(self, error: NokvError) -> None:
        if self._dead is None:
            if not self._closing:
                reason = self._router.credential.refusal or "this client was paused or cut off"
                log.warning("session %x has ended: %s", self.id, reason)
            self._dead = error
            self.ended.set()

    def _interval_s(self) -> float:
        """Return the time between two renewals. A short session has none to spare."""
        if self._router.patience_s and self.ttl_ns >= SESSION_TTL_NS_DEFAULT:
            return self.ttl_ns / 1e9 / CROWDED_RENEWALS_PER_TTL
        return self.ttl_ns / 1e9 / RENEWALS_PER_TTL

    async def _keep_alive(self) -> None:
        early_s = 0.0
        while self.valid:
            interval_s = self._interval_s()
            pause_s = (
                min(interval_s, LEASE_POLL_S)
                if self.read_versions.waiting_for_lease
                else interval_s - early_s
            )
            try:
                async with asyncio.timeout(pause_s):
                    await self._renewed.wait()
            except TimeoutError:
                pass
            self._renewed.clear()
            if self._lapsed:  # a renewal would only keep its locks from others
                break
            try:
                sent_ns = self._clock_ns()
                await self.renew(interval_s)
                # Clients that were answered together come back together, which wakes the node once.
                was_kept = self._clock_ns() - sent_ns > 50_000_000
                early_s = min(0.9 * RENEWAL_WAIT_S, interval_s / 4) if was_kept else 0.0
            except (SessionExpired, TokenRefused) as error:
                self._die(error)
            except NokvError as error:
                log.info("session %x was not renewed: %s", self.id, error.message)
                await asyncio.sleep(self._rng.uniform(0, interval_s / 10))
                self.renew_soon()
        self._die(SessionExpired(f"session {self.id:x} could not be renewed in time"))

    def renew_soon(self) -> None:
        """Renew at once, to report progress to the leader."""
        self._renewed.set()

    async def renew(self, timeout_s: float) -> None:
        """Renew the session and report its progress to the leader.

        Raises:
            SessionExpired: the session has expired in the cluster.
            Unavailable, DeadlineExceeded: no leader answered in time.
        """
        sent_ns = self._clock_ns()
        if sent_ns + timeout_s * 1e9 > self._valid_until_ns:
            timeout_s = min(timeout_s, 3 * RENEWAL_WAIT_S)  # the leader then answers at once
        self._frame += 1
        floor, leases = self.read_versions.marks(self._frame, sent_ns)
        marks = Marks(self.id, self._frame, floor, self.uploads.watermark, leases)
        reply = await self._router.call_leader(Renew(marks), timeout_s)
        if not isinstance(reply, RenewReply):
            message = f"a renewal was answered with {type(reply).__name__}"
            raise Unavailable(message)
        until_ns = sent_ns + min(reply.ttl_ns, self.ttl_ns) - self._margin_ns
        self._valid_until_ns = max(self._valid_until_ns, until_ns)
        self.read_versions.note(reply.version)
        self.read_versions.applied(reply.marks_number)

    async def close(self, timeout_s: float = 2.0) -> None:
        """Wait for open outcomes, then end the session in the cluster. Faults raise no error."""
        self._closing = True
        self.lock_waits.close()
        if self._keeper is not None:
            self._keeper.cancel()
            await asyncio.gather(self._keeper, return_exceptions=True)
        settled = await self.stream.drain(timeout_s)
        if settled and self.valid:
            answer = self.stream.submit(ExpireSession(self.id), timeout_s=timeout_s)
            await asyncio.gather(answer, return_exceptions=True)  # the cluster may have ended it
        self._dead = self._dead or SessionExpired("the client was closed")
        await self.stream.close()

    async def retire(self, settle_s: float | None) -> None:
        """After the session has ended, ask for open outcomes, then send nothing more.

        It gives up after `settle_s`, unless a caller still waits. None: it never gives up.
        """
        assert not self.valid
        self._die(SessionExpired(f"session {self.id:x} could not be renewed in time"))
        self.lock_waits.close()
        if self._keeper is not None:
            self._keeper.cancel()
            await asyncio.gather(self._keeper, return_exceptions=True)
        while not await self.stream.drain(settle_s) and self.stream.is_awaited:
            pass
        await self.stream.close(self._dead)

    # ------------------------------------------------------------ uploads

    async def take_upload(self, deadline_s: float = LEASE_TIMEOUT_S) -> int:
        """Return a new upload number, which is in flight until `uploads.settled`.

        Raises:
            SessionExpired: the session has ended, so no upload may start.
            NokvError: the errors of LeaseUploads.
        """
        self.check()
        if deadline_s >= LEASE_TIMEOUT_S:
            return await self.uploads.take(deadline_s)
        try:
            async with asyncio.timeout(deadline_s):
                return await self.uploads.take()
        except TimeoutError:
            message = f"the upload could not begin within {deadline_s:g} s; nothing was changed"
            raise DeadlineExceeded(message, hint="check the nodes: nokv status") from None

    async def _lease_uploads(self, count: int, timeout_s: float) -> None:
        attempt = 0
        while True:
            if self.stream.full:
                await self.stream.room(timeout_s)
            result = await self.stream.submit(
                LeaseUploads(count), timeout_s=timeout_s, on_settled=self._leased
            )
            if result.code == 0:
                return
            error = failure_of(result)
            if not isinstance(error, WindowFull):
                raise error
            # The window moves with the watermark, which renewals report about once a second.
            self.check()
            self.renew_soon()
            self._check_window()
            attempt += 1
            await asyncio.sleep(LEASE_POLL_S + backoff_s(attempt, self._rng))

    def _check_window(self) -> None:
        """Record that the window of upload numbers is full.

        Raises:
            WindowFull: the same upload has blocked it for WINDOW_WAIT_S.
        """
        now_s = asyncio.get_running_loop().time()
        oldest = self.uploads.watermark
        if self._full_since_s[0] != oldest:
            self._full_since_s = oldest, now_s
        if now_s - self._full_since_s[1] < WINDOW_WAIT_S:
            return
        message = f"upload {oldest} is still open and blocks the window of {UPLOAD_WINDOW} uploads"
        raise WindowFull(message, hint="close or abort writers that were left open, then try again")

    def _leased(self, outcome: Result | NokvError) -> None:
        if isinstance(outcome, Result) and isinstance(outcome.value, Leased):
            self.uploads.leased(outcome.value)


WINDOW_WAIT_S: Final = 30.0
"""How long all uploads together wait for an old one that blocks the window."""


async def propose_until(
    router: Router, data: bytes, timeout_s: float, rng: random.Random
) -> Result:
    """Propose a command until it has a result. It must be safe to apply it twice."""
    loop = asyncio.get_running_loop()
    end = loop.time() + timeout_s
    attempt = 0
    while True:
        reply = await router.call_leader(Propose((data,)), max(0.001, end - loop.time()))
        if not isinstance(reply, ResultsReply) or len(reply.outcomes) != 1:
            message = f"a command was answered with {type(reply).__name__}"
            raise Unavailable(message)
        outcome = reply.outcomes[0]
        if outcome.error is None:
            return result_codec.decode(outcome.result)
        error = error_of(outcome.error)
        attempt += 1
        pause_s = backoff_s(attempt, rng)
        if not isinstance(error, AGAIN) or loop.time() + pause_s >= end:
            raise error
        leader = router.leader
        if leader is not None:
            router.doubt(leader, error)
        await asyncio.sleep(pause_s)
