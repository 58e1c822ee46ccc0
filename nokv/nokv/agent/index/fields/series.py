"""Rows: for each column with numbers its minimum, maximum and last value. JSON lines are rows.

A file that grows is read from where the last look ended. `State` is what that look knew there.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import msgspec

from nokv.agent.index.fields.values import (
    FIELDS_MAX,
    NAME_CHARACTERS_MAX,
    Fields,
    leaves,
    load_json,
    stored,
)

MEASURES: Final = ("min", "max", "last")
"""The summary of each column with numbers."""

COLUMNS_MAX: Final = FIELDS_MAX // len(MEASURES)

MISSING: Final = frozenset({"", "na", "n/a", "#n/a", "<na>", "null", "none", "-", "\\n"})
"""How programs write a missing value, in small letters."""

_SIGNS: Final = r"\s()%$\u20ac\u00a3\u00a5<>~\u2013\u2212+-"
_NEARLY_A_NUMBER: Final = re.compile(
    r"(tensor|[aA]rray|np\.\w+)\(\[?[-+.\dni].*"  # as PyTorch, JAX and NumPy print their own
    rf"|[{_SIGNS}]*+\d[\d.,'\s]*+([eE][-+]?\d+)?[{_SIGNS}]*"
    r"|[-+]?[\d.]+([eE][-+]?\d+)?([\s|]+[-+]?[\d.]+([eE][-+]?\d+)?)+"  # several columns
)
_ADDRESS: Final = re.compile(r"\d+(\.\d+){2,}")
"""A version, a date or an IP address."""

_CELL_CHARACTERS_MAX: Final = 40
"""Longer texts are cut in a reason."""

Number = int | float | None
"""With `float` alone, large integers would be rounded when a state is decoded."""


class State(msgspec.Struct, array_like=True):
    """The summary of the complete rows up to an offset."""

    end: int = 0
    """Bytes read: the end of the last complete row."""
    rows: int = 0
    columns: dict[str, tuple[Number, Number, Number]] = {}
    """Minimum, maximum and last value; None: not a number."""
    texts: dict[str, str] = {}
    """Of each column with other values, the first one: the reason for a doubt if it has numbers."""
    reasons: dict[str, str] = {}
    """Why the numbers of a column may be incomplete or wrong."""
    gaps: dict[str, int] = {}
    """The row from which a column has only missing values."""
    sparse: set[str] = set()
    """Columns in which numbers follow empty cells, so that an empty cell at the end is usual."""
    header: list[str] = []
    """Of CSV."""
    has_row_names: bool = False
    """Of CSV: whether the header lacks a cell for the first column."""
    delimiter: str = ","
    """Of CSV."""
    decimal: str = ""
    """Of CSV: the sign before the fractions so far."""
    latest: tuple[int, int] = (0, 0)
    """Of MLflow: the step and time of the last value."""
    problem: str = ""
    """The first reason why any field may be incomplete or wrong."""

    def report(self, problem: str) -> None:
        """Note a problem with the next row."""
        self.problem = self.problem or f"row {self.rows + 1}: {problem}"

    def prepare(self, cells: list[str]) -> None:
        """Let a subclass rewrite the cells of a table's row before they are read as numbers."""

    def add_object(self, row: dict[Any, Any]) -> None:
        """Count an object. A text that is a number counts as one, also `NaN` and `Infinity`."""
        kinds = set(map(type, row.values()))
        pairs = leaves(row) if dict in kinds else row.items()
        self.add([(name, _plain(one)) for name, one in pairs] if kinds & {dict, str} else pairs)
        for name in self.columns.keys() & row.keys() if dict in kinds else ():
            if isinstance(row[name], dict):
                self._add_other(name, row[name])

    def add(self, row: Iterable[tuple[str, object]]) -> None:
        """Count a row."""
        self.rows += 1
        for name, value in row:
            if type(value) not in (int, float):
                self._add_other(name, value)
                continue
            known = self.columns.get(name)
            if known is None:
                if len(self.columns) == COLUMNS_MAX or len(name) > NAME_CHARACTERS_MAX:
                    continue
                known = (None, None, None)
            if self.gaps and self.gaps.pop(name, 0):
                self.sparse.add(name)
            number = stored(value)
            assert number is None or isinstance(number, int | float)
            if number is None:
                self.columns[name] = (known[0], known[1], None)
            else:
                low = number if known[0] is None or number < known[0] else known[0]
                high = number if known[1] is None or number > known[1] else known[1]
                self.columns[name] = (low, high, number)

    def _add_other(self, name: str, value: object) -> None:
        """Count a value that is no number."""
        known = self.columns.get(name)
        is_full = len(self.texts) + len(self.gaps) >= FIELDS_MAX or len(name) > NAME_CHARACTERS_MAX
        if known is None and is_full:
            return
        if isinstance(value, list):
            text, is_near = "a list", not all(isinstance(one, str) for one in value)
        else:
            text = str(value).strip()[:_CELL_CHARACTERS_MAX]
            if text.lower() in MISSING:
                self.gaps.setdefault(name, self.rows)
                if text:  # JSON has no NaN, so many programs write null for it
                    self.sparse.discard(name)
                return
            is_near = bool(_NEARLY_A_NUMBER.fullmatch(text) and not _ADDRESS.fullmatch(text))
        if known is not None:
            self.columns[name] = (known[0], known[1], None)
            self.gaps.pop(name, 0)
        if name not in self.texts or (is_near and name not in self.reasons):
            text = text if isinstance(value, list) else repr(text)
            self.texts[name] = f"row {self.rows}: {name} is {text}, not a plain number"
            if is_near:
                self.reasons[name] = self.texts[name]

    def copy(self) -> State:
        """Return an independent copy."""
        return msgspec.structs.replace(
            self,
            columns=dict(self.columns),
            texts=dict(self.texts),
            reasons=dict(self.reasons),
            gaps=dict(self.gaps),
            sparse=set(self.sparse),
        )

    def fields(self) -> Fields:
        """Return the fields of the file."""
        found: Fields = {"rows": self.rows}
        for name, numbers in self.columns.items():
            for kind, number in zip(MEASURES, numbers, strict=True):
                found[f"{name}.{kind}"] = number
        return found

    def doubts(self) -> dict[str, str]:
        """Return why columns or fields may be incomplete or wrong, by their names."""
        mixed = {name: why for name, why in self.texts.items() if name in self.columns}
        ended = {
            f"{name}.last": f"{name} has no value from row {row} on, so {name}.last is older"
            for name, row in self.gaps.items()
            if name in self.columns and name not in self.sparse
        }
        return mixed | self.reasons | ended


def number_in(text: str) -> float | None:
    """Return the number that a text is, or None."""
    if "_" in text:
        return None  # only Python reads 20240531_1200 as a number
    if text[:1].isalpha() and text[0] not in "iInN":
        return None  # this is faster than an exception
    text = text.replace("\N{MINUS SIGN}", "-")
    try:
        number = float(text)
    except ValueError:
        return None
    if 1 << 53 <= abs(number) <= 1 << 63:
        with suppress(ValueError):
            return int(text)
    return int(number) if number.is_integer() and abs(number) < 1 << 53 else number


def _plain(value: object) -> object:
    number = number_in(value) if isinstance(value, str) else None
    return value if number is None else number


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
    state.add_object(row)
