"""An open directory: lists its names, and continues by name after a position of the kernel."""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from nokv.paging import Pages
from nokv.types.reads import DirEntry, DirPage, ReadDir
from nokv.types.values import At, Caller
from nokv_fuse.cluster import ROOT, Requests, ignore_error
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import HIDDEN, ROOT_NODE

DOTS: Final = 2
"""The entries `.` and `..` come first."""

PAGE: Final = 1024
PAGE_PLUS: Final = 600
"""Entries that are requested at a time, without and with attributes. So many with attributes fit
the 32 KiB that programs usually read."""

FIRST: Final = 64
"""Entries that are requested when the directory is opened. Some programs only open it."""

REST_NS: Final = 50_000_000
"""How long the first names may be used for the kernel's next request."""

AHEAD_NS: Final = 250_000_000
"""The same for later names with attributes, which the kernel then keeps for less time."""


class _Page(NamedTuple):
    """A page of the listing, and when it was read."""

    after: bytes
    page: DirPage
    plus: bool
    commands: int
    """`Requests.commands` at that time."""
    read_ns: int


class Listing:
    """The names of an open directory.

    The kernel's position is one in the names that were listed, so a file that exists throughout
    appears exactly once.
    """

    def __init__(self, requests: Requests, node: Node) -> None:
        self.node: Final = node
        self._hidden = HIDDEN if node.id == ROOT_NODE and not requests.options.at_version else b""
        """A name that is left out."""
        self._requests = requests
        self.names: Final[list[bytes]] = []
        """The names that were listed, by position."""
        self.recorded = 0
        """How many of them the ledger has."""
        self.handle = 0
        self._end = -1
        """The number of names, once all are known."""
        self._last: _Page | None = None
        self._next: asyncio.Task[_Page] | None = None
        """Reads the page after it, while the program uses this one."""
        self.order: list[bytes] | None = None
        """With write-back: the names that memory had when it was first asked."""

    async def begin(self, at: At, caller: Caller) -> DirPage:
        """Read and return the first names of the directory at an address."""
        self._last = await self._read(at, b"", FIRST, plus=True, caller=caller)
        return self._last.page

    def begin_at_once(self, at: At, caller: Caller) -> DirPage | None:
        """Do `begin` if that needs no request."""
        page = self._requests.page_at_once(ReadDir(at, b"", FIRST, plus=True), caller)
        if page is not None:
            commands, now_ns = self._requests.commands, time.monotonic_ns()
            self._last = _Page(b"", page, plus=True, commands=commands, read_ns=now_ns)
        return page

    @property
    def ctime_ns(self) -> int:
        """That of the directory when the last entries were read."""
        return self._last.page.directory.ctime_ns if self._last is not None else 0

    @property
    def age_s(self) -> float:
        """How long ago the last entries were read."""
        return self._age_ns / 1e9

    @property
    def _age_ns(self) -> int:
        return time.monotonic_ns() - self._last.read_ns if self._last is not None else 0

    async def entries(
        self,
        cookie: int,
        *,
        plus: bool,
        limit: int = PAGE,
        pages: Callable[[bytes], DirPage] | None = None,
    ) -> Iterable[tuple[int, DirEntry]]:
        """Return the next entries after `cookie`, each with its own; none at the end.

        The first entry of the directory has DOTS + 1. `pages` returns those after a name in the
        place of the cluster, and then this does not wait.
        """
        names = self.names
        if not cookie:
            names.clear()
            self._end, self.recorded = -1, 0
            self._next = self.order = None
        position = max(0, cookie - DOTS)
        if position > len(names):  # a cookie from before rewinddir(3)
            return ()
        after = names[position - 1] if position else b""
        while position != self._end:
            page = pages(after) if pages else self._rest(after, plus=plus)
            page = page or await self._continue(after, plus=plus)
            start = bisect_right(page.entries, after, key=_name)
            found = page.entries[start : start + limit]
            is_cut = page.more or start + limit < len(page.entries)
            listed = self._placed(found, position)
            if not is_cut:
                self._end = len(names)
            if listed or not is_cut:
                return listed
            after = found[-1].name if found else page.after
        return ()

    def _placed(self, found: tuple[DirEntry, ...], position: int) -> Sequence[tuple[int, DirEntry]]:
        """Return the entries of a page that continues at a position, each with its cookie."""
        names, end = self.names, position + len(found)
        new = [one.name for one in found]
        if self._hidden not in new:
            if position == len(names):
                names += new
            if names[position:end] == new:
                return list(zip(range(position + DOTS + 1, end + DOTS + 1), found, strict=True))
        placed = []
        for one in found:
            while position < len(names) and names[position] < one.name:
                position += 1  # removed after it was listed
            if one.name == self._hidden:
                continue
            if position == len(names):
                names.append(one.name)
            elif names[position] != one.name:
                continue  # created after this part was listed, so it has no cookie
            position += 1
            placed.append((position + DOTS, one))
        return placed

    async def _continue(self, after: bytes, *, plus: bool) -> DirPage:
        """Return the next page. From the second one on, begin to read the one after it."""
        at, limit, coming = self.node.at, PAGE_PLUS if plus else PAGE, self._next
        self._next = None
        if coming is not None:
            with suppress(OSError):
                self._last = await coming
        page = self._rest(after, plus=plus)
        if page is None:
            self._last = await self._read(at, after, limit, plus=plus)
            page = self._last.page
        if after and page.more:
            reading = self._read(at, page.after, limit, plus=plus)
            self._next = asyncio.get_running_loop().create_task(reading)
            self._next.add_done_callback(ignore_error)
        return page

    async def _read(
        self, at: At, after: bytes, limit: int, *, plus: bool, caller: Caller = ROOT
    ) -> _Page:
        commands = self._requests.commands
        page = await self._requests.read(ReadDir(at, after, limit, plus), DirPage, caller)
        return _Page(after, page, plus, commands, time.monotonic_ns())

    def _rest(self, after: bytes, *, plus: bool) -> DirPage | None:
        """Return the last page if it continues after a name, and this mount changed nothing since.

        The kernel's buffer may have been too small for the whole page.
        """
        last = self._last
        if (
            last is None
            or plus != last.plus
            or last.commands != self._requests.commands
            or ((plus or not after) and self._age_ns > (AHEAD_NS if after else REST_NS))
            or not (last.after <= after < last.page.after or last.after == after)
        ):
            return None
        return last.page


def read_pages(
    read: Callable[[ReadDir, type[DirPage]], Awaitable[DirPage]], at: At, after: bytes = b""
) -> AsyncIterator[DirPage]:
    """Return the pages of a directory after a name, with attributes."""
    return Pages(lambda last: read(ReadDir(at, last, PAGE_PLUS, plus=True), DirPage), after)


def _name(entry: DirEntry) -> bytes:
    return entry.name
