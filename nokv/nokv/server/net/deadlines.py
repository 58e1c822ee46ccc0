"""Finds what has missed its deadline, without looking at anything else."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

STEP_S: Final = 0.05
"""Deadlines are rounded up to a multiple of this."""


class Deadlines[T]:
    """Calls `on_late` for each item that is not removed in time. All share one timer."""

    def __init__(self, now_s: Callable[[], float], on_late: Callable[[T], None]) -> None:
        self._now_s = now_s
        self._on_late = on_late
        self._by_step: dict[int, dict[T, None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._next_step = math.inf

    def add(self, item: T, deadline_s: float) -> None:
        """Begin to watch an item."""
        step = math.ceil(deadline_s / STEP_S)
        self._by_step.setdefault(step, {})[item] = None
        if step < self._next_step:
            self._wake_at(step)

    def remove(self, item: T, deadline_s: float) -> None:
        """Stop watching an item, which was added with this deadline."""
        if items := self._by_step.get(math.ceil(deadline_s / STEP_S)):
            items.pop(item, None)

    def cancel(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _wake_at(self, step: int) -> None:
        self.cancel()
        self._next_step, left_s = step, max(0.001, step * STEP_S - self._now_s())
        self._timer = asyncio.get_running_loop().call_later(left_s, self._expire)

    def _expire(self) -> None:
        now, steps = self._now_s() / STEP_S, self._by_step
        self._by_step = {step: items for step, items in steps.items() if items and step > now}
        self._next_step = math.inf
        if self._by_step:
            self._wake_at(min(self._by_step))
        for step, items in steps.items():
            for item in items if step <= now else ():
                self._on_late(item)
