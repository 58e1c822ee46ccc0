"""Wait for a condition that no event reports, such as the state of another process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

WITHIN_S = 180.0


def until[T](
    condition: Callable[[], T],
    what: str | Callable[[], object] = "",
    *,
    within_s: float = WITHIN_S,
    pause_s: float = 0.05,
) -> T:
    """Return the first true result. `what` is the text of a failure, or returns it."""
    end_s = time.monotonic() + within_s
    while not (found := condition()):
        assert time.monotonic() < end_s, f"never: {what() if callable(what) else what}"
        time.sleep(pause_s)
    return found


async def async_until(
    condition: Callable[[], object],
    what: str = "",
    *,
    within_s: float = WITHIN_S,
    pause_s: float = 0.02,
) -> None:
    """Let other tasks run until the condition holds."""
    end_s = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < end_s, f"never: {what}"
        await asyncio.sleep(pause_s)
