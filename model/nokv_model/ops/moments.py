"""The history of a shard: each moment is a copy of everything."""

from __future__ import annotations

from dataclasses import replace

from nokv.errors import InvalidArgument, NotPermitted, ResultTooLarge
from nokv.types import moments as m
from nokv.types.results import Done
from nokv.types.values import At
from nokv_model.core import access
from nokv_model.core.body import EMPTY
from nokv_model.core.snapshot_access import forest_at
from nokv_model.core.state import Moment, State
from nokv_model.core.step import Step
from nokv_model.core.tree import ROOT, Inode


def set_history(step: Step, op: m.SetHistory) -> Done:
    """Store the setting."""
    if op.minute_ns < m.PERIOD_NS_MIN or not op.minute_ns <= op.hour_ns <= m.HOUR_NS:
        raise InvalidArgument("a period out of range")
    step.state.history = op
    if not op.is_on:
        step.state.moments.clear()
    return Done()


def record(step: Step, _op: m.RecordMoment) -> Done:
    """Copy the present."""
    state = step.state
    if not state.history.is_on:
        raise NotPermitted("history is off")
    for newest in list(state.moments)[-1:]:
        state.moments[newest] = replace(state.moments[newest], until_ns=step.cluster_ns)
    views = frozenset(one.number for one in state.live_views() if one.has_history)
    state.moments[step.version] = Moment(step.cluster_ns, state.forest.copy(), views)
    _expire(step)
    return Done()


def _recent(step: Step) -> set[int]:
    minute_ns, moments = step.state.history.minute_ns, step.state.moments
    return {
        version
        for version, one in list(moments.items())[-1 - m.MINUTES :]
        if one.until_ns is None
        or step.cluster_ns // minute_ns - one.until_ns // minute_ns < m.MINUTES
    }


def _expire(step: Step) -> None:
    state, hour_ns = step.state, step.state.history.hour_ns
    hours = [(step.cluster_ns // hour_ns - ago) * hour_ns for ago in range(m.HOURS)]
    kept = _recent(step) | {version for version, _ in state.moment_holds.values()}
    state.moments = {
        version: one
        for version, one in state.moments.items()
        if version in kept or any(one.since_ns <= hour < (one.until_ns or 0) for hour in hours)
    }


def note_views(state: State) -> None:
    """Record where the new views are. One that replaces a directory takes over its switch."""
    for view in state.live_views():
        if view.number and view.outer is None:
            [((outer, _), _)] = state.forest.inodes[view.number, view.root].names
            is_on = view.has_history
            if view.origins and view.identity != (view.number, view.root):
                is_on = state.views[view.replaces if view.replaces > 0 else outer].has_history
            state.views[view.number] = replace(view, outer=outer, has_history=is_on)


def _around(state: State, view: int) -> list[int]:
    """Return a view, and those that it is or was in."""
    outer = state.views[view].outer if view in state.views else None
    return [view] if outer is None else [view, *_around(state, outer)]


def _take_out(state: State, version: int, views: set[int]) -> None:
    state.moments[version] = replace(
        state.moments[version], views=state.moments[version].views - views
    )


def trim(step: Step, op: m.TrimMoments) -> Done:
    """End old moments, in all views or in some."""
    if len(op.floors) > m.FLOORS_MAX:
        raise InvalidArgument("too many views")
    state = step.state
    _expire(step)
    if op.end_oldest and state.moments:
        del state.moments[min(state.moments)]
    for view, floor in op.floors:
        for version in _dispensable(step, view):
            if version < floor:
                _take_out(state, version, {view})
    return Done()


def _dispensable(step: Step, view: int) -> set[int]:
    """Return the moments of a view that are older than all its recent and held ones."""
    state = step.state
    held = {at for at, holder in state.moment_holds.values() if holder in _around(state, view)}
    own = {version for version, one in state.moments.items() if view in one.views}
    return {version for version in own if version < min(_recent(step) | (held & own))}


def give_up(step: Step, op: m.GiveUpBodies) -> Done:
    """Take contents out of the moments that show them, unless one of these must remain.

    The model has no queue of the collector. So the command must name only bodies in that queue, and
    none that a pin keeps.
    """
    if len(op.bodies) > m.GIVEN_UP_MAX:
        raise InvalidArgument("too many bodies")
    state = step.state
    for named in op.bodies:
        key = named.view, named.inode
        showing = {
            version
            for version, moment in state.moments.items()
            if key in moment.readable.inodes and moment.readable.inodes[key].body == named.body
        }
        if showing <= _dispensable(step, named.view):
            for version in showing:
                shown = state.moments[version].shown.copy()
                shown.inodes[key].content, shown.inodes[key].is_given_up = EMPTY, True
                state.moments[version] = replace(state.moments[version], shown=shown)
    return Done()


def _resolve_at(step: Step, at: At, version: int) -> Inode:
    if not 0 < version < 2**63:
        raise InvalidArgument("no version")
    known = version if version in step.state.moments else -1
    forest = forest_at(step.state, step.cluster_ns, at.view, known)
    return access.Resolver(forest, step.caller).resolve(at)


def hold(step: Step, op: m.HoldMoment) -> Done:
    """Keep a moment from expiring."""
    access.check_at(op.at)
    state, holds = step.state, step.state.moment_holds
    view = _resolve_at(step, op.at, op.version).view
    held = {op.version, *(version for version, _ in holds.values() if version in state.moments)}
    own = [key for key in holds if key[0] == step.session_number]
    if (
        len(holds) >= m.HOLDS_MAX
        or len(held) > m.HELD_MOMENTS_MAX
        or len(own) >= m.HOLDS_PER_SESSION_MAX
    ):
        raise ResultTooLarge("too many holds")
    holds[step.session_number, step.version] = op.version, view
    return Done()


def release(step: Step, op: m.ReleaseMoment) -> Done:
    """End a hold of the session."""
    step.state.moment_holds.pop((step.session_number, op.hold), None)
    return Done()


def _removed_root(step: Step, op: m.ChangeHistory) -> Inode:
    root, state = _resolve_at(step, op.root, op.version), step.state
    newest = max(version for version, one in state.moments.items() if root.view in one.views)
    if not state.views[root.view].dead or op.version != newest:
        raise InvalidArgument("not the last moment of a dead view")
    return root


def change(step: Step, op: m.ChangeHistory) -> Done:
    """Take a view out of all moments, with its predecessors and the dead views in them."""
    access.check_at(op.root)
    if op.change not in list(m.HistoryChange):
        raise InvalidArgument("no such change")
    state = step.state
    root = _removed_root(step, op) if op.version else step.resolver.parent(op.root)
    is_placed = not op.version and state.forest.shard and state.forest.parent(root) == ROOT
    if root.key != state.root_of(root.view) and not (is_placed and access.is_root(step.caller)):
        raise InvalidArgument("not the root of a view")
    if not access.owns(step.caller, root):
        raise NotPermitted("not the owner")
    view = state.views[root.view]
    if op.change != m.HistoryChange.FORGET:
        state.views[root.view] = replace(view, has_history=op.change == m.HistoryChange.ON)
    if op.change != m.HistoryChange.ON:
        dead = [one for one in state.views.values() if one.dead]
        ended = {root.view} | {one.number for one in dead if one.identity == view.identity}
        for _ in dead:
            ended |= {one.number for one in dead if one.outer in ended}
        for version in state.moments:
            _take_out(state, version, ended)
    return Done()
