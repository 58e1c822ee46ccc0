"""Tracks at the leader when each session was last renewed, and finds the expired ones.

All times are cluster time, which advances at most one second a step. A leader that was suspended
therefore does not expire its clients' sessions. A new leader gives every session its full time to
live.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from itertools import islice
from typing import Final

SUSPECTS_MAX: Final = 256
"""So many overdue sessions are looked at in one tick."""


class SessionAges:
    """The live sessions, their last renewals, and the ones that are about to expire."""

    def __init__(self, live: list[tuple[int, int]]) -> None:
        self._ttl_ns: dict[int, int] = dict(live)
        """All live sessions; maintained on followers too."""
        self._heard_ns: dict[int, OrderedDict[int, int]] = {}
        """For each time to live, its sessions and their last renewals, oldest first."""
        self._suspects: set[int] = set()
        self._ending: set[int] = set()
        """Sessions whose expiry was proposed. Their renewals are refused."""

    def reload(self, live: list[tuple[int, int]]) -> None:
        """Replace the sessions after a follower installed a state image."""
        self._ttl_ns = dict(live)
        self._heard_ns.clear()
        self._suspects.clear()
        self._ending.clear()

    @property
    def live(self) -> int:
        """Number of live sessions."""
        return len(self._ttl_ns)

    def start_leading(self, now_ns: int) -> None:
        """Start leading: every session gets its full time to live."""
        for session in self._ttl_ns:
            self._hear(session, now_ns)
        self._ending.clear()

    def opened(self, session: int, ttl_ns: int, now_ns: int) -> None:
        """Add a session once its opening is applied. That counts as a renewal."""
        self._forget(session)
        self._ttl_ns[session] = ttl_ns
        self._hear(session, now_ns)

    def _hear(self, session: int, now_ns: int) -> None:
        heard = self._heard_ns.setdefault(self._ttl_ns[session], OrderedDict())
        heard[session] = now_ns
        heard.move_to_end(session)
        self._suspects.discard(session)

    def _forget(self, session: int) -> None:
        ttl_ns = self._ttl_ns.pop(session, 0)
        if (heard := self._heard_ns.get(ttl_ns)) is not None:
            heard.pop(session, None)
            if not heard:
                del self._heard_ns[ttl_ns]

    def ended(self, session: int) -> None:
        """Forget a session that has ended."""
        self._forget(session)
        self._suspects.discard(session)
        self._ending.discard(session)

    def ttl_ns(self, session: int) -> int | None:
        """Return a live session's time to live, or None."""
        return self._ttl_ns.get(session)

    def renew(self, session: int, now_ns: int) -> bool:
        """Record a renewal. Return False if the session has ended or is about to."""
        if session not in self._ttl_ns or session in self._ending:
            return False
        self._hear(session, now_ns)
        return True

    def take_overdue(self, now_ns: int, limit: int) -> list[int]:
        """Return at most `limit` sessions to expire now.

        A session must be overdue at two calls in a row. The event loop reads all sockets between
        them, so a renewal that has just arrived gets its chance.
        """
        overdue = set(islice(self._overdue(now_ns), SUSPECTS_MAX))
        found = sorted(overdue & self._suspects)[:limit]
        self._suspects = overdue.difference(found)
        self._ending.update(found)
        return found

    def _overdue(self, now_ns: int) -> Iterator[int]:
        for ttl_ns, heard in self._heard_ns.items():
            for session, heard_ns in heard.items():
                if now_ns - heard_ns <= ttl_ns:
                    break
                if session not in self._ending:
                    yield session

    def proposal_failed(self, session: int) -> None:
        """Keep the session alive after its expiry was certainly not replicated."""
        self._ending.discard(session)
