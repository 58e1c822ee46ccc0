"""Lines have the numbers of sed(1), however a file is cut into pieces."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.agent.text import lines, regex_search
from nokv.agent.text.lines import LineWindow, Span, parse_span
from nokv.agent.text.regex_search import Search, compile_pattern
from nokv.errors import InvalidArgument

PIECES = st.lists(st.text("abc\n", min_size=1, max_size=12).map(str.encode), max_size=8)
PATTERNS = ["ab", "a*", "^a", "b$", "^$", "a.b", "[^a]b", "x?", "^ab$", "c|^b", "\\n", "a\\sb"]


def lines_of(data: bytes) -> list[bytes]:
    found = data.split(b"\n")
    return found if found[-1] else found[:-1]


@given(PIECES, st.integers(1, 9), st.integers(0, 5), st.booleans())
def test_a_window_is_a_slice_of_the_lines(pieces, first, more, newest):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lines, "SHOWN_BYTES", 5)
        window = LineWindow(newest=more + 1) if newest else LineWindow(first, first + more)
        for piece in pieces:
            if not window.feed(piece):
                break
        found = window.lines()
    every = [
        (number, line.decode() if len(line) <= 5 else line[:5].decode() + "...")
        for number, line in enumerate(lines_of(b"".join(pieces)), 1)
    ]
    assert found == (every[-more - 1 :] if newest else every[first - 1 : first + more])


def test_the_rest_of_a_long_line_is_not_wanted():
    window = LineWindow(2, 2)
    assert window.feed(b"a\n" + b"x" * lines.SHOWN_BYTES)
    assert not window.feed(b"x")
    assert window.lines() == [(2, "x" * lines.SHOWN_BYTES + lines.CUT)]


@given(PIECES, st.sampled_from(PATTERNS))
def test_a_search_finds_the_lines_that_match(pieces, pattern):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(regex_search, "OVERLAP_BYTES", 6)  # lines longer than pieces
        patch.setattr(regex_search, "UNCOUNTED_BYTES_MAX", 4)
        search = Search(compile_pattern(pattern), 1000)
        for piece in pieces:
            search.feed(piece)
        search.feed(b"", last=True)
    wanted = re.compile(pattern.replace("$", r"\Z").encode())
    every = dict(enumerate(lines_of(b"".join(pieces)), 1))
    assert [n for n, _ in search.found] == [n for n, line in every.items() if wanted.search(line)]
    assert all(text.strip(".").encode() in every[n] for n, text in search.found)


def test_a_long_line_is_cut_around_the_match():
    search = Search(compile_pattern("needle"), 1)
    search.feed(b"a" * 5000 + b"needle" + b"b" * 5000, last=True)
    ((number, text),) = search.found
    assert number == 1
    assert "aneedleb" in text
    assert len(text) == regex_search.SHOWN_BYTES + 6


@pytest.mark.parametrize("pattern", ["(", "a{2000}", "((a{100}){100}){100}", "\udcff", "\\1"])
def test_a_pattern_that_re2_refuses_is_an_error_with_a_hint(pattern):
    with pytest.raises(InvalidArgument) as refused:
        compile_pattern(pattern)
    assert refused.value.hint


def test_a_pattern_that_hangs_other_engines_takes_linear_time():
    search = Search(compile_pattern("(a+)+$|(a|aa)+b"), 1)
    search.feed(b"a" * 100_000 + b"!", last=True)
    assert not search.found


@pytest.mark.parametrize(
    ("text", "span"),
    [("3", (3, 3, 0)), ("3-9", (3, 9, 0)), ("3-", (3, None, 0)), ("-20", (0, None, 20))],
)
def test_ranges(text, span):
    assert parse_span(text) == Span(*span)


@pytest.mark.parametrize("text", ["", "-", "x", "9-3", "3-9-12", "99999999999999999999", "3 9"])
def test_what_is_no_range_is_refused(text):
    with pytest.raises(InvalidArgument, match="range"):
        parse_span(text)
