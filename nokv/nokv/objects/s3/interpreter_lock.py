"""Let obstore's threads have Python's interpreter lock while the event loop is never idle.

They need it to deliver a result. A busy loop releases the lock in each round, and takes it back
before another thread has woken up. That also restarts the timer after which a thread may demand it.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

CHECK_S: Final = 0.003
PAUSE_S: Final = 0.0001


class LockSharing:
    """A context for requests in flight. Meanwhile, a loop that only computes pauses briefly."""

    def __init__(self) -> None:
        self._requests = 0
        self._timer: asyncio.TimerHandle | None = None
        self._used_s = 0.0
        """The processor time of the loop's thread at the last check."""

    def __enter__(self) -> None:
        self._requests += 1
        if self._timer is None:
            self._check_later()

    def __exit__(self, *_: object) -> None:
        self._requests -= 1

    def _check_later(self) -> None:
        self._used_s = time.thread_time()
        self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._requests:
            if time.thread_time() - self._used_s > 0.9 * CHECK_S:
                time.sleep(PAUSE_S)
            self._check_later()
