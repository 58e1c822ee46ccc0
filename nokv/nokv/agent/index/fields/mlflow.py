"""MLflow's file store: `metrics/NAME` has a line for each value of the metric NAME."""

from __future__ import annotations

import re
from typing import Final

from nokv.agent.index.fields.series import State, number_in

HEAD_BYTES: Final = 1024
"""Enough for `is_metric`."""

_LINE: Final = re.compile(rb"(\d{1,19}) (\S+) (-?\d{1,19})(?: \S+ \S+)?\r?$", re.MULTILINE)
"""Time, value and step, and optionally a dataset with its digest. The copies that MLflow keeps for
a logged model have one more word, and do not match."""

_BEGUN: Final = re.compile(rb"\d{13}( \S* ?)?\Z")


def is_metric(head: bytes) -> bool:
    """Return whether a file begins like a metric. Other programs have folders `metrics` too."""
    return bool(_LINE.match(head) or _BEGUN.match(head))


def read_metric(name: str, data: bytes, state: State) -> State:
    """Return the state with the lines in `data`, which follows it. `state` then ends at a line."""
    end = data.rfind(b"\n") + 1
    for line in filter(None, data[:end].splitlines()):
        found = _LINE.match(line)
        value = found and number_in(found[2].decode(errors="replace"))
        if found is None or value is None:
            state.reasons.setdefault(name, f"row {state.rows + 1} is not a time, value and step")
            continue
        before, order = state.columns.get(name), (int(found[3]), int(found[1]))
        state.add([(name, value)])
        if before and order < state.latest:  # as in MLflow, the highest step has the last value
            state.columns[name] = (*state.columns[name][:2], before[2])
        else:
            state.latest = order
    state.end += end
    last = state.copy()
    if end < len(data):
        last.reasons.setdefault(name, "the last row has no newline, and is left out")
    return last


def points_of(data: bytes) -> list[tuple[int, float]]:
    """Return the step and value of each complete line, ordered by step and time."""
    lines = list(filter(None, map(_LINE.match, data.split(b"\n")[:-1])))
    lines.sort(key=lambda line: (int(line[3]), int(line[1])))
    found = ((int(line[3]), number_in(line[2].decode(errors="replace"))) for line in lines)
    return [(step, value) for step, value in found if value is not None]
