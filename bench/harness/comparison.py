"""Figures of several systems that were measured in turns: their ratios, table and JSON."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from bench.harness.builds import NOKV
from bench.harness.report import number, print_table, save_json


def in_turns[T](sides: Iterable[T], repeats: int, warm_up: int = 1) -> Iterator[tuple[int, T]]:
    """Yield (turn, side), every second turn in reverse. Turns below 0 warm up and do not count."""
    order = list(sides)
    for turn in range(-warm_up, repeats):
        for side in order[:: -1 if turn % 2 else 1]:
            yield turn, side


@dataclass(slots=True)
class Line:
    """One figure of several systems."""

    key: str
    label: str
    unit: str
    values: dict[str, list[float]] = field(default_factory=dict)
    """The turns of each column."""

    def add(self, turn: int, column: str, value: float) -> None:
        """Record a value, unless its turn only warms up."""
        if turn >= 0:
            self.values.setdefault(column, []).append(value)

    def median(self, column: str) -> float:
        """Return the median of a column's turns."""
        return statistics.median(self.values[column])

    def ratios(self, column: str) -> list[float]:
        """Return the value of this checkout divided by that of a column, for each turn."""
        return [a / b for a, b in zip(self.values[NOKV], self.values[column], strict=True)]

    def ratio_text(self, column: str) -> str:
        """Return the median of the turns' ratios, and their range."""
        ratios = self.ratios(column)
        return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} - {max(ratios):.2f})"


def columns_of(lines: Sequence[Line]) -> list[str]:
    """Return the columns that any of the lines has."""
    return list(dict.fromkeys(column for line in lines for column in line.values))


def show(name: str, title: str, facts: dict[str, Any], lines: Sequence[Line]) -> None:
    """Print medians and ratios, and save all turns as JSON."""
    columns = columns_of(lines)
    peers = [column for column in columns if column != NOKV and NOKV in columns]
    rows = [
        [
            line.label,
            line.unit,
            *(number(line.median(one)) if one in line.values else "" for one in columns),
            *(line.ratio_text(one) if one in line.values else "" for one in peers),
        ]
        for line in lines
    ]
    print_table(title, facts, ["what", "unit", *columns, *(f"{NOKV} / {p}" for p in peers)], rows)
    save_json(name, {"machine": facts, "lines": [asdict(line) for line in lines]})
