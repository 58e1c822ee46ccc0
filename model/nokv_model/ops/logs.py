"""The log of a directory. It lies in the inode, so it moves and ends with that."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument
from nokv.types.formats import MERGE_FORMAT
from nokv.types.limits import LOG_RECORDS_MAX, PAGE_MAX
from nokv.types.logs import FindMerge, FullRecord, LogReply, ReadLog, RecordKind, log_reply
from nokv.types.values import At, Caller
from nokv_model.core import access
from nokv_model.core.access import R, Resolver, W, X
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode


def add(step: Step, directory: Inode, kind: RecordKind, **fields: Any) -> None:  # noqa: ANN401
    """Append a record with the step's version as its id."""
    if step.state.format < MERGE_FORMAT:
        return
    record = FullRecord(
        version=step.version,
        kind=int(kind),
        wall_ns=step.wall_ns,
        uid=step.caller.uid,
        path=step.forest.path(directory),
        inode=directory.number,
        log=directory.log[0].version if directory.log else step.version,
        parent=newest(directory),
        **fields,
    )
    directory.log += (record,)


def add_atomic(step: Step, at: At, first: int) -> None:
    """Record an `Atomic` as a publish. The step is that of its last operation."""
    directory = step.resolver.parent(at)
    is_recorded = any(newest(one) == step.version for one in step.forest.inodes.values())
    may_record = access.owns(step.caller, directory) or access.allowed(step.caller, directory, W)
    if may_record and not is_recorded:
        add(step, directory, RecordKind.PUBLISH, first=first)


def newest(directory: Inode | None) -> int:
    """Return the id of a directory's newest record, or 0."""
    return directory.log[-1].version if directory and directory.log else 0


def retained(directory: Inode) -> tuple[FullRecord, ...]:
    """Return the records that can be read, newest first."""
    return directory.log[-LOG_RECORDS_MAX:][::-1]


def read_log(resolver: Resolver, read: ReadLog) -> LogReply:
    """Return a page of a directory's log."""
    if not 1 <= read.limit <= PAGE_MAX:
        message = "a page out of range"
        raise InvalidArgument(message)
    directory = resolver.parent(read.at)
    access.require(resolver.caller, directory, R | X)
    every = retained(directory)
    left = [one for one in every if not read.before or one.version < read.before]
    page = tuple(_shown(resolver.caller, one) for one in left[: read.limit])
    return log_reply(page, more=len(page) < len(left), dropped=len(directory.log) - len(every))


def find_merge(resolver: Resolver, read: FindMerge) -> LogReply:
    """Return the merge whose steps made a generation, if a living directory retains its record."""
    inode = resolver.resolve(read.at)
    access.require(resolver.caller, inode, R)
    found = [
        _shown(resolver.caller, record)
        for directory in resolver.forest.inodes.values()
        for record in retained(directory)
        if record.kind == RecordKind.MERGE and not record.is_replaced
        if record.first <= inode.generation <= record.version
    ]
    return log_reply(found)


def _shown(caller: Caller, record: FullRecord) -> FullRecord:
    return record if caller.uid in {0, record.command_uid} else replace(record, command=b"")
