"""Finds the files of a dataset: those below its directory whose relative paths match."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from fnmatch import fnmatchcase
from typing import Final, NoReturn

from nokv.client.entries import Entry, attr_of, file_type
from nokv.client.readonly import SnapshotView
from nokv.concurrency.tasks import in_parallel
from nokv.errors import (
    CrossesShard,
    NokvError,
    NotADirectory,
    NotFound,
    PermissionDenied,
    SnapshotGone,
    TooManyLinks,
    VersionNotPinned,
)
from nokv.types.values import Attr, FileType

LINKS_AT_ONCE: Final = 64
LEFT_OUT_MAX: Final = 5


class Selection:
    """One walk. It always follows links to files, and with `follow_links` those to folders."""

    def __init__(self, view: SnapshotView, root: str, pattern: str, *, follow_links: bool) -> None:
        self.left_out: Final[list[str]] = []
        """The first links that it has not followed."""
        self._view = view
        self._root = root
        self._prefix = root.rstrip("/") + "/"
        self._pattern = pattern
        self._start = re.split(r"[*?\[]", pattern)[0]
        self._follows = follow_links

    async def files(self) -> AsyncIterator[tuple[str, Entry]]:
        """Yield each file with its relative path. A link to a folder above itself adds nothing."""
        top = await self._view.stat(self._root)
        ancestors: dict[str, set[tuple[int, int]]] = {}
        async for path, directories, others in self._view.walk(self._root, onerror=_raise):
            above = ancestors.pop(path, {(top.view, top.inode)})
            entries, directories[:] = directories + others, []
            targets = await self._targets([one for one in others if one.is_symlink()])
            for entry in entries:
                name = entry.path.removeprefix(self._prefix)
                attr = targets.get(entry.path) if entry.is_symlink() else attr_of(entry)
                if attr and file_type(attr) != FileType.DIRECTORY:
                    if file_type(attr) == FileType.REGULAR and fnmatchcase(name, self._pattern):
                        yield name, entry
                elif attr and (entry.is_dir() or self._follows):
                    if (attr.view, attr.inode) not in above:
                        ancestors[entry.path] = above | {(attr.view, attr.inode)}
                        directories.append(entry)
                elif self._may_matter(name) and len(self.left_out) < LEFT_OUT_MAX:
                    self.left_out.append(name)

    def _may_matter(self, name: str) -> bool:
        """Return whether the pattern can match this path or one below it."""
        return name.startswith(self._start) or self._start.startswith(f"{name}/")

    async def _targets(self, links: list[Entry]) -> dict[str, Attr]:
        """Return what links lead to, by their paths."""
        found: dict[str, Attr] = {}

        async def follow(link: Entry) -> None:
            if not self._may_matter(name := link.path.removeprefix(self._prefix)):
                return
            try:
                found[link.path] = await self._view.stat(link.path)
            except NotFound, NotADirectory, TooManyLinks:
                pass
            except SnapshotGone:
                raise
            except (VersionNotPinned, CrossesShard, PermissionDenied) as error:
                if not (self._follows or fnmatchcase(name, self._pattern)):
                    return
                if not isinstance(error, VersionNotPinned):
                    raise
                message = "the link {} leads out of snapshot {!r}"
                hint = "name a snapshot of a directory that has both: Dataset(path, snapshot)"
                raise VersionNotPinned(message, link.path, self._view.name, hint=hint) from None

        await in_parallel(links, follow, LINKS_AT_ONCE)
        return found


def _raise(error: NokvError) -> NoReturn:
    raise error
