"""Replaces the clocks of the module `time`.

libfaketime does not fit: it moves the monotonic clock together with the wall clock, or leaves it
alone. On a real machine only the wall clock jumps, while both drift.
"""

import mmap
import os
import time

VARIABLE = "CAMPAIGN_CLOCK"
"""Names a file with two numbers of nanoseconds: the wall clock's jump, and the drift's phase."""
DRIFT = 200
"""A clock gains or loses one part in so many, so the speeds of two differ by one percent."""
TURN_NS = 30 * 10**9
"""It is fast and slow in turns, so that it remains close to the times that the kernel reports."""


class Clock:
    """The clocks of one machine, with the functions of the module `time`."""

    def __init__(self, path: str) -> None:
        self._real_ns = time.clock_gettime_ns
        with open(path, "rb") as file:
            self._shared = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)).cast("q")

    def clock_gettime_ns(self, clock: int) -> int:
        jump_ns, phase_ns = self._shared
        now_ns = self._real_ns(clock)
        now_ns += abs((now_ns + phase_ns) % (2 * TURN_NS) - TURN_NS) // DRIFT
        return now_ns + jump_ns if clock == time.CLOCK_REALTIME else now_ns

    def monotonic_ns(self) -> int:
        return self.clock_gettime_ns(time.CLOCK_MONOTONIC)

    def monotonic(self) -> float:
        return self.monotonic_ns() / 1e9

    def time_ns(self) -> int:
        return self.clock_gettime_ns(time.CLOCK_REALTIME)

    def time(self) -> float:
        return self.time_ns() / 1e9


def install() -> None:
    """Give this process the clocks of its machine."""
    clock = Clock(os.environ[VARIABLE])
    for name in ("clock_gettime_ns", "monotonic_ns", "monotonic", "time_ns", "time"):
        setattr(time, name, getattr(clock, name))
