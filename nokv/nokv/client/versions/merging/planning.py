"""Compare three states, and decide what becomes of each file."""

from __future__ import annotations

from typing import NamedTuple

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.database_journals import Databases
from nokv.client.versions.merging.file_conflicts import Comparison
from nokv.client.versions.merging.identity import MergeFiles
from nokv.client.versions.merging.mtimes import Times
from nokv.client.versions.merging.owners import Owners
from nokv.client.versions.merging.patterns import Patterns
from nokv.client.versions.merging.resolution import Conflicts
from nokv.client.versions.merging.states import States
from nokv.client.versions.merging.steps import new_xattrs
from nokv.client.versions.merging.tree_conflicts import TreeConflicts


class MergedTree(NamedTuple):
    """The target as a merge would leave it."""

    files: MergeFiles
    contents: Contents
    conflicts: Conflicts
    is_empty: bool
    """The source has nothing new."""


async def merged_tree(
    states: States,
    *,
    owners: Owners,
    ours: Patterns,
    theirs: Patterns,
    text: bool,
    keeps_own: bool,
    drops_caches: bool,
) -> MergedTree:
    """Plan the tree. See `Wishes`, and `Conflicts.is_cache` for `drops_caches`."""
    files, contents = MergeFiles(states), Contents(states.loader)
    conflicts = Conflicts(states, ours, theirs, keeps_own=keeps_own, drops_caches=drops_caches)
    comparison = Comparison(files, contents, conflicts, owners, text=text)
    await comparison.run()
    await TreeConflicts(files, contents, conflicts, comparison.unlisted).run()
    if not conflicts.found(resolved=False):
        await Times(files, contents).run()
        await Databases(files, contents, conflicts).run()
        owners.settle(files.all)
    await states.loader.each(files.all, lambda file: new_xattrs(file, contents))
    return MergedTree(files, contents, conflicts, comparison.is_empty)
