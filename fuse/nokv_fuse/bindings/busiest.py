"""Counts the requests of the last minute by user, process and directory, in bounded memory."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from nokv_fuse.stats import Busiest, BusyProcess

WINDOW_S: Final = 10.0
WINDOWS: Final = 6

KEYS_MAX: Final = 4096
"""Of one window. It then keeps the busier half, so the counts of rare callers can be too low."""

SHOWN: Final = 5

_Key = tuple[int, int, int]
"""User, thread and directory."""


class RequestCounts:
    """The requests of a mount. `directory_of` returns the node of a file's directory."""

    def __init__(self, directory_of: Callable[[int], int]) -> None:
        self._directory_of = directory_of
        self._counts: dict[_Key, int] = {}
        self._end_s = 0.0
        self._windows: deque[tuple[float, dict[_Key, int]]] = deque(maxlen=WINDOWS + 1)

    def add(self, uid: int, thread: int, node: int) -> None:
        """Count a request."""
        now_s = time.monotonic()
        if now_s >= self._end_s:
            self._counts, self._end_s = {}, now_s + WINDOW_S
            self._windows.append((self._end_s, self._counts))
        key, counts = (uid, thread, self._directory_of(node)), self._counts
        counts[key] = counts.get(key, 0) + 1
        if len(counts) > KEYS_MAX:
            for rare in sorted(counts, key=counts.__getitem__)[: KEYS_MAX // 2]:
                del counts[rare]

    def busiest(self, path_of: Callable[[int], str | None], only_uid: int | None) -> Busiest:
        """Return the top of each list. With `only_uid`, return no paths and no other users."""
        users, threads, directories = Counter[int](), Counter[tuple[int, int]](), Counter[int]()
        since_s = time.monotonic() - WINDOWS * WINDOW_S
        for counts in (counts for end_s, counts in self._windows if end_s > since_s):
            for (uid, thread, directory), count in counts.items():
                if only_uid in {None, uid}:
                    users[uid] += count
                    threads[uid, thread] += count
                    directories[directory] += count
        paths = ((path_of(node), count) for node, count in directories.most_common(4 * SHOWN))
        known = [(path, count) for path, count in paths if path and only_uid is None]
        processes = [BusyProcess(*one, count) for one, count in threads.most_common(SHOWN)]
        return Busiest(users.most_common(SHOWN), processes, known[:SHOWN])
