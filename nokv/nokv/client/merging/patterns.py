"""The patterns of `ours`, `theirs` and `ignore`, as in `.gitignore`, without `!`."""

from __future__ import annotations

import re
from collections.abc import Iterable

from nokv.client.entries import matcher
from nokv.client.paths import Components, decode_name
from nokv.errors import InvalidArgument


class Patterns:
    """Patterns of paths below a directory. A match of a directory covers everything below it."""

    def __init__(self, texts: Iterable[str], tops: Iterable[str] = ()) -> None:
        """Take the patterns. One that begins with a path in `tops` counts from there on.

        Raises:
            InvalidArgument: a pattern is empty, has `..`, or begins with `!`.
        """
        self.texts = tuple(dict.fromkeys(_relative(text, tuple(tops)) for text in texts))
        self._rules = [(text, _parts(text)) for text in self.texts]

    def __bool__(self) -> bool:
        """Whether there is any pattern."""
        return bool(self._rules)

    def longest(self, path: Components, *, is_directory: bool) -> int:
        """Return the length of the longest pattern that matches a path, or 0."""
        names = [decode_name(name) for name in path] if self._rules else []
        directories = names if is_directory else names[:-1]
        rules = self._rules
        found = (
            one for one, parts in rules if _matches(parts, directories if one[-1] == "/" else names)
        )
        return max(map(len, found), default=0)


def _relative(text: str, tops: tuple[str, ...]) -> str:
    if not text or ".." in text.split("/"):
        message = f"{text!r} is not a pattern of paths in the merged directory"
        raise InvalidArgument(message, hint="write a name or a path, such as '*.pyc' or src/build")
    if text.startswith("!"):
        message = f"{text!r}: a pattern cannot make an exception to another one"
        hint = f"use narrower patterns; for a name that begins with !, write '**/{text}'"
        raise InvalidArgument(message, hint=hint)
    for top in tops:
        if f"{text}/".startswith(f"{top}/"):
            return text.removeprefix(top) or "/"
    return text


def _parts(text: str) -> list[re.Pattern[str] | None]:
    """Return a rule for each component; None stands for any number of them."""
    names = [name for name in text.split("/") if name not in ("", ".")]
    is_anchored = "/" in text.rstrip("/") or not names
    parts = [None if name == "**" else _rule(name) for name in names]
    if text == "*":
        return []  # also the top directory, whose attributes can conflict
    return parts if is_anchored else [None, *parts]


def _rule(name: str) -> re.Pattern[str]:
    """Return a rule that also matches the pattern's own text, such as `run[1]`."""
    return re.compile(rf"{re.escape(name)}\Z|{matcher(name).pattern}")


def _matches(parts: list[re.Pattern[str] | None], names: list[str]) -> bool:
    ends = {0}
    """How many names the parts so far can match."""
    for part in parts:
        if part is None:
            ends = set(range(min(ends), len(names) + 1))
        else:
            ends = {at + 1 for at in ends if at < len(names) and part.match(names[at])}
        if not ends:
            return False
    return True
