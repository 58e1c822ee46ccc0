"""The rules that git has for the paths of a working tree: gitignore(5) and gitattributes(5)."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

from dulwich.ignore import Pattern, read_ignore_patterns
from dulwich.wildmatch import MalformedPattern

RULES_BYTES_MAX: Final = 1024 * 1024

Attributes = dict[bytes, bytes | bool | None]
_Values = list[tuple[bytes, bytes | bool | None]]

_MACROS: Final[dict[bytes, _Values]] = {
    b"binary": [(b"diff", False), (b"merge", False), (b"text", False)]
}
_QUOTED: Final = re.compile(rb'\s*"((?:[^"\\]|\\[abfnrtv"\\]|\\[0-3][0-7]{2})*)"')


def ignore_patterns(data: bytes) -> list[Pattern]:
    """Return the patterns in the contents of a `.gitignore`."""
    found = []
    for line in read_ignore_patterns(io.BytesIO(data.removeprefix(codecs.BOM_UTF8))):
        with suppress(MalformedPattern, re.error):  # in git it matches nothing
            found.append(Pattern(line))
    return found


def prefixes(path: bytes) -> list[bytes]:
    """Return the directories above a path, each with a final slash. The first is the empty top."""
    return [b"", *(path[: found.end()] for found in re.finditer(b"/", path))]


class PathRules:
    """The rules of one working tree.

    `read` is as in `Folder`. `ignores` and `attributes` are the user's global files.
    """

    def __init__(
        self, read: Callable[[bytes, int], bytes], ignores: bytes, attributes: bytes
    ) -> None:
        self._read = cache(lambda path: read(path, RULES_BYTES_MAX))
        self._patterns, self._lines = cache(ignore_patterns), cache(_parse_lines)
        self._matches = cache(self._match)
        self._ignores, self._attributes = ignores, attributes

    def ignores(self, path: bytes) -> bool:
        """Return whether git ignores an untracked path. That of a directory ends with a slash."""
        return any(map(self._matches, (*prefixes(path)[1:], path)))

    def _match(self, path: bytes) -> bool:
        name = path.removesuffix(b"/")
        files = [(0, self._ignores), (0, self._read(b".git/info/exclude"))]
        files += [(len(one), self._read(one + b".gitignore")) for one in prefixes(name)]
        for start, data in reversed(files):
            for pattern in reversed(self._patterns(data)):
                if pattern.matches(name[start:], name != path):
                    return pattern.is_exclude
        return False

    def attributes(self, path: bytes) -> Attributes:
        """Return the attributes of a file."""
        files = [(0, self._attributes)]
        files += [(len(one), self._read(one + b".gitattributes")) for one in prefixes(path)]
        files.append((0, self._read(b".git/info/attributes")))
        macros = dict(_MACROS)
        for start, data in files:
            if not start:  # a subdirectory cannot define any
                macros |= self._lines(data).macros
        found: Attributes = {}
        for start, data in reversed(files):
            for pattern, values in reversed(self._lines(data).rules):
                if pattern.matches(path[start:], False):  # noqa: FBT003
                    _fill(found, values, macros)
        return found


class _Lines(NamedTuple):
    """The contents of a `.gitattributes`."""

    rules: list[tuple[Pattern, _Values]]
    macros: dict[bytes, _Values]


def _fill(found: Attributes, values: _Values, macros: dict[bytes, _Values]) -> None:
    """Add the attributes that are not decided yet, the last one first, and expand macros."""
    waiting = list(values)
    while waiting:
        name, value = waiting.pop()
        if name not in found:
            found[name] = value
            if value is True:
                waiting += macros.get(name, [])


def _parse_lines(data: bytes) -> _Lines:
    found = _Lines([], {})
    for line in data.removeprefix(codecs.BOM_UTF8).split(b"\n"):
        words = line.split()
        if not words or words[0].startswith(b"#"):
            continue
        if quoted := _QUOTED.match(line):
            text = quoted[1].decode("unicode_escape").encode("latin-1")
            words = [text, *line[quoted.end() :].split()]
        values = [*map(_parse_value, words[1:])]
        if words[0].startswith(b"[attr]"):
            found.macros[words[0].removeprefix(b"[attr]")] = values
        elif not words[0].startswith(b"!"):
            with suppress(MalformedPattern, re.error):  # in git it matches nothing
                found.rules.append((Pattern(words[0]), values))
    return found


def _parse_value(word: bytes) -> tuple[bytes, bytes | bool | None]:
    name, equals, value = word.partition(b"=")
    if name.startswith(b"-"):
        return name[1:], False
    if name.startswith(b"!"):
        return name[1:], None
    return name, value if equals else True
