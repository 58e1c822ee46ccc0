"""Judges histories within limits of time and memory, and explains violations."""

from __future__ import annotations

import resource
import sys
import time
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final, NamedTuple

from nokv_campaign.histories import History
from nokv_model.linearizability.checkers import (
    ABSENT,
    Found,
    Verdict,
    check_set,
    register,
    search,
    text,
)
from nokv_model.linearizability.history import FOREVER, Operation
from nokv_model.linearizability.violations import minimal, minimal_register, sources

TIME_S: Final = 590.0
MEMORY_BYTES: Final = 1900 << 20
"""A search may use some more before it is asked again."""
REDUCING_STEPS: Final = 200_000
"""For one question while a violation is reduced. If they do not suffice, the operation is kept."""


class Judgement(NamedTuple):
    """The verdict on a history, and what shows a violation."""

    verdict: Verdict
    operations: int
    unknown: int
    """Operations with an unknown outcome."""
    parts: int
    key: Any = None
    """The key of the part that is violated."""
    needed: tuple[Operation, ...] = ()
    """The operations of the violation. If one of them is left out, the others are possible."""
    written: tuple[Operation, ...] = ()
    """The writes of values that `needed` only reads."""


class Limits:
    """Tells a search to stop when the time or the memory is used up."""

    def __init__(self, time_s: float = TIME_S, memory_bytes: int = MEMORY_BYTES) -> None:
        self._end = time.monotonic() + time_s
        self._memory_bytes = memory_bytes

    def go_on(self) -> bool:
        """Return whether the search may continue."""
        used = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        used *= 1 if sys.platform == "darwin" else 1024
        return time.monotonic() < self._end and used < self._memory_bytes


def judge(history: History, limits: Limits | None = None) -> Judgement:
    """Check whether a history is linearizable; explain it if not."""
    limits = limits or Limits()
    keys = list(history.parts)
    found = _search(history, limits)
    operations = [one for part in history.parts.values() for one in part]
    unknown = sum(not one.known for one in operations)
    judgement = Judgement(found.verdict, len(operations), unknown, len(keys))
    if found.verdict != Verdict.NOT_LINEARIZABLE:
        return judgement
    key = keys[found.part]
    part = history.parts[key]
    needed = _reduce(history.kind, part, history.initial(key), found.reached_ns, limits)
    written = [one for one in sources(part, needed) if one not in needed]
    return judgement._replace(key=key, needed=tuple(needed), written=tuple(written))


def _search(history: History, limits: Limits) -> Found:
    if history.kind == "set":
        verdicts = [check_set(part) for part in history.parts.values()]
        if Verdict.NOT_LINEARIZABLE in verdicts:
            return Found(Verdict.NOT_LINEARIZABLE, verdicts.index(Verdict.NOT_LINEARIZABLE))
        return Found(Verdict.LINEARIZABLE)
    apply = register if history.kind == "register" else text
    return search(
        list(history.parts.values()),
        [history.initial(key) for key in history.parts],
        apply,
        limits.go_on,
    )


def _reduce(
    kind: str, part: Sequence[Operation], initial: Hashable, reached_ns: int, limits: Limits
) -> list[Operation]:
    if kind == "set":
        return minimal(
            part, lambda some: limits.go_on() and check_set(some) == Verdict.NOT_LINEARIZABLE
        )
    apply = register if kind == "register" else text

    def is_violated(some: list[Operation], before: Hashable) -> bool:
        if not limits.go_on():
            return False
        found = search([some], [before], apply, _steps(limits, REDUCING_STEPS))
        return found.verdict == Verdict.NOT_LINEARIZABLE

    if kind == "register":
        return minimal_register(part, initial, reached_ns, is_violated)
    return minimal(part, lambda some: is_violated(some, initial))


def _steps(limits: Limits, steps: int) -> Callable[[], bool]:
    """Return a `go_on` for a search that is short in any case."""
    turns = iter(range(steps // 20_000))
    return lambda: next(turns, None) is not None and limits.go_on()


# ---------------------------------------------------------------- text


def describe(operation: Operation) -> str:
    """Return an operation with its result, for example `cas 1 2: true`."""
    name, *values = operation.argument
    asked = " ".join([name, *map(show, values)])
    if not operation.known:
        return f"{asked}: no answer"
    if name in {"read", "get"} or not isinstance(operation.result, bool | None):
        return f"{asked}: {show(operation.result)}"
    return f"{asked}: {'done' if operation.result is not False else 'not equal'}"


def show(value: Any) -> str:
    """Return a value in one short line."""
    text = "no value" if value in (ABSENT, list(ABSENT)) else repr(value)
    return text if len(text) <= 60 else f"{text[:40]}…{text[-16:]}"


def table(needed: Sequence[Operation], context: Sequence[Operation] = ()) -> str:
    """Return operations as a table, those that show a violation marked with *."""
    lines = [("", "process", "called (ns)", "returned (ns)", "operation")]
    for one in sorted((*needed, *context), key=lambda one: one.call_ns):
        returned = "-" if one.return_ns == FOREVER else f"{one.return_ns:,}"
        mark = "*" if one in needed else " "
        lines.append((mark, f"{one.process}", f"{one.call_ns:,}", returned, describe(one)))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(
            cell.ljust(width) if number in {0, 4} else cell.rjust(width)
            for number, (cell, width) in enumerate(zip(line, widths, strict=True))
        ).rstrip()
        for line in lines
    )
