"""Selection of lines and bytes from a file that arrives in pieces. Pure functions and classes."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from nokv.agent.text.charsets import escaped, is_utf8, whole_characters
from nokv.errors import InvalidArgument

SHOWN_BYTES: Final = 1000
"""Longer lines are cut, if a caller gives no other limit."""

CUT: Final = "..."
"""Marks where a line was cut."""


SNIFFED_BYTES: Final = 8192
"""A file with a NUL among its first bytes is binary, as for git(1)."""


def is_binary(first: bytes) -> bool:
    """Return whether the first bytes of a file are not text."""
    return first.find(b"\0", 0, SNIFFED_BYTES) >= 0


def fitting(texts: Sequence[str], n_bytes: int) -> int:
    """Return how many of the texts, but at least one, have up to `n_bytes` characters together."""
    total = 0
    for count, text in enumerate(texts):
        total += len(text)
        if total > n_bytes and count:
            return count
    return len(texts)


class Span(NamedTuple):
    """A range of lines or bytes as a caller wrote it. Both ends are included."""

    first: int = 0
    last: int | None = None
    """None: to the end."""
    from_end: int = 0
    """If not 0, the last so many; `first` and `last` have no meaning then."""


def parse_span(text: str) -> Span:
    """Return the range for `3`, `3-9`, `3-` or `-20`.

    Raises:
        InvalidArgument: the text is no range.
    """
    found = re.fullmatch(r"(\d{1,18})?(?:(-)(\d{1,18})?)?", text)
    is_backwards = found and found[1] and found[3] and int(found[3]) < int(found[1])
    if found is None or (found[1] or found[3]) is None or is_backwards:
        message = f"{text[:80]!r} is not a range"
        raise InvalidArgument(message, hint="write 3, 3-9, 3- or, for the last 20, -20")
    first, dash, last = found.groups()
    if first is None:
        return Span(from_end=max(1, int(last)))
    if dash is None:
        return Span(int(first), int(first))
    return Span(int(first), None if last is None else int(last))


class LineWindow:
    """Collects the wanted lines of a file. Line numbers are those of sed(1).

    Args:
        first, last: the numbers of the wanted lines.
        newest: if not 0, keep only so many lines, the last ones.
        cut_at: bytes after which lines are cut; 0: SHOWN_BYTES. A line with carriage returns is a
            progress bar, whose newest state is at its end. So it is cut in the middle.
    """

    def __init__(
        self, first: int = 1, last: int = 1 << 62, newest: int = 0, cut_at: int = 0
    ) -> None:
        self._first, self._last, self._newest = first, last, newest
        self._cut_at = cut_at or SHOWN_BYTES
        self._number = 1
        """The line in which the next piece begins."""
        self._found: deque[tuple[int, bytearray]] = deque(maxlen=newest + 1 if newest else None)
        self._open = False
        """Whether the last line of `_found` may continue in the next piece."""
        self._ended = True
        """Whether the last piece ended with a newline."""
        self.cut: set[int] = set()
        """The lines that `lines` has cut."""
        self.escaped: set[int] = set()
        """The lines in which `lines` has escaped bytes that are not UTF-8."""

    def feed(self, piece: bytes) -> bool:
        """Take the next piece. Return False if no later one is wanted."""
        if not piece:
            return True
        newlines = piece.count(b"\n")
        skip = min(newlines, max(0, self._first - self._number))
        if self._newest:
            skip = max(0, newlines - self._newest)
        start, *rest = piece.rsplit(b"\n", newlines - skip)
        if skip:
            self._open = False
            start = start[start.rfind(b"\n") + 1 :]
            self._number += skip
        for number, text in enumerate((start, *rest), self._number):
            if not self._first <= number <= self._last:
                continue
            if not self._open or number > self._number:
                self._found.append((number, bytearray()))
            line = self._found[-1][1]
            line += text
            del line[self._cut_at + 1 : -self._cut_at]
        self._number += len(rest)
        self._open, self._ended = self._number >= self._first, piece.endswith(b"\n")
        if self._number == self._last and self._open:
            line = self._found[-1][1]
            return len(line) <= self._cut_at or b"\r" in line  # or its rest is not shown
        return self._number <= self._last

    def lines(self) -> list[tuple[int, str]]:
        """Return the number and text of each collected line."""
        found = list(self._found)
        if self._ended and found and found[-1][0] == self._number:
            found.pop()  # nothing follows the last newline
        if self._newest:
            found = found[-self._newest :]
        return [(number, self._shown(number, bytes(line))) for number, line in found]

    def _shown(self, number: int, line: bytes) -> str:
        parts, half = [line], self._cut_at // 2
        if len(line) > self._cut_at:
            self.cut.add(number)
            if b"\r" in line.rstrip(b"\r"):
                end = whole_characters(line.rstrip(b"\r")[-half:], left=True)
                parts = [whole_characters(line[:half], right=True), end]
            else:
                parts = [whole_characters(line[: self._cut_at], right=True), b""]
        if not all(map(is_utf8, parts)):
            self.escaped.add(number)
        return CUT.join(map(escaped, parts))
