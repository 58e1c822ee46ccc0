"""Decide when the leader records and ends moments (docs/reference/rules.md: Recent states)."""

from __future__ import annotations

from typing import Final

from nokv.state.machine import StateMachine
from nokv.state.reads.moment_costs import Survey
from nokv.types.moments import GiveUpBodies, RecordMoment, Retained, TrimMoments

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

    def next_command(
        self, now_ns: int, *, disks_low: bool
    ) -> RecordMoment | TrimMoments | GiveUpBodies | None:
        """Do a bounded step, and return the command that is due."""
        machine, history = self._machine, self._machine.history
        if not history.kept:
            self.retained = []
        if disks_low:
            if not history.kept or now_ns < self._ended_ns + history.minute_ns // ENDS_PER_MINUTE:
                return None
            self._ended_ns = now_ns
            return TrimMoments(end_oldest=True)
        if machine.is_moment_due(now_ns):  # first, because a survey can have many commands
            return RecordMoment()
        if history.kept and (command := self._survey_step(now_ns)):
            return command
        return TrimMoments() if machine.has_expired_moments(now_ns) else None

    def _survey_step(self, now_ns: int) -> TrimMoments | GiveUpBodies | None:
        """Return the next command of this minute's survey, and otherwise continue that."""
        survey, minute_ns = self._survey, self._machine.history.minute_ns
        if survey is not None and (command := survey.take_command()):
            return command
        is_due = now_ns // minute_ns > self._surveyed_ns // minute_ns
        if survey is None or (is_due and not self._is_surveying):
            survey = self._survey = self._machine.survey_history(now_ns, survey)
            self._is_surveying, self._surveyed_ns = True, now_ns
        if self._is_surveying and not survey.step():
            self._is_surveying, self.retained = False, survey.retained
        return survey.take_command()
