"""Holds the clients' open requests for the outcome of lock waits.

A `WaitLocks` request remains open if none of its waits has ended; each session has at most one. It
is answered when one of its waits ends, when the session sends a newer one, or after POLL_S with an
empty result. The client then asks again, if necessary at the new leader. A lost request costs only
time, because the state machine holds the locks.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final, Protocol

from nokv.errors import NokvError
from nokv.types.locks import LockOutcome, LocksWaited, WaitLocks
from nokv.wire.rpc import QueryReply, ResponseBody

POLL_S: Final = 3.0
"""How long a request may remain open; less than the clients' timeout for one node."""


class Caller(Protocol):
    """An open request (`nokv.server.net.rpc.Call`)."""

    def answer(self, body: ResponseBody) -> None:
        """Answer the request, unless it has expired."""
        ...

    def fail(self, error: NokvError, leader: str = "") -> None:
        """Answer the request with an error."""
        ...


class LockWaits:
    """The open requests, at most one for each live session."""

    def __init__(self) -> None:
        self._parked: dict[int, tuple[Caller, frozenset[int], float]] = {}
        """Session -> (request, tickets, when to answer with an empty result), oldest first."""

    def __len__(self) -> int:
        """Return the number of open requests."""
        return len(self._parked)

    def park(self, call: Caller, request: WaitLocks, version: int, now_s: float) -> None:
        """Hold a request; an older one of the same session gets an empty result."""
        self._answer(request.session, LocksWaited(()), version)
        tickets = frozenset(wait.ticket for wait in request.waits)
        self._parked[request.session] = (call, tickets, now_s + POLL_S)

    def over(self, session: int, outcome: LockOutcome, version: int) -> None:
        """Answer the session's request if it waits for this ticket."""
        parked = self._parked.get(session)
        if parked is not None and outcome.ticket in parked[1]:
            self._answer(session, LocksWaited((outcome,)), version)

    def tick(self, version: int, now_s: float) -> None:
        """Answer the requests that have waited for POLL_S."""
        for session in list(takewhile(lambda one: self._parked[one][2] <= now_s, self._parked)):
            self._answer(session, LocksWaited(()), version)

    def fail(self, session: int, error: NokvError) -> None:
        """Answer one session's request with an error."""
        parked = self._parked.pop(session, None)
        if parked is not None:
            parked[0].fail(error)

    def fail_all(self, error: NokvError, leader: str = "") -> None:
        """Answer all requests with an error."""
        parked, self._parked = self._parked, {}
        for call, _, _ in parked.values():
            call.fail(error, leader)

    def _answer(self, session: int, value: LocksWaited, version: int) -> None:
        parked = self._parked.pop(session, None)
        if parked is not None:
            parked[0].answer(QueryReply(version, value))
