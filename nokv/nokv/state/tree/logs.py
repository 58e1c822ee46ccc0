"""Write and read the logs of directories (docs/reference/rules.md: Logs).

Records are stored by their version, so that a generation leads to the merge that made it. A log
lists them under the id of its first one, so it follows its directory by moving one row.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from nokv.errors import InvalidArgument
from nokv.state.context import JOB_LOG, Context, need_inode
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import Source
from nokv.state.store.records import Log, decode_log, decode_log_record
from nokv.types.formats import MERGE_FORMAT
from nokv.types.limits import LOG_RECORDS_MAX, MESSAGE_BYTES_MAX
from nokv.types.logs import FullRecord, RecordKind

_META = Family.META


def check_text(text: bytes, what: str) -> None:
    """Raise InvalidArgument for a message or command line that is too long for a record."""
    if len(text) > MESSAGE_BYTES_MAX:
        message = f"{what} has {len(text)} bytes; the limit is {MESSAGE_BYTES_MAX}"
        raise InvalidArgument(message)


def load_log(source: Source, view: int, ino: int) -> Log | None:
    """Return the log of a directory, or None if it has no records."""
    row = source.get(_META, keys.log_of(view, ino))
    return None if row is None else decode_log(row)


def load_record(source: Source, version: int) -> FullRecord | None:
    """Return a record by its id, or None."""
    row = source.get(_META, keys.log_record(version)) if 0 < version < 2**63 else None
    return None if row is None else decode_log_record(row)


def newest_record(source: Source, view: int, ino: int) -> int:
    """Return the id of a directory's newest record, or 0."""
    log = load_log(source, view, ino)
    return 0 if log is None else log.newest


def versions_of(
    source: Source, log: int, before: int = 2**63, *, reverse: bool = False
) -> Iterator[int]:
    """Yield the ids of a log's records below `before`, ascending unless `reverse`."""
    rows = source.scan(_META, keys.logged(log, 0), keys.logged(log, before), reverse=reverse)
    return (int.from_bytes(key[-8:], "big") for key, _ in rows)


def add_record(ctx: Context, view: int, ino: int, kind: RecordKind, /, **fields: Any) -> None:  # noqa: ANN401 - those of FullRecord
    """Record the running operation in a directory's log. Older state formats have no logs."""
    if ctx.counters.format < MERGE_FORMAT:
        return
    txn, version = ctx.txn, ctx.version
    log = load_log(txn, view, ino) or Log(version, 0, 0)
    if not log.records:  # in a removed tree of a clone, the reaper visits only what is noted
        ctx.note_changed(view, need_inode(txn, view, ino).parent, ino)
    if log.records >= LOG_RECORDS_MAX:
        _delete(ctx, log.number, next(versions_of(txn, log.number)))
    path = path_of(txn, view, ino)
    record = FullRecord(
        version, kind, ctx.wall_ns, ctx.caller.uid, path, ino, log.number, log.newest, **fields
    )
    txn.set_row(_META, keys.log_record(version), txn.encode(record))
    txn.set_row(_META, keys.logged(log.number, version), b"")
    txn.set_row(
        _META, keys.log_of(view, ino), txn.encode(Log(log.number, version, log.records + 1))
    )


def move_log(ctx: Context, old: tuple[int, int], new: tuple[int, int]) -> None:
    """Record that a directory has a new (view, inode). A log that this one had ends."""
    end_log(ctx, *new)
    row = ctx.txn.get(_META, keys.log_of(*old))
    if row is not None:
        ctx.txn.delete_row(_META, keys.log_of(*old))
        ctx.txn.set_row(_META, keys.log_of(*new), row)


def end_log(ctx: Context, view: int, ino: int) -> None:
    """Queue the deletion of a directory's log, if it has one."""
    log = load_log(ctx.txn, view, ino)
    if log is not None:
        ctx.txn.delete_row(_META, keys.log_of(view, ino))
        ctx.add_job(JOB_LOG, 0, log.number)


def end_view_logs(ctx: Context, view: int, limit: int) -> int:
    """End up to `limit` logs of a dead view, and return how many."""
    rows = ctx.txn.scan(_META, keys.log_of(view, 0), keys.log_of(view + 1, 0))
    directories = [int.from_bytes(key[-8:], "big") for key, _ in islice(rows, limit)]
    for ino in directories:
        end_log(ctx, view, ino)
    return len(directories)


def reap_log(ctx: Context, log: int, limit: int) -> tuple[int, bool]:
    """Delete up to `limit` records of an ended log. Return how many, and whether none is left."""
    versions = list(islice(versions_of(ctx.txn, log), limit))
    for version in versions:
        _delete(ctx, log, version)
    return len(versions), len(versions) < limit


def _delete(ctx: Context, log: int, version: int) -> None:
    ctx.txn.delete_row(_META, keys.logged(log, version))
    ctx.txn.delete_row(_META, keys.log_record(version))
