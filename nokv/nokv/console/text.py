"""Text as coloured lines, and the differences between two texts."""

from __future__ import annotations

import codecs
import re
import time
from collections.abc import Iterator
from difflib import Match, SequenceMatcher
from itertools import takewhile
from typing import Final, NamedTuple

from markupsafe import Markup
from pygments.lexers import get_lexer_for_filename
from pygments.token import Token
from pygments.util import ClassNotFound

from nokv.agent.text.charsets import wide_encoding
from nokv.types.display import shown

CONTEXT: Final = 3
"""Unchanged lines around a change."""

COLOURED_LINE_MAX: Final = 1000
COLOUR_S: Final = 0.3
"""A text with longer lines, or one that takes longer, remains plain."""

MATCH_S: Final = 1.0
"""After this time, the lines that are not matched yet count as replaced."""

_COLOURED: Final = re.compile(
    r"(\.(c|cc|cpp|css|cu|diff|go|h|hpp|html|ini|java|js|json|jsonl|md|py|pyi|rs|sh|sql|toml|ts|xml"
    r"|yaml|yml)|Dockerfile|Makefile)\Z"
)
"""Agents choose the names, and a pattern of a rarely used lexer may take exponential time."""

_WORD: Final = re.compile(r"\d[\d.]*|\w+|.")

_CLASSES: Final = (
    (Token.Comment, "c"),
    (Token.Keyword.Constant, "n"),
    (Token.Keyword, "k"),
    (Token.Operator.Word, "k"),
    (Token.String, "s"),
    (Token.Number, "n"),
    (Token.Name.Builtin, "n"),
    (Token.Name.Function, "f"),
    (Token.Name.Class, "f"),
    (Token.Name.Decorator, "f"),
    (Token.Name.Tag, "t"),
    (Token.Generic.Heading, "n"),
    (Token.Generic.Subheading, "n"),
)

Line = list[tuple[str, str]]
"""The class and text of each token."""


class Row(NamedTuple):
    """One line of a diff."""

    kind: str
    """add, del, same or hunk."""
    old: int
    new: int
    """Its numbers in both texts; 0 where it is missing."""
    html: str


def decoded(data: bytes, *, is_whole: bool = True) -> str | None:
    """Return bytes as text; None if they are binary."""
    encoding = wide_encoding(data)
    if not encoding and b"\0" in data:
        return None
    decoder = codecs.getincrementaldecoder(encoding or "utf-8")
    return decoder("replace" if encoding else "surrogateescape").decode(data, final=is_whole)


def coloured(name: str, lines: list[str]) -> list[Markup]:
    """Return lines as HTML, in the colours of the language that a file name suggests."""
    return [_html(line) for line in _tokens(name, [line.removesuffix("\r") for line in lines])]


def differences(name: str, old: str, new: str) -> Iterator[Row]:
    """Yield the changed lines with their context."""
    if (old + new).count("\n") == (old + new).count("\r\n"):
        old, new = old.replace("\r\n", "\n"), new.replace("\r\n", "\n")
    a, b = _lines(old), _lines(new)
    left, right = (_tokens(name, [line.removesuffix("\n") for line in one]) for one in (a, b))
    for group in _Matcher(a, b).get_grouped_opcodes(CONTEXT):
        (_, i, _, j, _), (_, _, i_end, _, j_end) = group[0], group[-1]
        yield Row("hunk", 0, 0, f"@@ -{i + bool(a)},{i_end - i} +{j + bool(b)},{j_end - j} @@")
        for tag, i, i_end, j, j_end in group:
            if tag == "equal":
                for at in range(j, j_end):
                    yield Row("same", at - j + i + 1, at + 1, _html(right[at]))
                continue
            is_paired = i_end - i == j_end - j
            for at in range(i, i_end):
                yield Row("del", at + 1, 0, _html(left[at], right[at - i + j] if is_paired else []))
                yield from _ending(a[at])
            for at in range(j, j_end):
                yield Row("add", 0, at + 1, _html(right[at], left[at - j + i] if is_paired else []))
                yield from _ending(b[at])


class _Matcher(SequenceMatcher[str]):
    """Gives up after MATCH_S, because some texts take cubic time."""

    def __init__(self, a: list[str], b: list[str]) -> None:
        super().__init__(None, a, b)
        self._end_s = time.thread_time() + MATCH_S

    def find_longest_match(
        self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None
    ) -> Match:
        if time.thread_time() > self._end_s:
            return Match(alo, blo, 0)
        return super().find_longest_match(alo, ahi, blo, bhi)


def _lines(text: str) -> list[str]:
    *whole, last = text.split("\n")
    return [f"{line}\n" for line in whole] + [last] * bool(last)


def _ending(line: str) -> list[Row]:
    return [] if line.endswith("\n") else [Row("hunk", 0, 0, "No newline at the end")]


def _tokens(name: str, lines: list[str]) -> list[Line]:
    """Split lines into tokens. Invisible characters become escapes, so that no code can hide."""
    lines = ["\t".join(map(shown, line.split("\t"))) for line in lines]
    plain = [[("", line)] for line in lines]
    if not (lines and _COLOURED.search(name)) or max(map(len, lines)) > COLOURED_LINE_MAX:
        return plain
    try:
        lexer = get_lexer_for_filename(name, stripnl=False, handlecodeblocks=False)
    except ClassNotFound:
        return plain
    found: list[Line] = [[]]
    end_s = time.thread_time() + COLOUR_S
    for token, text in lexer.get_tokens("\n".join(lines) + "\n"):
        if time.thread_time() > end_s:
            return plain
        kind = next((kind for family, kind in _CLASSES if token[: len(family)] == family), "")
        first, *others = text.split("\n")
        found[-1].append((kind, first))
        found += [[(kind, one)] for one in others]
    return found[:-1] if [*map(_text, found[:-1])] == lines else plain  # some lexers drop text


def _text(line: Line) -> str:
    return "".join(text for _, text in line)


def _html(line: Line, other: Line | None = None) -> Markup:
    """Return a line as HTML. If it resembles the other one, mark the part that differs."""
    own = _text(line)
    words, theirs = (_WORD.findall(text if other else "") for text in (own, _text(other or [])))
    same = _common(words, theirs)
    first = sum(map(len, same))
    end = len(own) - sum(map(len, _common(words[len(same) :][::-1], theirs[len(same) :][::-1])))
    if not other or first == end or len((own[:first] + own[end:]).strip()) * 3 < len(own.strip()):
        return _spans(line, 0, len(own))
    parts = _spans(line, 0, first), _spans(line, first, end), _spans(line, end, len(own))
    return Markup("{}<mark>{}</mark>{}").format(*parts)


def _common(left: list[str], right: list[str]) -> list[str]:
    pairs = takewhile(lambda pair: pair[0] == pair[1], zip(left, right, strict=False))
    return [word for word, _ in pairs]


def _spans(line: Line, first: int, end: int) -> Markup:
    parts, at = [], 0
    for kind, text in line:
        if part := text[max(0, first - at) : max(0, end - at)]:
            parts.append(Markup('<span class="{}">{}</span>').format(kind, part) if kind else part)
        at += len(text)
    return Markup().join(parts)
