"""Search for a pattern in a file that arrives in pieces. RE2 takes linear time for any pattern."""

from __future__ import annotations

import codecs
import re
from bisect import bisect_left
from collections import deque
from typing import Any, Final, NamedTuple

import re2

from nokv.agent.text.charsets import escaped, is_utf8, whole_characters
from nokv.agent.text.lines import CUT
from nokv.client.inner import encode_name
from nokv.errors import InvalidArgument

SHOWN_BYTES: Final = 300
"""Longer lines are cut around the match."""

OVERLAP_BYTES: Final = 64 * 1024
"""A line that is longer than a piece is searched in parts, which overlap by so much. So a longer
match in such a line may be missed."""

UNCOUNTED_BYTES_MAX: Final = 32 * 1024 * 1024
"""Text without a match whose lines are not counted yet. Most files have no match at all."""

_SWAP: Final = bytes.maketrans(b"?\x1a", b"\x1a?")
_BLANK: Final = re.compile(rb"(?m)^\r*$")
_RETURN: Final = re.compile(r"(?<!\\)(\\\\)*\\(r|x0[dD]|x\{0*[dD]\}|015)|\r")


class Pattern(NamedTuple):
    """A compiled pattern."""

    search: Any
    """Returns the first match in bytes, between two offsets. re2 has no types."""
    has_return: bool
    """Whether it names a carriage return. Otherwise one ends a line for it, as on a terminal."""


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
        regex = re2.compile(b"(?m)" + encode_name(_PARTS.sub(_for_lines, text)), options)
    except re2.error as error:
        reason = error.args[0] if error.args else "it is not valid"
        shown = reason.decode("utf-8", "replace") if isinstance(reason, bytes) else reason
        message = f"RE2 refuses the pattern: {shown.replace('(?m)', '')}"
        hint = "put a backslash before ( ) [ ] { } . * + ? that you mean literally"
        if "perl operator" in shown or "escape sequence" in shown:
            hint = "RE2 has no lookaround, such as (?=x), and no references, such as \\1"
        raise InvalidArgument(message, hint=hint) from None
    return Pattern(regex.search, bool(_RETURN.search(text)))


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
        self.is_utf8 = True
        """Whether all lines so far are."""
        self._oldest = ""
        """The text around the first match in the last line of `found`."""
        self._is_first = True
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
        if self._is_first:
            piece, self._is_first = piece.removeprefix(codecs.BOM_UTF8), False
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

    def _searchable(self, data: bytes, begin: int, end: int) -> bytes:
        """Return the data as the pattern should see it, with the same offsets."""
        if not data.isascii():
            is_cut = data[end - 1 : end] != b"\n" and end < len(data)
            if not is_utf8(whole_characters(data[begin:end], left=self._inside, right=is_cut)):
                self.is_utf8 = False
                # For RE2, not even a dot matches such a byte. The codec writes `?` for each of
                # them, and the swaps make that a control character.
                text = data.translate(_SWAP).decode("utf-8", "surrogateescape")
                data = text.encode(errors="replace").translate(_SWAP)
        return data if self._pattern.has_return else data.replace(b"\r", b"\n")

    def _search(self, data: bytes, begin: int, end: int) -> None:
        """Add the matching lines between `begin` and `end`."""
        if self.done:
            return
        text, search = self._searchable(data, begin, end), self._pattern.search
        number, counted, position = 0, begin, begin
        newest = None
        while position < end and not self.done and (match := search(text, position, end)):
            at, to = match.span()
            if at == to and _is_gap(text, at) and not _BLANK.match(data, at):
                position = at + 1  # the empty text beside a carriage return is no line
                continue
            start = data.rfind(b"\n", 0, at) + 1
            if start == end:
                break  # an empty match after the last newline
            stop = data.find(b"\n", max(at, start), end)
            stop = end if stop < 0 else stop
            if not number:
                self._count(0)
                number = self._number
            number += data.count(b"\n", counted, start)
            counted = start
            if number > self._after:
                newest = _Line(number, start, stop, at, to)
                if self._limit:
                    self._add(data, text, newest, end)
            position = stop + 1
        if newest and not self._limit:
            self.found.clear()
            self._add(data, text, newest, end)

    def _add(self, data: bytes, text: bytes, line: _Line, end: int) -> None:
        """Add a line. A long one shows its first match, its last one, or of a progress bar both."""
        number, start, stop, at, to = line
        cuts = not start and self._inside, stop == end != len(data)
        is_new = not self.found or self.found[-1][0] != number
        is_bar = data.find(b"\r", start, stop - 1) >= 0
        first = last = _around(data, start, stop, at, to, cuts)
        if stop - start > SHOWN_BYTES and (is_bar or not self._limit):
            search = self._pattern.search
            # Going through all matches would take a call for each of them.
            behind = bisect_left(range(stop), 1, at, key=lambda n: not search(text, n, stop))
            if match := search(text, max(at, behind - 1), stop):
                last = _around(data, start, stop, match.start(), match.end(), cuts)
        if is_new:
            self._oldest = first
        elif is_bar:
            self.found.pop()
        else:
            return
        if self._limit and last != self._oldest:
            last = f"{self._oldest.removesuffix(CUT)}{CUT}{last.removeprefix(CUT)}"
        self.found.append((number, last))


class _Line(NamedTuple):
    """A line that matches: its number, its bounds, and those of its first match."""

    number: int
    start: int
    stop: int
    at: int
    to: int


def _is_gap(text: bytes, at: int) -> bool:
    """Return whether an offset is both the beginning and the end of a line."""
    return not text[max(at - 1, 0) : at + 1].strip(b"\n")


def _around(data: bytes, start: int, end: int, at: int, to: int, cuts: tuple[bool, bool]) -> str:
    """Return the line data[start:end] as text; a long one cut around the match data[at:to].

    `cuts`: whether the line is cut at its start and at its end already.
    """
    left, right = start, end
    if end - start > SHOWN_BYTES:
        # Of a progress bar, only the update with the match is shown.
        left = max(start, data.rfind(b"\r", start, at) + 1)
        right = found if (found := data.find(b"\r", to, end - 1)) >= 0 else end
        before = (SHOWN_BYTES - min(to - at, SHOWN_BYTES)) // 2
        left = max(left, min(at - before, right - SHOWN_BYTES))
        right = min(right, left + SHOWN_BYTES)
    cut_left, cut_right = cuts[0] or left > start, cuts[1] or right < end
    text = escaped(whole_characters(data[left:right], left=cut_left, right=cut_right))
    return CUT * cut_left + text + CUT * cut_right
