"""The geometry of a line chart. Positions are percentages, so that it fits any width."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

LARGEST: Final = 1e150
"""Larger numbers are gaps, like NaN: their differences could overflow."""


class Chart(NamedTuple):
    """Lines, and the position and label of each tick."""

    paths: list[str]
    dots: list[list[tuple[float, float]]]
    """The points of each line that have no neighbour."""
    across: list[tuple[float, str]]
    up: list[tuple[float, str]]


def chart(series: Sequence[Sequence[Sequence[Any]]], *, is_log: bool) -> Chart | None:
    """Return the chart of some lists of (step, value); None if they have no number."""
    lines = [[_point(x, y, is_log=is_log) for x, y in one] for one in series]
    points = [point for line in lines for point in line if point]
    if not points:
        return None
    across, up = _ticks([x for x, _ in points]), _ticks([y for _, y in points])
    drawn = Chart([], [], [(_percent(x, across), f"{x:,.15g}") for x in across], [])
    for line in lines:
        path, dots = "", []
        for before, point, after in zip([None, *line], line, [*line[1:], None], strict=False):
            if point:
                x, y = _percent(point[0], across), 100 - _percent(point[1], up)
                path += f"L{x} {y:.2f}" if before else f"M{x} {y:.2f}h0.01"
                if not before and after in {None, point}:
                    dots.append((x, y))
        drawn.paths.append(path)
        drawn.dots.append(dots)
    values = [10.0**y for y in up] if is_log else up
    for y, value in zip(up, values, strict=True):
        drawn.up.append((100 - _percent(y, up), _rounded(value, values, 3 if is_log else 6)))
    return drawn


def label(value: float, others: Iterable[object]) -> str:
    """Return a finite number, rounded so that it looks neither like the others nor whole."""
    return _rounded(value, [*others, round(value)], 5)


def _rounded(value: float, others: Iterable[object], digits_min: int) -> str:
    gaps = [abs(value - one) for one in others if isinstance(one, int | float) and one != value]
    error_max = min(gaps, default=math.inf) / 20
    texts = (f"{value:.{digits}g}" for digits in range(digits_min, 15))
    return next((one for one in texts if abs(float(one) - value) <= error_max), f"{value:.15g}")


def omission(points: Sequence[Sequence[Any]], *, is_log: bool) -> str:
    """Return why a chart lacks some numbers of a series; empty if it has all."""
    lacking = [y for x, y in points if y is not None and not _point(x, y, is_log=is_log)]
    if is_log and any(y <= 0 for y in lacking):
        return "a log scale cannot show its values of 0 or less"
    return f"the chart cannot show its numbers beyond {LARGEST:g}" if lacking else ""


def _point(x: float, y: float | None, *, is_log: bool) -> tuple[float, float] | None:
    if y is None or max(abs(x), abs(y)) > LARGEST or (is_log and y <= 0):
        return None
    return x, math.log10(y) if is_log else y


def _ticks(values: list[float]) -> list[float]:
    """Return a few round numbers that enclose the values."""
    low, high = min(values), max(values)
    rough = max(high - low, abs(high) * 1e-9, 1 / LARGEST) / 5 if high > low else max(abs(high), 1)
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(power * factor for factor in (1, 2, 5, 10, 20) if power * factor >= rough)
    first = math.floor(low / step)
    return [one * step for one in range(first, max(first + 1, math.ceil(high / step)) + 1)]


def _percent(value: float, ticks: list[float]) -> float:
    return round(100 * (value - ticks[0]) / (ticks[-1] - ticks[0]), 2)
