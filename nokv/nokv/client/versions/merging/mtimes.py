"""Find the paths that get other contents by a move or a new file, so that `make` notices them."""

from __future__ import annotations

from typing import Final

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.identity import MergeFile, MergeFiles, Slot
from nokv.client.versions.merging.states import Item
from nokv.client.versions.merging.view_matching import TARGET

COMPARED_MAX: Final = 16_384
"""The files of a moved directory with more entries keep their times: it is data, not sources."""


class Times:
    """Sets `MergeFile.is_rewritten` in a merged tree without conflicts."""

    def __init__(self, files: MergeFiles, contents: Contents) -> None:
        self._files, self._contents = files, contents
        self._before: dict[MergeFile, Item | None] = {}
        """Directory -> the target's directory that has its final path now."""
        self._moved: dict[MergeFile, None] = {}
        """The files in directories that take the path of another one."""

    async def run(self) -> None:
        """Compare each file with what the target has at its final paths."""
        some = [one for one in self._files.all if one.final - one.names[TARGET]]
        while some:
            count = len(self._moved)
            await self._files.states.loader.each(some, self._compare)
            await self._files.load_names()
            some = list(self._moved)[count:]

    def _compare(self, file: MergeFile) -> None:
        item, own = file.item, file.items[TARGET]
        for old in filter(None, map(self._at, file.final)):
            if old is own:
                continue
            if not item.is_directory:
                file.is_rewritten |= not self._contents.are_equal(old, item)
            elif own and old.is_directory and own.node.entries <= COMPARED_MAX:
                self._moved |= dict.fromkeys(self._files.below(TARGET, own))

    def _at(self, slot: Slot) -> Item | None:
        """Return what the target has now at the final path of a name."""
        way, directory = [], slot[0]
        while directory not in self._before and directory.final:
            way.append(directory)
            ((directory, _),) = directory.final
        found = self._before.get(directory, directory.items[TARGET])
        for one in reversed(way):
            ((_, name),) = one.final
            found = self._before[one] = self._entry(found, name)
        return self._entry(found, slot[1])

    def _entry(self, directory: Item | None, name: bytes) -> Item | None:
        if directory is None or not directory.is_directory:
            return None
        return self._files.states.entry(TARGET, directory, name)
