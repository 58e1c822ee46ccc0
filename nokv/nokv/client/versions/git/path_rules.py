"""The rules that git has for the paths of a working tree: gitignore(5) and gitattributes(5)."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Final

from dulwich.attrs import parse_git_attributes
from dulwich.ignore import Pattern, read_ignore_patterns
from dulwich.wildmatch import MalformedPattern

RULES_BYTES_MAX: Final = 1024 * 1024

Attributes = dict[bytes, bytes | bool | None]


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
        self._patterns, self._assignments = cache(ignore_patterns), cache(_assignments)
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
        files = [(len(one), self._read(one + b".gitattributes")) for one in prefixes(path)]
        found: Attributes = {}
        for start, data in (
            (0, self._attributes),
            *files,
            (0, self._read(b".git/info/attributes")),
        ):
            for pattern, values in self._assignments(data):
                if pattern.matches(path[start:], False):  # noqa: FBT003
                    found |= values
        return found


def _assignments(data: bytes) -> list[tuple[Pattern, Attributes]]:
    return [
        (pattern, {b"text": False, **values} if values.get(b"binary") else dict(values))
        for text, values in parse_git_attributes(io.BytesIO(data.removeprefix(codecs.BOM_UTF8)))
        for pattern in ignore_patterns(text)
        if pattern.is_exclude
    ]
