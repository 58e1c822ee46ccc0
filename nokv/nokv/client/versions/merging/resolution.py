"""Collect the conflicts of a merge, and choose the side that wins each one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from nokv.client.paths import Components, decode_name
from nokv.client.versions.merging.identity import MergeFile, slot_path
from nokv.client.versions.merging.patterns import GIT, Patterns
from nokv.client.versions.merging.results import (
    DATABASE_AND_JOURNAL,
    LOCKED,
    REMOVED_AND_CHANGED,
    Conflict,
)
from nokv.client.versions.merging.states import States
from nokv.client.versions.merging.view_matching import BASE, SIDES, SOURCE, TARGET
from nokv.errors import MergeConflict

CACHES: Final = frozenset({b"__pycache__", b".pytest_cache", b".mypy_cache", b".ruff_cache"})
"""Their tools check each entry against the sources, so any mixture of two sides is valid."""

_RESOLUTIONS: Final = {None: "", SOURCE: "theirs", TARGET: "ours"}

_HINTS: Final = {
    LOCKED: "stop the program that holds the lock, or ignore the file with its journals",
    DATABASE_AND_JOURNAL: "stop the programs that use the database, and open and close it once on"
    " each side; or ignore it with its journals",
}
"""For the conflicts that no side can win."""


class Conflicts:
    """The conflicts that were found. The files must have their names."""

    def __init__(
        self,
        states: States,
        ours: Patterns,
        theirs: Patterns,
        *,
        keeps_own: bool,
        drops_caches: bool,
    ) -> None:
        self.default_winner: Final = TARGET if keeps_own else None
        """Wins the conflicts that `Wishes.keeps_own` describes, unless a pattern matches."""
        self._states = states
        self._patterns = ours, theirs
        self._drops_caches = drops_caches
        self._found: dict[tuple[str, MergeFile, MergeFile], Conflict] = {}

    def found(self, *, resolved: bool) -> tuple[Conflict, ...]:
        """Return the resolved conflicts or the others, ordered by path."""
        some = (one for one in self._found.values() if bool(one.resolution) == resolved)
        return tuple(sorted(some, key=lambda one: (one.path, one.kind)))

    def same_as(self, other: Conflicts) -> bool:
        """Return whether another plan has the same conflicts, with the same resolutions."""
        return set(self._found.values()) == set(other._found.values())

    def raise_remaining(self, target: str) -> None:
        """Raise MergeConflict if any conflict is not resolved."""
        if remaining := self.found(resolved=False):
            raise _error(target, remaining)

    def of_locks(self, target: str, paths: Iterable[str], files: list[MergeFile]) -> MergeConflict:
        """Return the error for locked paths of the target, in the form of `LockHeld.paths`."""
        known = {slot_path(slot, is_old=True): one for one in files for slot in one.names[TARGET]}
        rows = []
        for path in (one.removeprefix("./") or "." for one in paths):
            ours, theirs = _generations(known[path], known[path]) if path in known else (0, 0)
            rows.append(Conflict(LOCKED, path, None if theirs is None else path, ours, theirs))
        return _error(target, tuple(rows) or (Conflict(LOCKED, ".", ".", 0, 0),))

    def winner(self, *files: MergeFile) -> int | None:
        """Return the side with the longest pattern that matches any path of the files, or None."""
        if all(map(self._is_bookkeeping, files)):
            return SOURCE
        paths = [(one, path) for one in files for side in SIDES for path in self._paths(one, side)]
        is_of_git = any(GIT.encode() in path for _, path in paths)
        ours, theirs = (
            max(
                rules.longest(path, is_directory=one.item.is_directory, is_of_git=is_of_git)
                for one, path in paths
            )
            for rules in self._patterns
        )
        return SOURCE if theirs > ours else TARGET if ours else None

    def resolve(self, kind: str, file: MergeFile) -> int | None:
        """Record a conflict of one file, and return the side that wins it, or None."""
        side = self.winner(file)
        if side is None and kind == REMOVED_AND_CHANGED and file.items[TARGET] is None:
            side = self.default_winner
        if side is None and self.is_cache(file):
            return TARGET if file.items[SOURCE] else SOURCE
        self.add(kind, file, side)
        return side

    def add(
        self, kind: str, file: MergeFile, side: int | None, theirs: MergeFile | None = None
    ) -> None:
        """Record a conflict that a side has won, or none. `theirs`: the source's other file."""
        if side is None or not self._is_bookkeeping(file):
            self._add(kind, file, theirs or file, _RESOLUTIONS[side])
        if side is None:
            file.has_conflict = (theirs or file).has_conflict = True

    def add_merged_text(self, kind: str, ours: MergeFile, theirs: MergeFile) -> None:
        """Record a conflict that merging by lines has resolved."""
        self._add(kind, ours, theirs, "text")

    def _add(self, kind: str, ours: MergeFile, theirs: MergeFile, resolution: str) -> None:
        here, there = self._text(ours, TARGET), self._text(theirs, SOURCE)
        path = here or there or self._text(ours, SOURCE) or self._text(ours, BASE) or "."
        one, other = _generations(ours, theirs)
        self._found[kind, ours, theirs] = Conflict(kind, path, there, one, other, resolution)

    def is_cache(self, file: MergeFile) -> bool:
        """Return whether a conflict of a file can be settled silently, because tools rebuild it."""
        paths = (path for side in SIDES for path in self._paths(file, side))
        return self._drops_caches and not any(map(CACHES.isdisjoint, paths))

    def _is_bookkeeping(self, file: MergeFile) -> bool:
        wins = self._states.shield.source_wins
        return all(wins(side, path) for side in SIDES for path in self._paths(file, side))

    def _paths(self, file: MergeFile, side: int) -> list[Components]:
        item = file.items[side]
        return [] if item is None else sorted(self._states.paths(side, item))

    def _text(self, file: MergeFile, side: int) -> str | None:
        paths = self._paths(file, side)
        return decode_name(b"/".join(paths[0])) or "." if paths else None


def _generations(ours: MergeFile, theirs: MergeFile) -> list[int | None]:
    items = ours.items[TARGET], theirs.items[SOURCE]
    return [None if item is None else item.node.generation for item in items]


def _error(target: str, conflicts: tuple[Conflict, ...]) -> MergeConflict:
    first, more = conflicts[0], len(conflicts) - 1
    text = f"{first.path!r}: {first.kind}" + (f", and {more} more" if more else "")
    hint = _HINTS.get(first.kind, "")
    error = MergeConflict("the merge into {} has conflicts: {}", target, text, hint=hint)
    error.conflicts = conflicts
    return error
