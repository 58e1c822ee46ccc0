"""Record, hold and end the moments of a shard (docs/reference/rules.md: Recent states)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument, NotPermitted, ResultTooLarge
from nokv.state.arguments import check_at
from nokv.state.context import JOB_MOMENT, JOB_UNPIN, Context, view_of
from nokv.state.ops.gc.give_up import give_up_bodies
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.printable import printable_at
from nokv.state.store.records import StoredMoment
from nokv.state.store.txn import Txn
from nokv.state.tree.moment_access import MomentSource
from nokv.state.tree.permissions import need_owner
from nokv.state.tree.resolve import resolve, resolve_parent
from nokv.state.views import moments
from nokv.state.views.pins import share_of
from nokv.types.moments import (
    FLOORS_MAX,
    HELD_MOMENTS_MAX,
    HOLDS_MAX,
    HOLDS_PER_SESSION_MAX,
    HOUR_NS,
    PERIOD_NS_MIN,
    ChangeHistory,
    GiveUpBodies,
    HistoryChange,
    HoldMoment,
    RecordMoment,
    ReleaseMoment,
    SetHistory,
    TrimMoments,
)
from nokv.types.results import Done
from nokv.types.values import ROOT_INODE, ROOT_VIEW


def set_history(ctx: Context, op: SetHistory) -> Done:
    """Store the shard's setting."""
    if not PERIOD_NS_MIN <= op.minute_ns <= op.hour_ns <= HOUR_NS:
        message = "a minute must be at least 0.1 s, and an hour between that minute and 3,600 s"
        raise InvalidArgument(message)
    history = replace(ctx.txn.history, is_on=op.is_on, minute_ns=op.minute_ns, hour_ns=op.hour_ns)
    ctx.txn.set_history(history)
    if not op.is_on:
        moments.end_all(ctx)
    return Done()


def record_moment(ctx: Context, _op: RecordMoment) -> Done:
    """Keep the current state."""
    txn, history = ctx.txn, ctx.txn.history
    if not history.is_on:
        raise NotPermitted("this volume keeps no history", hint="nokv volume history on")
    before = (replace(one, until_ns=ctx.cluster_ns) for one in history.kept[-1:])
    kept = *history.kept[:-1], *before, StoredMoment(ctx.version, ctx.wall_ns, ctx.cluster_ns)
    history = replace(history, next_inode=ctx.counters.next_inode, next_drop=ctx.counters.next_drop)
    txn.set_history(replace(history, kept=kept, is_outdated=False))
    txn.begin()
    moments.end(ctx, moments.expired(txn, ctx.cluster_ns))
    return Done()


def trim_moments(ctx: Context, op: TrimMoments) -> Done:
    """End expired moments, and raise floors."""
    if len(op.floors) > FLOORS_MAX:
        raise InvalidArgument("more than {} views", FLOORS_MAX)
    txn = ctx.txn
    moments.end(ctx, moments.expired(txn, ctx.cluster_ns))
    if op.end_oldest:
        moments.end(ctx, txn.moment_versions[:1])
    holds = set(moments.holds_of(txn))
    for view, floor in op.floors:
        over = [one for one in moments.dispensable(txn, view, holds, ctx.cluster_ns) if one < floor]
        if over:
            ctx.store_view(view, replace(view_of(txn, view), floor=over[-1] + 1))
        for version in over:
            ctx.add_job(JOB_UNPIN, view, version)
    return Done()


def hold_moment(ctx: Context, op: HoldMoment) -> Done:
    """Hold a moment at which the caller can find an address."""
    check_at(op.at)
    if not 0 < op.version < 2**63:
        raise InvalidArgument("version {}", op.version)
    txn = ctx.txn
    view = resolve(MomentSource(txn, ctx.caller, op.version), ctx.caller, 0, op.at).view
    holds = [version for version, _ in moments.holds_of(txn)]
    held = set(txn.moment_versions).intersection(holds)
    if (
        len(holds) >= share_of(ctx, HOLDS_MAX)
        or (op.version not in held and len(held) >= share_of(ctx, HELD_MOMENTS_MAX))
        or len(moments.holds_of_session(txn, ctx.session_id)) >= HOLDS_PER_SESSION_MAX
    ):
        message = "too many programs are reading the history"
        raise ResultTooLarge(message, hint="try again when some have finished")
    key = keys.moment_hold(ctx.session_id, ctx.version)
    txn.set_row(Family.META, key, keys.pack2(op.version, view))
    return Done()


def release_moment(ctx: Context, op: ReleaseMoment) -> Done:
    """Delete a hold. The leader ends its moment later."""
    if 0 < op.hold < 2**64:
        ctx.txn.delete_row(Family.META, keys.moment_hold(ctx.session_id, op.hold))
    return Done()


def change_history(ctx: Context, op: ChangeHistory) -> Done:
    """Raise the floor of a view to the present, and set its switch."""
    check_at(op.root)
    if op.change not in tuple(HistoryChange):
        raise InvalidArgument("change {}", op.change)
    txn, view = ctx.txn, (_removed_view if op.version else _own_view)(ctx, op)
    record = view_of(txn, view)
    if op.change == HistoryChange.ON and record.has_history:
        return Done()
    is_on = (
        record.has_history if op.change == HistoryChange.FORGET else op.change == HistoryChange.ON
    )
    ended = set(txn.moments(view))
    ctx.store_view(view, replace(record, floor=ctx.version, has_history=is_on))
    for number in _remains_of(txn, view) if op.change != HistoryChange.ON else ():
        ended.update(txn.moments(number))
        ctx.store_view(number, replace(view_of(txn, number), floor=ctx.version))
    for version in sorted(ended):
        ctx.add_job(JOB_MOMENT, 0, version)
    txn.set_history(replace(txn.history, is_outdated=True))
    return Done()


def _own_view(ctx: Context, op: ChangeHistory) -> int:
    """Return the view of a root that the caller owns. For root, a placed directory counts too."""
    found = resolve_parent(ctx.txn, ctx.caller, 0, op.root)
    is_placed = ctx.txn.number and (found.view, found.inode.parent) == (ROOT_VIEW, ROOT_INODE)
    if found.ino != view_of(ctx.txn, found.view).root and (ctx.caller.uid or not is_placed):
        hint = "name the workspace around it, or / for everything outside of workspaces"
        raise InvalidArgument("{} is not a workspace or clone", printable_at(op.root), hint=hint)
    need_owner(found.inode, ctx.caller)
    return found.view


def _removed_view(ctx: Context, op: ChangeHistory) -> int:
    """Return a dead view that the caller owned at its newest moment."""
    if not 0 < op.version < 2**63:
        raise InvalidArgument("version {}", op.version)
    found = resolve(MomentSource(ctx.txn, ctx.caller, op.version), ctx.caller, 0, op.root)
    record, newest = view_of(ctx.txn, found.view), ctx.txn.moments(found.view)[-1]
    if not record.dead or (found.ino, op.version) != (record.root, newest):
        raise InvalidArgument("this is not the last state of a removed workspace")
    need_owner(found.inode, ctx.caller)
    return found.view


def _remains_of(txn: Txn, view: int) -> list[int]:
    """Return the dead views with moments that a view has replaced, and those inside either."""
    identity = view_of(txn, view).identity

    def belongs(number: int) -> bool:
        for one in moments.views_around(txn, number):
            record = view_of(txn, one)
            if not record.dead:
                return one == view != number
            if record.identity == identity:
                return True
        return False

    return [number for number in sorted(txn.views()) if belongs(number) and txn.moments(number)]


HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    SetHistory: set_history,
    RecordMoment: record_moment,
    TrimMoments: trim_moments,
    GiveUpBodies: give_up_bodies,
    HoldMoment: hold_moment,
    ReleaseMoment: release_moment,
    ChangeHistory: change_history,
}
