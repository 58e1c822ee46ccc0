"""Grant, renew and return cached locks (docs/reference/rules.md: Cached locks)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.errors import InvalidArgument
from nokv.state.context import Context
from nokv.state.ops.session import need_session
from nokv.state.ops.set_lock import (
    check_held,
    check_set,
    is_possible,
    need_lockable,
    request_of,
    with_user,
)
from nokv.state.tree.lock_tables import load_table, save_table
from nokv.state.tree.locks import (
    Hold,
    LockTable,
    conflict,
    ordered,
    owner_of,
    settle,
    with_range,
)
from nokv.state.tree.lost_locks import note_grant
from nokv.state.tree.resolve import resolve
from nokv.types.limits import CACHED_BESIDE_MAX, CACHED_RANGES_MAX, LOCK_OFFSET_END
from nokv.types.locks import CacheLock, LockKind, LockSet, ReturnLock, SetLock
from nokv.types.results import Done

_RECORD = LockKind.RECORD


def _check_cache(op: CacheLock) -> None:
    check_set(SetLock(op.at, _RECORD, op.owner, op.write))


def _check_return(op: ReturnLock) -> None:
    if len(op.held) > CACHED_RANGES_MAX:
        message = f"{len(op.held)} ranges under a cached lock; the limit is {CACHED_RANGES_MAX}"
        raise InvalidArgument(message)
    check_held(_RECORD, op.held, "under a cached lock")


def cache_lock(ctx: Context, op: CacheLock) -> LockSet:
    """Grant a cached lock, or report whether its holder may keep it."""
    session = need_session(ctx)
    found = resolve(ctx.txn, ctx.caller, ctx.session_id, op.at)
    need_lockable(found.inode, ctx.caller, _RECORD, write=op.write)
    place = (found.view, found.ino, _RECORD)
    before = load_table(ctx.txn, *place)
    hold = Hold(0, LOCK_OFFSET_END, ctx.session_id, op.owner, op.write, is_cached=True)
    if before.waits or op.is_recalled:
        return LockSet(found.view, found.ino, granted=False)
    if op.renews:
        return LockSet(found.view, found.ino, granted=hold in before.holds)
    kept = before.holds
    if op.replaces:
        kept = tuple(one for one in kept if one.is_cached or one.session != hold.session)
    is_free = max(session.locks, len(before.holds)) < CACHED_BESIDE_MAX and not any(
        one.session == hold.session or conflict(one, hold) for one in kept
    )
    if is_free:
        note_grant(ctx, found.view, found.ino, write=op.write)
        save_table(ctx, place, before, settle(LockTable(ordered([*kept, hold]))))
    return LockSet(found.view, found.ino, granted=is_free)


def return_lock(ctx: Context, op: ReturnLock) -> Done:
    """Replace a cached lock with the locks under it, and grant the requests that waited for it."""
    need_session(ctx)
    if not is_possible(op.view, op.inode):
        return Done()
    place, own = (op.view, op.inode, _RECORD), (ctx.session_id, op.owner)
    before = load_table(ctx.txn, *place)
    cached = next((one for one in before.holds if one.is_cached and owner_of(one) == own), None)
    if cached is None:
        return Done()
    if not cached.write and any(one.write for one in op.held):
        message = "a write lock under a shared cached lock"
        raise InvalidArgument(message)
    holds = tuple(one for one in before.holds if one is not cached)
    for one in op.held:
        holds = with_range(holds, with_user(ctx, request_of(one, ctx.session_id), one.uid))
    save_table(ctx, place, before, settle(LockTable(holds, before.waits)))
    return Done()


CHECKS: dict[type, Callable[[Any], None]] = {CacheLock: _check_cache, ReturnLock: _check_return}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    CacheLock: cache_lock,
    ReturnLock: return_lock,
}
