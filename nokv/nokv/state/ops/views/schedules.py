"""Take snapshots of a directory in intervals, and delete the oldest ones.

See docs/reference/rules.md: Schedules.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument, NokvError, NotFound, NotPermitted, ResultTooLarge
from nokv.state.arguments import check_at
from nokv.state.context import Context, need_inode
from nokv.state.ops.views.snapshot_clone import readable
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import Source
from nokv.state.store.records import Schedule, decode_schedule
from nokv.state.store.txn import Txn
from nokv.state.tree.permissions import need_owner
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.resolve import Found, resolve_parent
from nokv.state.views import snapshots
from nokv.state.views.lifecycle import first_number, subject_of
from nokv.state.views.pins import too_many_pins
from nokv.state.views.snapshot_roots import join_track, leave_track, tracked_place
from nokv.state.views.touched import has_changed, tops_of
from nokv.types.limits import PATH_BYTES_MAX, PINS_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_MAKER_MAX
from nokv.types.results import Done
from nokv.types.schedules import (
    LATE_NS,
    PERIODS_NS,
    ListSchedules,
    RemoveSchedule,
    RunSchedule,
    ScheduleInfo,
    SchedulesReply,
    SetSchedule,
    scheduled_name,
)
from nokv.types.values import At, Caller
from nokv.types.views import HELD

ROWS_MAX = 256
"""Schedules in a page."""

Taken = list[tuple[str, int]]


# ---------------------------------------------------------------- records


def schedules_of(source: Source) -> Iterator[Schedule]:
    """Yield all schedules by their numbers. SNAPSHOTS_MAX limits how many there are."""
    end = keys.after_prefix(keys.SCHEDULE_PREFIX)
    return (decode_schedule(row) for _, row in source.scan(Family.META, keys.SCHEDULE_PREFIX, end))


def due_ns(schedule: Schedule) -> int:
    """Return the cluster time at which the next of its shortest periods begins."""
    period_ns = min(ns for ns, n in zip(PERIODS_NS.values(), schedule.counts, strict=True) if n)
    return (schedule.run_ns // period_ns + 1) * period_ns


def _load(source: Source, number: int) -> Schedule | None:
    row = source.get(Family.META, keys.schedule(number)) if number > 0 else None
    return None if row is None else decode_schedule(row)


def _store(ctx: Context, schedule: Schedule) -> None:
    ctx.txn.set_row(Family.META, keys.schedule(schedule.number), ctx.txn.encode(schedule))


def _taken(source: Source, schedule: Schedule) -> Taken:
    """Return its snapshots, without those that users have deleted or renewed."""
    found = ((one, snapshots.stored(source, one[0])) for one in schedule.taken)
    return [one for one, snapshot in found if snapshot is not None and snapshot.automatic]


def _directory(txn: Txn, schedule: Schedule) -> Found | None:
    """Return its directory, or else a restored copy at its last path."""
    view, ino = tracked_place(txn, schedule.track)
    if may_reach(txn, Caller(), view, ino):
        return Found(view, ino, need_inode(txn, view, ino), 0)
    try:
        found = resolve_parent(txn, Caller(), 0, At(path=tuple(schedule.seen_at.split(b"/")[1:])))
    except NokvError:
        return None
    is_copy = first_number(found.ino, found.inode) == schedule.first_number
    return found if is_copy and path_of(txn, found.view, found.ino) == schedule.seen_at else None


def has_schedule(txn: Txn, found: Found) -> bool:
    """Return whether a schedule takes snapshots of a directory."""
    first = first_number(found.ino, found.inode)
    places = (_directory(txn, one) for one in schedules_of(txn) if one.first_number == first)
    return any(one and (one.view, one.ino) == (found.view, found.ino) for one in places)


def _follow(ctx: Context, schedule: Schedule, found: Found) -> Schedule:
    """Return a schedule with the present place and path of its directory."""
    if tracked_place(ctx.txn, schedule.track) != (found.view, found.ino):
        leave_track(ctx, schedule.track)
        schedule = replace(schedule, track=join_track(ctx, found.view, found.ino))
    path = seen_at = path_of(ctx.txn, found.view, found.ino)
    if ctx.counters.shard:  # it knows paths only from the placed directory on
        old, new = (re.sub(rb"^/[^/]*", b"", one) for one in (schedule.seen_at, seen_at))
        path = schedule.path.removesuffix(old) + new if schedule.path.endswith(old) else b""
    if not path.startswith(b"/") or len(path) > PATH_BYTES_MAX:
        path = schedule.path
    first = first_number(found.ino, found.inode)
    return replace(schedule, path=path, seen_at=seen_at[:PATH_BYTES_MAX], first_number=first)


# ---------------------------------------------------------------- commands of users


def check_set(op: SetSchedule) -> None:
    """Raise the typed error of an invalid address, path or count."""
    check_at(op.at)
    snapshots.check_path(op.path)
    if min(op.counts) < 0 or not any(op.counts):
        message = "a schedule needs a count above 0, and no negative one"
        raise InvalidArgument(message, hint="for example: --hourly 24 --daily 7")


def set_schedule(ctx: Context, op: SetSchedule) -> Done:
    """Create the schedule of a directory and run it, or change its counts."""
    txn, uid, found = ctx.txn, ctx.caller.uid, readable(ctx, op.at, session=0)
    need_owner(found.inode, ctx.caller)
    place, seen_at = (found.view, found.ino), path_of(txn, found.view, found.ino)

    def is_here(one: Schedule) -> bool:
        is_near = one.seen_at == seen_at or tracked_place(txn, one.track) == place
        there = _directory(txn, one) if is_near else None
        return there is not None and (there.view, there.ino) == place

    others = list(schedules_of(txn))
    old = next(filter(is_here, others), None)
    if old is None:
        track = join_track(ctx, *place)
        new = Schedule(ctx.version, op.counts, uid, track, op.path, seen_at, ctx.cluster_ns)
    else:
        if not old.maker:  # any other is the caller, or a former owner
            _need_maker(ctx, old)
        others.remove(old)
        new = replace(old, counts=op.counts, maker=uid, path=op.path, seen_at=seen_at)
    new = _follow(ctx, new, found)
    _need_room(ctx, [new, *others], found)
    if old is None:
        ctx.needs_complete = found.view
        new = _take(ctx, new, found)
    _store(ctx, new)
    return Done()


def _need_maker(ctx: Context, schedule: Schedule) -> None:
    if ctx.caller.uid not in (0, schedule.maker):
        message = "uid {} may not change this schedule, because uid {} has set it"
        raise NotPermitted(message, ctx.caller.uid, schedule.maker)


def _need_room(ctx: Context, schedules: list[Schedule], found: Found) -> None:
    """Raise ResultTooLarge unless all schedules can reach their counts. The first one is new."""
    txn, uid = ctx.txn, ctx.caller.uid
    more = [(one.maker, max(0, sum(one.counts) + 1 - len(_taken(txn, one)))) for one in schedules]
    total = ctx.counters.snapshots + sum(n for _, n in more)
    own = snapshots.made_by(txn, uid) + sum(n for maker, n in more if maker == uid) if uid else 0
    limits = ("the shard", total, SNAPSHOTS_MAX), (f"uid {uid}", own, SNAPSHOTS_PER_MAKER_MAX)
    for who, count, limit in limits:
        if count > limit:
            message = (
                f"with this schedule, {who} could have {count} snapshots; the limit is {limit}"
            )
            raise ResultTooLarge(message, hint="retain fewer, or delete snapshots or schedules")
    nested = subject_of(ctx, found.view, found.ino, found.inode).nested
    for view in (found.view, *(one.view for one in nested)):
        if txn.limited_pins(view) + more[0][1] > PINS_MAX:
            raise too_many_pins(ctx, view, "")


def remove_schedule(ctx: Context, op: RemoveSchedule) -> Done:
    """Remove a schedule, but not its snapshots."""
    schedule = _load(ctx.txn, op.number)
    if schedule is None:
        raise NotFound("schedule {} does not exist", op.number)
    _need_maker(ctx, schedule)
    leave_track(ctx, schedule.track)
    ctx.txn.delete_row(Family.META, keys.schedule(op.number))
    return Done()


# ---------------------------------------------------------------- taking snapshots


def run_schedule(ctx: Context, op: RunSchedule) -> Done:
    """Run a schedule once in each period, however many leaders ask for it."""
    schedule = _load(ctx.txn, op.number)
    if schedule is not None and due_ns(schedule) <= ctx.cluster_ns:
        found = _directory(ctx.txn, schedule)
        if found is not None and schedule.maker in (0, found.inode.uid):
            schedule = _take(ctx, _follow(ctx, schedule, found), found)
        _store(ctx, replace(schedule, run_ns=ctx.cluster_ns))
    return Done()


def _take(ctx: Context, schedule: Schedule, found: Found) -> Schedule:
    """Take a snapshot unless the directory is empty or unchanged, and delete the surplus."""
    txn, usage = ctx.txn, ctx.usage(found.view, found.ino)
    taken, size = _taken(txn, schedule), (usage.entries, usage.size_bytes)
    last = snapshots.stored(txn, taken[-1][0]) if taken else None
    changed: bool | None = True
    if last is not None and (last.view, last.inode) == (found.view, found.ino):
        changed = has_changed(ctx, last.version, tops_of(ctx, last))
    if changed is False or not usage.entries:
        return schedule
    new = scheduled_name(ctx.wall_ns, ctx.version), ctx.cluster_ns
    is_spare = changed is None and size == schedule.size
    if is_spare:
        kept = [*(one for one in taken if one[0] != schedule.spare), new]
    else:
        kept = _retained(schedule, [*taken, new])
    for name, _ in sorted(set(taken) - set(kept)):  # first, so that a full shard has room
        snapshots.let_go(ctx, name, snapshots.need_snapshot(txn, name, ctx.cluster_ns))
    subject = subject_of(ctx, found.view, found.ino, found.inode)
    snapshots.hold(ctx, new[0], schedule.path, subject, HELD, automatic=True, maker=schedule.maker)
    return replace(schedule, taken=tuple(kept), size=size, spare=new[0] if is_spare else "")


def _retained(schedule: Schedule, taken: Taken) -> Taken:
    """Return the last snapshot in each of the newest periods that have one."""
    names = set[str]()
    for period_ns, count in zip(PERIODS_NS.values(), schedule.counts, strict=True):
        last = {taken_ns // period_ns: name for name, taken_ns in taken}
        names.update(islice(reversed(last.values()), count))
    return [one for one in taken if one[0] in names]


# ---------------------------------------------------------------- listing


def list_schedules(txn: Txn, caller: Caller, request: ListSchedules) -> SchedulesReply:
    """Answer `ListSchedules`: the caller's own, and those of directories that it can reach."""
    limit = max(1, min(request.limit, ROWS_MAX))
    rows = (_info(txn, caller, one) for one in schedules_of(txn) if one.number > request.after)
    page = tuple(islice(filter(None, rows), limit + 1))
    return SchedulesReply(page[:limit], len(page) > limit)


def _info(txn: Txn, caller: Caller, one: Schedule) -> ScheduleInfo | None:
    found = _directory(txn, one)
    place = (0, 0) if found is None else (found.view, found.ino)
    is_open = found is not None and may_reach(txn, caller, *place)
    if not is_open and (caller.grant is not None or caller.uid not in (0, one.maker)):
        return None
    if found is None:
        state = "gone"
    elif one.maker not in (0, found.inode.uid):
        state = "denied"
    else:
        state = "late" if due_ns(one) + LATE_NS < txn.counters.cluster_ns else "active"
    path = path_of(txn, *place)[:PATH_BYTES_MAX] if is_open else one.path
    names = tuple(name for name, _ in _taken(txn, one))
    return ScheduleInfo(
        one.number, path, *(place if is_open else (0, 0)), one.maker, *one.counts, state, names
    )


CHECKS: dict[type, Callable[[Any], None]] = {SetSchedule: check_set}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    SetSchedule: set_schedule,
    RemoveSchedule: remove_schedule,
    RunSchedule: run_schedule,
}
