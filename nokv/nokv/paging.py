"""The iterator over a listing that arrives in pages, from a node or from an object store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import Protocol, Self


class _Page(Protocol):
    @property
    def more(self) -> bool: ...


class Pages[Cursor, Page: _Page]:
    """Yields the pages of a listing, and reads each one only when the caller asks for it.

        async for page in Pages(lambda after: fs.read_page(path, after), b""):
            ...

    `read` returns the page after a cursor. `cursor_of` returns the cursor at the end of a page that
    has `more`; the default is its `after`. Unlike a generator, this needs no cleanup after `break`.
    """

    def __init__(
        self,
        read: Callable[[Cursor], Awaitable[Page]],
        start: Cursor,
        cursor_of: Callable[[Page], Cursor] | None = None,
    ) -> None:
        self._read = read
        self._start = start
        self._cursor_of = cursor_of or attrgetter("after")
        self._last: Page | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Page:
        last = self._last
        if last is not None and not last.more:
            raise StopAsyncIteration
        self._last = await self._read(self._start if last is None else self._cursor_of(last))
        return self._last
