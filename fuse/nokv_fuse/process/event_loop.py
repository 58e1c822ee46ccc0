"""The event loop of a mount. Its time stands still while the process is paused.

After SIGSTOP, or in a frozen container or virtual machine, all deadlines would otherwise pass at
once, and waiting calls would fail although the cluster answers. So a pause looks like a suspend.
Sessions and leases have their own clock, which counts both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, Final

import uvloop

TICK_S: Final = 1.0
"""A running loop reads its time at least so often."""

PAUSE_S: Final = 3.0
"""A longer gap is a pause."""

SHORT_S: Final = 6.0
"""Timers up to this delay fire at once after a pause. A session's next renewal is one of them."""


class _Timer:
    """A timer that waits again if the process was paused meanwhile."""

    __slots__ = ("_call", "_context", "_handle", "_loop", "_when_s")

    def __init__(
        self, loop: MountLoop, when_s: float, call: Callable[[], object], context: Context | None
    ) -> None:
        self._loop, self._when_s, self._call, self._context = loop, when_s, call, context
        self._wait(when_s - loop.time())

    def _wait(self, delay_s: float) -> None:
        self._handle = uvloop.Loop.call_later(
            self._loop, delay_s, self._fire, context=self._context
        )

    def _fire(self) -> None:
        left_s = self._when_s - self._loop.time()
        if left_s > TICK_S:
            self._wait(left_s)
        else:
            self._call()

    def cancel(self) -> None:
        self._handle.cancel()

    def cancelled(self) -> bool:
        return self._handle.cancelled()

    def when(self) -> float:
        return self._when_s


class MountLoop(uvloop.Loop):
    """uvloop, without the time of pauses."""

    def __init__(self) -> None:
        super().__init__()
        self._seen_s = super().time()
        self._paused_s = 0.0
        self.call_soon(self._tick)

    def _tick(self) -> None:
        self.time()
        super().call_later(TICK_S, self._tick)

    def time(self) -> float:
        """Return the time for which the process has been able to run."""
        now_s = super().time()
        if now_s - self._seen_s > PAUSE_S:
            self._paused_s += now_s - self._seen_s
        self._seen_s = now_s
        return now_s - self._paused_s

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: object,
        context: Context | None = None,
    ) -> asyncio.TimerHandle | _Timer:
        """Call a function after a delay, which counts like `time`."""
        if delay <= SHORT_S:
            return super().call_later(delay, callback, *args, context=context)
        return _Timer(self, self.time() + delay, partial(callback, *args), context)


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a new `MountLoop`."""
    with asyncio.Runner(loop_factory=MountLoop) as runner:
        return runner.run(main)
