"""Git's view of a target's working files: which are ignored, which are tracked, which are hooks.

Only the target's rules can ignore a file, so that the author of the changes cannot hide one.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Awaitable, Callable, Hashable
from functools import cache, partial
from typing import Final, NamedTuple, TypeVar

from nokv.client.paths import decode_name, encode_name
from nokv.client.versions.git.asking import local_tree
from nokv.client.versions.git.config import CONFIG_BYTES_MAX, parse_config, value_of
from nokv.client.versions.git.index import INDEX_BYTES_MAX, parse_index, shared_name
from nokv.client.versions.git.path_rules import PathRules, prefixes
from nokv.client.versions.git.user_settings import UserSettings
from nokv.client.versions.merging.loading import Loader
from nokv.client.versions.trees import UNREADABLE, Tree, ancestors, is_directory
from nokv.errors import NotSupported
from nokv.types.diffs import Seen
from nokv.types.values import FileType

T = TypeVar("T")

_HOOK_MANAGERS: Final = re.compile(
    r"(.*/)?((\.husky|\.githooks|\.lefthook)(/.*)?|\.pre-commit-config\.yaml"
    r"|\.?lefthook(-local)?\.(ya?ml|toml|json))",
    re.DOTALL,
)


class _Repository(NamedTuple):
    top: str
    rules: PathRules
    hooks: str
    """The directory of its hooks."""


class _Scope(NamedTuple):
    """The state of a path, which applies below it too."""

    repository: _Repository
    ignored: str = ""
    """The uppermost ignored path."""


class WorkingTree:
    """The public methods take relative paths, and raise Missing.

    They raise NotSupported if they cannot read a rule or an index. The others take absolute paths,
    because the repository may begin above the target.

    Args:
        root: the whole namespace.
        top: the result of `Tree.repository`.
        sides: the target, and perhaps a source whose tracked files count too.
    """

    def __init__(self, loader: Loader, root: Tree, top: str | None, *sides: Tree) -> None:
        self.loader = loader
        self._root, self._sides, self._target = root, sides, sides[0]
        self._path = self._target.path.rstrip("/")
        self._top = self._path if top is None else top
        self._scopes: dict[str, _Scope] = {}
        self._has_directory = cache(self._find_directory)

    def of_target(self) -> WorkingTree:
        """Return the view in which the source's index does not count."""
        return WorkingTree(self.loader, self._root, self._top, self._target)

    def ignored_part(self, path: str, *, is_directory: bool) -> str:
        """Return the uppermost ignored path at or above a path, or nothing."""
        if not path or ".git" in path.split("/"):
            return ""
        whole = f"{self._path}/{path}"
        scope = self._scope(whole.rpartition("/")[0])
        found = scope.ignored or whole * self._ignores(scope, whole, is_directory=is_directory)
        return found[len(self._path) + 1 :]

    def tracks(self, path: str) -> bool:
        """Return whether an index has a path, or something below it."""
        return self._tracks(f"{self._path}/{path}")

    def is_hook(self, path: str) -> bool:
        """Return whether git, or a common manager of its hooks, runs a working file."""
        whole = f"{self._path}/{path}"
        hooks = self._scope(self._path).repository.hooks
        places = self._fact(hooks, partial(self._hook_places, hooks))
        is_named = any(f"{whole}/".startswith(f"{one}/") for one in places)
        return is_named or _HOOK_MANAGERS.fullmatch(path) is not None

    # ------------------------------------------------------------ rules

    def _way(self, path: str) -> list[str]:
        """Return the directories above a path, from the outermost repository on."""
        return ["", *ancestors(path)][self._top.count("/") :]

    def _scope(self, directory: str) -> _Scope:
        for one in () if directory in self._scopes else self._way(f"{directory}/"):
            if one not in self._scopes:
                self._scopes[one] = self._enter(one)
        return self._scopes[directory]

    def _enter(self, directory: str) -> _Scope:
        if directory != self._top:
            outer = self._scopes[directory.rpartition("/")[0]]
            if outer.ignored:
                return outer
            if self._is_below(directory) and self._ignores(outer, directory, is_directory=True):
                return outer._replace(ignored=directory)
            if not self._git(self._target, directory):
                return outer
        git = self._git(self._target, directory)

        def read(path: bytes, limit: int) -> bytes:
            name = decode_name(path)
            if name.startswith(".git/"):
                return self._contents(git + name.removeprefix(".git"), limit) if git else b""
            whole = f"{directory}/{name}"
            is_there = self._has_directory(self._target, whole.rpartition("/")[0])
            return self._contents(whole, limit) if is_there else b""

        try:
            config = parse_config(read(b".git/config", CONFIG_BYTES_MAX))
            settings = UserSettings(config, local_tree(self.loader.core, directory or "/"))
        except (ValueError, OSError) as error:
            raise _unknown(error) from None
        hooks = posixpath.join(f"{directory}/", os.fsdecode(settings.hooks) or ".git/hooks")
        rules = PathRules(read, settings.ignores if git else b"", b"")
        return _Scope(_Repository(directory, rules, posixpath.normpath(hooks)))

    def _ignores(self, scope: _Scope, path: str, *, is_directory: bool) -> bool:
        top, rules, _ = scope.repository
        name = encode_name(path[len(top) + 1 :])
        if is_directory:
            name += b"/"
        return rules.ignores(name) and not self._tracks(path)

    def _tracks(self, path: str) -> bool:
        for directory in self._way(path):
            for tree in self._sides:
                git = self._git(tree, directory)
                if git is None:
                    return True
                if git:
                    paths = self._fact((tree, git, "index"), partial(self._tracked, tree, git))
                    name = encode_name(path[len(directory) + 1 :])
                    if name in paths or not paths.isdisjoint(prefixes(name)[1:]):
                        return True
        return False

    def _is_below(self, path: str) -> bool:
        return path.startswith(f"{self._path}/")

    # ------------------------------------------------------------ reading

    def _fact(self, key: Hashable, load: Callable[[], Awaitable[T]]) -> T:
        async def attempt() -> T | Exception:
            try:
                return await load()
            except UNREADABLE as error:
                return error

        found = self.loader.fact((self._target, key), attempt)
        if isinstance(found, Exception):
            raise _unknown(found)
        return found

    def _find_directory(self, tree: Tree, path: str) -> bool:
        """Return whether a path leads to a directory without a link, because git follows none."""
        if not self._is_below(path):
            return True
        return self._has_directory(tree, path.rpartition("/")[0]) and is_directory(
            self._fact((tree, path, "entry"), partial(self._find, tree, path))
        )

    def _contents(self, path: str, limit: int) -> bytes:
        return self._fact((path, "contents"), partial(self._read, self._target, path, limit))

    def _git(self, tree: Tree, directory: str) -> str | None:
        """Return the git directory of a working tree, or nothing; None if it is out of reach."""
        if not self._has_directory(tree, directory):
            return ""
        return self._fact((tree, directory, "git"), partial(self._find_git, tree, directory))

    async def _find_git(self, tree: Tree, directory: str) -> str | None:
        git = f"{directory}/.git"
        if (seen := await self._find(tree, git)) is None or is_directory(seen):
            return git if seen else ""
        text = decode_name(await self._read(tree, git, CONFIG_BYTES_MAX))
        named = text.removeprefix("gitdir:").strip()  # by a submodule or a worktree
        git = posixpath.normpath(f"{directory}/{named}")
        if named and await self._find(tree, f"{git}/index"):
            return git
        if self._is_below(directory):
            return None
        raise ValueError("the index is out of reach")

    async def _tracked(self, tree: Tree, git: str) -> set[bytes]:
        """Return the paths of an index and their ancestors. Only sparse ones end with a slash."""
        config = parse_config(await self._read(tree, f"{git}/config", CONFIG_BYTES_MAX))
        id_bytes = 32 if value_of(config, b"extensions", b"objectformat") == b"sha256" else 20
        data = await self._read(tree, f"{git}/index", INDEX_BYTES_MAX)
        shared = b""
        if name := shared_name(data, id_bytes):
            shared = await self._read(tree, f"{git}/{name}", INDEX_BYTES_MAX)
        found: set[bytes] = set()
        for entry in parse_index(data, id_bytes, shared).entries:
            path = entry[0]
            while path and path not in found:
                found.add(path)
                path = path.rpartition(b"/")[0]
        return found

    async def _hook_places(self, hooks: str) -> list[str]:
        """Return a directory of hooks, and where the links at and in it lead."""
        tree, below = self._place(self._target, hooks)
        top = await tree.find(below) if hooks.startswith(f"{self._top}/") else None
        entries = [(hooks, top)] if top else []
        if top and is_directory(top):
            entries += [one async for one in tree.walk(hooks, top)]
        return [hooks] + [
            posixpath.normpath(f"{path}/../{decode_name(await tree.read(seen) or b'')}")
            for path, seen in entries
            if seen.file_type == FileType.SYMLINK
        ]

    def _place(self, tree: Tree, path: str) -> tuple[Tree, str]:
        is_inside = self._is_below(f"{path}/")
        return (tree, path.removeprefix(self._path)) if is_inside else (self._root, path)

    async def _find(self, tree: Tree, path: str) -> Seen | None:
        tree, below = self._place(tree, path)
        return await tree.find(below)

    async def _read(self, tree: Tree, path: str, limit: int) -> bytes:
        tree, below = self._place(tree, path)
        seen = await tree.find(below)
        if seen is None or (seen.file_type != FileType.REGULAR and path.endswith("/.gitignore")):
            return b""
        if seen.file_type != FileType.REGULAR or (data := await tree.read(seen, limit)) is None:
            raise ValueError(f"{path} is too large, or not a regular file")
        return data


def _unknown(error: Exception) -> NotSupported:
    hint = "merge without --skip-ignored, and name the paths with --ignore"
    return NotSupported("cannot find out what git ignores: {}", str(error), hint=hint)
