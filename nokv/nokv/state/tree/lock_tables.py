"""Store lock tables, detect deadlocks, and delete the locks of inodes, views and sessions."""

from __future__ import annotations

from collections import Counter
from itertools import islice

from msgspec.structs import replace

from nokv.errors import Delegated, LockCached
from nokv.state.context import Context
from nokv.state.effects import LockWaitOver
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import decode_session
from nokv.state.tree.locks import (
    EMPTY,
    LockTable,
    Owner,
    Settled,
    Wait,
    blockers,
    decode_table,
    owner_of,
    settle,
    waits_for,
    without_session,
)
from nokv.state.tree.lost_locks import add_lost, note_grant
from nokv.types.locks import LockKind

DEADLOCK_WAITS_MAX = 1024
"""Limit of waiting requests that the search for a deadlock checks."""

_LOCK = Family.LOCK
_KINDS = (LockKind.RECORD, LockKind.FLOCK)


def load_table(source: Source, view: int, ino: int, kind: int) -> LockTable:
    """Return the locks of an inode, or an empty table."""
    row = source.get(_LOCK, keys.lock(view, ino, kind))
    return EMPTY if row is None else decode_table(row)


def save_table(
    ctx: Context,
    place: tuple[int, int, int],
    before: LockTable,
    settled: Settled,
) -> None:
    """Write the lock table of `place` (view, inode, kind), and report the waits that ended.

    This also updates the index and the counts of the sessions.
    """
    after = settled.table
    if after == before:
        return
    txn, key = ctx.txn, keys.lock(*place)
    if after == EMPTY:
        txn.delete_row(_LOCK, key)
        ctx.counters.locks -= 1
        assert ctx.counters.locks >= 0, "fewer than no lock tables"
    else:
        txn.set_row(_LOCK, key, txn.encode(after))
        ctx.counters.locks += int(before == EMPTY)
    had, has = _counts(before), _counts(after)
    sessions: Counter[int] = Counter()
    for owner in sorted(had.keys() | has.keys()):
        if had[owner] != has[owner]:
            sessions[owner[0]] += has[owner] - had[owner]
        if not has[owner]:
            txn.delete_row(_LOCK, keys.lock_of(*owner, key))
        elif not had[owner]:
            txn.set_row(_LOCK, keys.lock_of(*owner, key), b"")
    for session, more in sorted(sessions.items()):
        if more:
            _count(ctx, session, more)
    if settled.granted:
        note_grant(ctx, *place[:2], write=any(wait.write for wait in settled.granted))
    queued = {wait.ticket for wait in after.waits}
    granted = {wait.ticket for wait in settled.granted}
    for wait in before.waits:
        if wait.ticket not in queued:
            txn.delete_row(_LOCK, keys.lock_wait(wait.session, wait.owner, wait.ticket))
            ctx.effects.append(LockWaitOver(wait.session, wait.ticket, wait.ticket in granted))
    known = {wait.ticket for wait in before.waits}
    for wait in after.waits:
        if wait.ticket not in known:
            index = keys.lock_wait(wait.session, wait.owner, wait.ticket)
            txn.set_row(_LOCK, index, keys.lock(*place))


def need_returned(cached: list[tuple[int, int, int]], *, polls: bool = False) -> None:
    """Make a request wait for cached locks, if any, each given by view, inode and session."""
    if cached:
        error = LockCached() if polls else Delegated("a mount caches the locks of a file")
        error.cached_locks = tuple(cached)
        raise error


def _counts(table: LockTable) -> Counter[Owner]:
    return Counter(map(owner_of, table.holds)) + Counter(map(owner_of, table.waits))


def _count(ctx: Context, session_id: int, more: int) -> None:
    """Add to the number of a session's locks and waits."""
    if session_id == ctx.session_id:
        assert ctx.session is not None, "a command of a session that it does not have"
        ctx.session = replace(ctx.session, locks=ctx.session.locks + more)
        assert ctx.session.locks >= 0, f"session {session_id:x}: fewer than no locks"
        return
    key = keys.session(session_id)
    row = ctx.txn.get(Family.SESSION, key)
    assert row is not None, f"locks of session {session_id:x}, which does not exist"
    session = decode_session(row)
    assert session.locks + more >= 0, f"session {session_id:x}: fewer than no locks"
    after = replace(session, locks=session.locks + more)
    ctx.txn.set_row(Family.SESSION, key, ctx.txn.encode(after))


# ---------------------------------------------------------------- deadlocks


def _tables_of(source: Source, owner: Owner) -> list[bytes]:
    """Return the keys of the record lock tables in which an owner holds or waits."""
    prefix = keys.lock_of(*owner)
    rows = source.scan(_LOCK, prefix, keys.after_prefix(prefix))
    found = [key[len(prefix) :] for key, _ in rows]
    return [key for key in found if keys.lock_parts(key)[2] == LockKind.RECORD]


def is_waiting(source: Source, owner: Owner, ticket: int) -> bool:
    """Whether a request is still in a queue."""
    return source.get(_LOCK, keys.lock_wait(*owner, ticket)) is not None


def would_deadlock(source: Source, table: LockTable, request: Wait) -> bool:
    """Whether a new request for a record lock would deadlock (EDEADLK).

    The search starts from the requests that wait for this owner, because usually there are none. As
    on Linux, it is bounded. After DEADLOCK_WAITS_MAX requests the new one may wait, and a signal or
    a deadline ends the wait.
    """
    goal = blockers(table, request)
    own = owner_of(request)
    todo, reached = [own], {own}
    tables: dict[bytes, tuple[LockTable, list[Wait]]] = {}
    left = DEADLOCK_WAITS_MAX
    while todo:
        owner = todo.pop()
        for key in _tables_of(source, owner):
            if key not in tables:
                found = load_table(source, *keys.lock_parts(key))
                tables[key] = (found, list(found.waits))
            there, waits = tables[key]
            left -= len(waits)
            if left < 0:
                return False
            behind = [wait for wait in waits if waits_for(there, wait, owner)]
            tables[key] = (there, [wait for wait in waits if wait not in behind])
            for other in map(owner_of, behind):
                if other in goal:
                    return True
                if other not in reached:
                    reached.add(other)
                    todo.append(other)
    return False


# ---------------------------------------------------------------- deleting locks


def end_inode_locks(ctx: Context, view: int, ino: int) -> None:
    """Delete the locks of a deleted inode, and report the end of all waits for them."""
    if not ctx.counters.locks:
        return
    for kind in _KINDS:
        table = load_table(ctx.txn, view, ino, kind)
        save_table(ctx, (view, ino, kind), table, Settled(EMPTY, ()))


def end_view_locks(ctx: Context, view: int, limit: int) -> int:
    """Delete at most `limit` lock tables of a dead view, and return how many there were."""
    rows = ctx.txn.scan(_LOCK, keys.pack(view), keys.pack(view + 1))
    found = list(islice(rows, limit))
    for key, value in found:
        place = keys.lock_parts(key)
        save_table(ctx, place, decode_table(value), Settled(EMPTY, ()))
    return len(found)


def end_session_locks(ctx: Context, session_id: int, *, may_reclaim: bool) -> None:
    """Release all locks and cancel all waits of a session, and grant what waited for them."""
    if not ctx.counters.locks:
        return
    prefix = keys.locks_of(session_id)
    rows = ctx.txn.scan(_LOCK, prefix, keys.after_prefix(prefix))
    owner_bytes = len(prefix) + 8
    places = sorted({keys.lock_parts(key[owner_bytes:]) for key, _ in rows})
    if may_reclaim:
        for view, ino in dict.fromkeys(place[:2] for place in places):
            _remember(ctx, session_id, view, ino)
    for place in places:
        before = load_table(ctx.txn, *place)
        save_table(ctx, place, before, settle(without_session(before, session_id)))


def _remember(ctx: Context, session_id: int, view: int, ino: int) -> None:
    tables = (load_table(ctx.txn, view, ino, kind) for kind in _KINDS)
    records, flocks = (
        tuple(hold for hold in table.holds if hold.session == session_id) for table in tables
    )
    if records or flocks:
        add_lost(ctx, session_id, view, ino, (records, flocks))
