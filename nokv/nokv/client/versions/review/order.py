"""The order of a review: sources first, and apart from them what git ignores.

Only the target's rules can ignore a file, so that the author of the changes cannot hide one.
If a rule file or an index cannot be read, nothing that depends on it counts as ignored.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv.client.paths import decode_name, encode_name
from nokv.client.reads import ReadHandle
from nokv.client.versions.diff import Difference
from nokv.client.versions.git.index import INDEX_BYTES_MAX, parse_index
from nokv.client.versions.trees import Tree, ancestors, is_directory
from nokv.errors import (
    CrossesShard,
    GenerationMismatch,
    NameTooLong,
    NotFound,
    ObjectStoreError,
    OutsideRoot,
    Stale,
)
from nokv.types.diffs import Seen
from nokv.types.values import FileType

if TYPE_CHECKING:
    from dulwich.ignore import Pattern

RULES_BYTES_MAX: Final = 1024 * 1024

_CACHES: Final = frozenset({"__pycache__", "node_modules"})
_CACHE_MARKS: Final = frozenset({".gitignore", "CACHEDIR.TAG", "pyvenv.cfg"})
"""Tools put one of these into a directory that they generate."""

_UNREADABLE: Final = (
    *(ValueError, PermissionError, OutsideRoot, CrossesShard, NameTooLong),
    *(GenerationMismatch, NotFound, Stale, ObjectStoreError),
)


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
    trees = [await Tree.of(fs, side) for side in ("/", target, source)]
    rules = _Rules(trees[0], trees[1], trees[2], list(found.git))
    added = [one.path.rpartition("/") for one in others if one.kind == "A"]
    caches = {above for above, _, name in added if name in _CACHE_MARKS}
    renamed = {one.path for one in others if one.old_path}  # files in these may have been tracked
    ranks: list[list[Difference]] = [[], [], [], []]
    for one in others:
        states = {await rules.state(path, seen) for path, seen in _sides(one)}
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


def _sides(change: Difference) -> list[tuple[str, Seen]]:
    both = (change.old_path or change.path, change.before), (change.path, change.after)
    return [(path, seen) for path, seen in both if seen]


def _repository(path: str, seen: Seen) -> str:
    """Return the `.git` directory at or above a path, or an empty string."""
    above, found, _ = f"/{path}{'/' * is_directory(seen)}".partition("/.git/")
    return f"{above}/.git"[1:] if found else ""


class _Scope(NamedTuple):
    """The rules in one directory."""

    patterns: tuple[tuple[int, Pattern], ...] = ()
    """The strongest first, each after the offset in a path from which it applies."""
    is_ignored: bool = False
    is_known: bool = True
    """Whether the rules and the tracked files are all known."""
    in_target: bool = True


class _Rules:
    """Git's view of the target. Paths are absolute, because the repository may begin above it."""

    def __init__(self, root: Tree, target: Tree, source: Tree, changed: list[str]) -> None:
        self._root, self._target, self._source = root, target, source
        self._top = target.path.rstrip("/")
        self._changed = {f"{self._top}/{one}" for one in changed}
        self._scopes: dict[str, _Scope] = {}
        self._tracked: set[str] = set()

    async def state(self, below: str, seen: Seen) -> str:
        """Return `tracked`, `ignored` or `untracked` for a relative path."""
        path, scope = f"{self._top}/{below}", _Scope()
        for directory in await self._way(path):
            if directory not in self._scopes:
                try:
                    self._scopes[directory] = await self._enter(directory, scope)
                except _UNREADABLE:
                    self._scopes[directory] = _Scope(is_known=False)
            scope = self._scopes[directory]
        if path in self._tracked:
            return "tracked"
        is_ignored = below and scope.is_known and _ignores(scope, path, is_dir=is_directory(seen))
        return "ignored" if is_ignored else "untracked"

    async def _way(self, path: str) -> list[str]:
        """Return the directories above a path, from the target's repository or the target on."""
        first = next(iter(self._scopes), self._top)
        with suppress(*_UNREADABLE):
            for one in () if self._scopes else reversed(["", *ancestors(f"{self._top}/")]):
                if await self._find(self._target, f"{one}/.git"):
                    first = one
                    break
        return ["", *ancestors(path)][first.count("/") :]

    async def _enter(self, directory: str, outer: _Scope) -> _Scope:
        target, dot_git = self._target, f"{directory}/.git"
        scope = outer._replace(
            is_ignored=_ignores(outer, directory, is_dir=True),
            is_known=outer.is_known and f"{directory}/" not in self._tracked,  # a sparse index
            in_target=outer.in_target and is_directory(await self._find(target, directory)),
        )
        files = [f"{directory}/.gitignore"] * scope.in_target
        if git := scope.in_target and await self._track(target, directory):
            scope, files = _Scope(), [f"{git}/info/exclude", *files]
        if git or dot_git in self._changed:
            await self._track(self._source, directory)
        for path in files:
            start = len(encode_name(directory)) + 1
            own = [(start, one) for one in _patterns(await self._read(target, path))]
            scope = scope._replace(patterns=(*reversed(own), *scope.patterns))
        return scope

    async def _track(self, tree: Tree, directory: str) -> str:
        """Note the files that a repository in a directory tracks. Return its git directory."""
        git = f"{directory}/.git"
        if (seen := await self._find(tree, git)) is None:
            return ""
        if not is_directory(seen):  # a submodule or a worktree
            named = decode_name(await self._read(tree, git)).removeprefix("gitdir:").strip()
            git = posixpath.normpath(f"{directory}/{named}")
            if not named or not await self._find(tree, f"{git}/index"):
                raise ValueError("the index is out of reach")
        config = await self._read(tree, f"{git}/config")
        id_bytes = 32 if re.search(rb"(?im)^\s*objectformat\W+sha256", config) else 20
        entries, shared = parse_index(
            await self._read(tree, f"{git}/index", INDEX_BYTES_MAX), id_bytes
        )
        if shared:
            data = await self._read(tree, f"{git}/{shared}", INDEX_BYTES_MAX)
            entries |= parse_index(data, id_bytes).entries
        for entry in entries:
            path = f"{directory}/{decode_name(entry[0])}"
            while entry[0] and path and path not in self._tracked:
                self._tracked.add(path)
                path = path.rpartition("/")[0]
        return git

    def _place(self, tree: Tree, path: str) -> tuple[Tree, str]:
        is_inside = f"{path}/".startswith(f"{self._top}/")
        return (tree, path.removeprefix(self._top)) if is_inside else (self._root, path)

    async def _find(self, tree: Tree, path: str) -> Seen | None:
        tree, below = self._place(tree, path)
        return await tree.find(below)

    async def _read(self, tree: Tree, path: str, bytes_max: int = RULES_BYTES_MAX) -> bytes:
        tree, below = self._place(tree, path)
        if (seen := await tree.find(below)) is None:
            return b""
        if seen.file_type != FileType.REGULAR or (data := await tree.read(seen, bytes_max)) is None:
            raise ValueError("the file is too large, or not regular")
        return data


def _patterns(data: bytes) -> list[Pattern]:
    if not data:
        return []
    from nokv.client.versions.git.path_rules import ignore_patterns  # dulwich loads slowly

    return ignore_patterns(data)


def _ignores(scope: _Scope, path: str, *, is_dir: bool) -> bool:
    name = encode_name(path)
    matching = (one for start, one in scope.patterns if one.matches(name[start:], is_dir))
    return scope.is_ignored or next((one.is_exclude for one in matching), False)
