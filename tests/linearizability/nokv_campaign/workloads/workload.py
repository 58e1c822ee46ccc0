"""The interface of a workload.

Most workloads are recorded as reads and writes of registers, so one checker judges them, and
so does `nokv-check --object kv`. For example, a reader of many files records which generation it
saw. If it saw a mixture, it records that, and no write explains it. `write-back` may lose
acknowledged writes, `watches` compares sequences, and `model` asks the reference model, so they
have checkers of their own.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import ClassVar, NamedTuple

import msgspec

from nokv_campaign import histories
from nokv_campaign.judging import judge, show
from nokv_campaign.record import PROCESSES, Client, Recorder
from nokv_model.linearizability.checkers import Verdict
from nokv_model.linearizability.history import Operation

Step = Callable[[], Awaitable[object]]


class Outage(NamedTuple):
    """A time in which the workload itself has taken a door away."""

    door: str
    begun_s: float
    ended_s: float


class Finding(msgspec.Struct, frozen=True):
    """A violation, and the operations that show it."""

    text: str
    operations: tuple[Operation, ...] = ()
    context: tuple[Operation, ...] = ()
    """More operations that help to understand it."""
    is_deadline: bool = False
    """Whether something succeeded too late, which a busy machine can cause. False for a hang."""


class Unknown(Exception):
    """The history could not be judged within the limits."""


class Workload(ABC):
    """Operations of several clients. The docstring of a workload says what must hold.

    All choices come from `client.rng`, so that equal seeds choose equal operations. Each client may
    run in a process of its own, with its own object of this class.
    """

    top: ClassVar[str]
    """The directory with all that it uses. It may exist already, on another shard."""
    mounts: ClassVar[int] = 0
    """How many mounts a campaign starts for it. Most clients then have `client.mount`."""
    mount_options: ClassVar[tuple[str, ...]] = ()
    """Of `nokv mount`."""
    mounted: ClassVar[str] = ""
    """The directory that its mounts show; empty: everything."""
    needs_cluster: ClassVar[bool] = False
    """Whether it needs the nodes, the admin secret or the whole bucket.

    Otherwise it also runs in a user's cluster, so all its paths must go through `client.path`."""
    needs_store: ClassVar[bool] = True
    """Whether its clients use the object store."""
    needs_secret: ClassVar[bool] = False
    """Whether its clients connect with the admin secret."""
    needs_log: ClassVar[bool] = False
    """Whether its checker reads the log entries that the nodes have applied."""
    loses_nodes: ClassVar[bool] = False
    """Whether the run ends with the loss of all nodes, and a restore from the bucket."""
    loses_batches: ClassVar[bool] = False
    """Whether a fault may let its mounts fail until they are mounted again."""
    expected: ClassVar[frozenset[str]] = frozenset()
    """The kinds of errors that its clients cause for each other, without any fault."""

    async def before_mount(self, client: Client) -> None:  # noqa: B027  most need nothing
        """Prepare the start of a mount, also after a fault."""

    def after_mount(self, recorder: Recorder, log: str) -> None:  # noqa: B027
        """Record what a mount has reported during its start."""

    @abstractmethod
    async def begin(self, client: Client) -> None:
        """Create what the clients use."""

    @abstractmethod
    async def step(self, client: Client) -> None:
        """Do one operation, or a few that belong together."""

    def last_steps(self, client: Client) -> list[Step]:
        """Return steps that make each kind of call. After the faults, each one must succeed."""
        return [partial(self.step, client)]

    @abstractmethod
    async def finish(self, client: Client) -> None:
        """Read everything, after the faults have ended and all clients have stopped."""

    @classmethod
    def check(cls, history: Path) -> list[Finding]:
        """Return the violations in a recorded history. Raises Unknown if it cannot be judged."""
        return check(history, cls.__doc__ or "")

    @classmethod
    def outages(cls, history: Path) -> list[Outage]:
        """Return the faults that the workload itself has caused."""
        del history
        return []

    @classmethod
    def is_void(cls, history: Path) -> bool:
        """Return whether a run has hardly used what the workload is meant to test."""
        del history
        return False


def was_read(history: Path, key: str) -> bool:
    """Return whether a client's process got an answer when it read a key."""
    with history.open(encoding="utf-8") as lines:
        records = (one for one in map(json.loads, lines) if one["process"] > PROCESSES)
        return any((one["type"], one["f"], one["key"]) == ("ok", "read", key) for one in records)


def check(history: Path, promise: str) -> list[Finding]:
    """Return the violation of a workload's promise in a recorded history, if there is one.

    Raises:
        Unknown: the search took too long.
    """
    found = judge(histories.read(history, "kv"))
    if found.verdict == Verdict.UNKNOWN:
        raise Unknown
    if found.verdict == Verdict.LINEARIZABLE:
        return []
    where = show(found.key)
    text = f"This did not hold: {promise} No order of the operations on {where} is possible."
    return [Finding(text, found.needed, found.written)]
