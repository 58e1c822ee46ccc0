"""Summarise the names that a restore changes, by folder if they are many."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, Literal, NamedTuple

LINES_MAX: Final = 40

Kind = Literal["added", "replaced", "removed", "adjusted", "skipped"]
"""The fields of `Restored`, and a missing name that would damage newer work."""

OnChange = Callable[[Kind, str], object]


class Listed(NamedTuple):
    """A name, or several names below a folder."""

    kind: Kind
    path: str
    below: int = 0
    """How many names below the path are meant; 0 for the path itself."""


OnMixed = Callable[[tuple[Listed, ...]], object]


class Listing:
    """Collects the calls of `on_change`. Memory grows only with directories."""

    def __init__(self) -> None:
        self._names: list[Listed] = []
        self._folders = Counter[tuple[Kind, str]]()

    def __call__(self, kind: Kind, path: str) -> None:
        """Add a name."""
        self._folders[kind, path.rpartition("/")[0]] += 1
        if len(self._names) <= LINES_MAX:
            self._names.append(Listed(kind, path))

    def lines(self) -> tuple[Listed, ...]:
        """Return at most LINES_MAX lines: the names, or else the deepest folders that fit."""
        if len(self._names) <= LINES_MAX:
            return tuple(sorted(self._names))
        folders = self._folders
        depth = max(path.count("/") for _, path in folders)
        while len(folders) > LINES_MAX:
            deeper, folders = folders, Counter()
            for (kind, path), count in deeper.items():
                folders[kind, "/".join(path.split("/")[:depth])] += count
            depth -= 1
        lines = (Listed(kind, path or "/", count) for (kind, path), count in folders.items())
        return tuple(sorted(lines))
