"""The order of a review: sources first, and apart from them what git ignores.

If a rule file or an index cannot be read, nothing that depends on it counts as ignored.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv.client.reads import ReadHandle
from nokv.client.versions.diff import Difference
from nokv.client.versions.merging.ignored_files import warnings_of
from nokv.client.versions.merging.loading import Loader
from nokv.client.versions.trees import Tree, ancestors, is_directory, parts_of
from nokv.errors import (
    NotSupported,
)
from nokv.types.diffs import Changed, Seen

if TYPE_CHECKING:
    from nokv.client.versions.merging.working_tree import WorkingTree

_CACHES: Final = frozenset({"__pycache__", "node_modules"})
_CACHE_MARKS: Final = frozenset({".gitignore", "CACHEDIR.TAG", "pyvenv.cfg"})
"""Tools put one of these into a directory that they generate."""


class Ordered(NamedTuple):
    """Changes in the order of a review. Each one is in exactly one field."""

    sources: list[Difference]
    """Tracked files, other files, removals and new directories, then what looks like a cache."""
    ignored: list[Difference]
    """The target's rules ignore these, and neither side tracks them."""
    git: dict[str, list[Difference]]
    """The changes in each `.git` directory, by its path."""


async def in_review_order(
    fs: ReadHandle, changes: Sequence[Difference], target: str, source: str
) -> Ordered:
    """Order the changes that `source` has for `target`. Each is a path or a snapshot's name."""
    found, others = Ordered([], [], {}), list[Difference]()
    for one in changes:
        places = {_repository(path, seen) for path, seen in _sides(one)}
        (found.git.setdefault(min(places), []) if all(places) else others).append(one)
    tree, known = await _working_tree(fs, target, source), dict[tuple[str, Seen], str]()

    def classify(side: tuple[str, Seen]) -> None:
        with suppress(NotSupported):
            if tree.ignored_part(side[0], is_directory=is_directory(side[1])):
                known[side] = "ignored"
            elif tree.tracks(side[0]):
                known[side] = "tracked"

    await tree.loader.each((side for one in others for side in _sides(one)), classify)
    added = [one.path.rpartition("/") for one in others if one.kind == "A"]
    caches = {above for above, _, name in added if name in _CACHE_MARKS}
    renamed = {one.path for one in others if one.old_path}  # files in these may have been tracked
    ranks: list[list[Difference]] = [[], [], [], []]
    for one in others:
        states = {known.get(side) for side in _sides(one)}
        is_cache = _CACHES & {*one.path.split("/")} or caches & {*ancestors(f"{one.path}/")}
        if states == {"ignored"} and renamed.isdisjoint(ancestors(one.path)):
            found.ignored.append(one)
        elif is_cache and "tracked" not in states:
            ranks[3].append(one)
        elif one.kind == "D" or (one.kind == "A" and is_directory(one.after)):
            ranks[2].append(one)
        else:
            ranks["tracked" not in states].append(one)
    return found._replace(sources=[one for rank in ranks for one in rank])


async def merge_warnings(
    fs: ReadHandle, changes: Sequence[Difference], target: str
) -> tuple[str, ...]:
    """Return the `MergeResult.warnings` that these changes would cause, without a dry run."""
    rewritten = (one for one in changes if one.kind != "M" or Changed.DATA in one.what)
    lost = (one for one in rewritten if one.before and not is_directory(one.before))
    return await warnings_of(
        await _working_tree(fs, target),
        (one.old_path or one.path for one in lost),
        changes,
    )


async def _working_tree(fs: ReadHandle, *sides: str) -> WorkingTree:
    from nokv.client.versions.merging.working_tree import WorkingTree  # dulwich loads slowly

    root, *trees = [await Tree.of(fs, side) for side in ("/", *sides)]
    return WorkingTree(Loader(*parts_of(fs)), root, await trees[0].repository(root), *trees)


def _sides(change: Difference) -> list[tuple[str, Seen]]:
    both = (change.old_path or change.path, change.before), (change.path, change.after)
    return [(path, seen) for path, seen in both if seen]


def _repository(path: str, seen: Seen) -> str:
    """Return the `.git` directory at or above a path, or an empty string."""
    slash = "/" if is_directory(seen) else ""
    above, found, _ = f"/{path}{slash}".partition("/.git/")
    return f"{above}/.git"[1:] if found else ""
