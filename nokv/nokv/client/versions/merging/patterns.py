"""The patterns of `ours`, `theirs` and `ignore`: lines of `.gitignore`, without `!`."""

from __future__ import annotations

import re
import warnings
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from nokv.client.paths import Components, decode_name, encode_name
from nokv.client.versions.merging.stored_patterns import (
    StoredPattern,
    is_anchored,
    names_of,
    sparing_git,
)
from nokv.errors import InvalidArgument

GIT: Final = ".git"

_LINE: Final = re.compile(r"((?:\\.|[^\\])*?) *\r?\n?", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)
_UNCLEAR: Final = re.compile(r"(?:\\.|[^\\])*?\[[!^]?\]?[^]]*\\|.*/\*\*+/\s*$", re.DOTALL)
"""An escape in a set, or `/**/` at the end. 0.2.0 and pathspec read these unlike git."""
_LETTERS: Final = {byte: 0x100 + byte for byte in (*range(0x20), *range(0x80, 0x100))}


class MountedPath(str):
    """A pattern that was written as an absolute path in a mount: its path in the namespace."""

    __slots__ = ("written",)
    written: str


class Pattern:
    """A pattern that the caller has given."""

    spares_git = True

    def __init__(self, text: str) -> None:
        """Raises InvalidArgument if the pattern is empty or invalid, or has `..` or `!`."""
        from pathspec import GitIgnoreSpec

        self.text, line = text, _line_of(text)
        self._literal = StoredPattern(text)
        self._stored = None
        if not line.startswith("#"):
            self._stored = StoredPattern(sparing_git(_ESCAPE.sub(_as_set, line)))
            slash = "/" if line.endswith("/") else ""
            path = "/".join(names_of(line))
            anchor = "/" if is_anchored(line) else ""
            line = anchor + path + slash if path else "*"
        self.stored = self._stored.stored if self._stored else ""
        """Its text for a clone's record; empty for a comment."""
        self._takes_top = line.endswith("/**")
        self._sets = {name for name in names_of(line) if "[" in name}
        try:
            with warnings.catch_warnings(action="ignore", category=FutureWarning):  # for `[[]`
                self._spec = GitIgnoreSpec.from_lines([_by_bytes(line)])
        except ValueError, re.error:
            raise _invalid(text) from None

    def matches(self, names: list[str], *, is_directory: bool) -> bool:
        """Return whether it matches a path, or a directory above it.

        Raises InvalidArgument if git and the stored form disagree about the path, or if the
        pattern matches it only when `#`, backslashes and final spaces are taken literally.
        """
        is_stored = bool(self._stored and self._stored.matches(names, is_directory=is_directory))
        if not names:
            return is_stored
        slash = "/" if is_directory else ""
        found = self._spec.match_file(_by_bytes("/".join(names)) + slash)
        # Unlike in git, `d/**` also matches the directory `d`, and `run[1]` that very name.
        found |= is_stored and ((self._takes_top and is_directory) or bool(self._sets & {*names}))
        if found != is_stored or (
            not found and self._literal.matches(names, is_directory=is_directory)
        ):
            message = f"the pattern {self.text!r} is ambiguous for {'/'.join(names)!r}"
            hint = "write the name in full, with a backslash before #, a backslash or a final space"
            raise InvalidArgument(message, hint=hint)
        return found


class Patterns:
    """Patterns of paths below a directory. A match of a directory covers everything below it."""

    def __init__(self, texts: Iterable[str], stored: Iterable[str] = ()) -> None:
        """Take the caller's patterns, and those of a clone's record. Raises as `Pattern`."""
        own = [Pattern(text) for text in dict.fromkeys(texts)]
        known = {one.stored for one in own}
        others = [StoredPattern(one) for one in stored if one not in known]
        self._all: list[Pattern | StoredPattern] = [*own, *others]
        self.inherited = tuple(dict.fromkeys(one.text for one in others))
        """Those of the record that the caller has not given."""
        self.stored = tuple(encode_name(one.stored) for one in self._all if one.stored)

    def __bool__(self) -> bool:
        """Whether there is any pattern."""
        return bool(self._all)

    @property
    def names_git(self) -> bool:
        """Whether any pattern has the component `.git`."""
        return any(map(_names_git, self._all))

    def covers(self, path: Components, *, is_directory: bool) -> bool:
        """Return whether a path is ignored. A pattern without `.git` takes all of that or none."""
        names = [decode_name(name) for name in path]
        repository = names[: names.index(GIT) + 1] if GIT in names[:-1] else None
        return any(
            one.matches(repository, is_directory=True)
            if repository and one.spares_git and not _names_git(one)
            else one.matches(names, is_directory=is_directory)
            for one in self._all
        )

    def longest(self, path: Components, *, is_directory: bool, is_of_git: bool) -> int:
        """Return the length of the longest pattern that decides a conflict at a path, or 0."""
        names = [decode_name(name) for name in path]
        some = filter(_names_git, self._all) if is_of_git else self._all
        found = (one.text for one in some if one.matches(names, is_directory=is_directory))
        return max(map(len, found), default=0)


async def relative(
    text: str, tops: list[str], exists: Callable[[str], Awaitable[bool]], *, ignores: bool
) -> str:
    """Return a pattern without the absolute path of a merged directory at its beginning.

    Raises InvalidArgument if git's reading of that path `exists` in the directories too, or if the
    rest would ignore everything.
    """
    written = text.written if isinstance(text, MountedPath) else text
    for top in tops:
        start = top if written is text else top.rstrip("/")
        if f"{text}/".startswith(f"{start}/"):
            rest = text.removeprefix(start)
            if (ignores and not rest.strip("/*. \r\n")) or await exists(written.removesuffix(rest)):
                message = f"the pattern {written!r} is ambiguous: it begins with the path of {top}"
                hint = f"write it from that directory on, such as {'.' + written!r}"
                raise InvalidArgument(message, hint=hint)
            return rest or "/"
    if ignores and not names_of(written.rstrip()):  # `/` or `.`: nothing to git, else everything
        raise _invalid(written)
    return written


def _line_of(text: str) -> str:
    """Return a pattern without what git drops at the ends of a line. Raises InvalidArgument."""
    line = text.removeprefix("\ufeff")
    if line.startswith("#"):
        return line
    found = _LINE.fullmatch(line)
    if not found or not found[1] or ".." in found[1].split("/"):
        raise _invalid(text)
    if _UNCLEAR.match(line):
        message = f"the pattern {text!r} is ambiguous: git and NoKV 0.2.0 read it differently"
        hint = "write /*/ instead of a final /**/, and no backslash between [ and ]"
        raise InvalidArgument(message, hint=hint)
    if line.startswith("!"):
        message = f"{text!r}: a pattern cannot make an exception to another one"
        hint = f"use narrower patterns; for a name that begins with !, write '**/{text}'"
        raise InvalidArgument(message, hint=hint)
    return re.sub(r"(?<![^/])\*{3,}(?![^/])", "**", found[1])


def _invalid(text: str) -> InvalidArgument:
    message = f"{text!r} is not a pattern of paths in the merged directory"
    return InvalidArgument(message, hint="write a name or a path, such as '*.pyc' or src/build")


def _as_set(escape: re.Match[str]) -> str:
    """Return an escaped character in the stored form."""
    return f"[{escape[1]}]" if escape[1] in "*?[." else escape[1]


def _by_bytes(text: str) -> str:
    """Return a text with one printable character for each byte, because git matches bytes."""
    return encode_name(text).decode("latin-1").translate(_LETTERS)


def _names_git(pattern: Pattern | StoredPattern) -> bool:
    return GIT in pattern.text.rstrip().split("/")
