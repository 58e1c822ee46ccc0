"""Keeps a file open from the LOOKUP of a repeated call until its OPEN.

The kernel repeats a call only once after ESTALE. So the file that it then finds must remain usable
even if another machine removes it. `removals.py` covers removals through this mount.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from nokv_fuse.files.file import File
from nokv_fuse.files.open_files import Hold, OpenFiles
from nokv_fuse.metadata.cache import THREADS_MAX
from nokv_fuse.metadata.lookup import RETRY_S


class _Reservation(NamedTuple):
    hold: Hold
    timer: asyncio.TimerHandle


class Reservations:
    """At most one open file for each thread, until its next LOOKUP or OPEN."""

    def __init__(self, table: OpenFiles) -> None:
        self._table = table
        self._threads: dict[int, _Reservation] = {}

    def add(self, thread: int, file: File) -> None:
        """Keep a file open for a thread."""
        hold, wait_s = self._table.hold(file), self._table.shared.requests.options.deadline_s
        self._end(thread)
        if len(self._threads) >= THREADS_MAX:
            self._end(next(iter(self._threads)))
        life_s = max(RETRY_S, wait_s) if self._follows(thread) else RETRY_S
        timer = asyncio.get_running_loop().call_later(life_s, self._end, thread)
        self._threads[thread] = _Reservation(hold, timer)

    def _follows(self, thread: int) -> bool:
        """Return whether each call of a thread with a path begins with a LOOKUP in its name."""
        return bool(thread) and self._table.shared.journal is None

    def looking_up(self, thread: int) -> None:
        """Note a LOOKUP, which shows that the thread does not open its reserved file."""
        if thread in self._threads and self._follows(thread):
            self._end(thread)

    def is_own(self, thread: int, node: int) -> bool:
        """Return whether a file is reserved for the call that a thread is making."""
        return self.has(thread, node) and self._follows(thread)

    def has(self, thread: int, node: int) -> bool:
        """Return whether the file of a node is reserved for a thread."""
        return thread in self._threads and self._threads[thread].hold.handle.node == node

    @contextmanager
    def opening(self, thread: int, node: int) -> Iterator[None]:
        """Enclose an OPEN. A reservation of its file lasts until it ends, however long it waits."""
        if self.has(thread, node):
            self._threads[thread].timer.cancel()
        try:
            yield
        finally:
            if self.has(thread, node):
                self._end(thread)

    def close(self) -> None:
        """End all reservations."""
        for thread in list(self._threads):
            self._end(thread)

    def _end(self, thread: int) -> None:
        if (ended := self._threads.pop(thread, None)) is not None:
            ended.timer.cancel()
            self._table.release(ended.hold)
