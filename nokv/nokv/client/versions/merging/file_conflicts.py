"""Decide the three-way merge of each changed file or directory, and whether it conflicts."""

from __future__ import annotations

import stat
from typing import Final

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.identity import Attributes, MergeFile, MergeFiles, in_order
from nokv.client.versions.merging.owners import Owners
from nokv.client.versions.merging.resolution import Conflicts
from nokv.client.versions.merging.results import (
    CHANGED_TWICE,
    MOVED_TWICE,
    ONE_NAME,
    REMOVED_AND_CHANGED,
)
from nokv.client.versions.merging.s3_marks import merge_marks
from nokv.client.versions.merging.states import TOP, Item, Key
from nokv.client.versions.merging.view_matching import BASE, SOURCE, TARGET
from nokv.types.s3 import MARKS

LISTED_MAX: Final = 4096
"""A larger removed directory is not listed if the target's recent changes lie elsewhere."""

OWNER: Final = ("uid", "gid")


def attributes_of(item: Item) -> Attributes:
    """Return what a merge compares one by one. The top directory keeps its own permissions."""
    node = item.node
    found: Attributes = {name: value for name, value in node.xattrs if name not in MARKS}
    if item.key != TOP:
        found |= {"mode": (stat.S_IMODE(node.mode), node.acls), "flags": node.flags}
        found |= {"uid": node.uid, "gid": node.gid}
    return found


def without_owner(attributes: Attributes) -> Attributes:
    """Return the attributes that must be equal if two users have made the same file."""
    return {name: value for name, value in attributes.items() if name not in OWNER}


def force(file: MergeFile, side: int) -> bool:
    """Give a file the names that it has on one side. Return False if that was decided before."""
    if file.forced is not None:
        return False
    file.forced, file.final = side, file.names[side]
    return True


class Comparison:
    """The three-way comparison of single files."""

    def __init__(
        self,
        files: MergeFiles,
        contents: Contents,
        conflicts: Conflicts,
        owners: Owners,
        *,
        text: bool,
    ) -> None:
        self.is_empty = True
        """The source has nothing new."""
        self.unlisted: set[MergeFile] = set()
        """Removed directories in which the target has changed nothing."""
        self._files = files
        self._states = files.states
        self._contents = contents
        self._conflicts = conflicts
        self._merges_text = text
        self._aligned = owners.aligned
        self._changed: dict[MergeFile, None] = {}
        self._saved: list[tuple[MergeFile, int]] = []
        """Removed directories that a side has saved, with everything in them."""

    async def run(self) -> None:
        """Find the files that the source has changed, and decide about each."""
        each = self._states.loader.each
        keys = [(side, key) for key in await self._states.changed() for side in (BASE, SOURCE)]
        while keys:
            count = len(self._changed)
            await each(keys, self._note)
            keys = []
            await each(list(self._changed)[count:], lambda one: keys.extend(self._inside(one)))  # noqa: B023
        await self._files.load_names()
        for file in self._files.all:  # directories in unlisted ones, from which something moved
            if file.items[BASE] and not file.items[SOURCE] and file not in self._changed:
                self._changed[file] = None
                self.unlisted.add(file)
        await each(self._changed, self._compare)
        await each(self._changed, self._merge_marks)
        rivals: list[tuple[MergeFile, MergeFile, int, bool]] = []
        await each(self._changed, lambda file: rivals.extend(self._rivals(file)))
        await self._files.load_names()
        await each(rivals, lambda found: self._compare_rivals(*found))
        await self._save_trees()

    def _note(self, found: tuple[int, Key]) -> None:
        file = self._files.find(*found)
        if file is not None:
            self._changed[file] = None

    def _inside(self, file: MergeFile) -> list[tuple[int, Key]]:
        """Return the entries of a directory that is new, removed or replaced."""
        base, source, target = file.items
        if not file.item.is_directory or (source and source.is_view and not base and not target):
            return []
        if base and source and (base.key, base.node.inode) == (source.key, source.node.inode):
            return []
        if base and target and not source and self._may_skip(base, target):
            self.unlisted.add(file)
            return []
        sides = [(side, item) for side, item in ((BASE, base), (SOURCE, source)) if item]
        return [(side, key) for side, item in sides for key in self._states.listing(side, item)]

    def _may_skip(self, base: Item, target: Item) -> bool:
        is_owner = self._states.loader.core.caller.uid in (0, target.node.uid)
        is_filtered = self._states.has_rules or self._states.shield.lists_all
        is_large = base.node.entries > LISTED_MAX and not is_filtered
        return is_owner and is_large and self._states.is_same_tree(base, target)

    # ------------------------------------------------------------ one file

    def _compare(self, file: MergeFile) -> None:
        base, source, target = self._aligned(file)
        is_touched = base and source and _is_touched(base, source)
        is_moved = file.names[BASE] != file.names[SOURCE]
        is_changed = is_moved or is_touched or (base and source and self._differ(base, source))
        if not (is_changed or (source and target and self._contents.repairs(source, target))):
            return
        self.is_empty = False
        if base is None:
            self._added(file)
        elif source is None or target is None:
            self._removed(file, base)
        else:
            self._merge_inode(file, base, source, target)
            self._merge_names(file, base, source, target)

    def _merge_marks(self, file: MergeFile) -> None:
        _, source, target = file.items
        if source and target and source.node.xattrs != target.node.xattrs:
            merge_marks(file, self._contents, self._conflicts, self._states.loader.core.caller)
            self.is_empty &= not (file.marks or file.is_brought or file.has_conflict)

    def _differ(self, one: Item, other: Item) -> bool:
        same_attributes = attributes_of(one) == attributes_of(other)
        return not (same_attributes and self._contents.are_equal(one, other))

    def _merged_lines(self, base: Item | None, source: Item, target: Item) -> bytes | None:
        if base is None or not self._merges_text:
            return None
        return self._contents.merged_lines(base, source, target)

    def _added(self, file: MergeFile) -> None:
        _, source, target = self._aligned(file)
        file.final = file.names[SOURCE]
        if source is None or target is None:
            return
        theirs, ours = attributes_of(source), attributes_of(target)
        if without_owner(theirs) == without_owner(ours):
            if self._contents.are_equal(source, target):
                file.is_refilled = self._contents.repairs(source, target)
                return
            # Editors on both sides may have kept the file of the base as their backup.
            before = self._files.entry(BASE, in_order(file.final)[0])
            file.text = self._merged_lines(before, source, target)
        if file.text is not None:
            self._conflicts.add_merged_text(ONE_NAME, file, file)
        elif self._conflicts.resolve(ONE_NAME, file) == SOURCE:
            file.is_brought = not source.is_directory
            file.attributes = (
                None if file.is_brought else theirs | {one: ours[one] for one in OWNER}
            )

    def _removed(self, file: MergeFile, base: Item) -> None:
        """Remove a file that one side lacks, unless the other one has changed it."""
        side = TARGET if file.items[SOURCE] is None else SOURCE
        item = self._aligned(file)[side]
        if item is None:
            return
        added = file.names[side] - file.names[BASE]
        ignored = {
            (directory, name)
            for directory, name in added
            if (there := directory.items[side])
            and self._states.is_ignored(side, there.key, name, item)
        }
        if added == ignored and not self._differ(base, item):
            file.final = added
            return
        winner = self._conflicts.resolve(REMOVED_AND_CHANGED, file)
        file.final = file.names[side]
        if winner is not None:
            force(file, winner)
        if winner == side and item.is_directory:
            self._saved.append((file, side))

    def _merge_names(self, file: MergeFile, base: Item, source: Item, target: Item) -> None:
        before, theirs, ours = file.names
        new, own = theirs - before, ours - before
        final, kind = ours - (before - theirs) | new, ""
        if before - theirs - ours and not (bool(new) == bool(own) and (new <= own or own <= new)):
            kind = MOVED_TWICE
        elif before and not final and (self._differ(base, source) or self._differ(base, target)):
            kind = REMOVED_AND_CHANGED  # each side has removed some of its hard links
        file.final = ours if kind else final
        if kind and (winner := self._conflicts.resolve(kind, file)) is not None:
            force(file, winner)

    def _merge_inode(self, file: MergeFile, base: Item, source: Item, target: Item) -> None:
        """Decide about contents and attributes."""
        equal, conflicts = self._contents.are_equal, self._conflicts
        if len({stat.S_IFMT(one.node.mode) for one in (base, source, target)}) > 1:
            if self._differ(base, source) and self._differ(source, target):
                is_ours = self._differ(base, target)
                file.is_brought = not is_ours or conflicts.resolve(CHANGED_TWICE, file) == SOURCE
            return
        is_theirs = not equal(base, source)
        is_both = is_theirs and not equal(base, target)
        is_new = is_theirs and not (is_both and equal(source, target))
        if self._contents.repairs(source, target):
            is_new, is_both = True, False
        text = None
        if is_new and is_both:
            text = self._merged_lines(base, source, target)
        before, theirs, ours = map(attributes_of, (base, source, target))
        is_replaced = source.key != base.key
        keeps_owner = is_both and (is_replaced or target.key != base.key)  # an editor's doing
        changed = [
            name
            for name in before.keys() | theirs.keys()
            if theirs.get(name) not in (before.get(name), ours.get(name))
            and not (keeps_owner and name in OWNER)
        ]
        twice = {name for name in changed if ours.get(name) != before.get(name)}
        is_open = is_new and is_both and text is None
        they_win = (is_open or twice) and conflicts.resolve(CHANGED_TWICE, file) == SOURCE
        if text is not None and not twice:
            conflicts.add_merged_text(CHANGED_TWICE, file, file)
        file.text = text
        if is_new and text is None and (they_win or not is_open):
            file.is_brought = is_replaced or not stat.S_ISREG(source.node.mode)
            file.is_refilled = not file.is_brought
        taken = [name for name in changed if they_win or name not in twice]
        merged = ours | {name: theirs.get(name) for name in taken}
        if keeps_owner and file.is_brought:
            merged |= {name: theirs[name] for name in OWNER}
        file.attributes = {name: value for name, value in merged.items() if value is not None}
        if _is_touched(base, source) and equal(base, target):
            is_kept = base.node.mtime_ns != target.node.mtime_ns >= source.node.mtime_ns
            file.mtime_ns = None if is_kept else source.node.mtime_ns

    # ------------------------------------------------------------ names that went to other files

    def _rivals(self, file: MergeFile) -> list[tuple[MergeFile, MergeFile, int, bool]]:
        """Return the files that have taken a name of this one on a side.

        Each row is (file, other file, that side, whether the other side has removed the name).
        """
        found = []
        for slot in () if file.item.is_directory else in_order(file.names[BASE]):
            for side, other in ((SOURCE, TARGET), (TARGET, SOURCE)):
                has_lost = slot not in file.names[side] and slot[0].items[other] is not None
                rival = self._files.at(side, slot) if has_lost else None
                if rival is None or rival.item.is_directory:
                    continue
                if slot in file.names[other]:
                    found.append((file, rival, side, False))
                elif file.names[other] <= file.names[BASE] and not self._files.at(other, slot):
                    found.append((file, rival, side, True))
        return found

    def _compare_rivals(
        self,
        file: MergeFile,
        rival: MergeFile,
        side: int,
        is_removed: bool,  # noqa: FBT001
    ) -> None:
        """Find the conflicts that only names show."""
        other = SOURCE + TARGET - side
        if file.has_conflict or file.forced is not None:
            return
        if is_removed:  # otherwise the removed name would return
            if self._conflicts.resolve(REMOVED_AND_CHANGED, rival) == other:
                force(rival, other)
            return
        base, kept, edited = file.items[BASE], file.items[side], file.items[other]
        if base is None or kept is None or edited is None or rival.items[BASE] is not None:
            return
        if not (self._contents.are_equal(base, edited) or self._contents.are_equal(kept, edited)):
            self._edited_backup(file, rival, side)

    def _edited_backup(self, file: MergeFile, rival: MergeFile, side: int) -> None:
        """Handle an edit that would land in the backup which an editor on `side` has kept."""
        ours, theirs = (file, rival) if side == SOURCE else (rival, file)
        source, target = theirs.items[SOURCE], ours.items[TARGET]
        assert source is not None and target is not None, "both sides have the name"  # noqa: PT018
        rival.text = self._merged_lines(file.items[BASE], source, target)
        if rival.text is not None:
            self._conflicts.add_merged_text(CHANGED_TWICE, ours, theirs)
            return
        winner = self._conflicts.winner(file, rival)
        self._conflicts.add(CHANGED_TWICE, ours, winner, theirs)
        if winner is not None:
            force(file, winner)

    # ------------------------------------------------------------ directories that a side saves

    async def _save_trees(self) -> None:
        """Keep what the other side has removed together with a saved directory."""
        while self._saved:
            level, self._saved = self._saved, []
            found: list[tuple[MergeFile, int]] = []
            await self._states.loader.each(level, lambda one: found.extend(self._entries(*one)))  # noqa: B023
            await self._files.load_names()
            for file, side in found:
                is_lost = file.items[SOURCE + TARGET - side] is None
                if is_lost and force(file, side) and file.item.is_directory:
                    self._saved.append((file, side))

    def _entries(self, directory: MergeFile, side: int) -> list[tuple[MergeFile, int]]:
        item = directory.items[side]
        if item is None or directory in self.unlisted:
            return []
        return [(file, side) for file in self._files.below(side, item)]


def _is_touched(base: Item, source: Item) -> bool:
    """Whether the source has set the mtime of a file without writing it."""
    a, b = base.node, source.node
    is_same = (a.inode, a.generation) == (b.inode, b.generation)
    return is_same and stat.S_ISREG(a.mode) and a.mtime_ns != b.mtime_ns
