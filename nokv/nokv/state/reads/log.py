"""Read the log of a directory, and find the merge that made a file's contents."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument
from nokv.state.arguments import check_at
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import decode_log_record
from nokv.state.store.txn import Txn
from nokv.state.tree.logs import load_log, load_record, versions_of
from nokv.state.tree.permissions import R, X, need
from nokv.state.tree.resolve import resolve, resolve_parent
from nokv.state.tree.token_cover import cover_of
from nokv.types.limits import LOG_RECORDS_MAX, PAGE_MAX
from nokv.types.logs import FindMerge, FullRecord, LogReply, ReadLog, RecordKind, log_reply
from nokv.types.values import Caller

RECORDS_A_PAGE = 256
"""So many of the largest records fit into a frame."""


def read_log(txn: Txn, caller: Caller, request: ReadLog) -> LogReply:
    """Answer `ReadLog`."""
    check_at(request.at)
    if not 1 <= request.limit <= PAGE_MAX:
        message = f"limit must be between 1 and {PAGE_MAX}, got {request.limit}"
        raise InvalidArgument(message)
    source = txn.present
    found = resolve_parent(source, caller, 0, request.at)
    need(found.inode, caller, R | X)
    log = load_log(source, found.view, found.ino)
    if log is None:
        return LogReply(())
    limit = min(request.limit, RECORDS_A_PAGE)
    before = request.before if 0 < request.before < 2**63 else 2**63
    versions = list(islice(versions_of(source, log.number, before, reverse=True), limit + 1))
    records = filter(None, (load_record(source, version) for version in versions[:limit]))
    shown = tuple(_for(txn, caller, record) for record in records)
    return log_reply(
        shown, more=len(versions) > limit, dropped=max(0, log.records - LOG_RECORDS_MAX)
    )


def find_merge(txn: Txn, caller: Caller, request: FindMerge) -> LogReply:
    """Answer `FindMerge`. No other record lies between the versions of a merge."""
    check_at(request.at)
    inode = resolve(txn.present, caller, 0, request.at).inode
    need(inode, caller, R)
    end, cover = keys.after_prefix(keys.LOG_RECORD_PREFIX), cover_of(txn.present, caller)
    for _, row in islice(txn.present.scan(Family.META, keys.log_record(inode.generation), end), 1):
        record = decode_log_record(row)
        in_place = record.kind == RecordKind.MERGE and not record.is_replaced
        is_shown = cover is None or cover.has_path(record.path)
        if in_place and is_shown and record.first <= inode.generation:
            return log_reply((_for(txn, caller, record),))
    return LogReply(())


def _for(txn: Txn, caller: Caller, record: FullRecord) -> FullRecord:
    """Return a record without another user's command line, or a source outside the scopes."""
    cover = cover_of(txn.present, caller)
    if cover is not None and not cover.has_path(record.source):
        return replace(record, source=b"", command=b"", token="")
    return record if caller.uid in (0, record.command_uid) else replace(record, command=b"")


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {ReadLog: read_log, FindMerge: find_merge}
