"""Compare commits and their trees."""

from __future__ import annotations

import heapq
import math
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from typing import Final

from dulwich.objects import S_ISGITLINK, Commit, ShaFile, Tag, Tree

from nokv.errors import ResultTooLarge

WALK_MAX: Final = 5_000
"""Commits that one walk visits."""

PATHS_BYTES_MAX: Final = 32 * 1024 * 1024
"""Of all comparisons. A few trees that name each other many times have billions of paths."""


class History:
    """The commits of a repository. `parsed` returns an object, or raises ValueError."""

    def __init__(self, parsed: Callable[[bytes], ShaFile]) -> None:
        self._parsed = parsed
        self._commits: dict[bytes, tuple[bytes, Commit] | None] = {b"": None}
        self._room = PATHS_BYTES_MAX

    def commit(self, name: bytes) -> tuple[bytes, Commit] | None:
        """Return the id and the commit that an id leads to, also through tags; or else None."""
        if name not in self._commits:
            self._commits[name], last = None, name
            with suppress(ValueError):  # such as a parent in a shallow clone
                while isinstance(found := self._parsed(last), Tag):
                    last = found.object[1]
                self._commits[name] = (last, found) if isinstance(found, Commit) else None
        return self._commits[name]

    def is_commit(self, name: bytes) -> bool:
        """Return whether an id is that of an intact commit, and not of a tag."""
        found = self.commit(name)
        return found is not None and found[0] == name

    def tree_of(self, name: bytes) -> bytes:
        """Return the id of a commit's tree; nothing if there is no such commit."""
        found = self.commit(name)
        return b"" if found is None else found[1].tree

    def beyond(self, tips: Iterable[bytes], known: Iterable[bytes]) -> dict[bytes, Commit]:
        """Return what `git rev-list TIPS --not KNOWN` lists, up to WALK_MAX commits.

        Wrong dates, or that limit, can leave known commits in the result. A tip that the result
        lacks is certainly known.
        """
        found: dict[bytes, Commit] = {}
        old: set[bytes] = set()
        waiting: list[tuple[int, bool, bytes, tuple[bytes, ...]]] = []

        def reach(names: Iterable[bytes], *, is_new: bool) -> None:
            for name, one in filter(None, map(self.commit, names)):
                if name not in old and not (is_new and name in found):
                    heapq.heappush(waiting, (-_time(one), is_new, name, tuple(one.parents)))
                    if is_new:
                        found[name] = one
                    else:
                        old.add(name)
                        found.pop(name, None)

        reach(sorted(tips), is_new=True)
        reach(known if found else (), is_new=False)
        for _ in range(WALK_MAX):
            newest = -waiting[0][0] if waiting else -math.inf
            if not any(_time(one) <= newest for one in reversed(found.values())):
                break
            _, is_new, name, parents = heapq.heappop(waiting)
            reach(parents, is_new=is_new and name in found)
        return dict(sorted(found.items(), key=lambda row: -_time(row[1])))

    def changes(self, old: bytes, new: bytes) -> dict[bytes, bytes]:
        """Return the files that differ between two commits, with their new ids; empty if removed.

        Raises ResultTooLarge or ValueError.
        """
        found, waiting = {}, [(b"", self.tree_of(old), self.tree_of(new))]
        while waiting:
            above, *trees = waiting.pop()
            left, right = map(self._entries, trees)
            for name in {name for name, _ in left.items() ^ right.items()}:
                path = above + name
                self._room -= 64 + len(path)
                if self._room < 0:
                    raise ResultTooLarge("the commits change too many paths")
                if name.endswith(b"/"):
                    waiting.append((path, left.get(name, b""), right.get(name, b"")))
                else:
                    found[path] = right.get(name, b"")
        return found

    def file_ids(self, commit: bytes, paths: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the ids of those paths that are files in a commit. Raises ValueError."""
        entries, found = cache(self._entries), {}
        for path in paths:
            *folders, name = path.split(b"/")
            tree = self.tree_of(commit)
            for folder in folders:
                tree = entries(tree).get(folder + b"/", b"")
            if name in entries(tree):
                found[path] = entries(tree)[name]
        return found

    def _entries(self, tree: bytes) -> dict[bytes, bytes]:
        """Return the ids in a tree, without submodules. The name of a directory ends with `/`."""
        found = self._parsed(tree) if tree else Tree()
        if not isinstance(found, Tree):
            raise ValueError(f"object {tree.decode()} is not a tree")
        return {
            one.path + b"/" * stat.S_ISDIR(one.mode): one.sha
            for one in found.iteritems()
            if not S_ISGITLINK(one.mode)
        }


def _time(one: Commit) -> int:
    return one.commit_time or 0
