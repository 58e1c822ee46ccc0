"""Keeps a READ from overtaking a WRITE of the same bytes, which waits for memory or a quota.

The kernel copies written bytes to its pages before it sends the WRITE, and never afterwards. If it
drops such a page meanwhile and reads it again, it would keep the old bytes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


class WaitingWrites:
    """The WRITEs of a mount whose bytes their files do not show yet. It is false without any."""

    def __init__(self) -> None:
        self._writes: dict[int, dict[asyncio.Event, range]] = {}
        """By node."""

    def __bool__(self) -> bool:
        return bool(self._writes)

    @contextmanager
    def note(self, node: int, offset: int, length: int) -> Iterator[None]:
        """Enclose a write. The block must not wait for the kernel, which may wait for a READ."""
        done, writes = asyncio.Event(), self._writes.setdefault(node, {})
        writes[done] = range(offset, offset + length)
        try:
            yield
        finally:
            done.set()
            del writes[done]
            if not writes:
                del self._writes[node]

    async def outwait(self, node: int, offset: int, length: int) -> None:
        """Wait for the earlier writes to a range."""
        for done, written in list(self._writes.get(node, {}).items()):
            if max(offset, written.start) < min(offset + length, written.stop):
                await done.wait()
