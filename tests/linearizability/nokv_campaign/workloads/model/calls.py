"""The calls of the workload `model`, and their answers, as the history records them."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from nokv_campaign.histories import HistoryError
from nokv_model.linearizability.history import FOREVER, Operation

TOP: Final = "/model"
"""All paths of calls are relative to it."""
CHANGES: Final = frozenset(
    {"write", "publish", "rename", "unlink", "remove", "snapshot", "forget", "clone", "rollback"}
)
"""If such a call succeeds, it changes the tree or the list of snapshots."""
DONE: Final = "done"
"""The answer to a change that has succeeded. A refusal is the name of its error."""
KEEP_S: Final = 2
"""The lease of the snapshot that a rollback takes."""
SHARED: Final = "shared"
"""The value that each publish has in one file, so that it reuses the object of the last one."""
BYTES: Final = 20_000

Argument = tuple[Any, ...]
"""The name of a call, and its arguments."""


def body_of(value: str) -> bytes:
    """Return the contents that stand for a value. Most are too large for the metadata."""
    return f"{value}\n".encode() * (1 if value.endswith("0") else BYTES // len(value))


def value_of(body: bytes) -> str:
    """Return the value that contents stand for."""
    value = body[:20].partition(b"\n")[0].decode(errors="replace")
    return value if value and body == body_of(value) else f"{len(body)} wrong bytes"


def files_of(value: str) -> dict[str, str]:
    """Return the value of each file of a publish."""
    return {"x": f"{value}x", "y": f"{value}y", "z": SHARED}


def directory_of(snapshot: str) -> str:
    """Return the path of which a snapshot is taken: `a` for `a-1`, and nothing for `all-1`."""
    return snapshot.partition("-")[0].removeprefix("all")


def absolute(path: str) -> str:
    """Return a path of a call as the SDK takes it."""
    return f"{TOP}/{path}".rstrip("/")


@dataclass(eq=False)
class Call:
    """One call of a client."""

    process: int
    argument: Argument
    call_ns: int
    return_ns: int = FOREVER
    end: str = "info"
    """`ok`: it has an answer. `fail`: a fault has prevented it. `info`: its outcome is unknown."""
    answer: Any = None

    @property
    def operation(self) -> Operation:
        """The call as reports show it."""
        times = self.call_ns, self.return_ns
        return Operation(self.process, *times, self.argument, self.answer, self.end != "info")


@dataclass
class History:
    """All calls of a run."""

    top: tuple[int, int] = (0, 0)
    """The view and the inode of TOP."""
    events: list[Call] = field(default_factory=list)
    """Each call when it began, and again when it got an answer."""
    senders: dict[tuple[int, ...], Call] = field(default_factory=dict)
    """The call that has sent each command, by shard, session and sequence number."""


def read_history(path: Path) -> History:
    """Return the calls in a recorded history. Raises HistoryError."""
    history, calls = History(), dict[str, Call]()
    with path.open(encoding="utf-8") as lines:
        for number, line in enumerate(lines, 1):
            try:
                _add(history, calls, json.loads(line))
            except (KeyError, TypeError, ValueError) as error:
                raise HistoryError(f"record {number}: {error!r}") from None
    return history


def _add(history: History, calls: dict[str, Call], record: dict[str, Any]) -> None:
    kind, name, key, value = record["type"], record["f"], record["key"], record["value"]
    if name == "top":
        history.top = tuple(value)
    elif name == "sent":
        history.senders[tuple(value)] = calls[key]
    elif kind == "invoke":
        calls[key] = Call(record["process"], (name, *value), record["time"])
        history.events.append(calls[key])
    elif kind != "info":
        call = calls[key]
        call.return_ns, call.end, call.answer = record["time"], kind, record.get("error", value)
        if kind == "ok":
            history.events.append(call)
