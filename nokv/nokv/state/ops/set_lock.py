"""Set and release advisory locks: fcntl(2), flock(2), their queues.

See docs/reference/rules.md: Locks.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations
from typing import Any

from msgspec.structs import replace

from nokv.errors import (
    InvalidArgument,
    LockDeadlock,
    LockHeld,
    LockLimit,
    NameTooLong,
    ResultTooLarge,
    SessionExpired,
    Stale,
    UnknownSession,
)
from nokv.state.arguments import check_at
from nokv.state.context import Context, is_symlink
from nokv.state.ops.session import need_session
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Inode, decode_session
from nokv.state.tree.lock_tables import (
    is_waiting,
    load_table,
    need_returned,
    save_table,
    would_deadlock,
)
from nokv.state.tree.locks import (
    LockTable,
    Settled,
    Wait,
    conflict,
    first_conflict,
    is_free,
    settle,
    with_range,
    without_range,
)
from nokv.state.tree.lost_locks import note_grant
from nokv.state.tree.permissions import R, W, may, need
from nokv.state.tree.resolve import resolve
from nokv.state.tree.token_cover import cover_of
from nokv.types.formats import CLIENTS_FORMAT
from nokv.types.limits import (
    LOCK_OFFSET_END,
    LOCK_RANGES_MAX,
    LOCK_WAITS_MAX,
    LOCK_WORK_MAX,
    LOCKS_PER_SESSION_MAX,
)
from nokv.types.locks import (
    TO_THE_END,
    CancelLock,
    HeldRange,
    LockConflict,
    LockKind,
    LockOutcome,
    LockSet,
    LocksWaited,
    SetLock,
    TestLock,
    Unlock,
    WaitLocks,
)
from nokv.types.results import Done
from nokv.types.values import At, Caller

PID_MAX = 2**32 - 1
_U64 = 2**64
_NEWEST = _U64
"""Ticket of a request that has none yet. It sorts behind all waiting requests."""


# ---------------------------------------------------------------- arguments


def _check_range(op: SetLock | Unlock | TestLock) -> None:
    if op.kind not in (LockKind.RECORD, LockKind.FLOCK):
        message = f"lock kind {op.kind}"
        raise InvalidArgument(message)
    if not 0 <= op.owner < _U64:
        message = f"lock owner {op.owner}"
        raise InvalidArgument(message)
    inside = 0 <= op.start < LOCK_OFFSET_END and 0 <= op.length <= LOCK_OFFSET_END - op.start
    if not inside:
        message = f"a lock of {op.length} bytes at {op.start}"
        raise InvalidArgument(message)
    if op.kind == LockKind.FLOCK and (op.start or op.length != TO_THE_END):
        message = "a flock is of the whole file"
        raise InvalidArgument(message)


def check_set(op: SetLock) -> None:
    """Raise the typed error of an invalid address, kind, owner, range or process number."""
    check_at(op.at)
    _check_range(op)
    if not 0 <= op.pid <= PID_MAX:
        message = f"process {op.pid}"
        raise InvalidArgument(message)


def check_cancel(op: CancelLock) -> None:
    """Raise InvalidArgument for an unknown kind of lock."""
    if op.kind not in (LockKind.RECORD, LockKind.FLOCK):
        message = f"lock kind {op.kind}"
        raise InvalidArgument(message)


def _end(op: SetLock | Unlock | TestLock | HeldRange) -> int:
    return LOCK_OFFSET_END if op.length == TO_THE_END else op.start + op.length


def request_of(held: HeldRange, session_id: int) -> Wait:
    """Return the request that sets a program's lock in a session."""
    return Wait(0, held.start, _end(held), session_id, held.owner, held.write, held.pid)


def check_held(kind: int, ranges: tuple[HeldRange, ...], what: str) -> None:
    """Raise unless all these ranges can be held together. `what` describes them in the error."""
    for one in ranges:
        check_set(SetLock(At(), kind, one.owner, one.write, one.start, one.length, pid=one.pid))
    requests = [request_of(one, 0) for one in ranges]
    if any(conflict(*pair) for pair in combinations(requests, 2)):
        message = f"two ranges {what} conflict"
        raise InvalidArgument(message)


def with_user(ctx: Context, request: Wait, uid: int | None) -> Wait:
    """Return a request with its time and user. Only root may name another user."""
    if ctx.counters.format < CLIENTS_FORMAT:
        return request
    is_named = uid is not None and not ctx.caller.uid and 0 <= uid <= PID_MAX
    return replace(request, uid=uid if is_named else ctx.caller.uid, since_ns=ctx.wall_ns)


def is_possible(view: int, ino: int) -> bool:
    """Return whether an inode can have these numbers."""
    return 0 <= view < _U64 - 1 and 0 <= ino < _U64


# ---------------------------------------------------------------- commands


def need_lockable(inode: Inode, caller: Caller, kind: int, *, write: bool) -> None:
    """Raise unless the caller has the permission that the lock requires.

    A record lock needs read or write permission, depending on its mode. An flock needs either.
    """
    if is_symlink(inode):
        message = "a symbolic link can't be locked"
        raise InvalidArgument(message)
    if kind == LockKind.RECORD:
        need(inode, caller, W if write else R)
    elif not may(inode, caller, W):
        need(inode, caller, R)


def set_lock(ctx: Context, op: SetLock) -> LockSet:
    """Grant a lock, or queue the request."""
    session = need_session(ctx)
    found = resolve(ctx.txn, ctx.caller, ctx.session_id, op.at)
    need_lockable(found.inode, ctx.caller, op.kind, write=op.write)
    place = (found.view, found.ino, op.kind)
    before = load_table(ctx.txn, *place)
    request = Wait(ctx.version, op.start, _end(op), ctx.session_id, op.owner, op.write, pid=op.pid)
    request = with_user(ctx, request, op.uid)
    if session.locks >= LOCKS_PER_SESSION_MAX:
        message = f"the session has {session.locks} locks and waits"
        raise LockLimit(message)
    if cached := [one for one in before.holds if one.is_cached]:
        met = [one for one in cached if one.session == ctx.session_id]
        if not met and (op.polls or not op.wait) and first_conflict(before, request) is None:
            met = [one for one in cached if conflict(one, request)]
        need_returned([(found.view, found.ino, one.session) for one in met], polls=op.polls)
    if is_free(before, request):
        holds = with_range(before.holds, request)
        need_room(len(holds), before)
        note_grant(ctx, found.view, found.ino, write=op.write)
        save_table(ctx, place, before, settle(LockTable(holds, before.waits)))
        return LockSet(found.view, found.ino, granted=True)
    if not op.wait:
        message = "another owner holds a lock there, or waits for one"
        raise LockHeld(message)
    after = _queued(ctx, before, request, op.kind)
    save_table(ctx, place, before, after)
    waiting = request not in after.granted
    ticket = request.ticket if waiting else 0
    return LockSet(found.view, found.ino, granted=not waiting, ticket=ticket)


def _queued(ctx: Context, before: LockTable, request: Wait, kind: int) -> Settled:
    """Return the table with the request in its queue. Raises LockLimit or LockDeadlock."""
    waits, holds = (*before.waits, request), before.holds
    if len(waits) > LOCK_WAITS_MAX:
        message = f"{len(before.waits)} requests wait for locks of this inode"
        raise LockLimit(message)
    _need_work(len(holds), len(waits))
    if kind == LockKind.FLOCK:
        # flock(2) releases the old lock before it waits for the new one. Otherwise two readers that
        # both want to write would wait for each other.
        owner = (request.session, request.owner)
        holds = without_range(holds, owner, request.start, request.end)
    elif would_deadlock(ctx.txn, before, request):
        message = "its owner would wait for itself, over others"
        raise LockDeadlock(message)
    after = LockTable(holds, waits)
    return Settled(after, ()) if holds == before.holds else settle(after)


def need_room(holds: int, before: LockTable) -> None:
    """Raise LockLimit if the number of ranges grows beyond the limit of an inode."""
    if holds <= len(before.holds):
        return
    if holds > LOCK_RANGES_MAX:
        message = f"{holds} ranges of this inode would be locked; the limit is {LOCK_RANGES_MAX}"
        raise LockLimit(message)
    _need_work(holds, len(before.waits))


def _need_work(ranges: int, waits: int) -> None:
    if ranges * waits > LOCK_WORK_MAX:
        message = f"{waits} requests wait for locks of this inode beside {ranges} locked ranges"
        raise LockLimit(message)


def unlock(ctx: Context, op: Unlock) -> Done:
    """Release a range, and grant the requests that waited for it."""
    need_session(ctx)
    if not is_possible(op.view, op.inode):
        return Done()
    place = (op.view, op.inode, op.kind)
    before = load_table(ctx.txn, *place)
    holds = without_range(before.holds, (ctx.session_id, op.owner), op.start, _end(op))
    need_room(len(holds), before)
    save_table(ctx, place, before, settle(LockTable(holds, before.waits)))
    return Done()


def cancel_lock(ctx: Context, op: CancelLock) -> LockSet:
    """Leave the queue. If the ticket is in no queue, it was granted, unless the inode is gone."""
    need_session(ctx)
    if not is_possible(op.view, op.inode):
        return LockSet(op.view, op.inode, granted=False)
    place = (op.view, op.inode, op.kind)
    before = load_table(ctx.txn, *place)
    left = tuple(
        wait for wait in before.waits if wait.ticket != op.ticket or wait.session != ctx.session_id
    )
    if len(left) == len(before.waits):
        granted = _reachable(ctx.txn, ctx.caller, ctx.session_id, op.view, op.inode)
        return LockSet(op.view, op.inode, granted=granted)
    save_table(ctx, place, before, settle(LockTable(before.holds, left)))
    return LockSet(op.view, op.inode, granted=False)


def _reachable(source: Source, caller: Caller, session_id: int, view: int, ino: int) -> bool:
    """Whether an inode can be reached. Locks in a removed tree end when the tree is reaped."""
    cover = cover_of(source, caller)
    if cover is not None and not cover.has(view):
        return False
    try:
        resolve(source, Caller(), session_id, At(view, ino))
    except Stale:
        return False
    except NameTooLong:
        return True
    return True


# ---------------------------------------------------------------- reads


def test_lock(source: Source, caller: Caller, request: TestLock) -> LockConflict:
    """Answer `TestLock`."""
    _check_range(request)
    found = resolve(source, caller, request.session, request.at)
    need_lockable(found.inode, caller, LockKind.FLOCK, write=False)
    table = load_table(source, found.view, found.ino, request.kind)
    wanted = Wait(
        _NEWEST, request.start, _end(request), request.session, request.owner, request.write
    )
    hold = first_conflict(table, wanted)
    if hold is None:
        met = (
            one for one in table.holds if one.session != request.session and conflict(one, wanted)
        )
        need_returned([(found.view, found.ino, one.session) for one in met], polls=request.polls)
        return LockConflict(held=False)
    length = TO_THE_END if hold.end == LOCK_OFFSET_END else hold.end - hold.start
    return LockConflict(
        held=True,
        write=hold.write,
        start=hold.start,
        length=length,
        session=hold.session,
        owner=hold.owner,
        pid=hold.pid,
    )


def wait_locks(source: Source, caller: Caller, request: WaitLocks) -> LocksWaited:
    """Answer `WaitLocks` from the current state. The node does the waiting.

    Raises UnknownSession, SessionExpired, ResultTooLarge or InvalidArgument.
    """
    in_range = 0 < request.session < _U64
    row = source.get(Family.SESSION, keys.session(request.session)) if in_range else None
    if row is None:
        message = f"no session {request.session:x}"
        raise UnknownSession(message)
    if decode_session(row).died:
        message = f"session {request.session:x} has ended"
        raise SessionExpired(message)
    if len(request.waits) > LOCKS_PER_SESSION_MAX:
        message = f"{len(request.waits)} waits; the limit is {LOCKS_PER_SESSION_MAX}"
        raise ResultTooLarge(message)
    over: list[LockOutcome] = []
    for wait in request.waits:
        numbers = (wait.view, wait.inode, wait.owner, wait.ticket)
        if not all(0 <= number < _U64 for number in numbers):
            message = f"a wait with the numbers {numbers}"
            raise InvalidArgument(message)
        if not _reachable(source, caller, request.session, wait.view, wait.inode):
            over.append(LockOutcome(wait.ticket, granted=False))
        elif not is_waiting(source, (request.session, wait.owner), wait.ticket):
            over.append(LockOutcome(wait.ticket, granted=True))
    return LocksWaited(tuple(over))


CHECKS: dict[type, Callable[[Any], None]] = {
    SetLock: check_set,
    Unlock: _check_range,
    CancelLock: check_cancel,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    SetLock: set_lock,
    Unlock: unlock,
    CancelLock: cancel_lock,
}
READS_IN_TREE: dict[type, Callable[[Source, Caller, Any], Any]] = {TestLock: test_lock}
READS_IN_SHARD: dict[type, Callable[[Source, Caller, Any], Any]] = {WaitLocks: wait_locks}
