"""Free the unused memory of a server at regular times.

Python looks for reference cycles after a number of new objects, whatever their size. A closed TLS
connection is a cycle of a few objects with large buffers, so those would pile up for days.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import sys
import time
from contextlib import suppress
from typing import Final

PAUSE_S: Final = 30.0
PAUSE_FACTOR: Final = 500
"""The pause is also at least this multiple of the processor time that the last round took."""

M_ARENA_MAX: Final = -8
"""A parameter of mallopt(3)."""


def share_heap() -> None:
    """Let new threads use the main heap. In their own, each would retain some large buffers."""
    with suppress(AttributeError):  # only glibc has it
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def collect_rarely() -> None:
    """Exempt the present objects from Python's collector, and let it run less often.

    The objects of a server that has just started last as long as it. Requests create few cycles.
    """
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)


def free_regularly(blocks_max: int = sys.maxsize) -> None:
    """Collect cycles and return free pages to the system, as long as the running loop lasts.

    A round blocks the loop. It is left out while Python has more than `blocks_max` allocations.
    """
    loop, libc = asyncio.get_running_loop(), ctypes.CDLL(None)

    def free() -> None:
        begun_s = time.thread_time()
        if sys.getallocatedblocks() <= blocks_max:
            gc.collect()
            with suppress(AttributeError):  # only glibc has it
                libc.malloc_trim(0)
        loop.call_later(max(PAUSE_S, PAUSE_FACTOR * (time.thread_time() - begun_s)), free)

    loop.call_later(PAUSE_S, free)
