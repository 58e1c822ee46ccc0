"""Finds the existing targets of an update, with one listing for each directory."""

from __future__ import annotations

from itertools import groupby
from typing import Final

from nokv.client.entries import file_type
from nokv.client.paths import encode_name
from nokv.client.trees.namespace_target import PARALLEL, Writer
from nokv.client.trees.outcomes import UNDECIDED, Item
from nokv.concurrency.tasks import in_parallel
from nokv.types.limits import PAGE_MAX
from nokv.types.values import Attr, FileType

ENTRIES_PER_LOOKUP: Final = 32
"""A listing ends after so many entries for each wanted name. Then lookups cost less."""


class ListedTargets:
    """The targets below a directory, for a walk that yields each directory's names together."""

    def __init__(self, fs: Writer, top: str) -> None:
        self._fs = fs
        self._directories = {top.rstrip("/")}
        """Those that a listing has shown, so that no symbolic link leads there."""

    async def find(self, items: list[Item]) -> dict[str, Attr]:
        """Return attributes by target. One that is missing here may still exist."""
        groups = {path: list(some) for path, some in groupby(items, _directory)}
        found: dict[str, Attr] = {}
        level = [one for one in groups if one in self._directories]
        while level:
            await in_parallel(level, lambda one: self._list(one, groups[one], found), PARALLEL)
            targets = (item.target for one in level for item in groups[one])
            below = [
                one
                for one in targets
                if one in found and file_type(found[one]) == FileType.DIRECTORY
            ]
            self._directories.update(below)
            level = [one for one in below if one in groups]
        self._directories.difference_update(list(groups)[:-1])  # the last one may continue
        return found

    async def _list(self, directory: str, items: list[Item], found: dict[str, Attr]) -> None:
        wanted = {encode_name(one.target.rpartition("/")[2]): one.target for one in items}
        after, last, left = min(wanted)[:-1], max(wanted), len(wanted) * ENTRIES_PER_LOOKUP
        while left > 0 and after < last:
            try:
                page = await self._fs.read_page(directory or "/", after, min(left, PAGE_MAX))
            except UNDECIDED:
                raise
            except OSError:  # the caller may still be allowed to look up names
                return
            for entry in page.entries:
                if entry.attr is not None and entry.name in wanted:
                    found[wanted[entry.name]] = entry.attr
            if not page.more:
                return
            after, left = page.after, left - len(page.entries)


def _directory(item: Item) -> str:
    return item.target.rpartition("/")[0]
