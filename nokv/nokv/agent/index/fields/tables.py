"""CSV and TSV: find the delimiter, the headers and the rows, as other programs write them."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterator
from itertools import islice, pairwise
from typing import Final

from nokv.agent.index.fields.series import MISSING, State, number_in
from nokv.agent.index.fields.values import decoded

HEAD_ROWS: Final = 20
HEAD_BYTES: Final = 32 * 1024
"""The part of a file that decides about its header and delimiter."""

UNFINISHED: Final = "the last row counts, but has no newline and may be half written"

_COMMENTS: Final = re.compile(rb"(?:\xef\xbb\xbf)?(?:(?:# |#\r?$|sep=).*\n)++", re.MULTILINE)
_NUMBERS: Final = re.compile(rb"^-?\d[-.\de]*+(?:[,;\t]-?\d[-.\de]*+)++\r?$", re.MULTILINE)
_DECIMAL_COMMA: Final = re.compile(r"[-+\u2212]?\d+,\d+([eE][-+]?\d+)?")
_THOUSANDS: Final = re.compile(r"[-+\u2212]?[1-9]\d{0,2}([,.'\s]\d{3})+([.,]\d+)?")
_SEVERAL_NAMES: Final = re.compile(r"[\s:]")
_SEVERAL_CELLS: Final = re.compile(r"[^\s:][\s:]++-?[\d.]++\s*$")
_LONE_QUOTE: Final = re.compile(r'(?<![^\t]) *"(?!(?:[^"\t]|"")*+" *(?:\t|\r?$))[^\t\r]*')
"""A cell of TSV that begins with a quote, but is not enclosed in quotes."""

Head = list[tuple[int, list[str]]]
"""The first rows with their offsets."""


class _Rows:
    """Splits bytes into rows of cells, and knows how far it came. `width`: cells of a row."""

    def __init__(self, data: bytes, delimiter: str, width: int = 0) -> None:
        self._lines = data.split(b"\n")
        self._delimiter, self._width = delimiter, width
        self._row: list[str] = []
        """The lines of the present row."""
        self.read_bytes = 0
        self.ended = False

    def __iter__(self) -> Iterator[list[str]]:
        for cells in csv.reader(self._texts(), delimiter=self._delimiter, skipinitialspace=True):
            if self._delimiter == " " and cells[:1] == ["#"]:  # a comment, or a header of NumPy
                cells[:2] = [" ".join(cells[:2]).ljust(2)]
            yield cells
            self._row.clear()
            if len(cells) > 1:
                self._width = len(cells)

    def has_open_quote(self) -> bool:
        """Return whether the present row has swallowed lines, because a quote is not closed."""
        if len(self._row) > 1:
            try:
                next(
                    csv.reader(
                        self._row, delimiter=self._delimiter, skipinitialspace=True, strict=True
                    )
                )
            except csv.Error:
                return True
        return False

    def _texts(self) -> Iterator[str]:
        last = len(self._lines) - 1
        for number, line in enumerate(self._lines):
            self.ended = number == last
            if not self.ended or line:
                self.read_bytes += len(line) + 1
                text = decoded(line)
                if self._delimiter == "\t" and not self._row and '"' in text:
                    text = self._without_lone_quotes(text, number)
                self._row.append(text + "\n")
                yield self._row[-1]
        self.ended = True

    def _without_lone_quotes(self, text: str, number: int) -> str:
        """Keep a line of TSV that has all cells from being joined with others.

        Some programs quote cells as in CSV. Most do not, and then a quote is a plain character.
        """
        tabs, lone = self._width - 1, _LONE_QUOTE.search(text)
        if lone is None or text.count("\t") != tabs:
            return text
        following = b"".join(self._lines[number + 1 : number + 2])
        may_go_on = "\t" not in text[lone.end() :] and following.count(b"\t") != tabs
        if may_go_on:
            return text
        return _LONE_QUOTE.sub(lambda cell: '"' + cell[0].replace('"', '""') + '"', text)


def read_cells(data: bytes, rows_max: int) -> tuple[str, list[list[str]]]:
    """Return the text above a table, and its first rows with the header. Raises csv.Error."""
    delimiter, start = _layout(data)
    rows = list(islice(filter(_width, _Rows(data[start:], delimiter)), rows_max))
    if rows:
        rows[0] = _names(rows[0])
        if _has_row_names(data[start : start + HEAD_BYTES], delimiter):
            rows[0].insert(0, "")
    return decoded(data[:start]), rows


def read_csv(data: bytes, state: State) -> State:
    """Return the state with the rows in `data`, which follows it. `state` then ends at a row."""
    if not state.header:
        state.delimiter, start = _layout(data)
        if _NUMBERS.search(data, 0, start):
            state.problem = "rows of numbers above the header are left out"
        state.end += start
        data = data[start:]
        state.has_row_names = _has_row_names(data[:HEAD_BYTES], state.delimiter)
    rows = _Rows(data, state.delimiter, len(state.header))
    begun = state.end
    last = state
    for cells in rows:
        if rows.ended and last is state:
            last = state.copy()  # this row may still grow
        if rows.has_open_quote() or (rows.ended and data.endswith(b"\n")):
            last.report("a quote is not closed")
        if not state.header or _is_header(cells, last):
            _set_header(cells, last)
        elif _width(cells) and not (len(cells) < len(state.header) and cells[0].startswith("# ")):
            _add_row(cells, last)
            # The numbers of a row are complete if it ends in a column of text.
            if rows.ended and (len(cells) < len(state.header) or state.header[-1] in last.columns):
                last.reasons |= dict.fromkeys(("rows", *last.columns), UNFINISHED)
        if last is state:
            state.end = begun + rows.read_bytes
    return last


def _names(cells: list[str]) -> list[str]:
    return [one.strip().removeprefix("# ") for one in cells]


def _is_header(cells: list[str], state: State) -> bool:
    """Return whether a later row is a header, as a resumed job appends one."""
    names = _names(cells)
    shared = set(state.header).intersection(names) - {""}
    if not shared:
        return False
    if set(names) - {""} == set(state.header) - {""}:
        return True
    if any(map(_is_number, names)):
        return False
    is_plain = not cells[0].startswith("# ") and (len(cells) == 1 or _width(cells) > 1)
    return len(shared) > 1 or (is_plain and shared <= state.columns.keys())


def _set_header(cells: list[str], state: State) -> None:
    state.header = ["", *_names(cells)] if state.has_row_names else _names(cells)
    names = [name for name in state.header if name]
    if len(set(names)) < len(names) or (names and all(map(_is_number, names))):
        state.problem = "the header does not give each column a name of its own"


def _add_row(cells: list[str], state: State) -> None:
    rest = cells[len(state.header) - 1 :]
    if _width(rest) > 1 and any(map(_is_number, rest)):  # not just delimiters in a text
        state.report("it has more cells than names, so values may be in wrong columns")
    if len(cells) < _width(state.header) and any(map(_is_number, cells)):
        state.report("it has fewer cells than names, so values may be in wrong columns")
    is_single = len(state.header) == 1
    if is_single and _SEVERAL_NAMES.search(state.header[0]) and _SEVERAL_CELLS.search(cells[0]):
        state.report("it may have columns, but no delimiter fits all rows")
    state.prepare(cells)
    named = zip(state.header, cells, strict=False)
    row = [(name, _value(cell, state)) for name, cell in named if name]
    if all(isinstance(value, str) for _, value in row) and any(
        name in state.columns and str(text).strip().lower() not in MISSING for name, text in row
    ):
        state.report("it has texts instead of numbers, and may be the header of another table")
    state.add(row)


def _layout(data: bytes) -> tuple[str, int]:
    """Return the delimiter, and the offset of the header: titles and comments may precede it."""
    comments = _COMMENTS.match(data)
    start = comments.end() if comments else 0
    delimiter, head = _delimiter(data[start : start + HEAD_BYTES])
    head = _first_table(head)
    widest = max((_width(row) for _, row in head), default=0)
    wide = [one for one in head if 2 * _width(one[1]) > widest]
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


def _delimiter(data: bytes) -> tuple[str, Head]:
    """Return the delimiter that gives most rows the same length, and these rows."""
    heads = {one: _head(data, one) for one in ",\t;"}
    if _is_column_of_fractions(heads["\t"]):
        return "\t", heads["\t"]
    if b"|" in data.partition(b"\n")[0]:
        heads["|"] = _head(data, "|")

    def regular(delimiter: str) -> tuple[float, bool]:
        sizes = Counter(len(row) for _, row in heads[delimiter] if len(row) > 1)
        share = max(sizes.values()) / len(heads[delimiter]) if sizes else 0
        return share, bool(sizes) and delimiter in "\t;"

    delimiter = max(heads, key=regular)
    if not regular(delimiter)[0]:
        head = _head(data, " ")
        rows = [row for _, row in head if _width(row)]
        # Texts have spaces too, but not the same number of them in every row.
        is_regular = len({_width(row) for row in rows}) == 1 and _width(rows[0]) > 1
        if is_regular and any(map(_is_number, rows[-1])):
            return " ", head
    return delimiter, heads[delimiter]


def _is_column_of_fractions(head: Head) -> bool:
    """Return whether one name stands above numbers with decimal commas."""
    name, *cells = ["\t".join(row).strip() for _, row in head if _width(row)] or [""]
    return (
        not set(name) & set(",;|\t")
        and any(map(_DECIMAL_COMMA.fullmatch, cells))
        # The last number may be half written.
        and all(
            _is_number(one.rstrip(",")) or one == name or one.lower() in MISSING for one in cells
        )
    )


def _first_table(head: Head) -> Head:
    """Return the rows before a second header. A wider one would make the first table a title."""
    for number, ((_, header), (_, row)) in enumerate(pairwise(head)):
        if any(map(_is_number, header)) or len(row) != len(header) or not any(map(_is_number, row)):
            continue
        is_data = len(row) > 1 and all(map(_is_number, row))
        for end, (_, other) in enumerate(head[number + 2 :], number + 2):
            is_related = is_data or set(_names(header)).intersection(_names(other)) - {""}
            if is_related and _width(other) > len(header) and not any(map(_is_number, other)):
                return head[:end]
    return head


def _has_row_names(data: bytes, delimiter: str) -> bool:
    """Return whether rows begin with a name that has no cell in the header, as R writes them."""
    (_, header), *rows = _head(data, delimiter) or [(0, [])]
    if len(data) == HEAD_BYTES:
        rows = rows[:-1]  # it may be cut
    rows = [one for one in rows if _width(one[1]) and sorted(one[1]) != sorted(header)]
    are_longer = all(len(row) == len(header) + 1 for _, row in rows)
    # Among commas, a row without quotes may be longer because of a comma in a value.
    are_named = all(
        data[at : at + 1] == b'"' or (delimiter != "," and not _is_number(row[0]))
        for at, row in rows
    )
    return are_longer and are_named and any(row[-1] for _, row in rows)


def _head(data: bytes, delimiter: str) -> Head:
    rows, offset, found = _Rows(data, delimiter), 0, []
    for row in islice(rows, HEAD_ROWS):
        found.append((offset, row))
        offset = rows.read_bytes
    return found


def _width(cells: list[str]) -> int:
    """Return the number of cells without the empty ones at the end."""
    width = len(cells)
    while width and not cells[width - 1].strip():
        width -= 1
    return width


def _is_number(text: str) -> bool:
    return number_in(text) is not None or bool(_DECIMAL_COMMA.fullmatch(text.strip()))


def _value(text: str, state: State) -> float | str:
    """Return the number in a cell, or else its text. A number with two readings remains a text."""
    number, sign = number_in(text), "." if "." in text else ""
    # Spreadsheets write semicolons where the comma is the decimal sign.
    if number is None and state.delimiter != "," and _DECIMAL_COMMA.fullmatch(text.strip()):
        if state.delimiter != ";" and _THOUSANDS.fullmatch(text.strip()):
            return text
        number, sign = number_in(text.replace(",", ".")), ","
    if number is None:
        return text
    if sign and sign != state.decimal:
        if state.decimal:
            state.report(f"{text[:40]!r} has another decimal sign than the numbers before it")
        state.decimal = sign
    return number
