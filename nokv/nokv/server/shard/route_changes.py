"""Commands that changed the way to a directory on another shard (docs/reference/rules.md: Shards).

Their answers wait until no client remembers the old way. If the leader changes meanwhile, the
client asks the next one, so every node notes such a command when it applies it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from nokv.state.effects import WayChanged
from nokv.state.machine import StateMachine
from nokv.types.shards import REMEMBER_S

WAIT_S: Final = REMEMBER_S * 1.01
"""Clocks of two machines may differ by a hundredth in speed."""


class WayChanges:
    """The changes of the last moment, as one node knows them."""

    def __init__(self, machine: StateMachine, now_s: Callable[[], float]) -> None:
        self._machine = machine
        self._now_s = now_s
        self._due_s: dict[tuple[int, int], float] = {}
        """(session, sequence number) -> when the command may be answered."""
        self._known_s = 0.0
        """When this node knows all changes that still matter."""
        self._last_s = 0.0
        """When the last wait ends; 0 once that time has passed."""
        self.restart()

    def restart(self) -> None:
        """Let every answer wait for a moment: changes before the loaded state are unknown."""
        self._known_s = self._last_s = self._now_s() + WAIT_S

    def note(self, session: int, seq: int) -> None:
        """Let the answer to a command wait from now on."""
        now_s = self._now_s()
        self._due_s = {one: due_s for one, due_s in self._due_s.items() if due_s > now_s}
        self._due_s[session, seq] = self._last_s = now_s + WAIT_S

    def wait_s(self, session: int, seq: int) -> float:
        """Return how long the answer to an applied command must wait; 0 for most."""
        effects = self._machine.effects
        if effects and WayChanged(session, seq) in effects:  # results may come before effects
            return WAIT_S
        if not self._last_s:
            return 0.0
        now_s = self._now_s()
        if now_s >= self._last_s:
            self._last_s = 0.0
        due_s = max(self._known_s, self._due_s.get((session, seq), 0.0))
        return max(0.0, due_s - now_s)
