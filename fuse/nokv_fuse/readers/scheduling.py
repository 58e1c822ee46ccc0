"""Which reader has which request, and when readers start and end. It has no clock and does no IO.

A request that was assigned comes out exactly once: from `settle`, `take_back` or `end`.
Time is counted in ticks, so that a server that was stopped does not blame its readers.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import Final

TICK_S: Final = 0.5
BUSY_TICKS: Final = 2
"""Readers start after the server was saturated for so long."""
IDLE_TICKS: Final = 120
"""They end after so long without a request for them."""
SILENT_TICKS: Final = 6
START_TICKS: Final = 120
"""A reader is killed after so long without a report; without its first one."""
PAUSE_TICKS_MAX: Final = 120
"""The pause before a lost reader is replaced doubles up to this."""

OPEN_MAX: Final = 512
"""The most requests that one reader has. The server answers further ones."""


class Action(Enum):
    """What a tick asks the server to do with a reader."""

    START = "start"
    PING = "ping"
    KILL = "kill"
    RETIRE = "retire"


@dataclass(slots=True)
class _Slot[T]:
    open: dict[int, T] = field(default_factory=dict)
    is_running: bool = False
    is_ready: bool = False
    ticks: int = 0
    """Since the last report, start or end."""
    pause: int = 0


class Assignments[T]:
    """The requests of `count` readers. With `is_fixed`, they also run without load."""

    def __init__(self, count: int, *, is_fixed: bool) -> None:
        self.is_suspended = False
        """Set it so that no reader starts."""
        self._slots = [_Slot[T]() for _ in range(count)]
        self._is_fixed = is_fixed
        self._busy = 0
        self._idle = IDLE_TICKS

    @property
    def ready(self) -> list[int]:
        """The readers that accept requests."""
        return [number for number, slot in enumerate(self._slots) if slot.is_ready]

    def assign(self, key: int, unique: int, request: T) -> int | None:
        """Return the reader that gets a request, which is the same for equal keys; or None."""
        slot = self._slots[number := key % len(self._slots)]
        if not slot.is_ready or len(slot.open) >= OPEN_MAX:
            return None
        slot.open[unique], self._idle = request, 0
        return number

    def reported(self, number: int) -> bool:
        """Note a report of a running reader. Return whether it is the first one."""
        slot = self._slots[number]
        is_first, slot.is_ready, slot.ticks = not slot.is_ready, True, 0
        return is_first

    def find(self, number: int, unique: int) -> T | None:
        """Return a request that a reader still has."""
        return self._slots[number].open.get(unique)

    def settle(self, number: int, unique: int) -> T | None:
        """Remove a request that a reader has answered or returned; None if it was taken back."""
        slot = self._slots[number]
        slot.pause = 0
        return slot.open.pop(unique, None)

    def take_back(self, unique: int) -> T | None:
        """Remove a request, if a reader has it."""
        return next((slot.open.pop(unique) for slot in self._slots if unique in slot.open), None)

    def end(self, number: int) -> list[T]:
        """Note the end of a reader, and remove its requests."""
        slot = self._slots[number]
        self._slots[number] = _Slot(pause=min(2 * slot.pause + 1, PAUSE_TICKS_MAX))
        return list(slot.open.values())

    def tick(self, *, is_saturated: bool) -> list[tuple[Action, int]]:
        """Return the actions that are due. The caller follows KILL and RETIRE with `end`."""
        self._busy = self._busy + 1 if is_saturated else 0
        self._idle = 0 if self._is_fixed or self._busy >= BUSY_TICKS else self._idle + 1
        is_wanted, actions = self._idle < IDLE_TICKS and not self.is_suspended, []
        for number, slot in enumerate(self._slots):
            slot.ticks += 1
            if not slot.is_running:
                if is_wanted and slot.ticks >= slot.pause:
                    slot.is_running, slot.ticks = True, 0
                    actions.append((Action.START, number))
            elif slot.ticks > (SILENT_TICKS if slot.is_ready else START_TICKS):
                actions.append((Action.KILL, number))
            elif not is_wanted:
                actions.append((Action.RETIRE, number))
            elif slot.is_ready:
                actions.append((Action.PING, number))
        return actions
