"""Collect the conflicts of a merge, and choose the side that wins each one."""

from __future__ import annotations

from typing import Final

from nokv.client.merging.parts import BASE, SIDES, SOURCE, TARGET
from nokv.client.merging.patterns import Patterns
from nokv.client.merging.results import REMOVED_AND_CHANGED, Conflict
from nokv.client.merging.states import States
from nokv.client.merging.things import Thing
from nokv.client.paths import Components, decode_name
from nokv.errors import MergeConflict

_RESOLUTIONS: Final = {None: "", SOURCE: "theirs", TARGET: "ours"}


class Conflicts:
    """The conflicts that were found. The things must have their names."""

    def __init__(
        self, states: States, ours: Patterns, theirs: Patterns, *, keeps_own: bool
    ) -> None:
        self.default_winner: Final = TARGET if keeps_own else None
        """Wins the conflicts that `Wishes.keeps_own` describes, unless a pattern matches."""
        self._states = states
        self._patterns = ours, theirs
        self._found: dict[tuple[str, Thing, Thing], Conflict] = {}

    def found(self, *, resolved: bool) -> tuple[Conflict, ...]:
        """Return the resolved conflicts or the others, ordered by path."""
        some = (one for one in self._found.values() if bool(one.resolution) == resolved)
        return tuple(sorted(some, key=lambda one: (one.path, one.kind)))

    def raise_remaining(self, target: str) -> None:
        """Raise MergeConflict if any conflict is not resolved."""
        remaining = self.found(resolved=False)
        if remaining:
            first, more = remaining[0], len(remaining) - 1
            text = f"{first.path!r}: {first.kind}" + (f", and {more} more" if more else "")
            error = MergeConflict("the merge into {} has conflicts: {}", target, text)
            error.conflicts = remaining
            raise error

    def winner(self, *things: Thing) -> int | None:
        """Return the side with the longest pattern that matches any path of the things, or None."""
        paths = [(one, path) for one in things for side in SIDES for path in self._paths(one, side)]
        ours, theirs = (
            max(rules.longest(path, is_directory=one.item.is_directory) for one, path in paths)
            for rules in self._patterns
        )
        return SOURCE if theirs > ours else TARGET if ours else None

    def resolve(self, kind: str, thing: Thing) -> int | None:
        """Record a conflict of one thing, and return the side that wins it, or None."""
        side = self.winner(thing)
        if side is None and kind == REMOVED_AND_CHANGED and thing.items[TARGET] is None:
            side = self.default_winner
        self.add(kind, thing, side)
        return side

    def add(self, kind: str, thing: Thing, side: int | None, theirs: Thing | None = None) -> None:
        """Record a conflict that a side has won, or none. `theirs`: the source's other thing."""
        self._add(kind, thing, theirs or thing, _RESOLUTIONS[side])
        if side is None:
            thing.has_conflict = (theirs or thing).has_conflict = True

    def add_merged_text(self, kind: str, ours: Thing, theirs: Thing) -> None:
        """Record a conflict that merging by lines has resolved."""
        self._add(kind, ours, theirs, "text")

    def _add(self, kind: str, ours: Thing, theirs: Thing, resolution: str) -> None:
        here, there = self._text(ours, TARGET), self._text(theirs, SOURCE)
        path = here or there or self._text(ours, SOURCE) or self._text(ours, BASE) or "."
        items = ours.items[TARGET], theirs.items[SOURCE]
        one, other = (None if item is None else item.node.generation for item in items)
        self._found[kind, ours, theirs] = Conflict(kind, path, there, one, other, resolution)

    def _paths(self, thing: Thing, side: int) -> list[Components]:
        item = thing.items[side]
        return [] if item is None else sorted(self._states.paths(side, item))

    def _text(self, thing: Thing, side: int) -> str | None:
        paths = self._paths(thing, side)
        return decode_name(b"/".join(paths[0])) or "." if paths else None
