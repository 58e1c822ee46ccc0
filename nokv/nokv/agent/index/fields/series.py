"""JSON lines and CSV: for each numeric column its minimum, maximum and last value, and the rows.

A file that grows is read from where the last look ended. `State` is what that look knew there.
"""

from __future__ import annotations

import csv
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

import msgspec

from nokv.agent.index.fields.documents import load_json
from nokv.agent.index.fields.values import (
    FIELDS_MAX,
    NAME_CHARACTERS_MAX,
    Fields,
    flatten,
    stored,
)

MEASURES: Final = ("min", "max", "last")
"""What is known of each column with numbers."""

COLUMNS_MAX: Final = FIELDS_MAX // len(MEASURES)

HEAD_ROWS: Final = 20
HEAD_BYTES: Final = 32 * 1024
"""The part of a CSV file that decides about its header and delimiter."""

UNFINISHED: Final = "the last row counts, but has no newline and may be half written"
"""A problem that affects only the fields that the file has."""

_COMMENTS: Final = re.compile(rb"(?:\xef\xbb\xbf)?(?:(?:# |#\r?$|sep=).*\n)++", re.MULTILINE)
_DECIMAL_COMMA: Final = re.compile(r"[-+]?\d+,\d+([eE][-+]?\d+)?")
_WRAPPED: Final = re.compile(r"(tensor|[aA]rray|np\.\w+)\(\[?[-+.\d].*")
"""A number as PyTorch, JAX and NumPy print their own."""
_THOUSANDS: Final = re.compile(r"[-+]?[1-9]\d{0,2}([,.'\s]\d{3})+([.,]\d+)?")


Number = int | float | None
"""With `float` alone, large integers would be rounded when a state is decoded."""


class State(msgspec.Struct, array_like=True):
    """What is known of the complete rows up to an offset."""

    end: int = 0
    """Bytes read: the end of the last complete row."""
    rows: int = 0
    columns: dict[str, tuple[Number, Number, Number]] = {}
    """Minimum, maximum and last value; None: not a number."""
    header: list[str] = []
    """Of CSV."""
    delimiter: str = ","
    """Of CSV: spreadsheets also write semicolons and tabs."""
    decimal: str = ""
    """Of CSV: the sign before the fractions so far."""
    problem: str = ""
    """The first reason why the fields may be incomplete or wrong."""

    def report(self, problem: str) -> None:
        """Note a problem with the next row."""
        self.problem = self.problem or f"row {self.rows + 1}: {problem}"

    def add(self, row: Mapping[str, object]) -> None:
        """Count a row."""
        self.rows += 1
        for name, value in row.items():
            if not isinstance(value, int | float) or isinstance(value, bool):
                continue
            known = self.columns.get(name)
            if known is None:
                if len(self.columns) == COLUMNS_MAX or len(name) > NAME_CHARACTERS_MAX:
                    continue
                known = (None, None, None)
            number = stored(value)
            assert number is None or isinstance(number, int | float)
            if number is None:
                self.columns[name] = (known[0], known[1], None)
            else:
                low = number if known[0] is None or number < known[0] else known[0]
                high = number if known[1] is None or number > known[1] else known[1]
                self.columns[name] = (low, high, number)

    def copy(self) -> State:
        """Return an independent copy."""
        return msgspec.structs.replace(self, columns=dict(self.columns))

    def fields(self) -> Fields:
        """Return the fields of the file."""
        found: Fields = {"rows": self.rows}
        for name, numbers in self.columns.items():
            for kind, number in zip(MEASURES, numbers, strict=True):
                found[f"{name}.{kind}"] = number
        return found


def read_json_lines(data: bytes, state: State) -> State:
    """Return the state with the rows in `data`, which follows it. `state` then ends at a line."""
    end = data.rfind(b"\n") + 1
    for line in data[:end].splitlines():
        _add_line(line, state, is_complete=True)
    state.end += end
    last = state.copy()
    _add_line(data[end:], last, is_complete=False)
    return last


def _add_line(line: bytes, state: State, *, is_complete: bool) -> None:
    if not line.strip():
        return
    try:
        row = load_json(line)
    except ValueError:
        if not is_complete:
            return  # a writer may be in the middle of it
        row = None
    if not isinstance(row, dict):
        state.report("not a JSON object")
        return
    if any(isinstance(value, dict) for value in row.values()):
        row = {name: math.nan if one is None else one for name, one in flatten(row).items()}
    state.add(row)


class _Lines:
    """Gives the CSV reader its lines, and knows how far it came."""

    def __init__(self, data: bytes) -> None:
        self._lines = data.split(b"\n")
        self.read_bytes = 0
        self.ended = False

    def __iter__(self) -> Iterator[str]:
        last = len(self._lines) - 1
        for number, line in enumerate(self._lines):
            self.ended = number == last
            if not self.ended or line:
                self.read_bytes += len(line) + 1
                yield line.decode("utf-8-sig", "replace") + "\n"
        self.ended = True


def read_csv(data: bytes, state: State) -> State:
    """Return the state with the rows in `data`, which follows it. `state` then ends at a row."""
    if not state.header:
        state.delimiter, start = _layout(data)
        state.end += start
        data = data[start:]
    lines = _Lines(data)
    begun = state.end
    last = state
    for cells in _rows(lines, state.delimiter):
        if lines.ended and last is state:
            last = state.copy()  # this row may still grow
            if data.endswith(b"\n"):
                last.report("a quote is not closed")
        if not state.header:
            last.header = [one.strip().removeprefix("# ") for one in cells]
            names = [name for name in last.header if name]
            if len(set(names)) < len(names) or (names and all(map(_is_number, names))):
                last.problem = "the first row does not give each column a name of its own"
            if _has_row_names(data[:HEAD_BYTES], state.delimiter):
                last.header.insert(0, "")
        elif _width(cells) and not (len(cells) < len(state.header) and cells[0].startswith("# ")):
            rest = cells[len(state.header) - 1 :]
            if _width(rest) > 1 and any(map(_is_number, rest)):  # not just delimiters in a text
                last.report("it has more cells than names, so values may be in wrong columns")
            named = zip(state.header, cells, strict=False)
            last.add({name: _number(cell, last) for name, cell in named if name})
            # The numbers of a row are complete if it ends in a column of text.
            if lines.ended and (len(cells) < len(state.header) or state.header[-1] in last.columns):
                last.problem = last.problem or UNFINISHED
        if last is state:
            state.end = begun + lines.read_bytes
    return last


def _rows(lines: Iterable[str], delimiter: str) -> Iterator[list[str]]:
    return csv.reader(lines, delimiter=delimiter, skipinitialspace=True)


def _layout(data: bytes) -> tuple[str, int]:
    """Return the delimiter, and the offset of the header: titles and comments may precede it."""
    comments = _COMMENTS.match(data)
    start = comments.end() if comments else 0
    heads = {one: _head(data[start : start + HEAD_BYTES], one) for one in ",\t;"}

    def regular(delimiter: str) -> tuple[float, bool]:
        sizes = Counter(len(row) for _, row in heads[delimiter] if len(row) > 1)
        share = max(sizes.values()) / len(heads[delimiter]) if sizes else 0
        return share, bool(sizes) and delimiter != ","

    delimiter = max(heads, key=regular)
    widest = max((_width(row) for _, row in heads[delimiter]), default=0)
    wide = [one for one in heads[delimiter] if 2 * _width(one[1]) > widest]
    if not any(_is_number(cell) for _, row in wide for cell in row):
        return delimiter, start  # a title cannot be told from a column of text with delimiters
    if len(wide) > 1 and _width(wide[0][1]) < _width(wide[1][1]) == widest:
        # A title with a delimiter in it, unless the next row is data.
        wide = wide if any(map(_is_number, wide[1][1])) else wide[1:]
    offset, row = wide[0] if wide else (0, [])
    if any(map(_is_number, row)):
        # This is data. NumPy writes the header as the last comment.
        return delimiter, data.rfind(b"\n", 0, max(start - 1, 0)) + 1
    return delimiter, start + offset


def _has_row_names(data: bytes, delimiter: str) -> bool:
    """Return whether rows begin with a name that has no cell in the header, as R writes them."""
    (_, header), *rows = _head(data, delimiter)
    if len(data) == HEAD_BYTES:
        rows = rows[:-1]  # it may be cut
    rows = [one for one in rows if _width(one[1])]
    are_longer = all(len(row) == len(header) + 1 for _, row in rows)
    # Among commas, a row without quotes may be longer because of a comma in a value.
    are_named = all(
        data[at : at + 1] == b'"' or (delimiter != "," and not _is_number(row[0]))
        for at, row in rows
    )
    return are_longer and are_named and any(row[-1] for _, row in rows)


def _head(data: bytes, delimiter: str) -> list[tuple[int, list[str]]]:
    """Return the first rows with their offsets."""
    lines, offset, rows = _Lines(data), 0, []
    for row in islice(_rows(lines, delimiter), HEAD_ROWS):
        rows.append((offset, row))
        offset = lines.read_bytes
    return rows


def _width(cells: list[str]) -> int:
    """Return the number of cells without the empty ones at the end."""
    width = len(cells)
    while width and not cells[width - 1].strip():
        width -= 1
    return width


def _is_number(text: str) -> bool:
    return _number(text, State()) is not None


def _number(text: str, state: State) -> float | None:
    """Return the number in a cell, or None. Report a number that has two readings."""
    sign = "." if "." in text else ""
    try:
        number = float(text)
    except ValueError:
        text = text.strip()
        has_comma, is_grouped = _DECIMAL_COMMA.fullmatch(text), _THOUSANDS.fullmatch(text)
        # Spreadsheets write semicolons where the comma is the decimal sign.
        if not has_comma or state.delimiter == "," or (is_grouped and state.delimiter != ";"):
            if has_comma or is_grouped:
                state.report(f"write {text[:40]} with a decimal point and no other separators")
            elif _WRAPPED.fullmatch(text):
                state.report(f"write {text[:40]} as a plain number")
            return None
        number, sign = float(text.replace(",", ".")), ","
    if "_" in text:
        return None  # only Python reads 20240531_1200 as a number
    if sign and sign != state.decimal:
        if state.decimal:
            state.report(f"{text[:40]} has another decimal sign than the numbers before it")
        state.decimal = sign
    if 1 << 53 <= abs(number) <= 1 << 63:
        with suppress(ValueError):
            return int(text)
    return int(number) if number.is_integer() and abs(number) < 1 << 53 else number
