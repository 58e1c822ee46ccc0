"""Results of commands.

Each is stored with its session, so that every retry gets the same answer.
"""

from __future__ import annotations

from typing import Annotated

from nokv.types.copies import Copied
from nokv.types.formats import since
from nokv.types.locks import LockSet
from nokv.types.merges import Merged
from nokv.types.tokens import ScopeMade
from nokv.types.trash import Replaced, Trashed
from nokv.types.values import Attr, Lenient
from nokv.types.views import RolledBack, SnapshotMade, ViewMade


class Done(Lenient, frozen=True, tag=1):
    """The command has no further result."""

    time_ns: Annotated[int, since(4)] = 0
    """Unlink, Rmdir, RemoveTree, Rename: the new time of the directories; 0: nothing changed."""


class Made(Lenient, frozen=True, tag=2):
    """The created or changed inode, as it is after the command."""

    attr: Attr


class MadeDelegated(Made, frozen=True, tag=48):
    """A new directory, which is delegated to the holder in `Command.own`."""


class MadeMany(Lenient, frozen=True, tag=3):
    """New files, with inodes `first` to `first + count - 1` in the order of the names."""

    first: int
    count: int


class Published(Lenient, frozen=True, tag=4):
    """A new generation. For a staged tree, `inode` is the tree's root."""

    inode: int
    generation: int
    size: int
    offset: int = 0
    """Offset of the first appended byte."""
    attr: Attr | None = None
    replaced: Annotated[Replaced | None, since(2)] = None
    """The file or tree that a staged one, or an entry of the trash, replaced."""
    before: Annotated[int, since(3)] = 0
    """Publish, ClearRange: the generation that this one replaced; 0: no body."""
    extents: Annotated[int, since(3)] = 0
    """Publish, ClearRange: the most extents that a chunk written by the command has now."""
    inline_bytes: Annotated[int, since(3)] = 0
    """Publish, ClearRange: the most inline bytes that a chunk written by the command has now."""


class SessionOpened(Lenient, frozen=True, tag=5):
    """A session. Its id is never reused."""

    session: int
    ttl_ns: int
    floor: int
    """The version of the opening, which is the session's first oldest read version."""


class Leased(Lenient, frozen=True, tag=6):
    """Upload numbers from `first` to `first + count - 1`."""

    first: int
    count: int


class Pinned(Lenient, frozen=True, tag=7):
    """The view can be read at `version` until the pin is released."""

    view: int
    version: int
    pin: int


class Reaped(Lenient, frozen=True, tag=8):
    """Number of records that a background step removed, and whether more are ready."""

    removed: int
    more: bool


class Checkpointed(Lenient, frozen=True, tag=9):
    """The checkpoint's number."""

    number: int


InnerValue = Done | Made | MadeMany | Published | Copied | Trashed | ViewMade


class AtomicDone(Lenient, frozen=True, tag=32):
    """The results of the operations in order. Their versions count up from `first_version`."""

    first_version: int
    values: tuple[InnerValue, ...]


class WritesDelegated(Lenient, frozen=True, tag=33):
    """A write delegation, with the requested inode numbers from `first_inode` on."""

    token: int
    first_inode: int
    time_ns: int
    """The wall clock of the entry."""
    is_incomplete: bool


class Replayed(Lenient, frozen=True, tag=34):
    """A batch is applied."""

    is_wanted: bool
    """The holder should return the delegation: a command waits, or no path leads to the view."""
    values: tuple[InnerValue, ...]
    """The result of each step; empty if the batch was applied before."""


ResultValue = (
    Done
    | Made
    | MadeMany
    | Published
    | Copied
    | Trashed
    | SessionOpened
    | Leased
    | Pinned
    | Reaped
    | Checkpointed
    | SnapshotMade
    | ViewMade
    | RolledBack
    | LockSet
    | AtomicDone
    | WritesDelegated
    | Replayed
    | Merged
    | ScopeMade
    | MadeDelegated
)


class ErrorFields(Lenient, frozen=True):
    """The attributes of an error that programs read; see `NokvError`."""

    paths: tuple[str, ...] = ()
    operation: int | None = None
    predicate: int | None = None
    remedy: str = ""
    """The name of a `Remedy`, or empty."""
    cached_locks: tuple[tuple[int, int, int], ...] = ()


class StoredResult(Lenient, frozen=True):
    """The outcome of a command, as replicas store it: a value, or an error with a stable code."""

    version: int
    """The command's version, or the last one of an `Atomic`. A failed command has a version too."""
    code: int = 0
    """0: success; otherwise `nokv.errors.BY_CODE`."""
    message: str = ""
    hint: str = ""
    value: ResultValue | None = None


class Result(StoredResult, frozen=True):
    """The outcome of a command, as its client receives it."""

    fields: ErrorFields | None = None
    """None for a success, from released nodes, and under state format 1."""
