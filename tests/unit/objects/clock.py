"""Simulated time: run a coroutine on an event loop that never waits for a timer."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any


class _Selector(selectors.DefaultSelector):
    now_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Let the time until the next timer pass at once."""
        assert timeout is not None, "nothing is left that could happen"
        self.now_s += max(0.0, timeout)
        return super().select(0)


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Return the result of `main`, which must not use threads or other processes."""
    with asyncio.Runner(loop_factory=_Loop) as runner:
        return runner.run(main)
