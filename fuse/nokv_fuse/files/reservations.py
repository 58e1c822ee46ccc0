"""Keeps a file open from the LOOKUP of a repeated call until its OPEN.

The kernel repeats a call only once after ESTALE. So the file that it then finds must remain usable
even if it loses its name, as every open file does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.files.open_files import OpenFiles
from nokv_fuse.metadata.lookup import RETRY_S


class _Reservation(NamedTuple):
    handle: Handle
    file: File
    timer: asyncio.TimerHandle


class Reservations:
    """At most one open file for each thread. It is closed after RETRY_S if no OPEN follows."""

    def __init__(self, table: OpenFiles) -> None:
        self._table = table
        self._threads: dict[int, _Reservation] = {}

    def add(self, thread: int, file: File) -> None:
        """Keep a file open for a thread."""
        handle = Handle(0, file.node.id, 0, reads=True, writes=False)
        file.handles.add(handle)
        file.node.lookups += 1
        self._end(thread)
        timer = asyncio.get_running_loop().call_later(RETRY_S, self._end, thread)
        self._threads[thread] = _Reservation(handle, file, timer)

    def has(self, thread: int, node: int) -> bool:
        """Return whether the file of a node is reserved for a thread."""
        return thread in self._threads and self._threads[thread].handle.node == node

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
            handle, file, _ = ended
            if len(file.handles) == 1 and file.contents.changes and not file.contents.unnamed:
                publish = self._table.shared.start(file)  # attributes that waited for the close
                publish.add_done_callback(lambda _: self._release(handle, file))
            else:
                self._release(handle, file)

    def _release(self, handle: Handle, file: File) -> None:
        self._table.remove(handle, file)
        self._table.shared.nodes.forget(handle.node, 1)
