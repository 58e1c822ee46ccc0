"""The commands and reads for locks, on the tables of `nokv_model.core.locks`."""

from __future__ import annotations

from dataclasses import replace

from nokv.errors import (
    Delegated,
    InvalidArgument,
    LockCached,
    LockDeadlock,
    LockHeld,
    LockLimit,
    ResultTooLarge,
    SessionExpired,
    Stale,
    UnknownSession,
)
from nokv.types.limits import (
    CACHED_BESIDE_MAX,
    LOCK_OFFSET_END,
    LOCK_RANGES_MAX,
    LOCK_WAITS_MAX,
    LOCK_WORK_MAX,
    LOCKS_PER_SESSION_MAX,
)
from nokv.types.locks import (
    TO_THE_END,
    CacheLock,
    CancelLock,
    LockConflict,
    LockKind,
    LockOutcome,
    LockSet,
    LocksWaited,
    ReclaimLocks,
    ReturnLock,
    SetLock,
    TestLock,
    Unlock,
    WaitLocks,
)
from nokv.types.results import Done
from nokv.types.values import At, Caller
from nokv_model.core import access
from nokv_model.core.access import R, Resolver, W
from nokv_model.core.locks import (
    U64_MAX,
    Lost,
    Place,
    Request,
    Table,
    check_range,
    first_conflict,
    locks_of,
    request_of,
    would_deadlock,
)
from nokv_model.core.state import State
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode, Key


def _require_lockable(caller: Caller, inode: Inode, kind: int, *, write: bool) -> None:
    if inode.is_symlink:
        message = "a symbolic link can't be locked"
        raise InvalidArgument(message)
    if kind == LockKind.RECORD:
        access.require(caller, inode, W if write else R)
    elif not access.allowed(caller, inode, W):
        access.require(caller, inode, R)


def _note_grant(step: Step, key: Key, *, write: bool) -> None:
    lost = step.state.lost_locks
    for (session, inode), one in lost.items():
        if inode == key:
            lost[session, inode] = replace(one, granted=one.granted | {write})


def _grant_waiting(step: Step, place: Place) -> None:
    for request in step.state.locks[place].grant():
        _note_grant(step, place[:2], write=bool(request.write))


# ---------------------------------------------------------------- commands


def set_lock(step: Step, op: SetLock) -> LockSet:
    """Grant a lock, or queue the request."""
    inode = step.resolver.resolve(op.at)
    _require_lockable(step.caller, inode, op.kind, write=op.write)
    place = (*inode.key, op.kind)
    tables = step.state.locks
    table = tables.setdefault(place, Table())
    request = request_of(op, step.session_number, step.version)
    if sum(one.count(step.session_number) for one in tables.values()) >= LOCKS_PER_SESSION_MAX:
        message = "the session has too many locks"
        raise LockLimit(message)
    holders = set(table.holders(request))
    is_hidden = bool(holders) and holders <= table.cached and (op.polls or not op.wait)
    if is_hidden or any(session == step.session_number for session, _ in table.cached):
        raise LockCached if op.polls else Delegated
    if not table.blockers(request):
        before = _ranges(table)
        table.done.append(request)
        _require_room(table, before, len(table.queue))
        _note_grant(step, inode.key, write=op.write)
        _grant_waiting(step, place)
        return LockSet(*inode.key, granted=True)
    if not op.wait:
        message = "another owner holds a conflicting lock"
        raise LockHeld(message)
    waits = len(table.queue) + 1
    if waits > LOCK_WAITS_MAX or _ranges(table) * waits > LOCK_WORK_MAX:
        message = "too many requests wait"
        raise LockLimit(message)
    if op.kind == LockKind.FLOCK:
        table.release(request.owner)
    elif would_deadlock(tables, place, request):
        message = "the owner would wait for itself"
        raise LockDeadlock(message)
    table.queue.append(request)
    _grant_waiting(step, place)
    waiting = request in table.queue
    return LockSet(*inode.key, granted=not waiting, ticket=step.version if waiting else 0)


def _ranges(table: Table) -> int:
    return table.count() - len(table.queue)


def _require_room(table: Table, before: int, waits: int) -> None:
    ranges = _ranges(table)
    if ranges > before and (ranges > LOCK_RANGES_MAX or ranges * waits > LOCK_WORK_MAX):
        message = "too many ranges of one inode"
        raise LockLimit(message)


def unlock(step: Step, op: Unlock) -> Done:
    """Unlock a range."""
    table = step.state.locks.get((op.view, op.inode, op.kind))
    if table is not None and (step.session_number, op.owner) not in table.cached:
        before = _ranges(table)
        end = LOCK_OFFSET_END if op.length == TO_THE_END else op.start + op.length
        table.release((step.session_number, op.owner), op.start, end)
        _require_room(table, before, len(table.queue))
        _grant_waiting(step, (op.view, op.inode, op.kind))
    return Done()


def cancel_lock(step: Step, op: CancelLock) -> LockSet:
    """Remove a request from the queue, unless the lock was already granted."""
    table = step.state.locks.get((op.view, op.inode, op.kind), Table())
    for one in table.queue:
        if one.ticket == op.ticket and one.owner[0] == step.session_number:
            table.queue.remove(one)
            _grant_waiting(step, (op.view, op.inode, op.kind))
            return LockSet(op.view, op.inode, granted=False)
    there = _reachable(step.state, step.session_number, op.view, op.inode)
    return LockSet(op.view, op.inode, granted=there)


def cache_lock(step: Step, op: CacheLock) -> LockSet:
    """Grant a cached lock, or report whether it may be kept."""
    inode = step.resolver.resolve(op.at)
    _require_lockable(step.caller, inode, LockKind.RECORD, write=op.write)
    tables, session = step.state.locks, step.session_number
    table = tables.setdefault((*inode.key, LockKind.RECORD), Table())
    request = Request(step.version, (session, op.owner), 0, LOCK_OFFSET_END, op.write)
    if table.queue or op.is_recalled:
        return LockSet(*inode.key, granted=False)
    if op.renews:
        has_it = request.owner in table.cached and table.mode(request.owner, 0) == op.write
        return LockSet(*inode.key, granted=has_it)
    most = max(table.count(), sum(one.count(session) for one in tables.values()))
    table = table.copy()
    for owner in table.owners():
        if op.replaces and owner[0] == session and owner not in table.cached:
            table.release(owner)
    if table.count(session) or table.holders(request) or most >= CACHED_BESIDE_MAX:
        return LockSet(*inode.key, granted=False)
    table.done.append(request)
    table.cached.add(request.owner)
    tables[*inode.key, LockKind.RECORD] = table
    _note_grant(step, inode.key, write=op.write)
    return LockSet(*inode.key, granted=True)


def return_lock(step: Step, op: ReturnLock) -> Done:
    """Replace a cached lock with the locks under it."""
    table = step.state.locks.get((op.view, op.inode, LockKind.RECORD), Table())
    owner = (step.session_number, op.owner)
    if owner in table.cached:
        if any(one.write for one in op.held) and not table.mode(owner, 0):
            message = "the cached lock is shared"
            raise InvalidArgument(message)
        table.cached.remove(owner)
        table.release(owner)
        under = locks_of(op.held, LockKind.RECORD)
        table.done += [request_of(one, owner[0], step.version) for one in under]
        _grant_waiting(step, (op.view, op.inode, LockKind.RECORD))
    return Done()


def end_locks(step: Step, session: int, *, may_reclaim: bool) -> None:
    """End the locks of a session."""
    tables = step.state.locks
    if may_reclaim:
        for key in sorted({place[:2] for place, table in tables.items() if table.count(session)}):
            records, flocks = (tables.get((*key, kind), Table()).copy() for kind in LockKind)
            step.state.lost_locks[session, key] = Lost((records, flocks))
    for place, table in tables.items():
        table.end_session(session)
        _grant_waiting(step, place)


def reclaim_locks(step: Step, op: ReclaimLocks) -> Done:
    """Continue the locks of an earlier session, as if it had never ended."""
    inode, state, session = step.resolver.resolve(op.at), step.state, step.session_number
    modes = {one.write for one in (*op.records, *op.flocks)}
    if modes and sum(one.count(session) for one in state.locks.values()) >= LOCKS_PER_SESSION_MAX:
        message = "the session has too many locks"
        raise LockLimit(message)
    old = state.sessions.get(op.session)
    if old is None or op.session >> 32 != state.owner_epochs[-1]:
        message = "no such session since the last restore"
        raise LockHeld(message)
    lost = state.lost_locks.pop((op.session, inode.key), None)
    if lost is not None and any(ours or theirs for ours in modes for theirs in lost.granted):
        message = "a conflicting lock was granted meanwhile"
        raise LockHeld(message)
    if (True in modes or op.has_changes) and 0 < old.died < inode.generation:
        message = "the file was changed meanwhile"
        raise LockHeld(message)
    for kind, held in zip(LockKind, (op.records, op.flocks), strict=True):
        table = state.locks.setdefault((*inode.key, kind), Table())
        had, before = lost.tables[kind] if lost else table.copy(), _ranges(table)
        waits = len(table.queue)
        table.end_session(op.session)
        requests = [request_of(one, session, step.version) for one in locks_of(held, kind)]
        has_cached = any(owner[0] == session for owner in table.cached)
        if any(
            has_cached or table.holders(one) or not had.has(op.session, one) for one in requests
        ):
            message = "the session did not have the lock, or another owner has it"
            raise LockHeld(message)
        table.done += requests
        _require_room(table, before, waits)
        _grant_waiting(step, (*inode.key, kind))
    return Done()


def _reachable(state: State, session: int, view: int, inode: int) -> bool:
    try:
        Resolver(state.forest, Caller(), session).resolve(At(view, inode))
    except Stale:
        return False
    return True


# ---------------------------------------------------------------- reads


def test_lock(state: State, caller: Caller, read: TestLock) -> LockConflict:
    """F_GETLK: return the first conflicting lock."""
    check_range(read)
    inode = Resolver(state.forest, caller, read.session).resolve(read.at)
    _require_lockable(caller, inode, LockKind.FLOCK, write=False)
    table = state.locks.get((*inode.key, read.kind), Table())
    request = request_of(read, read.session, 0)
    found = first_conflict(table, request)
    if found is None:
        if any(session != read.session for session, _ in table.holders(request)):
            raise LockCached if read.polls else Delegated
        return LockConflict(held=False)
    (session, owner), (start, end, write, pid) = found
    length = TO_THE_END if end == LOCK_OFFSET_END else end - start
    return LockConflict(True, write, start, length, session, owner, pid)  # noqa: FBT003


def wait_locks(state: State, read: WaitLocks) -> LocksWaited:
    """Return the waits that are over."""
    session = state.sessions.get(read.session)
    if session is None:
        message = f"no session {read.session}"
        raise UnknownSession(message)
    if session.died:
        message = f"session {read.session} has ended"
        raise SessionExpired(message)
    if len(read.waits) > LOCKS_PER_SESSION_MAX:
        message = "too many waits"
        raise ResultTooLarge(message)
    over = []
    for wait in read.waits:
        if not all(0 <= number <= U64_MAX for number in (wait.view, wait.inode, wait.owner)):
            message = "a number out of range"
            raise InvalidArgument(message)
        queued = any(
            one.ticket == wait.ticket and one.owner == (read.session, wait.owner)
            for table in state.locks.values()
            for one in table.queue
        )
        there = _reachable(state, read.session, wait.view, wait.inode)
        if not there or not queued:
            over.append(LockOutcome(wait.ticket, there))
    return LocksWaited(tuple(over))
