"""What programs and clients did and saw, and which faults happened.

A file consists of *cells*. Each written cell has a text of its own, so it shows who wrote it.
A name is treated as a file of at most one cell, which is the inode that it leads to. So the same
rules judge names and bytes.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum
from math import inf
from typing import Any

from tests.simulation.whole.mounts.inodes import Key

CELL_BYTES = 32
HOLE = bytes(CELL_BYTES)
SOME = "something"
"""Stands for any cell, or any inode."""

Cells = tuple[Any, ...]
Place = Key | tuple[Key, bytes]
"""A file, or a directory and a name."""


def new_cells(label: str, number: int) -> Cells:
    texts = (f"{label}.{index} ".encode() for index in range(number))
    return tuple((one * CELL_BYTES)[:CELL_BYTES] for one in texts)


def cells_of(data: bytes) -> Cells:
    return tuple(data[start : start + CELL_BYTES] for start in range(0, len(data), CELL_BYTES))


def show(cell: object) -> str:
    if isinstance(cell, bytes):
        label = cell.partition(b" ")[0]
        is_whole = cell == ((label + b" ") * CELL_BYTES)[:CELL_BYTES]
        return "zeros" if cell == HOLE else label.decode() if is_whole else repr(cell)
    return "nothing" if cell is None else str(cell)


@dataclass(eq=False)
class Client:
    """A mount, or a client of the SDK. After a kill, its successor is another one."""

    name: str
    machine: int
    """A successor has the same one, so it inherits a cut connection."""
    is_mount: bool = False
    writes_back: bool = False
    wait_s: float = inf
    """After so long without the cluster or the store, its calls fail."""
    killed_s: float = inf

    def __str__(self) -> str:
        return self.name


@dataclass(eq=False)
class Call:
    """A system call, or a call of the SDK."""

    client: Client
    text: str
    begun_s: float
    done_s: float = inf
    error: OSError | None = None
    since_s: float = inf
    """When its file was opened; for a call with a path, when it began."""
    places: list[Place] = field(default_factory=list)
    """Its file, or the names on its paths."""
    changes_names: bool = False
    pause_s: float = 0.0
    """How long it waits on purpose."""

    def __str__(self) -> str:
        end = "" if self.error is None else f": {self.error!r}"
        return f"{self.begun_s:.6f} to {self.done_s:.6f} s: {self.text}{end}"


@dataclass(eq=False)
class Change:
    """What a program on a mount has asked to change."""

    call: Call
    place: Place
    begun_s: float
    """When the kernel sent the request."""
    turn: int
    """Orders the changes of a machine that began at the same time."""
    node: int = 0
    """The kernel's inode. A file that was replaced as a whole has two."""
    start: int | None = 0
    """None: it appends, and the cluster has not shown where."""
    cells: Cells = ()
    cut: int | None = None
    """The new size, if it truncates."""
    source: Place | None = None
    """For a rename: the name whose inode it brings. That may be another one than in `cells`."""
    closed_s: float = inf
    """From then on, write-back stores no later change without this one."""
    flushed_by: Call | None = None
    """An unlock or a rename of its file. It is stored by then, or else the next sync fails."""
    synced_by: Call | None = None
    """The call whose success has promised that it is stored."""
    holds: tuple[Hold, ...] = ()
    """The locks that its program had."""

    def __post_init__(self) -> None:
        self.appends = self.start is None

    @property
    def order(self) -> tuple[float, int]:
        return self.begun_s, self.turn

    @property
    def end(self) -> int:
        """The size that the file has at least afterwards."""
        return (self.start or 0) + len(self.cells) if self.cut is None else self.cut


@dataclass(eq=False)
class Look:
    """What a program on a mount has seen."""

    call: Call
    place: Place
    since_s: float
    """It must not see anything older."""
    start: int
    cells: Cells
    """None is the end of a file, or an absent name."""
    node: int = 0
    opened_s: float = 0.0
    """When the open of its file has returned."""
    has_appends: bool = False
    """Whether it must show what the mount has appended. The kernel cannot know where that is."""
    is_read: bool = False
    """Whether it has read an open file."""


@dataclass(eq=False)
class PastLook:
    """What a program has seen of a file in a snapshot, or in the history."""

    call: Call
    when: str | int
    """The name of the snapshot, or the second of the history."""
    path: str
    cells: Cells | None = None
    opened_s: float = inf


@dataclass(eq=False)
class Hold:
    """A lock, from the request until nothing remains of it."""

    call: Call
    """The request."""
    owner: object
    place: Key
    span: tuple[int, int] | None
    """In cells; None: flock(2)."""
    is_exclusive: bool
    granted_s: float = inf
    unlock: Call | None = None
    ended_s: float = inf
    is_rest: bool = False
    """Whether an unlock has left it of a larger one."""
    is_alone: bool = False
    """Whether it excludes all locks that other machines want on its file, as on a `*-shm`."""

    def overlaps(self, span: tuple[int, int]) -> bool:
        return self.span is not None and self.span[0] < span[1] and span[0] < self.span[1]

    def without(self, span: tuple[int, int] | None) -> list[Hold]:
        """Return the parts that remain after the unlock of a range."""
        parts = [(self.span[0], span[0]), (span[1], self.span[1])] if span else []
        rest = replace(self, unlock=None, is_rest=True)
        return [replace(rest, span=(start, end)) for start, end in parts if start < end]

    def conflicts(self, other: Hold) -> bool:
        return self.owner is not other.owner and self.excludes(other)

    def excludes(self, other: Hold) -> bool:
        """Return whether they conflict if their owners, or the sessions of these, differ."""
        if self is other or self.place != other.place:
            return False
        if self.is_alone and self.call.client is not other.call.client:
            return True
        overlaps = self.span is None if other.span is None else self.overlaps(other.span)
        return overlaps and (self.is_exclusive or other.is_exclusive)


@dataclass(eq=False)
class SdkCall:
    """A call of the SDK, with its arguments and its answer."""

    call: Call
    argument: tuple[Any, ...]
    answer: object = None


class Harm(Enum):
    """What a fault may cause."""

    NO_CLUSTER = "no cluster"
    NO_STORE = "no store"
    REFUSALS = "the store refuses"


@dataclass(eq=False)
class Fault:
    harm: Harm
    from_s: float
    to_s: float = inf
    client: Client | None = None
    """None: it affects all."""

    def affects(self, client: Client) -> bool:
        return self.client is None or self.client.machine == client.machine


@dataclass
class Record:
    """Everything of one run."""

    minute_s: float
    """Of the history; 0: it is off."""
    end_s: float = inf
    """When the clients stopped working."""
    calls: list[Call] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    looks: list[Look] = field(default_factory=list)
    past_looks: list[PastLook] = field(default_factory=list)
    listed_times: list[tuple[Call, set[int]]] = field(default_factory=list)
    """The seconds in each listing of the history."""
    holds: list[Hold] = field(default_factory=list)
    sdk_calls: list[SdkCall] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    lost_batches: list[tuple[Client, float]] = field(default_factory=list)
    """Each mount whose write-back has failed, and when."""
    locked: dict[str, Key] = field(default_factory=dict)
    """The files that locks protect, by path."""
    mapped: Key = (0, 0)
    """The file that programs map."""
    mapped_by: dict[int, Client] = field(default_factory=dict)
    """The only mount that changes each of its cells."""
    lost_bases: list[tuple[Client | None, float]] = field(default_factory=list)
    """Each mount that has lost the base of a page to the collector or for memory, and when."""
    writers: list[tuple[Client, Key, list[Call]]] = field(default_factory=list)
    """Each file that a mount has opened for writing, with its open and its close."""

    def harmed_s(self, client: Client | None, from_s: float, to_s: float, *harms: Harm) -> float:
        """Return for how much of a time such faults have affected a client; None: any."""
        total_s = 0.0
        for one in sorted(self.faults, key=lambda one: one.from_s):
            if one.harm in harms and (client is None or one.affects(client)):
                start_s, end_s = max(from_s, one.from_s), min(to_s, one.to_s)
                if start_s < end_s:
                    total_s, from_s = total_s + end_s - start_s, end_s
        return total_s
