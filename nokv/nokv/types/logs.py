"""The log of a directory: what replaced, merged or kept its contents.

See docs/reference/rules.md: Logs.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, ClassVar

from msgspec.structs import asdict, astuple

from nokv.types.formats import MERGE_FORMAT, since
from nokv.types.values import At, Lenient, Strict


class RecordKind(IntEnum):
    """The commands that a log records. The numbers are stored."""

    SNAPSHOT = 1
    ROLLBACK = 2
    ACCEPT = 3
    MERGE = 4
    CLONE = 5
    PUBLISH = 6
    """A staged directory became visible, or an `Atomic` has filled a directory."""


class LogRecord(Strict, frozen=True):
    """One command in the log of a directory."""

    SINCE: ClassVar[int] = MERGE_FORMAT

    version: int
    """Its id: the last version of the command; for a clone, the first."""
    kind: int
    """RecordKind."""
    wall_ns: int
    uid: int
    """The caller."""
    path: bytes
    """The directory's path in its shard at that time."""
    inode: int
    """The directory's inode afterwards. A publish made the inodes below it after this one."""
    log: int
    """The id of the log's first record."""
    parent: int = 0
    """The id of the record before it; 0 for the first."""
    message: str = ""
    snapshot: str = ""
    """The snapshot that was created, rolled back to or cloned."""
    before: str = ""
    """For a rollback, accept or merge: the snapshot of the directory before it."""
    source: bytes = b""
    """For a clone, accept or merge: the path of the other directory at that time."""
    source_record: int = 0
    """The id of `snapshot` for a rollback or clone; else of the newest record of `source`, or 0."""
    base: int = 0
    """For an accept or merge: the version of the state that the changes began with; 0: unknown.
    For a clone or rollback: the version that it shows."""
    first: int = 0
    """For an accept, merge or `Atomic`: the generations that it made are not older than this."""
    is_replaced: bool = False
    """A merge that replaced the directory, so that other commands lie after `first` too."""
    command: bytes = b""
    """The command line of a private copy; in replies only for `command_uid` and root."""
    command_uid: int = 0
    undoes: int = 0
    """The id of the merge that this one reverses."""
    clone: int = 0
    """For a merge: the view whose base it moved, or 0."""
    bases: tuple[int, int] = (0, 0)
    """The ids of that view's base before and after; 0: the state that was cloned."""


class FullRecord(LogRecord, frozen=True):
    """A record as it is stored. Clients of 0.2.0 refuse further fields in a `LogRecord`."""

    staged: Annotated[tuple[tuple[int, int], ...], since(19)] = ()
    """For a merge: `Merge.staged`."""
    token: Annotated[str, since(24)] = ""
    """The name of the token that has made the clone, or the source of an accept or merge."""


class ReadLog(Strict, frozen=True, tag=71):
    """Return the records of a directory, newest first. Reply: LogReply."""

    at: At
    before: int = 0
    """Only records with a lower id; 0: all."""
    limit: int = 128


class FindMerge(Strict, frozen=True, tag=72):
    """Return the merge that made a file's generation in place, if any. Reply: LogReply."""

    at: At


class LogReply(Lenient, frozen=True, tag=46):
    """A page."""

    records: tuple[LogRecord, ...]
    more: bool = False
    dropped: int = 0
    """The number of older records that were deleted because the log was full."""
    staged: tuple[tuple[int, int, int], ...] = ()
    """Each range of `FullRecord.staged`, after the id of its record."""
    tokens: tuple[tuple[int, str], ...] = ()
    """Each `FullRecord.token`, likewise."""


def log_reply(records: Sequence[FullRecord], *, more: bool = False, dropped: int = 0) -> LogReply:
    """Return the page that has these records."""
    known = len(LogRecord.__struct_fields__)
    shown = tuple(LogRecord(*astuple(one)[:known]) for one in records)
    staged = tuple((one.version, *span) for one in records for span in one.staged)
    tokens = tuple((one.version, one.token) for one in records if one.token)
    return LogReply(shown, more, dropped, staged, tokens)


def full_records(page: LogReply) -> list[FullRecord]:
    """Return the records that `log_reply` has made a page of."""
    spans: dict[int, tuple[tuple[int, int], ...]] = {one.version: () for one in page.records}
    for version, first, last in page.staged:
        spans[version] += ((first, last),)
    tokens = dict(page.tokens)
    return [
        FullRecord(**asdict(one), staged=spans[one.version], token=tokens.get(one.version, ""))
        for one in page.records
    ]
