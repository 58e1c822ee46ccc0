"""Turn a bucket's listings into the pages of `ObjectStore.list`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from nokv.objects.interface import ObjectInfo, Page
from nokv.objects.layout import BLOCKS_PREFIX, STREAMS_PREFIX

Row = Mapping[str, Any]
"""An object as obstore describes it."""
Begin = Callable[[str, str], AsyncIterator[list[Row]]]
"""Lists a folder of the bucket after a key, and yields the rows of each answer."""

LISTINGS_MAX: Final = 8
"""Unfinished listings that are remembered."""


class Listings:
    """The listings of a store whose keys begin with `prefix`."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._listings: dict[tuple[str, str, int], AsyncIterator[list[Row]]] = {}
        """Unfinished listings by prefix, last name and size of a page."""

    async def page(self, begin: Begin, prefix: str, after: str, limit: int) -> Page:
        """Return what `ObjectStore.list` does, even if the server ignores where to start.

        The next page continues this listing. MinIO omits `a-b/x` from a listing that starts after
        `a/x`, so only those of blocks and streams start in the middle: they lack such neighbours.
        """
        listing = self._listings.pop((prefix, after, limit), None)
        if listing is None:
            start = after if prefix.startswith((BLOCKS_PREFIX, STREAMS_PREFIX)) else ""
            if not prefix.endswith("/"):
                start = max(start, prefix[:-1])
            if start.endswith("/"):
                start += "!"  # SeaweedFS would skip the folder; "!" sorts before all names
            folder = (self._prefix + prefix).rpartition("/")[0]
            listing = _even(begin(folder and f"{folder}/", start and self._prefix + start), limit)
        else:
            after = ""
        async for rows in listing:
            found = [info_of(row["path"].removeprefix(self._prefix), row) for row in rows]
            last = found[-1]
            if after in (names := [info.name for info in found]):
                del found[: names.index(after) + 1]
                after = ""  # not all servers sort by bytes, but all that follows is new
            found = [info for info in found if info.name > after]
            mine = tuple(info for info in found if info.name.startswith(prefix))
            if mine or (found and last.name > prefix):
                more = len(rows) == limit and mine[-1:] == (last,)
                if more:
                    self._listings[prefix, last.name, limit] = listing
                    if len(self._listings) > LISTINGS_MAX:
                        del self._listings[next(iter(self._listings))]
                return Page(mine, more=more)
        return Page((), more=False)


async def _even(answers: AsyncIterator[list[Row]], limit: int) -> AsyncIterator[list[Row]]:
    """Yield lists of `limit` rows, without folder markers. The last may be shorter."""
    rows: list[Row] = []
    async for answer in answers:
        rows += (row for row in answer if not row["path"].endswith("/"))
        while len(rows) >= limit:
            yield rows[:limit]
            del rows[:limit]
    if rows:
        yield rows


def info_of(name: str, row: Row) -> ObjectInfo:
    """Return an object's size and exact time."""
    since = row["last_modified"] - datetime(1970, 1, 1, tzinfo=UTC)
    return ObjectInfo(name, row["size"], since // timedelta(microseconds=1) * 1_000)
