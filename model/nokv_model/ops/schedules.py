"""Schedules of snapshots. The model always knows whether a directory has changed."""

from __future__ import annotations

from dataclasses import replace

from nokv.errors import NotFound, NotPermitted, ResultTooLarge
from nokv.types import schedules as s
from nokv.types.limits import PATH_BYTES_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_MAKER_MAX
from nokv.types.results import Done
from nokv.types.values import Caller
from nokv_model.core import access
from nokv_model.core.snapshot_access import may_reach
from nokv_model.core.state import Schedule, State
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode
from nokv_model.ops.views import take, versions


def set_schedule(step: Step, op: s.SetSchedule) -> Done:
    """Give a directory a schedule and its first snapshot, or other counts."""
    state, uid = step.state, step.caller.uid
    directory = access.Resolver(step.forest, step.caller).parent(op.at)
    access.require(step.caller, directory, access.R | access.X)
    old = [one for one in state.schedules.values() if _directory(state, one) is directory]
    if not access.owns(step.caller, directory) or (uid and old and not old[0].maker):
        message = "the directory or its schedule is another's"
        raise NotPermitted(message)
    new = old[0] if old else Schedule(step.version, step.cluster_ns)
    new = replace(new, counts=op.counts, maker=uid, path=op.path)
    new = _seen(state, replace(new, seen_at=step.forest.path(directory)), directory)
    needed = [(one.maker, 1) for one in state.snapshots.values()]
    needed += [
        (one.maker, max(0, 1 + sum(one.counts) - len(_own(state, one))))
        for one in state.schedules.values()
    ]
    mine = sum(count for maker, count in needed if uid and maker == uid)
    if sum(count for _, count in needed) > SNAPSHOTS_MAX or mine > SNAPSHOTS_PER_MAKER_MAX:
        message = "the schedules need too many snapshots"
        raise ResultTooLarge(message)
    if not old:
        step.taken.add(directory.view)
        _snapshot(step, new, directory)
    return Done()


def remove(step: Step, op: s.RemoveSchedule) -> Done:
    """Remove a schedule."""
    if op.number not in step.state.schedules:
        message = "no such schedule"
        raise NotFound(message)
    if step.caller.uid not in (0, step.state.schedules.pop(op.number).maker):
        message = "the schedule is another's"
        raise NotPermitted(message)
    return Done()


def run(step: Step, op: s.RunSchedule) -> Done:
    """Run a schedule if a new period has begun."""
    state, one = step.state, step.state.schedules.get(op.number)
    if one is not None and _is_due(one, step.cluster_ns):
        one = state.schedules[op.number] = replace(one, run_ns=step.cluster_ns)
        directory = _directory(state, one)
        if directory is not None and access.owns(Caller(one.maker), directory):
            _snapshot(step, _seen(state, one, directory), directory)
    return Done()


def listing(
    state: State, cluster_ns: int, caller: Caller, read: s.ListSchedules
) -> s.SchedulesReply:
    """Return a page of the schedules that the caller may see."""
    rows = []
    for one in state.schedules.values():
        directory, path, key, word = _directory(state, one), one.path, (0, 0), "gone"
        if directory is not None:
            word = "late" if _is_due(one, cluster_ns - s.LATE_NS - 1) else "active"
            word = word if access.owns(Caller(one.maker), directory) else "denied"
            if may_reach(state.forest, caller, directory.key):
                path, key = state.forest.path(directory)[:PATH_BYTES_MAX], directory.key
        if one.number > read.after and (key[1] or caller.uid in (0, one.maker)):
            names = tuple(_own(state, one))
            rows.append(s.ScheduleInfo(one.number, path, *key, one.maker, *one.counts, word, names))
    return s.SchedulesReply(tuple(rows[: read.limit]), len(rows) > read.limit)


def _periods(one: Schedule) -> list[tuple[int, int]]:
    return [pair for pair in zip(s.PERIODS_NS.values(), one.counts, strict=True) if pair[1]]


def _is_due(one: Schedule, cluster_ns: int) -> bool:
    return any(cluster_ns // length > one.run_ns // length for length, _ in _periods(one))


def _own(state: State, one: Schedule) -> dict[str, int]:
    automatic = {name for name, snapshot in state.snapshots.items() if snapshot.automatic}
    return {name: time_ns for name, time_ns in one.taken if name in automatic}


def _directory(state: State, one: Schedule) -> Inode | None:
    forest = state.forest
    if may_reach(forest, Caller(), one.place):
        return forest.inodes[one.place]
    copies = (i for i in forest.inodes.values() if (i.first or i.number) == one.first)
    return next((i for i in copies if forest.is_shown(i) and forest.path(i) == one.seen_at), None)


def has_schedule(state: State, directory: Inode) -> bool:
    """Return whether a schedule takes snapshots of a directory."""
    return any(_directory(state, one) is directory for one in state.schedules.values())


def _seen(state: State, one: Schedule, directory: Inode) -> Schedule:
    """Store a schedule with what it knows of its directory."""
    path = seen_at = state.forest.path(directory)
    if state.forest.shard:
        old, new = (b"/".join([b"", *p.split(b"/")[2:]]) for p in (one.seen_at, seen_at))
        is_known = one.seen_at.startswith(b"/") and one.path.endswith(old)
        path = one.path.removesuffix(old) + new if is_known else one.path
    if path.startswith(b"/") and len(path) <= PATH_BYTES_MAX:
        one = replace(one, path=path)
    first, seen_at = directory.first or directory.number, seen_at[:PATH_BYTES_MAX]
    state.schedules[one.number] = replace(one, place=directory.key, seen_at=seen_at, first=first)
    return state.schedules[one.number]


def _snapshot(step: Step, one: Schedule, directory: Inode) -> None:
    state, own = step.state, _own(step.state, one)
    last = state.snapshots[[*own][-1]] if own else None
    now = versions(step.forest, directory.key)
    if not directory.entries or (last and versions(last.shown, last.root) == now):
        return
    name = s.scheduled_name(step.wall_ns, step.version)
    times = [*own.values(), step.cluster_ns]
    for place, (old, time_ns) in enumerate(own.items(), 1):
        for length, count in _periods(one):
            later = {other // length for other in times[place:]}
            if time_ns // length not in later and len(later) < count:
                break
        else:
            del state.snapshots[old]
    take(replace(step, caller=Caller(one.maker)), directory, name, one.path, 0, automatic=True)
    state.schedules[one.number] = replace(one, taken=(*one.taken, (name, step.cluster_ns)))
