"""Records what clients ask and are answered, in a form that `nokv-check` reads."""

from __future__ import annotations

import copy
import json
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

import msgspec

import nokv
from nokv.client.fs import AsyncClient
from nokv.errors import (
    DeadlineExceeded,
    Internal,
    LockHeld,
    MergeConflict,
    NokvError,
    ObjectCorrupt,
    ObjectMissing,
    OutcomeUnknown,
    Unavailable,
)

T = TypeVar("T")

MAYBE: Final = (DeadlineExceeded, OutcomeUnknown, Unavailable)
"""After these errors a change may still take effect; after any other one it never will."""
REFUSALS: Final = (LockHeld, MergeConflict)
"""Other clients cause these. In a user's cluster, each other error is an unknown outcome."""
BROKEN: Final = (ObjectMissing, ObjectCorrupt, Internal)
"""These errors are broken promises, not answers."""

PROCESSES: Final = 10_000
"""Each client writes its operations under so many numbers of processes."""

ERRORS: Final = "errors.jsonl"
"""Lies beside the history."""
SDK: Final = "the SDK"
MOUNT: Final = "mount"


class DoorError(NokvError):
    """A call on a mount, at a gateway or in a job has failed, and had no effect."""

    def __init__(self, door: str, kind: str, text: str) -> None:
        super().__init__(text)
        self.door: Final = door
        self.kind: Final = kind


class DoorOutcomeUnknown(DoorError, OutcomeUnknown):
    """Such a call has failed, and may have had an effect."""

    default_hint = ""


class Error(msgspec.Struct, frozen=True):
    """An error that a client got. Times are seconds since the beginning."""

    client: int
    """The number by which faults name it; 0 for the one that prepares and ends the workload."""
    door: str
    """What it used, for example `the SDK` or `mount 1`."""
    call: str
    kind: str
    """For example `SessionExpired`, `EIO` or `SQLITE_BUSY`."""
    text: str
    begun_s: float
    ended_s: float
    deadline_s: float
    """Of the client."""


class Connect(Protocol):
    """Connects a client, like `nokv.connect`."""

    def __call__(
        self, cluster: str, /, *, config: nokv.ClientConfig, token: str
    ) -> AbstractAsyncContextManager[AsyncClient]:
        """Return the client for an `async with` block."""


class Recorder:
    """The history of a run: a JSON line for each request and each answer.

    Several processes may write to one file. Each line is written before a request begins or after
    it has ended, so the order of the lines is that of the operations.

    Args:
        path: the file.
        clock_ns: returns the time. All processes share the default, which no nemesis fakes.
        begun_ns: the time of the beginning; default: now.
        processes: how many numbers of processes are in use already.
    """

    def __init__(
        self,
        path: Path,
        clock_ns: Callable[[], int] = time.perf_counter_ns,
        begun_ns: int | None = None,
        processes: int = 0,
    ) -> None:
        self.path: Final = path
        self.begun_ns: Final = clock_ns() if begun_ns is None else begun_ns
        self.answers = 0
        self._file = path.open("ab", buffering=0)
        self._clock_ns = clock_ns
        self._processes = processes

    def now_s(self) -> float:
        """Return the time since the beginning."""
        return (self._clock_ns() - self.begun_ns) / 1e9

    def new_process(self) -> int:
        """Return a number that no process has had."""
        self._processes += 1
        return self._processes

    def add(self, process: int, kind: str, function: str, value: object, **more: object) -> None:
        """Write a line."""
        at_ns = self._clock_ns() - self.begun_ns
        record = {"process": process, "type": kind, "time": at_ns, "f": function, "value": value}
        self._file.write(json.dumps(record | more).encode() + b"\n")
        self.answers += kind == "ok"

    def add_error(self, error: Error) -> None:
        """Write a line into the file of errors."""
        with self.path.with_name(ERRORS).open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(error) + b"\n")

    def written(self) -> list[str]:
        """Return the keys of all writes that succeeded, of all clients."""
        records = map(json.loads, self.path.read_text(encoding="utf-8").splitlines())
        done = (one for one in records if (one["type"], one["f"]) == ("ok", "write"))
        return list(dict.fromkeys(one["key"] for one in done if one["value"] is not False))

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def longest_silence_s(history: Path) -> float:
    """Return the longest time in which no client got an answer."""
    with history.open(encoding="utf-8") as lines:
        records = map(json.loads, lines)
        times_ns = sorted(one["time"] for one in records if one["type"] == "ok")
    return max((later - earlier for earlier, later in pairwise(times_ns)), default=0) / 1e9


class Client:
    """A client of the cluster whose operations are recorded."""

    def __init__(
        self,
        name: str,
        cluster: str,
        fs: AsyncClient,
        rng: random.Random,
        recorder: Recorder,
        mount: Path | None = None,
        connect: Connect = nokv.connect,
        *,
        number: int = 0,
        workspace: str = "",
    ) -> None:
        self.name: Final = name
        self.cluster: Final = cluster
        self.fs: Final = fs
        self.rng: Final = rng
        self.recorder: Final = recorder
        self.mount: Final = mount
        """Where this client sees the namespace as files, if the workload uses mounts."""
        self.number: Final = number
        """By which faults name it."""
        self.workspace: Final = workspace
        """In a user's cluster, the only directory that it may use; otherwise empty."""
        self._process = recorder.new_process()
        self._connect = connect
        self._count = 0
        self.errors: list[NokvError | str] = []
        """Of operations without a result."""

    def connect_as(self, token: str) -> AbstractAsyncContextManager[AsyncClient]:
        """Return a further connection, which uses an access token."""
        return self._connect(self.cluster, config=self.fs.core.config, token=token)

    def path(self, path: str) -> str:
        """Return an absolute path of the workload as the SDK takes it."""
        return f"{self.workspace}{path}"

    def snapshot_name(self, name: str) -> str:
        """Return a name for a snapshot that nobody else in the cluster uses."""
        return f"{self.workspace.rpartition('/')[2]}-{name}" if self.workspace else name

    def another_process(self) -> Client:
        """Return this client for operations that overlap with its own ones."""
        other = copy.copy(self)
        other._process = self.recorder.new_process()
        return other

    def new_value(self) -> str:
        """Return a value that no client has written."""
        self._count += 1
        return f"{self.name}-{self._count}"

    def note(self, function: str, value: object, *, key: object) -> None:
        """Record something that is known to be true now as an operation."""
        self.recorder.add(self._process, "invoke", function, value, key=key, note=True)
        self.recorder.add(self._process, "ok", function, value, key=key, note=True)

    @contextmanager
    def attempt(self, call: str) -> Iterator[None]:
        """End a block at its first error, and record that. The history does not show it."""
        begun_s = self.recorder.now_s()
        try:
            yield
        except NokvError as error:
            self._failed(call, error, begun_s)

    def _failed(self, call: str, error: NokvError, begun_s: float) -> None:
        self.errors.append(error)
        door, kind = SDK, type(error).__name__
        if isinstance(error, DoorError):
            door, kind = error.door, error.kind
        if door == MOUNT and self.mount:
            door = self.mount.parent.name.replace("-", " ")
        times = begun_s, self.recorder.now_s(), self.fs.core.config.deadline_s
        self.recorder.add_error(Error(self.number, door, call, kind, str(error), *times))

    async def do(
        self,
        function: str,
        value: object,
        work: Awaitable[T],
        *,
        key: object,
        shown: Callable[[T], Any] | None = None,
        missed: type[NokvError] | None = None,
    ) -> T | None:
        """Record an operation and return its result; None if it has none.

        Args:
            function: its name.
            value: its argument.
            work: the call of the client.
            key: the independent part of the state that it belongs to.
            shown: returns what the history contains of the result; default: `value`.
            missed: this error means that a condition did not hold. The history shows False.
        """
        add = self.recorder.add
        process, begun_s = self._process, self.recorder.now_s()
        add(process, "invoke", function, value, key=key)
        try:
            result = await work
        except NokvError as error:
            if missed is not None and isinstance(error, missed):
                add(process, "ok", function, False, key=key)
            elif isinstance(error, BROKEN) and function == "read":
                # No write explains such a value, so the checker finds it.
                add(process, "ok", function, f"{type(error).__name__}: {error}", key=key)
            elif isinstance(error, MAYBE) or (self.workspace and not isinstance(error, REFUSALS)):
                add(process, "info", function, value, error=str(error), key=key)
                self._failed(f"{function} {key}", error, begun_s)
                # The operation may take effect at any later time, so its process does nothing more.
                self._process = self.recorder.new_process()
            else:
                add(process, "fail", function, value, error=str(error), key=key)
                self._failed(f"{function} {key}", error, begun_s)
        else:
            add(process, "ok", function, value if shown is None else shown(result), key=key)
            return result
        return None
