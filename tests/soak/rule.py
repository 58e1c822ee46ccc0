"""Decide whether a curve grows. docs/internals/soak.md explains the rule."""

from __future__ import annotations

from typing import NamedTuple

EARLY, LATE = (0.25, 0.4), (0.85, 1)
"""The two parts of a run whose first deciles give the slope of a curve."""
MEMORY_PER_HOUR_MAX = 2 << 20
TOLERANCES = {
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
    per_hour: float
    level: int
    ceiling: int | None
    """None for records with a fixed lifetime."""

    @property
    def grows(self) -> bool:
        return self.ceiling is not None and self.level > self.ceiling


def _quantile(samples, name: str, part: tuple[float, float], share: float) -> int:
    start, end = (int(one * len(samples)) for one in part)
    values = sorted(one.get(name, 0) for one in samples[start : end + 1])
    return values[int(share * len(values))]


def _levels(samples, name: str) -> tuple[int, int]:
    return _quantile(samples, name, (0.25, 0.5), 0.9), _quantile(samples, name, (0.75, 1), 0.5)


def judge(samples: list[dict[str, int]]) -> list[Curve]:
    """Return the curves of evenly spaced samples. A missing value counts as 0."""
    fixed_before, fixed = _levels(samples, "fixed: bytes")
    hours = (LATE[0] - EARLY[0]) * samples[-1]["seconds"] / 3600
    curves = []
    for name in sorted({name for one in samples for name in one} - {"seconds"}):
        (before, level), unit, ceiling = _levels(samples, name), name.partition(":")[0], None
        early, late = (_quantile(samples, name, part, 0.1) for part in (EARLY, LATE))
        if unit == "memory":
            # Buffers come and go, so the peaks would hide a slow leak.
            level, ceiling = late, early + int(MEMORY_PER_HOUR_MAX * hours)
        elif name.endswith(", file"):
            # A database's file never shrinks, so each new peak raises it. It must reuse its pages.
            ceiling = 2 * max(one.get(name.replace(", file", ", used"), 0) for one in samples)
        elif unit != "fixed":
            copies = sum(n for prefix, n in COPIES.items() if name.startswith(prefix))
            ceiling = before + TOLERANCES[unit] + copies * max(0, fixed - fixed_before)
        points = [(one["seconds"], one.get(name, 0)) for one in samples]
        curves.append(Curve(name, points, (late - early) / hours, level, ceiling))
    return curves
