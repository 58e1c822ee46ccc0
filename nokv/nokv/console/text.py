"""Text as coloured lines, and the differences between two texts."""

from __future__ import annotations

import codecs
import re
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, groupby, takewhile
from typing import Final, NamedTuple

from markupsafe import Markup, escape
from pygments.lexers import get_lexer_for_filename
from pygments.token import Token
from pygments.util import ClassNotFound

from nokv.agent.text.charsets import wide_encoding
from nokv.client.inner import Hunk, hunks, split_lines
from nokv.types.display import is_visible, shown

COLOURED_LINES_MAX: Final = 20_000
COLOURED_LINE_MAX: Final = 1000
COLOUR_S: Final = 0.3
"""A text with more or longer lines, or one that takes longer, remains plain."""

MATCH_S: Final = 2.0
"""After this time, the lines that are not matched yet count as replaced."""

_COLOURED: Final = re.compile(
    r"(\.(c|cc|cpp|css|cu|diff|go|h|hpp|html|ini|java|js|json|jsonl|md|py|pyi|rs|sh|sql|toml|ts|xml"
    r"|yaml|yml)|Dockerfile|Makefile)\Z"
)
"""Agents choose the names, and a pattern of a rarely used lexer may take exponential time."""

_UNUSUAL: Final = re.compile(r"[^\t -~]")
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

_Draft = tuple[str, int, int, Line, Line]
"""A row with its line and the counterpart of that, instead of HTML."""


class Row(NamedTuple):
    """One line of a diff."""

    kind: str
    """add, del, same, hunk, or side for the title of one side of a conflict."""
    old: int
    new: int
    """Its numbers in both texts; 0 where it is missing."""
    html: str


class Compared(NamedTuple):
    """The first rows of a diff, and the numbers of all its changed lines."""

    rows: list[Row]
    added: int
    deleted: int
    is_cut: bool


def marked(text: str) -> Markup:
    """Return a text as HTML. Invisible characters become escapes that differ from typed ones."""
    if is_visible(text):
        return escape(text)
    # Single quotes cannot end an attribute, if a template forgets the filter `plain` there.
    span = Markup("<span class='escape'>{}</span>")
    runs = ((is_seen, "".join(some)) for is_seen, some in groupby(text, is_visible))
    return Markup().join(run if is_seen else span.format(shown(run)) for is_seen, run in runs)


def decoded(data: bytes, *, is_whole: bool = True) -> str | None:
    """Return bytes as text; None if they are binary."""
    # Without a NUL, a byte order mark would only disguise a script.
    if not (encoding := wide_encoding(data) if b"\0" in data else "utf-8"):
        return None
    decoder = codecs.getincrementaldecoder(encoding)
    try:
        return decoder("surrogateescape").decode(data, final=is_whole)
    except UnicodeDecodeError:
        return None


def coloured(name: str, lines: list[str]) -> list[Markup]:
    """Return lines as HTML, in the colours of the language that a file name suggests."""
    tokens = _tokens(name, [line.removesuffix("\r") for line in lines])
    return [_html(tokens(at)) for at in range(len(lines))]


def has_only_crlf(text: str) -> bool:
    """Return whether all lines end with CRLF. A diff then omits the CR, and needs a note."""
    return text.count("\n") == text.count("\r\n") > 0


def compare(name: str, old: str, new: str, rows_max: int, characters_max: int) -> Compared:
    """Return the changed lines with their context, up to a size."""
    if has_only_crlf(old + new):
        old, new = old.replace("\r\n", "\n"), new.replace("\r\n", "\n")
    a, b = split_lines(old), split_lines(new)
    found = list(hunks(a, b, MATCH_S))
    parts = [part for hunk in found for part in hunk.parts if part[0] != "equal"]
    counts = sum(one[4] - one[3] for one in parts), sum(one[2] - one[1] for one in parts)
    rows: list[Row] = []
    for kind, i, j, line, other in _rows(name, a, b, found):
        characters_max -= len(_text(line))
        if len(rows) == rows_max or characters_max < 0:
            return Compared(rows, *counts, is_cut=True)
        rows.append(Row(kind, i, j, _html(line, other)))
    return Compared(rows, *counts, is_cut=False)


def _rows(name: str, a: list[str], b: list[str], found: Sequence[Hunk]) -> Iterator[_Draft]:
    left, right = _tokens(name, a), _tokens(name, b)
    for hunk in found:
        yield "hunk", 0, 0, [("", hunk.header)], []
        for tag, i, i_end, j, j_end in hunk.parts:
            if tag == "equal":
                for at in range(j, j_end):
                    yield "same", at - j + i + 1, at + 1, right(at), []
                continue
            is_paired = i_end - i == j_end - j
            for at in range(i, i_end):
                yield "del", at + 1, 0, left(at), right(at - i + j) if is_paired else []
                yield from _ending(a[at])
            for at in range(j, j_end):
                yield "add", 0, at + 1, right(at), left(at - j + i) if is_paired else []
                yield from _ending(b[at])


def _ending(line: str) -> list[_Draft]:
    return [] if line.endswith("\n") else [("hunk", 0, 0, [("", "No newline at the end")], [])]


def _tokens(name: str, lines: list[str]) -> Callable[[int], Line]:
    """Return a function that splits a line into tokens, by its index."""
    lexed = []
    if 0 < len(lines) <= COLOURED_LINES_MAX and max(map(len, lines)) <= COLOURED_LINE_MAX:
        # Lexers would drop or rewrite some characters.
        lexed = _lexed(name, [_UNUSUAL.sub("_", line.removesuffix("\n")) for line in lines])

    def tokens(at: int) -> Line:
        line = lines[at].removesuffix("\n")
        parts = lexed[at] if lexed else [("", line)]
        ends = zip(parts, accumulate(len(text) for _, text in parts), strict=True)
        return [(kind, line[end - len(text) : end]) for (kind, text), end in ends]

    return tokens


def _lexed(name: str, lines: list[str]) -> list[Line]:
    """Return the tokens of each line; nothing if the text remains plain."""
    if not _COLOURED.search(name):
        return []
    try:
        lexer = get_lexer_for_filename(name, stripnl=False, handlecodeblocks=False)
    except ClassNotFound:
        return []
    found: list[Line] = [[]]
    end_s = time.thread_time() + COLOUR_S
    for token, text in lexer.get_tokens("\n".join(lines) + "\n"):
        if time.thread_time() > end_s:
            return []
        kind = next((kind for family, kind in _CLASSES if token[: len(family)] == family), "")
        first, *others = text.split("\n")
        found[-1].append((kind, first))
        found += [[(kind, one)] for one in others]
    return found[:-1] if [*map(_text, found[:-1])] == lines else []  # some lexers drop text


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
            part = Markup("\t").join(map(marked, part.split("\t")))
            parts.append(Markup('<span class="{}">{}</span>').format(kind, part) if kind else part)
        at += len(text)
    return Markup().join(parts)
