"""Diffs, charts and previews, without a browser."""

from __future__ import annotations

import asyncio
import html
import re

import pytest

from nokv.console import text
from nokv.console.chart import chart, label
from nokv.console.previews import preview


def changed(old, new):
    rows = text.compare("a.py", old, new, 100, 1000).rows
    rows = [row for row in rows if row.kind in {"add", "del"}]
    return [html.unescape(re.sub("<[^>]*>", "", row.html)) for row in rows]


@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        ("a\r\nb\r\n", "a\r\n'<b>'\r\n", ["b", "'<b>'"]),
        ("a\n", "a\r\n", ["a", "a\\r"]),
        ("a\n", "a", ["a", "a"]),
        ("a\n", "\ufeffa\n", ["a", "\\ufeffa"]),
        ("", "\n# x\rrun()\u202e\udcff\n", ["", "# x\\rrun()\\u202e\\xff"]),
    ],
)
def test_a_diff_hides_no_change(old, new, lines):
    assert changed(old, new) == lines


@pytest.mark.parametrize("code", [0xAD, 0x34F, 0x115F, 0x17B4, 0x180F, 0x3164, 0xFE0F, 0xE01EF])
def test_an_escape_differs_from_typed_text(code):
    typed = chr(code).encode("unicode_escape").decode()
    assert changed("", f"'{chr(code)}'\n") == [f"'{typed}'"]
    assert len(set(text.coloured("a.txt", [chr(code), typed]))) == 2


def test_many_changes_in_a_large_file_remain_small():
    old = "".join(f"name {n}\n}}\n" for n in range(10_000))
    found = text.compare("lock", old, old.replace("0\n", "x\n"), 100, 10_000)
    assert (len(found.rows), *found[1:]) == (100, 1000, 1000, True)


def test_a_diff_that_takes_too_long_is_coarse_but_complete(monkeypatch):
    monkeypatch.setattr(text, "MATCH_S", -1)
    assert changed("a\nb\n", "a\nc\n") == ["a", "b", "a", "c"]


@pytest.mark.parametrize("is_log", [False, True])
@pytest.mark.parametrize(
    "values", [[1], [1e149], [1, 1 + 1e-15], [0, 5e-324], [-1e308, 2, None, 1e308, -3]]
)
def test_each_point_lies_inside_the_chart(values, is_log):
    (path,) = chart([list(enumerate(values))], is_log=is_log).paths
    numbers = [float(one) for one in re.split("[MLh ]", path)[1:]]
    assert 0 <= min(numbers) <= max(numbers) <= 100


def test_a_nan_is_a_gap():
    drawn = chart([[(0, 0), (1, 5), (2, None), (5, 10)]], is_log=False)
    assert drawn.paths == ["M0.0 100.00h0.01L20.0 50.00M100.0 0.00h0.01"]
    assert drawn.dots == [[(100, 0)]]


@pytest.mark.parametrize("name", ["a.txt", "a.png", "a.json", "a.csv", "a.safetensors"])
@pytest.mark.parametrize("header_bytes", [(3 << 20) - 8, 1 << 30])
def test_a_preview_of_10_gib_reads_at_most_4_mib(name, header_bytes):
    class Reader:
        read_bytes = 0

        async def read(self, _path, _offset, length):
            self.read_bytes += length
            return header_bytes.to_bytes(8, "little").ljust(length)

    reader = Reader()
    assert not asyncio.run(preview(reader, name, 10 << 30, is_plain=False)).is_image
    assert reader.read_bytes <= 4 << 20


@pytest.mark.parametrize(
    ("data", "rows"),
    [
        (b'"a","b"\n"1",10,0.5\n', ["|a|b", "1|10|0.5"]),
        (b"My run, final\n\na;b\n1;0,5\n2;0,4\n", ["a|b", "1|0,5", "2|0,4"]),
        (b"sep=;\ra;b\r1;2,5\r", ["a|b", "1|2,5"]),
        (b'a\tb\n"Hi" he said\t1\n"open\t0\nx\t1\n', ["a|b", '"Hi" he said|1', '"open|0', "x|1"]),
        (b"a,b\n\xe4,2\n", ["a|b", "\xe4|2"]),
        (b"loss\n0,5\n0,4\n", ["loss", "0,5", "0,4"]),
    ],
)
def test_a_preview_has_the_cells_of_a_table(data, rows):
    class Reader:
        async def read(self, *_):
            return data

    (table,) = asyncio.run(preview(Reader(), "a.csv", len(data), is_plain=False)).tables
    assert ["|".join(row) for row in table] == rows


@pytest.mark.parametrize("is_log", [False, True])
@pytest.mark.parametrize("values", [[0.9999991, 0.9999998], [1234567.0, 1234568.0]])
def test_close_values_remain_apart(values, is_log):
    assert [float(label(one, values)) for one in values] == values
    ticks = [text for _, text in chart([list(enumerate(values))], is_log=is_log).up]
    assert len(set(ticks)) == len(ticks) > 3
    assert label(1 / 3, [0.5, None, "inf"]) == "0.33333"
