"""Runs a `Group` in an asyncio loop: steps it when input arrives, and at its deadlines.

Raft, the state machine and the caller's own protocol share one loop and one thread. CPython would
wake a separate Raft thread beside a busy loop only after 60 to 230 ms, which is longer than a
heartbeat.
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable

from nokv_replication.errors import ReplicationError
from nokv_replication.group import Group
from nokv_replication.net.tcp import TcpNetwork
from nokv_replication.types import Committed, Outcome, ReadOutcome

EXIT_FATAL = 70
"""Exit status after a fatal error (EX_SOFTWARE in sysexits.h)."""

_LATE_NS = 50_000_000
_POLL_S = 0.001

log = logging.getLogger(__name__)


class SystemClock:
    """The `Clock` port of the operating system."""

    def monotonic_ns(self) -> int:
        """Return CLOCK_MONOTONIC."""
        return time.monotonic_ns()

    def wall_ns(self) -> int:
        """Return CLOCK_REALTIME."""
        return time.time_ns()


class Driver:
    """Steps one group in the running loop.

    After a fatal error it ends the process through `exit_process`, without any clean-up: everything
    that was promised is on disk, and memory can't be trusted any more. `find_cause` may
    replace the error that is logged.
    """

    def __init__(
        self,
        group: Group,
        network: TcpNetwork,
        *,
        exit_process: Callable[[int], object] = os._exit,
        find_cause: Callable[[BaseException], BaseException] = lambda error: error,
    ) -> None:
        self._group = group
        self._network = network
        self._exit_process = exit_process
        self._find_cause = find_cause
        self._loop = asyncio.get_running_loop()
        self._scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ns = 0
        self._closed = False
        self._was_slow = False
        group.wake = self._wake

    async def start(self) -> None:
        """Listen and start to step.

        Raises:
            OSError: the listen address cannot be bound.
        """
        await self._network.start(self._group)
        self._wake()

    async def close(self) -> None:
        """Stop the group and close the connections.

        The group commits the machine, fails everything that waits, and closes the log.
        """
        if not self._closed:
            self._closed = True
            self._group.stop()
        if self._timer is not None:
            self._timer.cancel()
        await self._network.close()

    # ------------------------------------------------------------------ stepping

    def _wake(self) -> None:
        # One step handles everything that arrives before the loop runs it.
        if not self._scheduled and not self._closed:
            self._scheduled = True
            self._loop.call_soon(self._step)

    def _step(self) -> None:
        if self._was_slow:  # first read what the peers have sent meanwhile, as in `_on_timer`
            self._was_slow = False
            self._loop.call_later(_POLL_S, self._step)
            return
        self._scheduled = False
        if self._closed:
            return
        started_ns = self._group.clock.monotonic_ns()
        try:
            self._group.step()
        except BaseException as error:  # noqa: BLE001 - any error may have broken a promise
            self._fail(self._find_cause(error))
            return
        self._was_slow = self._group.clock.monotonic_ns() - started_ns > _LATE_NS
        while self._group.warnings:
            log.warning("%s", self._group.warnings.popleft())
        self._arm()

    def _fail(self, error: BaseException) -> None:
        self._closed = True
        reason = "; ".join((str(error), *getattr(error, "__notes__", ())))
        log.critical("replication stops this process: %s", reason, exc_info=error)
        for handler in logging.getLogger().handlers:
            handler.flush()
        self._exit_process(EXIT_FATAL)

    def _arm(self) -> None:
        due_ns = self._group.next_deadline_ns()
        now_ns = self._group.clock.monotonic_ns()
        if due_ns <= now_ns:
            self._wake()
            return
        if self._timer is not None:
            if self._timer_ns <= due_ns:
                return  # it fires early, finds nothing due, and is set again: cheaper
            self._timer.cancel()
        self._set_timer(due_ns, now_ns)

    def _set_timer(self, due_ns: int, now_ns: int) -> None:
        self._timer_ns = due_ns
        self._timer = self._loop.call_later((due_ns - now_ns) / 1e9, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._closed:
            return
        now_ns = self._group.clock.monotonic_ns()
        due_ns = self._group.next_deadline_ns()
        if due_ns > now_ns:
            self._set_timer(due_ns, now_ns)
        elif now_ns - due_ns > _LATE_NS:
            # The process was suspended or starved. Read what its peers sent meanwhile, which is
            # still in the sockets, before acting on a timeout.
            self._timer_ns = due_ns
            self._timer = self._loop.call_later(_POLL_S, self._wake_late)
        else:
            self._wake()

    def _wake_late(self) -> None:
        self._timer = None
        self._wake()

    # ------------------------------------------------------------------ requests

    def propose(self, payload: bytes) -> asyncio.Future[Committed]:
        """Propose a payload; the future holds its result or raises a `ReplicationError`."""
        future: asyncio.Future[Committed] = self._loop.create_future()

        def done(outcome: Outcome) -> None:
            if future.done():
                return  # the caller gave up; the command may still be applied
            if isinstance(outcome, Committed):
                future.set_result(outcome)
            else:
                future.set_exception(outcome)

        self._group.propose(payload, done)
        return future

    def read_index(self) -> asyncio.Future[int]:
        """Wait until the machine holds everything acknowledged before the call.

        The future's callbacks run after the step, perhaps in the middle of an entry that is applied
        in slices. A linearizable read has to happen in the callback of `Group.read_index`, as in
        servers.
        """
        future: asyncio.Future[int] = self._loop.create_future()

        def done(outcome: ReadOutcome) -> None:
            if future.done():
                return
            if isinstance(outcome, ReplicationError):
                future.set_exception(outcome)
            else:
                future.set_result(outcome)

        self._group.read_index(done)
        return future
