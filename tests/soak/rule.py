"""Decide whether a curve has levelled off.

The first quarter of a run is the warm-up. The *ceiling* of a curve is the ninth decile of the
second quarter, plus a tolerance. The median of the last quarter must not be above it.
"""

from __future__ import annotations

from typing import NamedTuple

TOLERANCES = {
    "memory": 1 << 20,
    "descriptors": 2,
    "threads": 2,
    "bytes": 256 << 10,
    "objects": 4,
    "rows": 4,
}
COPIES = {"bytes: database": 2, "bytes: bucket backups": 2, "bytes: bucket streams": 4}
"""The curves that contain the records with a fixed lifetime, and how many times. The pages of the
database may be half empty."""


class Curve(NamedTuple):
    name: str
    points: list[tuple[float, int]]
    level: int
    ceiling: int | None
    """None for records with a fixed lifetime."""

    @property
    def grows(self) -> bool:
        return self.ceiling is not None and self.level > self.ceiling


def _levels(samples, name: str) -> tuple[int, int]:
    values, quarter = [one.get(name, 0) for one in samples], len(samples) // 4
    second, last = sorted(values[quarter : 2 * quarter]), sorted(values[-quarter:])
    return second[quarter * 9 // 10], last[quarter // 2]


def judge(samples: list[dict[str, int]]) -> list[Curve]:
    """Return the curves of at least four evenly spaced samples. A missing value counts as 0."""
    fixed_before, fixed = _levels(samples, "fixed: bytes")
    curves = []
    for name in sorted({name for one in samples for name in one} - {"seconds"}):
        (before, level), unit, ceiling = _levels(samples, name), name.partition(":")[0], None
        if name.endswith(", file"):
            # A database's file never shrinks, so each new peak raises it. It must reuse its pages.
            ceiling = 2 * max(one.get(name.replace(", file", ", used"), 0) for one in samples)
        elif unit != "fixed":
            copies = sum(n for prefix, n in COPIES.items() if name.startswith(prefix))
            ceiling = before + TOLERANCES[unit] + copies * max(0, fixed - fixed_before)
        points = [(one["seconds"], one.get(name, 0)) for one in samples]
        curves.append(Curve(name, points, level, ceiling))
    return curves
