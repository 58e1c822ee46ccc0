"""Hedged requests: repeat a late GET beside the first one, and take the earlier answer.

A few requests to a bucket take many times as long as the others, and a second attempt is usually
fast (Dean and Barroso, "The Tail at Scale", 2013).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from nokv.concurrency.tasks import cancel_and_wait
from nokv.types.limits import SUM_BYTES

T = TypeVar("T")

SAMPLES: Final = 32
"""The durations that are remembered for each size."""

LATE_S_MIN: Final = 0.05

SHARE: Final = 1 / 32
"""The repeats that each GET earns. So a store that is slow for all gets few more requests."""

CREDIT_MAX: Final = 8.0


class Hedging:
    """Times the GETs from one store."""

    def __init__(self) -> None:
        self._durations: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._credit = 1.0

    def _durations_of(self, n_bytes: int) -> deque[float]:
        return self._durations[((n_bytes - 1) // (4 * SUM_BYTES)).bit_length()]

    def fastest_s(self, n_bytes: int) -> float:
        """Return the shortest recent duration of a GET of about this size; 0 before the first."""
        return min(self._durations_of(n_bytes), default=0.0)

    async def run(self, get: Callable[[], Coroutine[Any, Any, T]], n_bytes: int) -> T:
        """Return the result of `get`, which fetches `n_bytes`. Only the first attempt can raise."""
        loop, durations = asyncio.get_running_loop(), self._durations_of(n_bytes)
        begun_s, attempts = loop.time(), [loop.create_task(get())]
        first = attempts[0]
        self._credit = min(self._credit + SHARE, CREDIT_MAX)
        try:
            wait_s = LATE_S_MIN
            while not (await asyncio.wait(attempts, timeout=wait_s))[0]:
                age_s = loop.time() - begun_s
                if (wait_s := self._late_s(durations, age_s) - age_s) <= 0:
                    self._credit -= 1
                    attempts.append(second := loop.create_task(get()))
                    await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
                    if second.done() and second.exception() is None:
                        first = second
                    break
                wait_s = max(wait_s, LATE_S_MIN / 10)
            result = await first
            durations.append(loop.time() - begun_s)
            return result
        finally:
            await cancel_and_wait(*attempts)

    def _late_s(self, durations: deque[float], age_s: float) -> float:
        """Return the age at which a GET is repeated, or at which to ask again."""
        if len(durations) < 3 or self._credit < 1:
            return 1.5 * age_s
        median_s = sorted(durations)[len(durations) // 2]
        return median_s * (2 if self._credit >= 2 else 3)  # the last credit is for the worst ones
