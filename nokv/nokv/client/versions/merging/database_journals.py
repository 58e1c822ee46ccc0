"""Keep a merge from pairing one side's database with the other side's journal.

A program that was killed leaves its journal and holds no lock. The next one would apply that
journal to the other database, and so destroy it. The methods raise Missing.
"""

from __future__ import annotations

import re
import stat
from typing import Final

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.identity import MergeFile, MergeFiles, Slot
from nokv.client.versions.merging.resolution import Conflicts
from nokv.client.versions.merging.results import DATABASE_AND_JOURNAL
from nokv.client.versions.merging.states import Item
from nokv.client.versions.merging.view_matching import SOURCE, TARGET
from nokv.types.limits import NAME_BYTES_MAX
from nokv.types.merges import JOURNAL_SUFFIXES

_HEADER: Final = re.compile(rb"SQLite format 3\0|.{8}DUCK", re.DOTALL)
_HEADER_BYTES: Final = 16
_PAGE_BYTES: Final = 512
"""The size of each database is a multiple of this."""


class Databases:
    """Checks the databases in a merged tree without conflicts."""

    def __init__(self, files: MergeFiles, contents: Contents, conflicts: Conflicts) -> None:
        self._files, self._contents, self._conflicts = files, contents, conflicts
        self._changes: dict[Slot, Item | None] = {}
        """Name -> the contents that the merge gives it."""
        self._mixed: list[MergeFile] = []

    async def run(self) -> None:
        """Record a conflict for each database whose files neither side has like that."""
        for file in self._files.all:
            old = file.names[TARGET]
            for slot in old - file.final:
                self._changes.setdefault(slot, None)
            is_new = file.is_brought or file.is_refilled
            for slot in file.final if is_new else file.final - old:
                self._changes[slot] = file.items[SOURCE if is_new else TARGET]
        slots = {
            (directory, name.removesuffix(suffix)): None
            for directory, name in self._changes
            for suffix in JOURNAL_SUFFIXES
            if directory.exists and directory.items[TARGET] and name != suffix
        }
        await self._files.states.loader.each(slots, self._check)
        if self._files.states.has_rules:
            await self._files.states.loader.each(self._files.all, self._check_ignored)
        await self._files.load_names()
        for file in self._mixed:
            self._conflicts.add(DATABASE_AND_JOURNAL, file, None)

    def _check(self, slot: Slot) -> None:
        (directory, name), files = slot, self._files
        database = self._final(slot) or _filled(files.entry(TARGET, slot))
        if database is None or database.node.size % _PAGE_BYTES:
            return
        names = [name + suffix for suffix in (b"", *JOURNAL_SUFFIXES)]
        related = [(directory, one) for one in names if len(one) <= NAME_BYTES_MAX]
        files.states.loader.need_all(related, lambda one: files.entry(TARGET, one))
        if not any(self._final(one) or _filled(files.entry(TARGET, one)) for one in related[1:]):
            return
        if any(all(self._is_as_on(side, one) for one in related) for side in (SOURCE, TARGET)):
            return
        if self._is_database(database):
            self._mixed.append(files.at(TARGET, slot) or files.at(SOURCE, slot) or directory)

    def _check_ignored(self, file: MergeFile) -> None:
        """Refuse a database of the source that would arrive without its ignored journal."""
        database = _filled(file.items[SOURCE])
        is_new = file.final and (file.is_brought or file.is_refilled)
        if not is_new or database is None or database.node.size % _PAGE_BYTES:
            return
        journals = (
            _filled(self._files.states.ignored_file(SOURCE, directory, name + suffix))
            for directory, name in database.names
            for suffix in JOURNAL_SUFFIXES
            if len(name + suffix) <= NAME_BYTES_MAX
        )
        # SQLite's mode PERSIST keeps a finished journal, and fills its header with zeros.
        headers = (self._contents.beginning(one, _HEADER_BYTES) for one in journals if one)
        if any(one != bytes(_HEADER_BYTES) for one in headers) and self._is_database(database):
            self._mixed.append(file)

    def _is_database(self, item: Item) -> bool:
        """Whether a file beside a journal is a database, or may be because it cannot be read."""
        header = self._contents.beginning(item, _HEADER_BYTES)
        return not header or bool(_HEADER.match(header))

    def _final(self, slot: Slot) -> Item | None:
        is_changed = slot in self._changes
        return _filled(self._changes[slot] if is_changed else self._files.entry(TARGET, slot))

    def _is_as_on(self, side: int, slot: Slot) -> bool:
        one, other = self._final(slot), _filled(self._files.entry(side, slot))
        return self._contents.are_equal(one, other) if one and other else one is other


def _filled(item: Item | None) -> Item | None:
    """Return a regular file unless it is empty. An empty journal has no effect."""
    return item if item and stat.S_ISREG(item.node.mode) and item.node.size else None
