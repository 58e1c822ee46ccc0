"""Search for a pattern in a file that arrives in pieces. RE2 takes linear time for any pattern."""

from __future__ import annotations

import re
from collections import deque
from typing import Any, Final

import re2

from nokv.agent.lines import CUT
from nokv.client.paths import encode_name
from nokv.errors import InvalidArgument

SHOWN_BYTES: Final = 300
"""Longer lines are cut around the match."""

OVERLAP_BYTES: Final = 64 * 1024
"""A line that is longer than a piece is searched in parts, which overlap by so much. So a longer
match in such a line may be missed."""

UNCOUNTED_BYTES_MAX: Final = 32 * 1024 * 1024
"""Text without a match whose lines are not counted yet. Most files have no match at all."""

Pattern = Any
"""A compiled pattern; re2 has no types."""


_PARTS: Final = re.compile(
    r"\\Q.*?(?:\\E|$)|\\.|\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^\]])*+\]|\(\?[imsU]*-[imsU]+[:)]", re.DOTALL
)
"""Quotations, escapes, classes of characters, and groups that turn flags off."""


def _for_lines(part: re.Match[str]) -> str:
    """Let a part of a pattern mean the ends of a line, not those of the piece that is searched."""
    text = part[0]
    if text.startswith("(?"):
        on, _, off = text.partition("-")
        return f"{on}-{off.replace('m', '')}".replace("-:", ":").replace("-)", "m)")
    return {r"\A": "(?:^)", r"\z": "(?:$)"}.get(text, text)


def compile_pattern(text: str) -> Pattern:
    """Return a pattern that matches within lines.

    Raises:
        InvalidArgument: RE2 does not accept it.
    """
    options = re2.Options()
    options.never_nl = options.never_capture = True
    options.log_errors = False
    try:
        return re2.compile(b"(?m)" + encode_name(_PARTS.sub(_for_lines, text)), options)
    except re2.error as error:
        reason = error.args[0] if error.args else "it is not valid"
        shown = reason.decode("utf-8", "replace") if isinstance(reason, bytes) else reason
        message = f"RE2 refuses the pattern: {shown.replace('(?m)', '')}"
        hint = "put a backslash before ( ) [ ] { } . * + ? that you mean literally"
        if "perl operator" in shown or "escape sequence" in shown:
            hint = "RE2 has no lookaround, such as (?=x), and no references, such as \\1"
        raise InvalidArgument(message, hint=hint) from None


class Search:
    """Finds the lines of one file that match.

    Args:
        pattern: the pattern.
        limit: stop after so many lines; 0: keep only the last one.
        after: skip lines up to this number.
    """

    def __init__(self, pattern: Pattern, limit: int, after: int = 0) -> None:
        self.found: list[tuple[int, str]] = []
        """The number and text of each line that matches, once."""
        self.is_split = False
        """Whether a line was searched in parts."""
        self._limit, self._after = limit, after
        self._pattern = pattern
        self._kept = b""
        """The end of the last piece: an incomplete line, or its end after one byte of context."""
        self._inside = False
        """Whether `_kept` begins with a byte of context, in the middle of a line."""
        self._number = 1
        """The line in which `_uncounted` begins, or without it `_kept`."""
        self._uncounted: deque[tuple[bytes, int, int]] = deque()
        """Data before `_kept`, each from a first byte to an end."""
        self._uncounted_bytes = 0

    @property
    def done(self) -> bool:
        """Whether further pieces cannot change the result."""
        return bool(self._limit) and len(self.found) >= self._limit

    def feed(self, piece: bytes, *, last: bool = False) -> None:
        """Search the next piece, up to the last complete line; `last`: to the end."""
        first = piece.find(b"\n") + 1
        if self._kept and first and first < len(piece):
            # Complete the kept line by itself, because joining it with the piece copies both.
            self._feed(self._kept + piece[:first], 0, last=False)
            self._feed(piece, first, last=last)
        else:
            self._feed(self._kept + piece if self._kept else piece, 0, last=last)

    def _feed(self, data: bytes, start: int, *, last: bool) -> None:
        """Search data from `start`, where a line or `_kept` begins."""
        end = len(data) if last else data.rfind(b"\n") + 1
        if end > start:
            self._search(data, start + self._inside, end)
            if not last:
                self._uncounted.append((data, start, end))
                self._uncounted_bytes += end - start
                self._count(UNCOUNTED_BYTES_MAX)
            self._kept, self._inside = data[end:], False
        elif len(data) - start > 2 * OVERLAP_BYTES:
            # One byte of context on both sides tells ^ and $ that the line goes on there.
            self._search(data, start + self._inside, len(data) - 1)
            self._kept, self._inside = data[-OVERLAP_BYTES:], True
            self.is_split = True
        else:
            self._kept = data[start:]

    def _count(self, left_bytes: int) -> None:
        """Count lines until so many bytes are left uncounted."""
        while self._uncounted_bytes > left_bytes:
            data, start, end = self._uncounted.popleft()
            self._uncounted_bytes -= end - start
            self._number += data.count(b"\n", start, end)

    def _search(self, data: bytes, begin: int, end: int) -> None:
        """Add the matching lines between `begin` and `end`."""
        number, counted, position = 0, begin, begin
        while position < end and not self.done:
            match = self._pattern.search(data, position, end)
            if match is None:
                return
            at, to = match.span()
            start = data.rfind(b"\n", 0, at) + 1
            if start == end:
                return  # an empty match after the last newline
            stop = data.find(b"\n", max(at, start), end)
            stop = end if stop < 0 else stop
            if not number:
                self._count(0)
                number = self._number
            number += data.count(b"\n", counted, start)
            counted = start
            if number > max(self._after, self.found[-1][0] if self.found else 0):
                if not self._limit:
                    self.found.clear()
                text = _around(data, start, stop, at, to)
                begins, ends = start or not self._inside, stop < end or end == len(data)
                text = ("" if begins else CUT) + text + ("" if ends else CUT)
                self.found.append((number, text))
            position = stop + 1


def _around(data: bytes, start: int, end: int, at: int, to: int) -> str:
    """Return the line data[start:end] as text; a long one cut around the match data[at:to]."""
    if end - start <= SHOWN_BYTES:
        return data[start:end].decode("utf-8", "replace")
    before = (SHOWN_BYTES - min(to - at, SHOWN_BYTES)) // 2
    left = max(start, min(at - before, end - SHOWN_BYTES))
    right = left + SHOWN_BYTES
    text = data[left:right].decode("utf-8", "ignore")
    return (CUT if left > start else "") + text + (CUT if right < end else "")
