"""Decide when the leader records and ends moments (docs/reference/rules.md: Recent states)."""

from __future__ import annotations

from typing import Final

from nokv.state.machine import StateMachine
from nokv.state.reads.moment_costs import Survey
from nokv.types.moments import FLOORS_MAX, RecordMoment, Retained, TrimMoments

ENDS_PER_MINUTE: Final = 12
"""How many moments end while a disk is nearly full. Each needs some time to free its space."""


class HistoryDuty:
    """The work of one leadership."""

    def __init__(self, machine: StateMachine) -> None:
        self.retained: list[Retained] = []
        """The result of the last survey."""
        self._machine = machine
        self._survey: Survey | None = None
        self._is_surveying = False
        self._surveyed_ns = self._ended_ns = -(2**63)

    def next_command(self, now_ns: int, *, disks_low: bool) -> RecordMoment | TrimMoments | None:
        """Do a bounded step, and return the command that is due."""
        machine, history = self._machine, self._machine.history
        if not history.kept:
            self.retained = []
        if disks_low:
            if not history.kept or now_ns < self._ended_ns + history.minute_ns // ENDS_PER_MINUTE:
                return None
            self._ended_ns = now_ns
            return TrimMoments(end_oldest=True)
        floors = self._survey_step(now_ns) if history.kept else []
        if floors:
            some, floors[:] = floors[:FLOORS_MAX], floors[FLOORS_MAX:]
            return TrimMoments(tuple(some))
        if machine.is_moment_due(now_ns):
            return RecordMoment()
        return TrimMoments() if machine.has_expired_moments(now_ns) else None

    def _survey_step(self, now_ns: int) -> list[tuple[int, int]]:
        """Continue this minute's survey, and return its floors that were not proposed yet."""
        survey, minute_ns = self._survey, self._machine.history.minute_ns
        is_due = now_ns // minute_ns > self._surveyed_ns // minute_ns
        if survey is None or (is_due and not self._is_surveying and not survey.floors):
            survey = self._survey = self._machine.survey_history(now_ns, survey)
            self._is_surveying, self._surveyed_ns = True, now_ns
        if self._is_surveying and not survey.step():
            self._is_surveying, self.retained = False, survey.retained
        return survey.floors
