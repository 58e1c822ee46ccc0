"""Find conflicts between files: two under one name, a removed parent, or a cycle of moves."""

from __future__ import annotations

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.file_conflicts import attributes_of, force, without_owner
from nokv.client.versions.merging.identity import MergeFile, MergeFiles, Slot, in_order
from nokv.client.versions.merging.resolution import Conflicts
from nokv.client.versions.merging.results import MOVED_INTO_EACH_OTHER, ONE_NAME, REMOVED_AROUND_IT
from nokv.client.versions.merging.s3_marks import mark_of
from nokv.client.versions.merging.view_matching import BASE, SOURCE, TARGET
from nokv.types.s3 import IMPLICIT


class TreeConflicts:
    """Checks that each name has one file and a directory, and that there is no cycle.

    Resolving a conflict moves files, which can cause another one. Each file is forced only once,
    so this ends.
    """

    def __init__(
        self, files: MergeFiles, contents: Contents, conflicts: Conflicts, unlisted: set[MergeFile]
    ) -> None:
        self._files = files
        self._states = files.states
        self._contents = contents
        self._conflicts = conflicts
        self._listed = set(unlisted)
        self._joined: dict[MergeFile, MergeFile] = {}
        """New directory -> the one with the same name that takes its entries."""
        self._kept: set[MergeFile] = set()
        """Removed directories that remain for the ignored files in them."""
        self._has_moved = False

    async def run(self) -> None:
        """Change the final names of files until they form a tree, or only conflicts are left."""
        each, files = self._states.loader.each, self._files.all
        while True:
            self._has_moved = False
            await each(files, self._load_around)
            await self._files.load_names()
            for file in files if self._joined else ():
                slots = frozenset((self._joined.get(one, one), name) for one, name in file.final)
                self._has_moved |= slots != file.final
                file.final = slots
            if not self._has_moved:
                await each(files, self._need_directories)
            if not self._has_moved:
                await each(self._collisions(), lambda found: self._need_one(*found))
            if not self._has_moved:
                self._need_no_cycles()
            if not self._has_moved:
                return

    def _load_around(self, file: MergeFile) -> None:
        """Add the target's files that have a wanted name, or lie in a directory to remove."""
        for slot in file.final - file.names[TARGET]:
            self._files.at(TARGET, slot)
        item = file.items[TARGET]
        if item and item.is_directory and not file.exists and file not in self._listed:
            self._files.below(TARGET, item)
            self._listed.add(file)

    def _settle(self, kind: str, side: int | None, loser: MergeFile, *files: MergeFile) -> None:
        """Give `loser` its names on the winning side, or record that the conflict remains.

        `files` are the target's one, and perhaps another one of the source.
        """
        is_inherited = kind != ONE_NAME and any(one.forced is not None for one in (loser, *files))
        is_resolved = side is not None and force(loser, side)
        self._has_moved |= is_resolved
        if not (is_resolved and is_inherited):
            self._conflicts.add(kind, files[0], side if is_resolved else None, *files[1:])

    def _winner(self, *files: MergeFile) -> int | None:
        """Return the side that has won an earlier conflict of the files, or else by patterns."""
        earlier = next((one.forced for one in files if one.forced is not None), None)
        return self._conflicts.winner(*files) if earlier is None else earlier

    # ------------------------------------------------------------ removed directories

    def _need_directories(self, file: MergeFile) -> None:
        for directory, name in () if file.has_conflict else in_order(file.final):
            stays = directory.exists and (
                directory not in self._kept or directory.forced is not None
            )
            is_fine = stays or directory.has_conflict or directory in self._joined
            if is_fine or (directory, name) not in file.final:
                continue
            there = directory.items[TARGET]
            is_theirs = (directory, name) not in file.names[TARGET]
            if not (there is None or is_theirs or directory.forced is not None) and (
                file in self._kept or self._states.is_ignored(TARGET, there.key, name, file.item)
            ):
                if not directory.exists:
                    directory.final, self._has_moved = directory.names[TARGET], True
                    self._kept.add(directory)
                continue
            is_decided = directory.forced is not None
            if not is_decided and mark_of(directory.items[BASE], IMPLICIT):  # it was only a prefix
                self._kept.discard(directory)
                directory.final = directory.names[TARGET] or directory.names[SOURCE]
                if directory.final:
                    self._has_moved = True
                    continue
            side = directory.forced if is_decided else self._winner(file)
            side = self._conflicts.default_winner if side is None else side
            if side is None and self._conflicts.is_cache(file):  # it ends with its directory
                is_decided, side = True, TARGET if is_theirs else SOURCE
            comes_back = side is not None and directory.items[side] is not None
            if is_decided and not comes_back and side is not None and force(file, side):
                self._has_moved = True
            else:
                self._settle(REMOVED_AROUND_IT, side, directory if comes_back else file, file)

    # ------------------------------------------------------------ two files under one name

    def _collisions(self) -> list[tuple[MergeFile, MergeFile]]:
        """Return the target's and the source's file for each name that both want."""
        first: dict[Slot, MergeFile] = {}
        found = []
        for file in self._files.all:
            for slot in in_order(file.final):
                other = first.setdefault(slot, file)
                if other is not file:
                    is_theirs = self._has(file, SOURCE, slot) or self._has(other, TARGET, slot)
                    found.append((other, file) if is_theirs else (file, other))
        return found

    def _has(self, file: MergeFile, side: int, slot: Slot) -> bool:
        return any((self._joined.get(one, one), name) == slot for one, name in file.names[side])

    def _need_one(self, ours: MergeFile, theirs: MergeFile) -> None:
        if ours.has_conflict or theirs.has_conflict or not ours.final & theirs.final:
            return
        if not self._join(ours, theirs):
            # A resolution may have moved one of them here. Its pattern must not remove the other.
            free = [one for one in (ours, theirs) if one.forced is None]
            side = self._conflicts.winner(*free) if free else None
            self._settle(ONE_NAME, side, ours if side == SOURCE else theirs, ours, theirs)

    def _join(self, ours: MergeFile, theirs: MergeFile) -> bool:
        """Make one of two directories, or of two equal files, if one of them is new."""
        if ours.items[BASE] and theirs.items[BASE]:
            return False
        pair = ours, theirs
        one, other = (without_owner(one.attributes or attributes_of(one.item)) for one in pair)
        if one != other or ours.final != theirs.final:
            return False
        if any(one.text is not None or one.item.is_view or one.forced is not None for one in pair):
            return False
        left, right = (one.items[SOURCE] if one.is_refilled else one.item for one in pair)
        if left is None or right is None or not self._contents.are_equal(left, right):
            return False
        if left.is_directory:
            stays, ends = (theirs, ours) if theirs.items[BASE] else (ours, theirs)
            self._joined = {new: stays if to is ends else to for new, to in self._joined.items()}
            self._joined[ends] = stays
        else:
            ends = theirs
        ends.final, self._has_moved = frozenset(), True
        return True

    # ------------------------------------------------------------ cycles

    def _need_no_cycles(self) -> None:
        done: set[MergeFile] = set()
        for file in self._files.all:
            way: dict[MergeFile, None] = {}
            above: MergeFile | None = file if file.item.is_directory else None
            while above is not None and above not in done and above not in way:
                way[above] = None
                above = next((directory for directory, _ in above.final), None)
            done.update(way)
            if above in way:
                self._break([*way][[*way].index(above) :])

    def _break(self, cycle: list[MergeFile]) -> None:
        if any(one.has_conflict for one in cycle):
            return
        side = self._winner(*cycle)
        for file in [one for one in cycle if one.final != one.names[side or TARGET]] or cycle:
            self._settle(MOVED_INTO_EACH_OTHER, side, file, file)
