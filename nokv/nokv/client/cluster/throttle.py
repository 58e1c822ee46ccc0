"""Slows a client down while the nodes refuse its requests because of their load.

A pause for each call would not do: the more calls wait, the more of them would ask again.
"""

from __future__ import annotations

import asyncio
import math
import random
from typing import Final

GAP_MIN_S: Final = 0.02
GAP_MAX_S: Final = 2.0
QUICK_S: Final = 0.1
"""A node that answers within this time has no queue."""


class Throttle:
    """The pace of the reads and commands for one shard. Times are those of the event loop."""

    def __init__(self, rng: random.Random) -> None:
        self.gap_s = 0.0
        """The mean time between two requests; 0 while the nodes keep up."""
        self._rng = rng
        self._slowed_s = self._last_s = -math.inf
        self._line = asyncio.Lock()

    @property
    def batch_max(self) -> float:
        """How many commands may leave together. Refusing them takes the leader's time too."""
        return GAP_MAX_S / self.gap_s if self.gap_s else math.inf

    def refused(self, sent_s: float) -> None:
        """Halve the pace, unless it was lowered after the request had left."""
        if sent_s > self._slowed_s:
            self._slowed_s = self._last_s = asyncio.get_running_loop().time()
            self.gap_s = min(GAP_MAX_S, max(GAP_MIN_S, 2 * self.gap_s))

    def answered(self, sent_s: float) -> None:
        """Raise the pace."""
        if self.gap_s:
            self.gap_s *= 0.25 if asyncio.get_running_loop().time() - sent_s < QUICK_S else 0.9
            if self.gap_s < 0.001:  # timers count in ms
                self.gap_s = 0.0

    async def wait(self) -> None:
        """Wait until the next request may be sent."""
        if self.gap_s:
            async with self._line:
                loop = asyncio.get_running_loop()
                gap_s = self.gap_s * self._rng.uniform(0.5, 1.5)
                await asyncio.sleep(self._last_s + gap_s - loop.time())
                self._last_s = loop.time()
