"""The HTML page of a run: one file that needs nothing from elsewhere."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from html import escape
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from nokv_campaign.judging import describe
from nokv_campaign.record import PROCESSES
from nokv_campaign.runs import Fault, Run, Verdict
from nokv_campaign.workloads import WORKLOADS
from nokv_campaign.workloads.workload import Finding
from nokv_model.linearizability.history import FOREVER

WIDTH: Final = 960
LEFT: Final = 90
BINS: Final = 120
STEPS_S: Final = (1, 2, 5, 10, 30, 60, 300, 1_800, 7_200, 100_000)
"""Distances of the times below the charts."""
KINDS: Final = {"ok": "answered", "info": "no answer in time", "fail": "refused"}
LEGEND: Final = KINDS | {
    "none": "all clients waited",
    "half": "median latency",
    "most": "up to the longest",
}

STYLE: Final = """
body{font:15px/1.5 system-ui,sans-serif;max-width:1000px;margin:2em auto;padding:0 1em;color:#222}
h1{font-size:1.5em} h2{font-size:1.15em;margin-top:2em} code{background:#f3f3f3;padding:.1em .3em}
.outcome{display:inline-block;padding:.15em .7em;border-radius:1em;color:#fff;background:#b06a00}
.held{background:#24784a} .violation{background:#b3261e}
svg{width:100%;height:auto;display:block} text{font:12px system-ui,sans-serif;fill:#333}
table{border-collapse:collapse} td,th{padding:.2em .9em .2em 0;text-align:left;vertical-align:top}
.fault{fill:#b3261e;opacity:.13} .mark{fill:#b3261e} .ok{fill:#3b8f5f} .info{fill:#e09a1a}
.fail{fill:#8a8a8a} .none{fill:#b3261e} .axis{stroke:#ccc;fill:none} .most{fill:#b9cde6}
.half{fill:#1f4e8c} .key{width:.8em;display:inline}
.needed{fill:#f6c9c5;stroke:#b3261e} .context{fill:#eee;stroke:#999} .tick{stroke:#ddd}
"""


class Answer(NamedTuple):
    """A request and how it ended."""

    called_s: float
    ended_s: float
    kind: str
    """'ok', 'fail' or 'info'."""


def write_page(run: Run, verdict: Verdict) -> None:
    """Write `index.html` into the folder of a run."""
    options = run.options
    answers = list(_answers(run.history))
    outcome = verdict.outcome.value
    parts = [
        f"<!doctype html><html lang=en><meta charset=utf-8><title>{escape(run.name)}</title>",
        f"<style>{STYLE}</style><h1>{escape(run.name)} ",
        f'<span class="outcome {escape(outcome)}">{escape(outcome)}</span></h1>',
        f"<p>{escape(WORKLOADS[options.workload].__doc__ or '')}</p>",
        f"<p>Again: <code>{escape(options.command)}</code></p>",
        *(_finding(finding, outcome) for finding in verdict.all_findings),
        "<h2>What clients saw</h2>",
        _summary(answers),
        _timeline(answers, run.faults),
        "<h2>Faults</h2>",
        _fault_table(run.faults),
    ]
    (run.path / "index.html").write_text("\n".join(parts), encoding="utf-8")


def _answers(history: Path) -> Iterator[Answer]:
    open_: dict[int, float] = {}
    with history.open(encoding="utf-8") as lines:
        for line in lines:
            record = json.loads(line)
            if "note" in record:
                continue  # Nobody asked the cluster.
            if record["process"] <= PROCESSES:
                continue  # The last checks may wait for the collector, which is no outage.
            at_s = record["time"] / 1e9
            if record["type"] == "invoke":
                open_[record["process"]] = at_s
            else:
                yield Answer(open_.pop(record["process"]), at_s, record["type"])


# ---------------------------------------------------------------- time


def _summary(answers: Sequence[Answer]) -> str:
    counts = {kind: sum(one.kind == kind for one in answers) for kind in KINDS}
    ends = sorted(one.ended_s for one in answers if one.kind == "ok")
    gap_s = max((later - one for one, later in pairwise(ends)), default=0.0)
    return (
        f"<p>Operations: {counts['ok']:,} answered, {counts['info']:,} without an answer in time,"
        f" {counts['fail']:,} refused. The longest time without any answer was {gap_s:.1f} s.</p>"
    )


class _Axis(NamedTuple):
    """The time axis of the charts."""

    end_s: float

    def x(self, at_s: float) -> float:
        return LEFT + at_s / self.end_s * (WIDTH - LEFT)

    def bar(self, number: int, y: float, height: float, kind: str, title: str = "") -> str:
        """Draw a rectangle for one of the bins."""
        size = (WIDTH - LEFT) / BINS
        return (
            f'<rect class="{kind}" x="{LEFT + number * size:.1f}" y="{y:.1f}"'
            f' width="{size - 1:.1f}" height="{height:.1f}"><title>{escape(title)}</title></rect>'
        )


def _timeline(answers: Sequence[Answer], faults: Sequence[Fault]) -> str:
    """Draw faults, operations, latency and availability over one time axis."""
    axis = _Axis(max([1.0, *(a.ended_s for a in answers), *(f.ended_s for f in faults)]))
    bins: list[list[Answer]] = [[] for _ in range(BINS)]
    for answer in answers:
        bins[min(BINS - 1, int(answer.ended_s / axis.end_s * BINS))].append(answer)
    names = list(dict.fromkeys(one.name for one in faults))
    top = 18 * len(names) + 20
    height = top + 330
    parts = [f'<svg viewBox="0 0 {WIDTH} {height}" role="img">']
    for one in faults:
        left, row = axis.x(one.begun_s), 18 * names.index(one.name)
        place = f'x="{left:.1f}" width="{max(2.0, axis.x(one.ended_s) - left):.1f}"'
        parts.append(f'<rect class="fault" {place} y="{row}" height="{height - row - 24}"/>')
        parts.append(
            f'<rect class="mark" {place} y="{row + 4}" height="10">'
            f"<title>{escape(f'{one.name}: {one.harmed}')}</title></rect>"
        )
    parts += [_label(18 * row + 13, name) for row, name in enumerate(names)]
    parts += _draw_counts(axis, bins, top)
    parts += _draw_latencies(axis, bins, top + 120)
    parts += _draw_availability(axis, bins, answers, top + 270)
    step_s = next(step for step in STEPS_S if axis.end_s / step <= 12)
    for at_s in range(0, int(axis.end_s) + 1, step_s):
        parts.append(f'<text x="{axis.x(at_s):.1f}" y="{height - 6}">{at_s} s</text>')
    legend = "".join(
        f'<svg class="key" viewBox="0 0 12 12"><rect class="{kind}" width="12" height="12"/></svg>'
        f" {text} &nbsp; "
        for kind, text in LEGEND.items()
    )
    return "".join([*parts, "</svg><p>", legend, "</p>"])


def _label(y: float, text: str) -> str:
    return f'<text x="0" y="{y:.1f}">{escape(text)}</text>'


def _draw_counts(axis: _Axis, bins: Sequence[Sequence[Answer]], top: float) -> Iterator[str]:
    """Draw how many operations ended in each bin, by their kind."""
    most = max(1, *map(len, bins))
    yield _label(top + 12, "operations")
    yield _label(top + 28, f"max {most * BINS / axis.end_s:,.0f}/s")
    for number, answers in enumerate(bins):
        bottom = top + 100.0
        for kind, text in KINDS.items():
            count = sum(one.kind == kind for one in answers)
            size = 100 * count / most
            bottom -= size
            if count:
                yield axis.bar(number, bottom, size, kind, f"{count} {text}")


def _draw_latencies(axis: _Axis, bins: Sequence[Sequence[Answer]], top: float) -> Iterator[str]:
    """Draw the median and the longest time of the operations in each bin, from 1 ms to 10 s."""

    def y(seconds: float) -> float:
        return top + 120 - 30 * math.log10(min(10_000.0, max(1.0, seconds * 1000)))

    yield _label(top + 12, "latency")
    for text, seconds in {"1 ms": 0.001, "10 ms": 0.01, "100 ms": 0.1, "1 s": 1.0}.items():
        yield f'<path class="axis" d="M{LEFT} {y(seconds):.1f}H{WIDTH}"/>'
        yield f'<text x="{LEFT - 4}" y="{y(seconds) + 4:.1f}" text-anchor="end">{text}</text>'
    for number, answers in enumerate(bins):
        if answers:
            times = [one.ended_s - one.called_s for one in answers]
            half, most = median(times), max(times)
            title = f"median {half * 1000:.1f} ms, longest {most * 1000:.1f} ms"
            yield axis.bar(number, y(most), y(half) - y(most) + 1, "most", title)
            yield axis.bar(number, y(half) - 1, 3, "half", title)


def _draw_availability(
    axis: _Axis, bins: Sequence[Sequence[Answer]], answers: Sequence[Answer], top: float
) -> Iterator[str]:
    """Draw in which bins a client was answered, and in which all waited."""
    yield _label(top + 14, "availability")
    size_s = axis.end_s / BINS
    waited = {
        number
        for one in answers
        for number in range(int(one.called_s / size_s), int(one.ended_s / size_s) + 1)
    }
    for number, own in enumerate(bins):
        if any(one.kind == "ok" for one in own):
            yield axis.bar(number, top, 18, "ok")
        elif number in waited:
            yield axis.bar(number, top, 18, "none", "no answer")


def _fault_table(faults: Sequence[Fault]) -> str:
    if not faults:
        return "<p>The run injected no faults.</p>"
    rows = "".join(
        f"<tr><td>{one.begun_s:.1f} s<td>{one.ended_s:.1f} s"
        f"<td>{escape(one.name)}<td>{escape(one.harmed)}<td>{escape(one.effect)}"
        for one in faults
    )
    return f"<table><tr><th>from<th>to<th>fault<th>of<th>effect{rows}</table>"


# ---------------------------------------------------------------- violations


def _finding(finding: Finding, outcome: str) -> str:
    text = f"<h2>{outcome.capitalize()}</h2><p>{escape(finding.text)}</p>"
    if not finding.operations:
        return text
    return (
        f"{text}{_diagram(finding)}<p>Each bar is an operation, from its request to its answer. It"
        " took effect at one moment in between. Try to choose these moments: it is impossible."
        " Each red operation is needed for that. Gray ones show where a value came from."
        " A cas replaces its first value with the second. Distances show the order, not the"
        " time.</p>"
    )


def _client(process: int) -> str:
    """Return who did the operations of a process. Clients begin a new one if an answer is lost."""
    client, number = divmod(process, PROCESSES)
    return f"client c{client}" + (f", {number}" if number > 1 else "")


def _diagram(finding: Finding) -> str:
    """Draw operations as bars, with a row for each process and a column for each moment."""
    every = sorted((*finding.operations, *finding.context), key=lambda one: one.call_ns)
    moments = sorted({at for one in every for at in (one.call_ns, one.return_ns) if at < FOREVER})
    size = (WIDTH - LEFT - 20) / max(1, len(moments))
    columns = {at: LEFT + size * number for number, at in enumerate(moments)}
    columns[FOREVER] = float(WIDTH)
    rows = {process: row for row, process in enumerate(dict.fromkeys(o.process for o in every))}
    height = 46 * len(rows) + 30
    parts = [f'<svg viewBox="0 0 {WIDTH} {height}" role="img">']
    for number, at_ns in enumerate(moments):
        x, y = columns[at_ns], height - (4 if number % 2 else 16)
        parts.append(f'<path class="tick" d="M{x:.1f} 0V{height - 28}"/>')
        parts.append(f'<text x="{x:.1f}" y="{y}">{at_ns / 1e9:.4f} s</text>')
    parts += [_label(46 * row + 24, _client(process)) for process, row in rows.items()]
    for one in every:
        kind = "needed" if one in finding.operations else "context"
        left, y = columns[one.call_ns], 46 * rows[one.process]
        parts.append(
            f'<rect class="{kind}" x="{left:.1f}" y="{y + 18}" rx="3" height="16"'
            f' width="{columns[one.return_ns] - left:.1f}"/>'
            f'<text x="{left + 2:.1f}" y="{y + 13}">{escape(describe(one))}</text>'
        )
    return "".join([*parts, "</svg>"])
