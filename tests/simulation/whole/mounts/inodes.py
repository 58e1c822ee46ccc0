"""What the simulated kernel keeps of an inode: attributes, pages, and the names in a directory."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.simulation.whole.mounts.rare_events import Event, reach

Key = tuple[int, int]
"""The view and the inode in the cluster."""


class Name(NamedTuple):
    """A dentry."""

    inode: Inode
    until_s: float


@dataclass(eq=False)
class Inode:
    """The kernel knows it by `node`. Only the judges use `key`, which is None below `.nokv`."""

    node: int
    key: Key | None
    mode: int
    page_bytes: int
    size: int = 0
    attributes_until_s: float = 0.0
    is_size_valid: bool = True
    """False after a write, until the next attributes."""
    is_size_changing: bool = False
    """FUSE_I_SIZE_UNSTABLE: the attributes in replies are ignored."""
    version: int = 0
    """The attributes in the reply to an older request are ignored."""
    lookups: int = 0
    users: int = 0
    """Open files, working directories and running calls."""
    places: set[tuple[Inode, bytes]] = field(default_factory=set)
    """The directories and names under which the kernel knows it."""
    names: dict[bytes, Name] = field(default_factory=dict)
    pages: dict[int, bytes] = field(default_factory=dict)
    """The pages that are up to date, by index."""
    locked_pages: dict[int, asyncio.Event] = field(default_factory=dict)
    dirty: set[int] = field(default_factory=set)
    """The pages that a mapping has changed."""
    write_back: Callable[[range], Awaitable[None]] | None = None
    """Writes the dirty ones of these pages, while a program maps the file."""
    write_errors: list[OSError] = field(default_factory=list)
    lock: SharedLock = field(default_factory=lambda: SharedLock())  # noqa: PLW0108

    def __hash__(self) -> int:
        return self.node

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    def indices(self, offset: int, length: int) -> range:
        """Return the pages of a range."""
        return range(offset // self.page_bytes, -(-(offset + length) // self.page_bytes))

    async def unlocked(self, is_meant: Callable[[int], bool]) -> None:
        """Wait until none of these pages is locked."""
        while found := [one for index, one in self.locked_pages.items() if is_meant(index)]:
            await found[0].wait()

    @contextmanager
    def locking_pages(self, indices: list[int]) -> Iterator[None]:
        """Lock pages that are unlocked."""
        done = asyncio.Event()
        self.locked_pages |= dict.fromkeys(indices, done)
        try:
            yield
        finally:
            for index in indices:
                del self.locked_pages[index]
            done.set()

    async def drop_pages(self, first: int = 0, end: int = 1 << 60) -> None:
        """Drop pages in ascending order. Wait for each one that is being read or written."""
        for index in sorted({*self.pages, *self.locked_pages}):
            if first <= index < end:
                await self.unlocked(index.__eq__)
                while index in self.dirty:
                    reach(Event.DIRTY_PAGE_DROPPED)
                    await self.write_back(range(index, index + 1))
                    await self.unlocked(index.__eq__)
                self.pages.pop(index, None)

    def patch_pages(self, offset: int, data: bytes) -> None:
        """Copy written bytes to their pages. A part does not make a page up to date."""
        for index in self.indices(offset, len(data)):
            start = index * self.page_bytes
            part = data[max(0, start - offset) : start + self.page_bytes - offset]
            if len(part) == self.page_bytes:
                self.pages[index] = part
            elif (old := self.pages.get(index)) is not None:
                at = max(0, offset - start)
                self.pages[index] = old[:at] + part + old[at + len(part) :]


class SharedLock:
    """`i_rwsem`: lookups and listings share it, and changes have it alone."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._readers = 0
        self._unread = asyncio.Event()

    async def __aenter__(self) -> None:
        await self._turn.acquire()
        while self._readers:
            self._unread.clear()
            await self._unread.wait()

    async def __aexit__(self, *_: object) -> None:
        self._turn.release()

    async def share(self) -> None:
        async with self._turn:
            self._readers += 1

    def unshare(self) -> None:
        self._readers -= 1
        self._unread.set()
