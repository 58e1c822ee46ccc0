"""The geometry of a line chart. Positions are percentages, so that it fits any width."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

LARGEST: Final = 1e150
"""Larger numbers are gaps, like NaN: their differences could overflow."""


class Chart(NamedTuple):
    """Lines, and the position and label of each tick."""

    paths: list[str]
    across: list[tuple[float, str]]
    up: list[tuple[float, str]]


def chart(series: Sequence[Sequence[Sequence[Any]]], *, is_log: bool) -> Chart | None:
    """Return the chart of some lists of (step, value); None if they have no number."""
    lines = [[_point(x, y, is_log=is_log) for x, y in one] for one in series]
    points = [point for line in lines for point in line if point]
    if not points:
        return None
    across, up = _ticks([x for x, _ in points]), _ticks([y for _, y in points])
    paths = []
    for line in lines:
        path = ""
        for before, point in zip([None, *line], line, strict=False):
            if point:
                place = f"{_percent(point[0], across)} {100 - _percent(point[1], up):.2f}"
                path += f"L{place}" if before else f"M{place}h0.01"  # a single point is a dot
        paths.append(path)
    labels = [(100 - _percent(y, up), f"{10.0**y:.3g}" if is_log else f"{y:g}") for y in up]
    return Chart(paths, [(_percent(x, across), f"{x:,.10g}") for x in across], labels)


def _point(x: float, y: float | None, *, is_log: bool) -> tuple[float, float] | None:
    if y is None or max(abs(x), abs(y)) > LARGEST or (is_log and y <= 0):
        return None
    return x, math.log10(y) if is_log else y


def _ticks(values: list[float]) -> list[float]:
    """Return a few round numbers that enclose the values."""
    low, high = min(values), max(values)
    rough = max(high - low, abs(high) * 1e-4, 1 / LARGEST) / 5 if high > low else max(abs(high), 1)
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(power * factor for factor in (1, 2, 5, 10, 20) if power * factor >= rough)
    first = math.floor(low / step)
    return [one * step for one in range(first, max(first + 1, math.ceil(high / step)) + 1)]


def _percent(value: float, ticks: list[float]) -> float:
    return round(100 * (value - ticks[0]) / (ticks[-1] - ticks[0]), 2)
