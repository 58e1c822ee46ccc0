"""Find the directories that the source has built anew, and that can replace the target's whole.

That takes two steps for a directory, instead of two for each of its files.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial

from nokv.client.versions.merging.file_conflicts import attributes_of
from nokv.client.versions.merging.identity import MergeFile
from nokv.client.versions.merging.planning import MergedTree
from nokv.client.versions.merging.repositories.policy import is_named_git
from nokv.client.versions.merging.states import Item
from nokv.client.versions.merging.view_matching import BASE, SIDES, SOURCE, TARGET
from nokv.client.versions.schedules import Schedules
from nokv.errors import NotFound, Stale
from nokv.paging import Pages
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.reads import PRESENT, DirPage, ReadDir


class Rebuilt:
    """Searches a plan without conflicts. `subjects` has the file of each of its steps."""

    def __init__(self, tree: MergedTree, subjects: list[MergeFile]) -> None:
        self._tree, self._loader = tree, tree.files.states.loader
        self._steps = Counter(subjects)
        self._scheduled: set[tuple[int, int]] = set()
        self._children = defaultdict[MergeFile, set[MergeFile]](set)
        for file in tree.files.all:
            for directory, _ in file.final.union(*file.names):
                self._children[directory].add(file)

    async def find(self) -> list[tuple[MergeFile, int]]:
        """Return the outermost ones, each with the steps that it saves; the largest first."""
        tops = [*filter(_is_replaced, self._tree.files.all)]
        if tops:
            rows = await Schedules(self._loader.core, self._loader.options(PRESENT)).list()
            self._scheduled = {(one.view, one.inode) for one in rows}
        found, covered = Counter[MergeFile](), set[MergeFile]()
        for top in sorted(tops, key=lambda one: -one.item.node.entries):
            if top not in covered and await self._qualifies(top, below := self._below(top)):
                covered |= below
                found[top] = sum(self._steps[one] for one in below) - 2
        return (+found).most_common()

    def _below(self, top: MergeFile) -> set[MergeFile]:
        """Return the files that lie below a directory on any side."""
        found, level = set[MergeFile](), {top}
        while level := {one for above in level for one in self._children[above]} - found:
            found |= level
        return found

    async def _qualifies(self, top: MergeFile, below: set[MergeFile]) -> bool:
        # The plan lacks ignored names, and those that the target has added.
        counts = [sum(len(one.names[side]) for one in below) for side in SIDES]
        if counts != [one and one.node.entries for one in top.items]:
            return False
        whole = below | {top}
        if any(slot[0] not in whole for one in below for slots in one.names for slot in slots):
            return False
        answers: list[bool] = []
        await self._loader.each(whole, lambda one: answers.append(self._is_plain(one)))
        return all(answers)

    def _is_plain(self, file: MergeFile) -> bool:
        """Whether the target loses nothing if it gets the source's inode. Raises Missing."""
        base, _, target = file.items
        if file.names[BASE] != file.names[TARGET] or file.final != file.names[SOURCE]:
            return False
        if is_named_git(file) or any(one.is_view or one.node.flags for one in file.items if one):
            return False
        if base is None or target is None:
            return True
        if attributes_of(base) != attributes_of(target) or base.node.xattrs != target.node.xattrs:
            return False
        if not target.is_directory:
            return self._tree.contents.are_equal(base, target)
        return (
            self._loader.core.caller.uid in (0, target.node.uid)
            and (target.view, target.node.inode) not in self._scheduled
            and not self._tree.files.states.is_of_git(TARGET, target)
            and self._loader.fact((Rebuilt, target.key), partial(self._is_unbound, file, target))
        )

    async def _is_unbound(self, file: MergeFile, directory: Item) -> bool:
        """Whether a directory has no quota, and no entry with a name outside the target."""
        ask, version = self._loader.ask, directory.version
        items = (one.items[TARGET] for one in self._children[file])
        known = {one.node.inode: len(one.names) for one in items if one and not one.is_directory}

        async def read(after: bytes) -> DirPage:
            request = ReadDir(directory.at, after, plus=True, at_version=version)
            return await ask(request, version, DirPage)

        async for page in Pages(read, b""):
            for one in page.entries:
                if one.attr and one.inode in known and one.attr.nlink > known[one.inode]:
                    return False
        with suppress(NotFound, Stale):
            quota = await ask(GetQuota(directory.at), PRESENT, QuotaReply)
            return not (quota.entries_max or quota.size_bytes_max)
        return False


def _is_replaced(file: MergeFile) -> bool:
    base, source, target = file.items
    return bool(base and source and target and base.is_directory and base.key != source.key)
