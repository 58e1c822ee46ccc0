"""Remembers the ended sessions that a sweep need not read until their tombstones expire.

A fleet can end a million sessions a day, and each tombstone remains for a day.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

RUN_MIN: Final = 16
"""Reading fewer sessions costs less than the extra request that skips them."""

RUN_MAX: Final = 1024
"""Sessions that are read again when one of their tombstones expires."""


@dataclass(slots=True)
class _Run:
    first: int
    last: int
    due_ns: int


class SettledSessions:
    """Runs of consecutive session ids. They have no gaps, so they never hide a new session."""

    def __init__(self) -> None:
        self._runs: list[_Run] = []
        self._growing: _Run | None = None

    def add(self, session: int, due_ns: int) -> None:
        """Note an ended session that has no abandoned objects, and when its tombstone expires."""
        run = self._growing
        if run is None or session != run.last + 1 or session - run.first == RUN_MAX:
            run = self._growing = _Run(session, session, due_ns)
        run.last, run.due_ns = session, min(run.due_ns, due_ns)
        if session - run.first + 1 == RUN_MIN:
            self._runs.append(run)

    def take_due(self, cluster_ns: int) -> list[int]:
        """Forget the runs with an expired tombstone, and return their sessions."""
        due = [run for run in self._runs if run.due_ns <= cluster_ns]
        self._runs = [run for run in self._runs if run.due_ns > cluster_ns]
        self._growing = None
        return [session for run in due for session in range(run.first, run.last + 1)]

    def ranges(self) -> list[tuple[int, int]]:
        """Return the [first, last] ranges to skip, ascending."""
        return sorted((run.first, run.last) for run in self._runs)
