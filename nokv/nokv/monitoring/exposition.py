"""Renders metrics in the Prometheus text format (version 0.0.4)."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final

_SAMPLE: Final = re.compile(r"(\w+)(?:\{(.*)\})? (\S+)")
LATENCY_BOUNDS_S: Final = (
    0.000_1,
    0.000_25,
    0.000_5,
    0.001,
    0.002_5,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)


class Histogram:
    """Counts durations in seconds by upper bound."""

    __slots__ = ("bounds_s", "counts", "total_s")

    def __init__(self, bounds_s: Sequence[float] = LATENCY_BOUNDS_S) -> None:
        self.bounds_s = tuple(bounds_s)
        self.counts = [0] * (len(self.bounds_s) + 1)
        """One count per bound, not cumulative, and one for longer durations."""
        self.total_s = 0.0

    def observe(self, seconds: float) -> None:
        """Count one duration."""
        self.counts[bisect_left(self.bounds_s, seconds)] += 1
        self.total_s += seconds


class Exposition:
    """Collects samples and renders them. Every metric gets a help line and a type."""

    def __init__(self) -> None:
        self._lines: dict[str, list[str]] = {}
        """The lines of each metric, which must stay together."""

    def gauge(self, name: str, text: str, value: float) -> None:
        """Add a value that can decrease."""
        self._simple(name, text, "gauge", [("", value)])

    def gauges(self, name: str, text: str, label: str, values: Iterable[tuple[str, float]]) -> None:
        """Add one value per label."""
        self._simple(
            name, text, "gauge", [(f'{{{label}="{escape(key)}"}}', v) for key, v in values]
        )

    def counters(
        self, name: str, text: str, label: str, values: Iterable[tuple[str, float]]
    ) -> None:
        """Add one counter per label; the name must end in `_total`."""
        assert name.endswith("_total"), name
        self._simple(
            name, text, "counter", [(f'{{{label}="{escape(key)}"}}', v) for key, v in values]
        )

    def counter(self, name: str, text: str, value: float) -> None:
        """Add a value that only increases; the name must end in `_total`."""
        assert name.endswith("_total"), name
        self._simple(name, text, "counter", [("", value)])

    def _simple(
        self, name: str, text: str, kind: str, samples: Iterable[tuple[str, float]]
    ) -> None:
        self._lines[name] = [f"# HELP {name} {text}", f"# TYPE {name} {kind}"]
        self._lines[name] += [f"{name}{labels} {value!r}" for labels, value in samples]

    def histogram(
        self,
        name: str,
        text: str,
        bounds_s: Sequence[float],
        counts: Sequence[int],
        total_s: float,
    ) -> None:
        """Add a histogram of seconds.

        `counts` is not cumulative and has one more item than `bounds_s`.
        """
        self._begin_histogram(name, text)
        self._buckets(name, "", bounds_s, counts, total_s)

    def histograms(
        self, name: str, text: str, label: str, values: Iterable[tuple[str, Histogram]]
    ) -> None:
        """Add one histogram per label."""
        self._begin_histogram(name, text)
        for key, one in values:
            labels = f'{label}="{escape(key)}"'
            self._buckets(name, labels, one.bounds_s, one.counts, one.total_s)

    def _begin_histogram(self, name: str, text: str) -> None:
        assert name.endswith("_seconds"), name
        self._lines[name] = [f"# HELP {name} {text}", f"# TYPE {name} histogram"]

    def _buckets(
        self,
        name: str,
        labels: str,
        bounds_s: Sequence[float],
        counts: Sequence[int],
        total_s: float,
    ) -> None:
        assert len(counts) == len(bounds_s) + 1
        first, alone = (f"{labels},", f"{{{labels}}}") if labels else ("", "")
        seen = 0
        for bound, count in zip(bounds_s, counts, strict=False):
            seen += count
            self._lines[name].append(f'{name}_bucket{{{first}le="{bound:g}"}} {seen}')
        seen += counts[-1]
        self._lines[name].append(f'{name}_bucket{{{first}le="+Inf"}} {seen}')
        self._lines[name] += [f"{name}_sum{alone} {total_s!r}", f"{name}_count{alone} {seen}"]

    def add(self, rendered: str, label: str) -> None:
        """Add the samples of another process, with one more label: `name="value"`."""
        into, described = list[str](), False
        for line in rendered.splitlines():
            if line.startswith("# HELP "):
                into = self._lines.setdefault(line.split(" ", 3)[2], [])
                described = bool(into)
            if not line.startswith("#"):
                name, labels, value = _SAMPLE.findall(line)[0]
                into.append(f"{name}{{{label}{labels and ','}{labels}}} {value}")
            elif not described:
                into.append(line)

    def render(self) -> bytes:
        """Return the rendered metrics."""
        return ("\n".join(chain(*self._lines.values())) + "\n").encode()


def escape(text: str) -> str:
    """Return a text as the value of a label, without the quotes."""
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
