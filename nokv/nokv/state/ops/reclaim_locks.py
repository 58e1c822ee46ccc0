"""Move a file's locks to the next session of their client.

See docs/reference/rules.md: Reclaimed locks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from nokv.errors import InvalidArgument, LockHeld, LockLimit
from nokv.state.arguments import check_at
from nokv.state.context import Context
from nokv.state.ops.session import load_session, need_session
from nokv.state.ops.set_lock import check_held, need_room, request_of, with_user
from nokv.state.store.records import Session
from nokv.state.tree.lock_tables import load_table, save_table
from nokv.state.tree.locks import (
    Hold,
    LockTable,
    Wait,
    conflict,
    settle,
    with_range,
    without_session,
)
from nokv.state.tree.lost_locks import delete_lost, load_grants, load_lost
from nokv.state.tree.resolve import Found, resolve
from nokv.types.limits import LOCK_RANGES_MAX, LOCKS_PER_SESSION_MAX
from nokv.types.locks import LockKind, ReclaimLocks
from nokv.types.results import Done


def _check(op: ReclaimLocks) -> None:
    check_at(op.at)
    for kind, ranges in zip(LockKind, (op.records, op.flocks), strict=True):
        if len(ranges) > LOCK_RANGES_MAX:
            message = f"{len(ranges)} ranges to reclaim; the limit is {LOCK_RANGES_MAX}"
            raise InvalidArgument(message)
        check_held(kind, ranges, "to reclaim")


def reclaim_locks(ctx: Context, op: ReclaimLocks) -> Done:
    """Replace all that a session has, or had, in the lock tables of a file."""
    session = need_session(ctx)
    found = resolve(ctx.txn, ctx.caller, ctx.session_id, op.at)
    if (op.records or op.flocks) and session.locks >= LOCKS_PER_SESSION_MAX:
        message = f"the session has {session.locks} locks and waits"
        raise LockLimit(message)
    old = load_session(ctx.txn, op.session)
    if old is None or old.token != session.token or op.session >> 32 != ctx.session_id >> 32:
        message = f"this client has had no session {op.session:x}"
        raise LockHeld(message)
    lost = load_lost(ctx.txn, op.session, found.view, found.ino)
    if old.died:
        _need_undisturbed(ctx, op, old, found)
    for kind, ranges in zip(LockKind, (op.records, op.flocks), strict=True):
        place = (found.view, found.ino, kind)
        before = load_table(ctx.txn, *place)
        had = lost[kind] if lost else [one for one in before.holds if one.session == op.session]
        left = without_session(before, op.session)
        holds = left.holds
        for one in ranges:
            request = with_user(ctx, request_of(one, ctx.session_id), one.uid)
            _need_reclaimable(request, had, left)
            holds = with_range(holds, request)
        need_room(len(holds), before)
        save_table(ctx, place, before, settle(LockTable(holds, left.waits)))
    if lost:
        delete_lost(ctx, op.session, found.view, found.ino)
    return Done()


def _need_undisturbed(ctx: Context, op: ReclaimLocks, old: Session, found: Found) -> None:
    """Raise LockHeld if others have locked or changed the file since the session has ended."""
    ranges = (*op.records, *op.flocks)
    writes = any(one.write for one in ranges)
    grants = load_grants(ctx.txn, found.view, found.ino)
    if ranges and (grants.last if writes else grants.last_write) >= old.died:
        message = "another client has locked the file since the session ended"
        raise LockHeld(message)
    if (writes or op.has_changes) and found.inode.generation > old.died:
        message = "another client has changed the file since the session ended"
        raise LockHeld(message)


def _need_reclaimable(request: Wait, had: Iterable[Hold], table: LockTable) -> None:
    """Raise LockHeld unless the old session had all bytes of a range, and they are still free."""
    end = request.start
    for hold in had:  # ordered by start
        is_enough = (hold.is_cached or hold.owner == request.owner) and hold.write >= request.write
        if is_enough and hold.start <= end:
            end = max(end, hold.end)
    if end < request.end:
        message = "the session did not hold this lock"
        raise LockHeld(message)
    for hold in table.holds:
        if conflict(hold, request) or (hold.is_cached and hold.session == request.session):
            message = "another owner holds a lock there"
            raise LockHeld(message)


CHECKS: dict[type, Callable[[Any], None]] = {ReclaimLocks: _check}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {ReclaimLocks: reclaim_locks}
