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
from nokv_fuse.metadata.lookup import RETRY_S


class _Reservation(NamedTuple):
    hold: Hold
    timer: asyncio.TimerHandle


class Reservations:
    """At most one open file for each thread. It is closed after RETRY_S if no OPEN follows."""

    def __init__(self, table: OpenFiles) -> None:
        self._table = table
        self._threads: dict[int, _Reservation] = {}

    def add(self, thread: int, file: File) -> None:
        """Keep a file open for a thread."""
        hold = self._table.hold(file)
        self._end(thread)
        timer = asyncio.get_running_loop().call_later(RETRY_S, self._end, thread)
        self._threads[thread] = _Reservation(hold, timer)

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
