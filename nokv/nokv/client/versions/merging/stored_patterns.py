"""The form in which a clone's record keeps ignored patterns.

Clients of all versions read these texts, so their meaning never changes. If one matched less, a
merge in the other direction would delete what was left out. Unlike a line of `.gitignore`, a text
has no escapes and no comments, and each of its components also matches itself.
"""

from __future__ import annotations

import re
from typing import Final

from nokv.client.entries import matcher

SPARES_GIT: Final = "/./././"
"""Begins a text that matches inside `.git` only if it names it. To 0.2.0 this means `/`."""

_ANY_DEPTH: Final = "**/./"


class StoredPattern:
    """A stored text. A match of a directory covers everything below it."""

    def __init__(self, stored: str) -> None:
        """Raises InvalidArgument for a class such as `[:digit:]`."""
        self.stored = stored
        self.spares_git = stored.startswith(SPARES_GIT)
        self.text = stored
        """The pattern without the prefix of `sparing_git`."""
        if self.spares_git:
            self.text = stored.removeprefix(SPARES_GIT).removeprefix(_ANY_DEPTH)
        self._parts = _parts(self.text)

    def matches(self, names: list[str], *, is_directory: bool) -> bool:
        """Return whether it matches a path, or a directory above it."""
        if self.text.endswith("/") and not is_directory:
            names = names[:-1]
        ends = {0}
        """How many names the parts so far can match."""
        for part in self._parts:
            if part is None:
                ends = set(range(min(ends), len(names) + 1))
            else:
                ends = {at + 1 for at in ends if at < len(names) and part.match(names[at])}
            if not ends:
                return False
        return True


def sparing_git(text: str) -> str:
    """Return a text with the prefix SPARES_GIT, which matches the same for 0.2.0."""
    return SPARES_GIT + ("" if is_anchored(text) else _ANY_DEPTH) + text


def names_of(text: str) -> list[str]:
    """Return the components of a pattern."""
    return [name for name in text.split("/") if name not in ("", ".")]


def is_anchored(text: str) -> bool:
    """Return whether a pattern counts from the top, instead of matching a name at any depth."""
    return "/" in text.rstrip("/") or not names_of(text)


def _parts(text: str) -> list[re.Pattern[str] | None]:
    """Return a rule for each component; None stands for any number of them."""
    if text == "*":
        return []  # also the top directory, whose attributes can conflict
    parts = [None if name == "**" else _rule(name) for name in names_of(text)]
    return parts if is_anchored(text) else [None, *parts]


def _rule(name: str) -> re.Pattern[str]:
    """Return a rule that also matches the pattern's own text, such as `run[1]`."""
    return re.compile(rf"{re.escape(name)}\Z|{matcher(name).pattern}")
