"""Apply consecutive commands of one log entry as a series, with the same result as one by one.

A client that writes many files sends many commands at once, so they arrive in one log entry. Alone,
each would rewrite the same records: its directory, the usage above it and its session. In a series,
the commands run their usual functions in one context, which writes these records at the end.

A series holds only commands that succeed. After any error the caller undoes all of it. So nothing
here decides an error, and a cluster can mix builds that group commands differently.
"""

from __future__ import annotations

from collections.abc import Iterable

from nokv.errors import NokvError
from nokv.state import dispatch
from nokv.state.context import Context
from nokv.state.exactly_once import find_result, keep_result, load_session, store_session
from nokv.state.ops.delegations.read_delegations import fenced
from nokv.state.ops.delegations.write_back import changed
from nokv.state.predicates import check_predicates
from nokv.state.store.records import Session
from nokv.types.commands import (
    Command,
    Create,
    LeadsTo,
    Mkdir,
    Publish,
    PublishMode,
    Symlink,
    Unlink,
)
from nokv.types.formats import NET_QUOTA_FORMAT
from nokv.wire.codec import encode_success

COMMANDS_MAX = 256
"""Commands of a series at most: their results are returned only after the last one."""

USAGE_WRITES_MAX = 1024
"""A series also ends after this many writes of usage records, which deep directories need."""

_NAMING = frozenset({Create, Mkdir, Symlink, Unlink})
_WHOLE = frozenset({int(PublishMode.CREATE), int(PublishMode.REPLACE)})


class NotTogether(Exception):
    """Each command succeeded, but one of them may have another result alone."""


def fits(command: Command) -> bool:
    """Return whether a command is small, and reads no times or counts of any directory."""
    op = command.op
    if command.predicates and any(type(one) is not LeadsTo for one in command.predicates):
        return False
    if command.own is not None:
        return False
    if type(op) is Publish:
        return op.publish_mode in _WHOLE and bool(op.name) and len(op.chunks) <= 1
    return type(op) in _NAMING


def run(ctx: Context, commands: Iterable[Command], results: list[bytes]) -> None:
    """Apply the commands, and append their results.

    Stops before a command that does not fit, a retry, and a command that its session refuses.
    Raises the error of a command, or NotTogether. The caller must then undo all writes; the number
    of results shows how far a new series can go.
    """
    txn, counters = ctx.txn, ctx.counters
    first_inode, locks, state_format = counters.next_inode, counters.locks, counters.format
    sessions: dict[int, Session] = {}
    n_unlinks = 0
    ctx.counted = set()
    dispatch.check_caller(ctx.caller, state_format)
    for command in commands:
        if not fits(command):
            break
        try:
            session = sessions.get(command.session) or load_session(txn, command.session)
            if find_result(txn, command, session) is not None:
                break
        except NokvError:
            break
        if command.caller != ctx.caller or command.session != ctx.session_id:
            dispatch.check_caller(command.caller, state_format)
            ctx.caller, ctx.session_id, ctx.newest_range = command.caller, command.session, None
        ctx.seq, ctx.session, op = command.seq, session, command.op
        txn.begin()
        dispatch.check_arguments(op)
        check_predicates(ctx, command.predicates)
        value = dispatch.run(ctx, op)
        if ctx.unsettled:
            ctx.settle_usage()
        result = encode_success(txn.version, value, state_format)
        sessions[command.session] = keep_result(txn, command, session, result)
        results.append(result)
        n_unlinks += type(op) is Unlink
        if ctx.usage_writes >= USAGE_WRITES_MAX:
            break
    if counters.locks != locks:  # a file ended with its locks, which changes sessions
        raise NotTogether
    # Quotas are checked once. This is exact only if usage moves in one direction.
    is_steady = len(results) in (counters.next_inode - first_inode, n_unlinks)
    if not is_steady and (ctx.limited or state_format < NET_QUOTA_FORMAT):
        raise NotTogether
    try:
        ctx.write_postponed()
        ctx.check_quotas()
    except NokvError as error:
        raise NotTogether from error
    if txn.delegations.rows and fenced(txn):
        raise NotTogether
    for view in changed(txn) if txn.writers else ():
        if sessions.keys() != {txn.writers[view].session}:
            raise NotTogether
    for session_id, session in sessions.items():
        store_session(txn, session_id, session)
