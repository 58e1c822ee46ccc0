"""Histories: the requests and answers of all clients, with one monotonic clock.

The clients of a run share one recorder. An operation is invoked and then ends in one of three ways:
`ok` (it happened, with this result), `fail` (it certainly did not happen) or `unknown`. An unknown
operation may take effect at any later time, so its process never uses the same number again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

FOREVER = 2**63 - 1
"""The end of an operation whose outcome is unknown."""


class Operation(msgspec.Struct, frozen=True):
    """One operation and its interval. Equal times at the ends count as concurrent."""

    process: int
    call_ns: int
    return_ns: int
    """FOREVER if the outcome is unknown."""
    argument: Any
    result: Any = None
    known: bool = True
    """False if it is unknown whether it happened, and with which result."""


class Line(msgspec.Struct, frozen=True, array_like=True):
    """One line of a recorded history."""

    process: int
    kind: str
    """'invoke', 'ok', 'fail' or 'unknown'."""
    at_ns: int
    value: Any


class Recorder:
    """Collects the lines of a run; the caller's clock must never go back."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._clock_ns = clock_ns
        self._open: dict[int, Line] = {}
        self.lines: list[Line] = []

    def _add(self, process: int, kind: str, value: Any) -> Line:  # noqa: ANN401  the object's own
        line = Line(process, kind, self._clock_ns(), value)
        assert not self.lines or self.lines[-1].at_ns <= line.at_ns, "the clock fell"
        self.lines.append(line)
        return line

    def invoke(self, process: int, argument: Any) -> None:  # noqa: ANN401  the object's own
        """Record a request; call this before sending it."""
        assert process not in self._open, f"process {process} has an operation under way"
        self._open[process] = self._add(process, "invoke", argument)

    def ok(self, process: int, result: Any) -> None:  # noqa: ANN401  the object's own
        """Record that the operation happened; call this after its answer arrived."""
        del self._open[process]
        self._add(process, "ok", result)

    def fail(self, process: int) -> None:
        """Record that the operation certainly had no effect."""
        del self._open[process]
        self._add(process, "fail", None)

    def unknown(self, process: int) -> None:
        """Record that the outcome is unknown; the process number must not be used again."""
        assert process in self._open, f"process {process} has no operation under way"
        self._add(process, "unknown", None)

    def dump(self) -> bytes:
        """Return the lines as JSON, one per line."""
        return b"".join(msgspec.json.encode(line) + b"\n" for line in self.lines)


def load(data: bytes) -> list[Line]:
    """Return the lines of a `Recorder.dump`."""
    lines = [msgspec.json.decode(line, type=Line) for line in data.splitlines() if line]
    return [msgspec.structs.replace(line, value=_frozen(line.value)) for line in lines]


def _frozen(value: Any) -> Any:  # noqa: ANN401  JSON has lists where there were tuples
    return tuple(map(_frozen, value)) if isinstance(value, list) else value


def operations(lines: Iterable[Line]) -> Iterator[Operation]:
    """Combine the lines into operations.

    Failed operations are omitted. Those without an answer are unknown.
    """
    pending: dict[int, Line] = {}
    for line in lines:
        if line.kind == "invoke":
            assert line.process not in pending, f"process {line.process} asks twice"
            pending[line.process] = line
            continue
        asked = pending[line.process]
        if line.kind == "unknown":
            continue  # remains pending, and is yielded at the end
        del pending[line.process]
        if line.kind == "ok":
            yield Operation(line.process, asked.at_ns, line.at_ns, asked.value, line.value)
        else:
            assert line.kind == "fail", f"a line of kind {line.kind}"
    for asked in pending.values():
        yield Operation(asked.process, asked.at_ns, FOREVER, asked.value, known=False)
