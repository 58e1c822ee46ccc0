"""The commands that commit the paths of a merge, and none of the owner's other work."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from nokv.client.paths import decode_name, encode_name
from nokv.client.versions.diff import Difference
from nokv.client.versions.git.folder import Folder
from nokv.client.versions.git.path_rules import PathRules, prefixes
from nokv.client.versions.git.user_settings import UserSettings
from nokv.client.versions.merging.repositories.following import Sides
from nokv.client.versions.trees import is_directory
from nokv.errors import ResultTooLarge, quoted

PATHS_BYTES_MAX: Final = 60_000
"""A command has them twice, and must fit into the one argument of `sh -c`."""


class MergedPaths:
    """Chooses paths that git accepts: it refuses absent and ignored ones. This blocks.

    Args:
        tree: the path of the working tree, with a final slash.
        folders: the merge's source and target.
        sides: the repository.
        local: the target's working tree, if this machine shows it.
    """

    def __init__(
        self, tree: bytes, folders: Sequence[Folder], sides: Sides, local: Path | None
    ) -> None:
        self._tree, self._folders = tree, folders
        theirs, self._ours = ({entry[0] for entry in one.index.entries} for one in sides[1:])
        self._known = self._ours | {one[:-1] for path in self._ours for one in prefixes(path)}
        self._tracked = self._ours | theirs
        ignores = UserSettings(sides.target.config, local).ignores

        def rules(folder: Folder) -> PathRules:
            return PathRules(lambda path, limit: folder.read(tree + path, limit), ignores, b"")

        self._rules = [*map(rules, folders)]

    def commands(
        self, git: str, changes: Sequence[Difference], committed: Collection[bytes]
    ) -> tuple[list[str], list[str]]:
        """Return the commands that stage the paths, and those that commit only them.

        `committed` are the paths in the source's commits, which the target may have got earlier.
        Raises ResultTooLarge.
        """
        plain, forced = self._choose(changes, committed)
        if len(_words(plain | forced)) > PATHS_BYTES_MAX:
            raise ResultTooLarge("the paths do not fit into a command")

        def each(*steps: tuple[str, set[bytes]]) -> list[str]:
            return [f"{git} {verb} {_words(paths)}" for verb, paths in steps if paths]

        stage = each(("add", plain), ("add -f", forced))
        directories = (one.path for one in changes if is_directory(one.after) and one.kind != "M")
        if any(path in self._ours for one in directories for path in self._inside(one)):
            # `git commit PATH` refuses a file that has become a directory.
            return stage, [f"{git} diff --cached --stat --exit-code", *stage, f"{git} commit"]
        new = plain - self._ours
        return stage, each(("add", new), ("add -f", forced), ("commit", plain | forced))

    def _choose(
        self, changes: Iterable[Difference], committed: Collection[bytes]
    ) -> tuple[set[bytes], set[bytes]]:
        """Return the paths for `git add`, and the tracked files for which it needs `-f`."""
        gone, written, added, moved = (set[bytes]() for _ in range(4))
        for one in changes:
            if one.kind in "DR":
                gone.update(self._inside(one.old_path or one.path))
            if one.after and not is_directory(one.after):
                written.update(self._inside(one.path))
            elif one.after and one.kind != "M":
                (moved if one.old_path else added).update(self._inside(one.path))
        whole = gone | added | moved
        source, target = (one.find(self._tree + it for it in committed) for one in self._folders)
        for path in committed:
            is_new = not whole.isdisjoint(_way(path))
            (written if self._tree + path in (source if is_new else target) else gone).add(path)
        paths = written | set(filter(self._has_entries, moved)) | (gone & self._known)
        marks = {self._tree + one + b".git" for path in paths for one in prefixes(path)[1:]}
        nested = {path[len(self._tree) : -5] for one in self._folders for path in one.find(marks)}
        plain, forced = set[bytes](), set[bytes]()
        for path in paths:
            if inner := nested.intersection(_way(path)):
                plain |= inner & self._tracked
            elif not any(one.ignores(path + b"/" * (path not in written)) for one in self._rules):
                plain.add(next((one for one in _way(path) if one in whole), path))
            elif path in self._tracked or path in gone:
                forced.add(path)
        return plain, forced - {one for one in forced & gone if not plain.isdisjoint(_way(one))}

    def _has_entries(self, directory: bytes) -> bool:
        return any(one.entries for one in self._folders[0].find([self._tree + directory]).values())

    def _inside(self, text: str) -> list[bytes]:
        """Return a path of the merge as one of the working tree, if it is that."""
        path = encode_name(text)
        is_inside = path.startswith(self._tree) and b".git" not in path.split(b"/")
        return [path.removeprefix(self._tree)] * is_inside


def _way(path: bytes) -> list[bytes]:
    return [*(one[:-1] for one in prefixes(path)[1:]), path]


def _words(paths: set[bytes]) -> str:
    """Return paths as arguments that git takes for neither patterns nor options."""
    names = map(decode_name, sorted(paths))
    return " ".join(
        quoted(":(literal)" * bool(re.search(r"^[-:]|[*?[\\]", it)) + it) for it in names
    )
