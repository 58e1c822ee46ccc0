"""Sends the commands of a session: sequence numbers, batches, retries and outcomes.

A command is encoded once, with its session and sequence number. The client sends the same bytes to
each new leader until the outcome is known. The state machine answers a repeated number with the
first result.

A node that refuses a command has not replicated it. A refusal therefore settles a command only if
all its attempts were refused. After one lost answer, only a result settles it.

The caller may time out earlier. The client still keeps asking, because it can acknowledge the
sequence number and end the upload only when the outcome is known.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from nokv.client.cluster.backoff import backoff_s
from nokv.client.cluster.confine import confine
from nokv.client.cluster.node_routing import Router, Settled, in_shard
from nokv.concurrency.tasks import shielded
from nokv.errors import (
    DeadlineExceeded,
    NokvError,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Remedy,
    SequenceReused,
    SessionExpired,
    TokenRefused,
    TooLarge,
    Unavailable,
    UnknownSession,
    WindowFull,
)
from nokv.types.commands import COMMAND_FORMAT, Command, Op, Predicate
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import BATCH_MAX, COMMAND_BYTES_MAX, RESULT_WINDOW
from nokv.types.results import Result
from nokv.types.values import Caller
from nokv.wire.codec import command_codec, encode_command, failure_of, result_codec
from nokv.wire.connection import RpcConnection, error_of
from nokv.wire.rpc import Outcome, Propose, ResponseBody, ResultsReply

WINDOW: Final = RESULT_WINDOW - 64
"""Maximum number of sequence numbers after the acknowledged one. Must be below RESULT_WINDOW."""

OPEN_BYTES_MAX: Final = 64 * 1024 * 1024
"""Maximum size of all commands without an outcome. One command may exceed it."""

BATCH_BYTES: Final = 2 * 1024 * 1024
"""Maximum size of a batch, so that its frame stays below FRAME_BYTES_MAX."""

ATTEMPT_S: Final = 5.0
"""Timeout of a batch at one node, before its commands are sent again."""

SWEEP_S: Final = 0.1
"""How often deadlines are checked."""

AGAIN: Final = (NotLeader, NotReady, Overloaded, WindowFull, Unavailable, DeadlineExceeded)
"""Errors after which another attempt may succeed."""


class Call:
    """A command without a known outcome."""

    __slots__ = (
        "answer",
        "data",
        "deadline_s",
        "failures",
        "on_settled",
        "queued",
        "refusal",
        "seq",
        "settled",
        "unresolved",
    )

    def __init__(
        self, seq: int, data: bytes, answer: asyncio.Future[Result], deadline_s: float
    ) -> None:
        self.seq = seq
        self.data = data
        """The encoded command. All attempts send exactly these bytes."""
        self.answer = answer
        """The caller's future. It may be done long before the outcome is known."""
        self.deadline_s = deadline_s
        """When the caller receives DeadlineExceeded, in event loop time."""
        self.unresolved = 0
        """Attempts that were sent and not refused.

        While there are any, only a result settles it.
        """
        self.failures = 0
        """Attempts without an outcome. They determine the backoff."""
        self.refusal: NokvError | None = None
        """The last refusal."""
        self.queued = True
        """Whether it waits to be sent (again)."""
        self.on_settled: tuple[Settled | None, ...] = ()
        """Called once, when the outcome is certain."""
        self.settled: asyncio.Future[None] | None = None
        """For `abandoned_settled`."""


class CommandStream:
    """The ordered commands of one session. Use it from one event loop.

    Args:
        router: finds the leader.
        session: the session's id; 0 while it is being opened.
        caller: the default user and groups of the commands.
        rng: random numbers for the delays between retries.
    """

    def __init__(
        self, router: Router, session: int, caller: Caller, rng: random.Random | None = None
    ) -> None:
        self.session = session
        self.caller = caller
        self.acked = 0
        """All outcomes up to this sequence number are known. Never decreases."""
        self.version = 0
        """The highest version of any result."""
        self.on_dead: Callable[[NokvError], None] | None = None
        """Called when a result reports that the session has ended."""
        self._router = router
        self._rng = rng or random.Random()
        self._loop = asyncio.get_running_loop()
        self._next_seq = 1
        self._open: dict[int, Call] = {}
        self._settled_above: set[int] = set()
        """Settled sequence numbers above `acked`."""
        self._open_bytes = 0
        self._outbox: deque[Call] = deque()
        self._again: list[Call] = []
        """Calls whose last attempt failed."""
        self._flush_due = False
        self._batches: set[asyncio.Future[ResponseBody]] = set()
        self._pump: asyncio.Task[None] | None = None
        self._sweeper: asyncio.TimerHandle | None = None
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._idle: list[asyncio.Future[None]] = []
        self._closed = False
        self._closed_for: NokvError | None = None
        """The error passed to `close`."""

    # ------------------------------------------------------------ submitting

    @property
    def open_count(self) -> int:
        """The number of commands without an outcome."""
        return len(self._open)

    @property
    def is_awaited(self) -> bool:
        """Whether a caller waits for an outcome, or for `drain`."""
        is_draining = not all(one.done() for one in self._idle)
        return is_draining or not all(call.answer.done() for call in self._open.values())

    def open_commands(self) -> list[bytes]:
        """Return the encoded commands without an outcome, ordered by sequence number."""
        return [call.data for _, call in sorted(self._open.items())]

    @property
    def full(self) -> bool:
        """Whether another command must first wait for `room`."""
        return self._over() or bool(self._waiting)

    async def room(self, timeout_s: float) -> None:
        """Wait until a command may be submitted.

        Raises:
            DeadlineExceeded: the window stayed full.
        """
        first = True
        try:
            async with asyncio.timeout(timeout_s):
                while first or self._over():
                    room: asyncio.Future[None] = self._loop.create_future()
                    # Woken, but another command was faster: return to the head of the queue.
                    self._waiting.append(room) if first else self._waiting.appendleft(room)
                    first = False
                    if not self._over():
                        self._wake()
                    try:
                        await room
                    finally:
                        if room in self._waiting:
                            self._waiting.remove(room)
        except TimeoutError:
            message = f"too many unanswered commands ({len(self._open)}): the command was not sent"
            error = DeadlineExceeded(message, hint="check the cluster: nokv status")
            raise in_shard(self._router.shard, error) from None
        finally:
            self._loop.call_soon(self._wake)

    def _over(self) -> bool:
        return self._next_seq - self.acked > WINDOW or self._open_bytes >= OPEN_BYTES_MAX

    def submit(
        self,
        op: Op,
        *,
        timeout_s: float,
        predicates: tuple[Predicate, ...] = (),
        on_settled: Settled | None = None,
        caller: Caller | None = None,
    ) -> asyncio.Future[Result]:
        """Send a command and return a future of its result. The caller may ignore the future.

        The future holds the result, even a failed one, or raises one of:

        - DeadlineExceeded: the outcome may be unknown; the client keeps asking for it.
        - OutcomeUnknown: the client was closed, or the cluster has forgotten the outcome.
        - the error with which every attempt was refused.

        Raises:
            TooLarge: the command exceeds COMMAND_BYTES_MAX and was not sent.
            Unavailable: the stream was closed; or the error passed to `close`.
            OutsideRoot: the client is confined to a directory, and a path lies outside.
        """
        if self._closed:
            error = self._closed_for or Unavailable(
                "the client is closed", hint=Remedy.CONNECT_AGAIN
            )
            raise error.reworded()
        assert self._next_seq - self.acked <= RESULT_WINDOW, "the caller must wait for room first"
        if root := self._router.root:
            op, predicates = confine(op, root), confine(predicates, root)
        seq, on_command = self._next_seq, self._router.on_command
        own, holder_settled = (on_command and on_command(op)) or (None, None)
        command = Command(
            COMMAND_FORMAT,
            self.session,
            seq,
            self.acked,
            self.caller if caller is None else caller,
            op,
            predicates,
            own,
        )
        # Once all members know every field, finding out which ones are used is a waste of time.
        is_current = self._router.format >= STATE_FORMAT
        data = command_codec.encode(command) if is_current else encode_command(command)
        if len(data) > COMMAND_BYTES_MAX:
            message = f"the command has {len(data)} bytes; the limit is {COMMAND_BYTES_MAX}"
            if holder_settled is not None:
                holder_settled(TooLarge(message))
            raise TooLarge(message)
        self._next_seq = seq + 1
        answer: asyncio.Future[Result] = self._loop.create_future()
        call = Call(seq, data, answer, self._loop.time() + timeout_s)
        call.on_settled = holder_settled, on_settled
        self._open[seq] = call
        self._open_bytes += len(data)
        self._outbox.append(call)
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._flush)
        if self._sweeper is None:
            self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)
        return answer

    # ------------------------------------------------------------ sending

    def _flush(self, *, has_waited: bool = False) -> None:
        self._flush_due = False
        if self._closed or not self._outbox:
            return
        connection = self._router.leader
        if connection is None or (self._router.throttle.gap_s and not has_waited):
            self._start_pump()
            return
        room = self._router.throttle.batch_max
        while self._outbox and room > 0:
            batch: list[Call] = []
            n_bytes = 0
            while self._outbox and len(batch) < BATCH_MAX and room > 0:
                call = self._outbox[0]
                if batch and n_bytes + len(call.data) > BATCH_BYTES:
                    break
                self._outbox.popleft()
                if call.answer.done() and call.unresolved == 0:
                    self._settle(
                        call, DeadlineExceeded("the caller gave up before the command was sent")
                    )
                    continue
                call.unresolved += 1
                call.queued = False
                n_bytes += len(call.data)
                room -= 1
                batch.append(call)
            if batch:
                self._deliver(connection, batch)

    def _deliver(self, connection: RpcConnection, batch: list[Call]) -> None:
        """Send a batch. This needs a task only if the connection has no room for it."""
        body = Propose(tuple([call.data for call in batch]))
        answer: asyncio.Future[ResponseBody]
        attempt_s = connection.attempt_s(ATTEMPT_S)
        if connection.full or connection.closed:
            answer = self._loop.create_task(connection.call(body, timeout_s=attempt_s))
        else:
            answer = connection.send(body, timeout_s=attempt_s)
        self._batches.add(answer)
        answer.add_done_callback(partial(self._delivered, connection, batch, self._loop.time()))

    def _delivered(
        self,
        connection: RpcConnection,
        batch: list[Call],
        sent_s: float,
        answer: asyncio.Future[ResponseBody],
    ) -> None:
        self._batches.discard(answer)
        if answer.cancelled():
            return
        error = answer.exception()
        if isinstance(error, Overloaded):
            self._router.throttle.refused(sent_s)
        if isinstance(error, NokvError):
            self._router.doubt(connection, error)
            for call in batch:
                self._failed(call, error)
            return
        reply = answer.result()
        if not isinstance(reply, ResultsReply) or len(reply.outcomes) != len(batch):
            lost = Unavailable(f"{connection.address} sent an invalid answer to a batch")
            for call in batch:
                self._failed(call, lost)
            return
        if reply.outcomes[-1].error is None:
            self._router.throttle.answered(sent_s)
        for call, outcome in zip(batch, reply.outcomes, strict=True):
            if outcome.error is None:
                self._result(call, outcome)
                continue
            refusal = error_of(outcome.error)
            if isinstance(refusal, NotLeader):
                self._router.doubt(connection, refusal)
            elif isinstance(refusal, Overloaded):
                self._router.throttle.refused(sent_s)
            self._failed(call, refusal)

    def _result(self, call: Call, outcome: Outcome) -> None:
        """Settle a call with its result, which is certain whatever happened to other attempts.

        The exceptions are results that only say that the session or the number is unknown.
        """
        if call.seq not in self._open or self._open[call.seq] is not call:
            return
        result = result_codec.decode(outcome.result)
        self.version = max(self.version, result.version)
        if result.code in _SESSION_CODES:
            error = failure_of(result)
            forgotten = isinstance(error, UnknownSession | SequenceReused)
            if forgotten and call.unresolved > 1:
                message = f"an earlier attempt may have been applied: {error.message}"
                error = OutcomeUnknown(message)
            self._settle(call, error)
            if isinstance(error, SessionExpired) and self.on_dead is not None:
                self.on_dead(error)
            return
        self._settle(call, result)

    def _failed(self, call: Call, error: NokvError) -> None:
        """Handle an attempt that was refused or whose answer was lost."""
        if self._open.get(call.seq) is not call:
            return
        if error.refused:
            call.unresolved -= 1
            call.refusal = error
            assert call.unresolved >= 0, "more refusals than attempts"
        if call.unresolved == 0 and (call.answer.done() or not isinstance(error, AGAIN)):
            self._settle(call, error)
            return
        if not call.queued:
            call.queued = True
            call.failures += 1
            self._again.append(call)
            self._start_pump()

    def _start_pump(self) -> None:
        if self._pump is None and not self._closed:
            self._pump = self._loop.create_task(self._send_again(), name="nokv-retry")

    async def _send_again(self) -> None:
        """Find the leader and send the waiting commands, until none is left."""
        try:
            while self._again or self._outbox:
                failures = min((call.failures for call in self._again), default=1)
                await asyncio.sleep(backoff_s(failures - 1, self._rng))
                await self._router.throttle.wait()
                try:
                    await self._router.find_leader(ATTEMPT_S)
                except TokenRefused as error:
                    self._give_up(error)
                    return
                except NokvError:
                    continue
                again, self._again = self._again, []
                again.sort(key=lambda call: call.seq)
                self._outbox.extendleft(reversed(again))
                self._flush(has_waited=True)
        finally:
            self._pump = None

    def _give_up(self, error: TokenRefused) -> None:
        """Settle the waiting commands, because no node will answer this client again."""
        calls, self._again = [*self._again, *self._outbox], []
        self._outbox.clear()
        lost = f"the command may have been applied before the connection ended: {error.message}"
        for call in calls:
            if self._open.get(call.seq) is call:
                self._settle(call, OutcomeUnknown(lost) if call.unresolved else error.reworded())

    # ------------------------------------------------------------ settling

    def _settle(self, call: Call, outcome: Result | NokvError) -> None:
        """Pass a certain outcome to the caller, and advance `acked` as far as possible."""
        found = self._open.pop(call.seq, None)
        assert found is call, "settled twice"
        self._open_bytes -= len(call.data)
        if call.seq == self.acked + 1:
            self.acked += 1
            while self.acked + 1 in self._settled_above:
                self.acked += 1
                self._settled_above.remove(self.acked)
        else:
            self._settled_above.add(call.seq)
        if not call.answer.done():
            if isinstance(outcome, NokvError):
                call.answer.set_exception(outcome)
            else:
                call.answer.set_result(outcome)
        for on_settled in filter(None, call.on_settled):
            on_settled(outcome)
        if call.settled is not None:
            call.settled.set_result(None)
        if self._waiting:
            self._wake()
        if not self._open:
            for waiter in self._idle:
                if not waiter.done():
                    waiter.set_result(None)
            self._idle.clear()

    def _wake(self) -> None:
        while self._waiting and not self._over():
            room = self._waiting.popleft()
            if not room.done():
                room.set_result(None)
                return

    def _sweep(self) -> None:
        """Time out callers whose deadline has passed.

        Their commands stay open if they may be applied.
        """
        self._sweeper = None
        now = self._loop.time()
        late = [c for c in self._open.values() if c.deadline_s <= now and not c.answer.done()]
        for call in late:
            call.answer.set_exception(in_shard(self._router.shard, self._too_late(call)))
            call.answer.exception()  # mark as retrieved: the caller may be gone
        if self._open and not self._closed:
            self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)
        if late:
            self._drop_unsent()

    def _drop_unsent(self) -> None:
        """Settle queued commands that have no caller any more and were certainly never applied."""
        gone = [
            call
            for call in self._open.values()
            if call.queued and call.unresolved == 0 and call.answer.done()
        ]
        for call in gone:
            self._settle(call, DeadlineExceeded("the caller gave up before the command was sent"))
        if gone:
            self._outbox = deque(c for c in self._outbox if self._open.get(c.seq) is c)
            self._again = [c for c in self._again if self._open.get(c.seq) is c]

    def _too_late(self, call: Call) -> NokvError:
        if call.unresolved == 0:
            reason = f": {call.refusal.message}" if call.refusal is not None else ""
            message = f"no leader accepted the command in time; it was not applied{reason}"
            return DeadlineExceeded(message, hint="check the cluster: nokv status")
        message = "the command was sent but not answered in time; it may still be applied"
        return DeadlineExceeded(message, hint="read the affected files, or use a longer deadline")

    # ------------------------------------------------------------ end

    async def abandoned_settled(self) -> None:
        """Wait until no command can still be applied whose caller has given up by now."""
        for call in [call for call in self._open.values() if call.answer.done()]:
            if call.seq in self._open:
                call.settled = call.settled or self._loop.create_future()
                await shielded(call.settled)

    async def drain(self, timeout_s: float | None) -> bool:
        """Wait until all outcomes are known. Return False if that takes longer than `timeout_s`."""
        if not self._open:
            return True
        idle: asyncio.Future[None] = self._loop.create_future()
        self._idle.append(idle)
        try:
            async with asyncio.timeout(timeout_s):
                await idle
        except TimeoutError:
            return False
        return True

    async def close(self, error: NokvError | None = None) -> None:
        """Stop sending. Commands that were sent end with OutcomeUnknown, unsent ones with `error`.

        Later calls of `submit` raise `error` too.
        """
        self._closed = True
        self._closed_for = self._closed_for or error
        if self._sweeper is not None:
            self._sweeper.cancel()
        tasks: list[asyncio.Future[Any]] = [*self._batches]
        if self._pump is not None:
            tasks.append(self._pump)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for call in list(self._open.values()):
            if call.unresolved:
                self._settle(call, OutcomeUnknown("the client was closed before the answer came"))
            else:
                self._settle(call, error or Unavailable("the client was closed"))
            if call.answer.done() and not call.answer.cancelled():
                call.answer.exception()


_SESSION_CODES: Final = frozenset({SessionExpired.code, UnknownSession.code, SequenceReused.code})
