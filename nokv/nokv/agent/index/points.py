"""The verb `series`: the values of one metric by step. It reads the files, and needs no index."""

from __future__ import annotations

import asyncio
import math
import re
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import pairwise
from typing import Any, Final

from nokv.agent import arguments
from nokv.agent.answers import Table
from nokv.agent.context import Context
from nokv.agent.index.fields import formats, mlflow
from nokv.agent.index.fields.documents import is_series
from nokv.agent.index.fields.series import MISSING, State
from nokv.agent.index.fields.tensorboard import read_events
from nokv.agent.index.fields.values import leaves, load_json
from nokv.agent.index.folder import load_rules
from nokv.agent.index.sequences import place_of
from nokv.client.inner import FIELDS, SKIPPED, ReadHandle, components
from nokv.errors import NoAttribute, NotFound, ResultTooLarge
from nokv.types.display import plural, shown

ENTRIES_MAX: Final = 10_000
"""Names below a run that are looked at."""

BYTES_MAX: Final = 256 << 20
"""Bytes that one call reads."""

STEPS: Final = ("step", "_step", "global_step", "iteration", "iter", "epoch")
"""Columns that count the steps; the first one that a row has decides for the rest of its file."""

METRICS_LISTED_MAX: Final = 30

_GROUPED: Final = re.compile(r"[1-9]\d{0,2}([,.'\u2019_\s])\d{3}(\1\d{3})*")

Point = tuple[float | None, float]
"""The step, if the row has one, and the value."""


class _Recorder(State):
    """Also keeps the values of one column. Its copies share them."""

    metric: str = ""
    counters: tuple[str, ...] = STEPS
    points: list[Point] = []  # noqa: RUF012 - msgspec copies it
    step_doubts: dict[str, str] = {}  # noqa: RUF012
    """The first doubt of each kind."""

    def prepare(self, cells: list[str]) -> None:
        """Remove thousands separators from steps, unless they may be the file's decimal sign."""
        for at, (name, cell) in enumerate(zip(self.header, cells, strict=False)):
            if name.lower() in self.counters and (found := _GROUPED.fullmatch(cell.strip())):
                value = dict(zip(self.header, cells, strict=False)).get(self.metric, "")
                signs = self.decimal or {*value} & {*",."} or ",."
                if found[2] or found[1] not in signs:
                    cells[at] = found[0].replace(found[1], "")
                else:
                    self._doubt_fraction(name, found[0])

    def _doubt_fraction(self, name: str, cell: str) -> None:
        last = self.points[-1][0] if self.points else None
        if name.lower() != "epoch" or float(cell.replace(",", ".")) < (last or 0):
            text = f"row {self.rows + 1}: {name} is {cell!r}, which may be a fraction or thousands"
            self.step_doubts.setdefault("fraction", text)

    def add_object(self, row: dict[Any, Any]) -> None:
        for name in self.counters:
            if isinstance(cell := row.get(name), str) and re.fullmatch(r"[1-9]\d*\.\d{3}", cell):
                self._doubt_fraction(name, cell)
        super().add_object(row)

    def add(self, row: Iterable[tuple[str, object]]) -> None:
        cells = dict(row)
        super().add(cells.items())
        if (value := _number(cells.get(self.metric))) is not None:
            self.points += [(step, value) for step in self._step(cells)]

    def _step(self, cells: dict[str, object]) -> list[float | None]:
        """Return the step of a row; nothing if the row must be left out."""
        last = self.points[-1][0] if self.points else None
        for name in self.counters:
            cell = cells.get(name, cells.get(name.title(), cells.get(name.upper(), "")))
            if (step := _number(cell)) is not None and math.isfinite(step):
                self.counters = (name,)
                return [step]
            text = str(cell).strip()[:40]
            start = f"row {self.rows}: {name} is {text!r}"
            if text.lower() not in MISSING:
                effect = "it is not used" if last is None else "such rows are left out"
                self.step_doubts.setdefault("text", f"{start}, not a plain number, so {effect}")
                if last is not None:
                    return []
            elif last is not None and _number(cells.get("epoch")) is None:  # not an epoch's summary
                self.step_doubts.setdefault("gap", f"{start}, so the previous one is repeated")
        return [last]


def _number(value: object) -> float | None:
    is_integer = type(value) is int and value.bit_length() <= 64
    return (
        value if isinstance(value, int | float) and (is_integer or type(value) is float) else None
    )


async def series(context: Context, wanted: arguments.Series) -> Table:
    """Return the steps and values of a metric, thinned out so that its peaks remain."""
    fs, top = context.fs, context.path(wanted.path)
    notes: list[str] = []
    files = [one async for one in _files(fs, top, notes)]
    places = {path: place_of(path.removeprefix(top).lstrip("/")) for path, _, _ in files}
    chosen, _, metric = wanted.metric.partition(":")
    if not any(sequence == chosen for sequence, _ in places.values()):
        chosen, metric = "", wanted.metric
    found: dict[str, list[tuple[float, float]]] = {}
    abandoned: Counter[str] = Counter()
    left = BYTES_MAX
    kinds = (kind for _, kind, _ in files if kind.startswith(formats.MLFLOW))
    metrics = {kind.removeprefix(formats.MLFLOW) for kind in kinds}
    for path, kind, size in sorted(files, key=lambda one: (_rank(*one[:2]), places[one[0]])):
        sequence, numbers = places[path]
        is_other = kind.startswith(formats.MLFLOW) and kind != formats.MLFLOW + metric
        if is_other or chosen not in {"", sequence}:
            continue
        if size > min(left, formats.bytes_max(kind)):
            notes.append(f"{path} is left out: it is too large")
            continue
        left -= size
        try:
            data = await (
                fs.getxattr(path, FIELDS) if kind == formats.STEP else fs.read(path, 0, size)
            )
            points, doubt = await asyncio.to_thread(_points, kind, data, metric, metrics)
        except NoAttribute, NotFound:
            continue
        except SKIPPED as error:
            points, doubt = [], error.message
        if doubt:
            notes.append(f"{path}: {doubt}")
        if points:
            points = [(numbers[-1], points[0][1])] if kind == formats.STEP else points
            abandoned[sequence] += _extend(found.setdefault(sequence, []), points)
    if not found:
        hint = "; ".join([*notes[:1], _listed(metrics, metric)])
        raise NotFound("{} has no series {}", top, wanted.metric, hint=hint)
    first, *others = found
    if others:
        notes.insert(0, f"this is from {first}; for another file, ask for {others[0]}:{metric}")
    every = found[first]
    notes = [*_remarks(metric, every, abandoned[first]), *notes[:3]]
    rows = [(x, y if math.isfinite(y) else None) for x, y in _thinned(every, wanted.limit)]
    return Table(("step", metric), rows, len(every), note="; ".join(notes))


def _listed(metrics: set[str], wanted: str) -> str:
    """Return a hint with the metrics that exist, the most similar ones first."""
    names = sorted(one for one in metrics if one.lower() not in STEPS)
    names.sort(key=lambda one: wanted.lower() not in one.lower() and one not in wanted)
    more = ", ..." if len(names) > METRICS_LISTED_MAX else ""
    listed = shown(", ".join(names[:METRICS_LISTED_MAX]))
    return f"its metrics are {listed}{more}" if names else "it has no metrics"


def _remarks(metric: str, points: list[tuple[float, float]], abandoned: int) -> Iterator[str]:
    """Yield what the rows do not show: that a run has diverged, or was resumed."""
    if odd := [point for point in points if not math.isfinite(point[1])]:
        step, value = odd[0]
        more = f", and not finite at {plural(len(odd) - 1, 'later step')}" if len(odd) > 1 else ""
        yield f"{metric} is {'NaN' if math.isnan(value) else value} at step {step}{more}"
    if abandoned:
        yield (
            "the steps go back, as in a resumed run, so the series leaves out"
            f" {plural(abandoned, 'older value')}, which {metric}.min and {metric}.max include"
        )


async def _files(fs: ReadHandle, top: str, notes: list[str]) -> AsyncIterator[tuple[str, str, int]]:
    """Yield the path, format and size of everything at or below `top` that may have a series."""
    rules, kind, count = load_rules(), "", 0
    for name in components(top):
        kind = formats.format_of(name, rules, kind)
    if not await fs.is_dir(top):
        size = (await fs.stat(top)).size
        if _has_series(kind):
            yield top, kind, size
        return
    waiting = [(top, kind)]
    while waiting:
        directory, above = waiting.pop()
        try:
            async for entry in fs.scandir(directory):
                if (count := count + 1) > ENTRIES_MAX:
                    hint = "give the path of one run, or of the file with the metric"
                    raise ResultTooLarge("{} has over {} entries", top, ENTRIES_MAX, hint=hint)
                kind = formats.format_of(entry.name_bytes, rules, above)
                if entry.is_dir():
                    waiting.append((entry.path, kind))
                    if kind == formats.STEP:
                        yield entry.path, kind, 0
                elif entry.is_file() and entry.attr and _has_series(kind):
                    yield entry.path, kind, entry.attr.size
        except (NotFound, *SKIPPED) as error:
            notes.append(f"{directory}: {error.message}")


def _rank(path: str, kind: str) -> tuple[int, ...]:
    """Order files as `find` does if several have a field: tables first, then the nearest."""
    logs = kind == formats.STEP, kind == formats.TENSORBOARD, kind.startswith(formats.MLFLOW)
    return *logs, path.count("/")


def _has_series(kind: str) -> bool:
    kinds = (*formats.SERIES, "json", formats.LONG_JSON, formats.TENSORBOARD)
    return kind in kinds or kind.startswith(formats.MLFLOW)


def _points(kind: str, data: bytes, metric: str, metrics: set[str]) -> tuple[list[Point], str]:
    """Return the values of a metric in a file, and why they may be wrong. Extend `metrics`."""
    state = _Recorder(metric=metric)
    last: State = state
    try:
        if kind.startswith(formats.MLFLOW):
            last = mlflow.read_metric(metric, data, State())
            state.points += mlflow.points_of(data)
        elif kind == formats.TENSORBOARD:
            last = read_events(data, state)
        elif kind in formats.SERIES:
            last = formats.SERIES[kind](formats.plain_text(data), state)
        elif kind == formats.STEP:
            _read_lists([load_json(data)], state, metrics)
        elif data:
            _read_lists(load_json(formats.plain_text(data)), state, metrics)
    except Exception as error:  # noqa: BLE001  the parsers are others', and the files hostile
        return [], f"it cannot be read: {type(error).__name__}"
    metrics.update(metric.removesuffix(state.metric) + name for name in last.columns)
    problem = last.problem if state.points else ""
    doubt = problem or last.doubts().get(state.metric, "")
    of_steps = state.step_doubts.values() if state.points else ()
    return state.points, "; ".join(filter(None, (*of_steps, doubt)))


def _read_lists(document: object, state: _Recorder, metrics: set[str]) -> None:
    """Record the list of objects in a document with whose name the metric begins."""
    for name, rows in leaves(document) if isinstance(document, dict) else [("", document)]:
        above = name and f"{name}."
        if not (isinstance(rows, list) and is_series(rows)):
            continue
        if state.metric.startswith(above):
            state.metric = state.metric.removeprefix(above)
            for row in rows:
                state.add_object(row)
            return
        metrics.update(above + key for key, one in leaves(rows[0]) if _number(one) is not None)


def _extend(known: list[tuple[float, float]], points: list[Point]) -> int:
    """Add the next file of a sequence, and return how many values it abandons.

    A run that goes back to a step abandons all values from there on. Within a file, several values
    in a row may have one step. A checkpoint that repeats the history abandons nothing.
    """
    dropped = []
    for number, (step, value) in enumerate(points):
        if step is not None and known and (step < known[-1][0] or not number):
            while known and known[-1][0] >= step:
                dropped.append(known.pop())
        following = known[-1][0] + 1 if known else 1
        # Tuples with NaN are equal only if it is the same object.
        known.append(
            (following if step is None else step, math.nan if math.isnan(value) else value)
        )
    return len(set(dropped).difference(known)) if dropped else 0


def _thinned(points: list[tuple[float, float]], limit: int) -> list[tuple[float, float]]:
    """Return both ends, and the lowest and highest point of equal parts. NaN counts as highest."""
    if len(points) <= limit:
        return points
    parts, kept = limit // 2 - 1, {0, len(points) - 1}
    values = [math.inf if math.isnan(value) else value for _, value in points]
    for first, end in pairwise(len(points) * part // parts for part in range(parts + 1)):
        kept |= {pick(range(first, end), key=values.__getitem__) for pick in (min, max)}
    return [points[index] for index in sorted(kept)]
