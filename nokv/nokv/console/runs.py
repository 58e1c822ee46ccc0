"""Runs: the directories below a path as a table, and a chart of one metric."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote, unquote

from starlette.responses import Response

from nokv import errors
from nokv.agent.citations import path_of, shown_path
from nokv.agent.index.conditions import quoted
from nokv.agent.verbs import Verbs
from nokv.console.chart import chart, label, omission
from nokv.console.visits import Visit, child

PAGE: Final = 50
ROWS_MAX: Final = 10_000
POINTS: Final = 600

LINES: Final = 5
"""Runs in the chart until the visitor chooses some."""

LINES_MAX: Final = 8
"""Further colours could not be told apart."""

_SERIES: Final = ".min/max/last"
_DULL: Final = {"rows", "step", "epoch"}
"""Fields that are no column or metric until the visitor asks for them."""


async def table(visit: Visit) -> Response:
    """Show the runs that fulfil a condition."""
    path = visit.path if visit.get("path") else "/runs"
    try:
        values = await _table(visit, shown_path(path))
    except (
        errors.NotFound,
        errors.NotADirectory,
        errors.InvalidArgument,
        errors.IndexBuilding,
    ) as error:
        is_shown = visit.get("path") or not isinstance(error, errors.NotFound)
        values = {"error": error if is_shown else None, "rows": [], "fields": [], "show": ""}
    return visit.page("runs", path=path, label=label, **values)


async def _table(visit: Visit, path: str) -> dict[str, Any]:
    verbs = Verbs(visit.fs)
    fields = (await verbs.catalog(path, "directories", 300)).rows
    names = [_unquoted(name) for name, _, _ in fields]
    metrics = [name.removesuffix(_SERIES) for name in names if name.endswith(_SERIES)]
    metrics.sort(key=lambda name: (name in _DULL, "loss" not in name))
    varying = [
        name
        for name, _, seen in fields
        if _SERIES not in name and name not in _DULL and len(seen) > 1
    ]
    lasts = [quoted(f"{name}.last") for name in metrics[:3] if name not in _DULL]
    show = visit.get("show") or ", ".join([*varying[:4], *lasts])
    limit = min(ROWS_MAX, PAGE * max(1, visit.number("page")))
    found = await verbs.find(
        path, visit.get("where"), "directories", visit.get("sort"), show, limit
    )
    part, pages = visit.part(min(ROWS_MAX, found.total or len(found.rows)), PAGE)
    # The answer begins with the sorted column. On a page, columns keep their places.
    keys = [quoted(_unquoted(name)) for name in found.columns]
    places = {name.strip(): place for place, name in enumerate(show.split(","))}
    order = sorted(range(1, len(keys)), key=lambda at: places.get(keys[at], len(places)))
    order = [at for at in order if keys[at] != "name"]
    rows = [(*_run(path_of(row[0])), [row[at] for at in order]) for row in found.rows[part]]
    chosen = visit.query.get("run") or [row[0] for row in rows[:LINES]]
    metric = visit.get("metric") if visit.get("metric") in metrics else next(iter(metrics), "")
    columns = [keys[at] for at in order]
    used = {metric, *(_unquoted(key).rpartition(".")[0] for key in columns)}
    ends = await _bad_ends(visit, path, [one for one in metrics if one in used], limit)
    drawn = await _lines(visit, path_of(path), chosen if metric else [], metric)
    for name, points in drawn["lines"].items():
        if all(value is None for _, value in points):  # to `find`, this is like no series
            ends.setdefault(name, {}).setdefault(quoted(f"{metric}.last"), "NaN")
    return {
        "error": None, "fields": fields, "show": show, "found": found, "rows": rows, "pages": pages,
        "columns": columns, "metrics": metrics, "metric": metric, "ends": ends, **drawn,
    }  # fmt: skip


async def _bad_ends(
    visit: Visit, path: str, metrics: list[str], limit: int
) -> dict[str, dict[str, str]]:
    """Return the last values that are not finite, by run and field.

    `find` has no value for NaN. Unlike a metric that was not logged, such a one has a minimum.
    """
    pairs = [(f"{one}.min", f"{one}.last") for one in metrics]
    show = ", ".join(quoted(name) for pair in pairs for name in pair)
    found = await Verbs(visit.fs).find(
        path, visit.get("where"), "directories", visit.get("sort"), show, limit
    )
    ends = {}
    for row in found.rows:
        cells = dict(zip(map(_unquoted, found.columns), row, strict=True))
        ends[_run(path_of(row[0]))[1]] = {
            quoted(last): cells[last] or "NaN"
            for low, last in pairs
            if cells[low] is not None and cells[last] in {None, "inf", "-inf"}
        }
    return ends


async def _lines(visit: Visit, path: str, chosen: list[str], metric: str) -> dict[str, Any]:
    lines, notes = (
        {},
        [f"The chart shows up to {LINES_MAX} runs."] if len(chosen) > LINES_MAX else [],
    )
    is_log = bool(visit.get("log"))
    for name in (unquote(one, errors="surrogateescape") for one in chosen[:LINES_MAX]):
        try:
            found = await Verbs(visit.fs).series(shown_path(child(path, name)), metric, POINTS)
        except (errors.NotFound, errors.ResultTooLarge, errors.PermissionDenied) as error:
            notes.append(error.message)
        else:
            lines[name] = found.rows
            reasons = found.note, omission(found.rows, is_log=is_log)
            notes += [f"{name}: {one}" for one in reasons if one]
    drawn = chart([*lines.values()], is_log=is_log)
    return {"chosen": chosen, "lines": lines, "chart": drawn, "notes": notes}


def _run(path: str) -> tuple[str, str]:
    """Return the name of a run as a form can send it, and as it is."""
    name = path.rpartition("/")[2]
    return quote(name, errors="surrogateescape"), name


def _unquoted(name: str) -> str:
    return name[1:-1].replace('""', '"') if name.startswith('"') else name
