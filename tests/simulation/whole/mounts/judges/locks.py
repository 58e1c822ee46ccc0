"""A lock has one holder, protects its cells, and is refused or delayed only by another one.

A reclaimed lock counts as held without a gap. So no conflicting grant may precede its reclaim.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from itertools import pairwise
from math import inf
from typing import NamedTuple

from tests.simulation.whole.mounts.judges.facts import NOTICE_S, Facts
from tests.simulation.whole.mounts.judges.progress import CALL_S
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import Call, Hold

from nokv.types.shards import shard_of

UNDO_S = 1.0
"""A client withdraws a request in the background, after its call has failed."""


class End(NamedTuple):
    """How a lock ends unless its owner releases it."""

    lost_s: float
    """When its client has stopped relying on it for good."""
    ended_s: float
    """When the cluster has ended it."""


def check(facts: Facts) -> Iterator[str]:
    holds = facts.record.holds
    ends = {one: _end(facts, one) for one in holds if one.granted_s < inf}
    valid = {one: min(_used_until_s(one), end.ended_s) for one, end in ends.items()}
    for one, until_s in valid.items():
        for other, other_until_s in valid.items():
            is_shared = one.granted_s <= other.granted_s < min(until_s, other_until_s)
            if is_shared and one.conflicts(other):
                yield f"Two owners held a lock at the same time:\n  {one.call}\n  {other.call}"
            if one.granted_s < other.granted_s and one.call.client.is_mount:
                _count_overtaking(one, other)
    yield from _check_losses(facts, ends)
    yield from _check_late_writes(facts)
    yield from _check_fences(facts, valid)
    ended = {one: _ended_s(facts, one) for one in holds}
    for one in holds:
        yield from () if one.is_rest else _check_wait(facts, one, ended)


def _end(facts: Facts, hold: Hold) -> End:
    """Follow a lock from the session that has got it through its reclaims."""
    sessions = (one for one in facts.sessions_of(hold.call.client) if one.opened_s < hold.granted_s)
    session = [one for one in sessions if one.session.shard == shard_of(*hold.place)][-1]
    for one in facts.reference.reclaims:
        if one.old is session and one.place == hold.place and one.time_s > hold.granted_s:
            if one.new is None:
                return End(min(session.lost_s, one.time_s), min(session.ended_s, one.time_s))
            session = one.new
    return End(session.lost_s, session.ended_s)


def _used_until_s(hold: Hold) -> float:
    released_s = hold.unlock.begun_s if hold.unlock is not None else inf
    return min(released_s, hold.call.client.killed_s)


def _count_overtaking(hold: Hold, later: Hold) -> None:
    killed_s = hold.call.client.killed_s
    if later.call.client is hold.call.client or not hold.conflicts(later):
        return
    if later.granted_s < _used_until_s(hold):
        reach(Event.HOLDER_OVERTAKEN)
    elif _used_until_s(hold) == killed_s < later.granted_s:
        reach(Event.DEAD_HOLDER_OVERTAKEN)


def _ended_s(facts: Facts, hold: Hold) -> float:
    """Return from when the cluster certainly has nothing of a lock or its request."""
    client, ended_s = hold.call.client, hold.ended_s
    has_failed = any(one and one.error for one in (hold.call, hold.unlock))
    lost = facts.lost_sessions(client, hold.call.begun_s, ended_s)
    if client.killed_s <= ended_s or (lost and not client.is_mount):
        last_s = inf if client.is_mount else hold.call.done_s
        earlier = (one for one in facts.sessions_of(client) if one.opened_s <= last_s)
        return max((one.ended_s for one in earlier), default=0.0)
    if client.is_mount:  # An interrupted request continues until the cluster answers.
        may_remain = (has_failed and bool(lost)) or isinstance(hold.call.error, InterruptedError)
    else:
        may_remain = has_failed or _was_harmed(facts, hold.unlock)
    if may_remain:
        ended_s = failed_s = (hold.unlock or hold.call).done_s
        while ended_s < facts.record.end_s and facts.unharmed_s(failed_s, ended_s) < UNDO_S:
            ended_s += UNDO_S
        lost = facts.lost_sessions(client, hold.call.begun_s, ended_s)
    return max([ended_s, *(one.ended_s for one in lost)])


def _was_harmed(facts: Facts, release: Call | None) -> bool:
    """The SDK's release returns without an error if the cluster does not answer."""
    if release is None or release.done_s == inf:
        return False
    return facts.unharmed_s(release.begun_s, release.done_s) < release.done_s - release.begun_s


def _check_losses(facts: Facts, ends: dict[Hold, End]) -> Iterator[str]:
    """After the loss of a lock, its program gets an error from each write and from the unlock."""
    uses = [(one, one.unlock) for one in ends if one.unlock and one.call.client.is_mount]
    uses += [(hold, one.call) for one in facts.record.changes for hold in one.holds if hold in ends]
    for hold, call in uses:
        if ends[hold].lost_s < call.begun_s < call.client.killed_s:
            reach(Event.LOCK_LOST)
            if call.error is None:
                yield f"This lock was lost:\n  {hold.call}\nBut this succeeded:\n  {call}"


def _check_late_writes(facts: Facts) -> Iterator[str]:
    """No write under a lock is stored after another client has got that lock."""
    for change in (one for one in facts.record.changes if one.holds):
        track = facts.tracks[change.place]
        for cell in change.cells:
            stored = zip(track.times_s, track.values, strict=True)
            stored_s = next((at_s for at_s, cells in stored if cell in cells), 0.0)
            for other in facts.record.holds if stored_s > change.begun_s else ():
                if other.call.client is not change.call.client and any(
                    one.granted_s < other.granted_s < stored_s and one.conflicts(other)
                    for one in change.holds
                ):
                    yield f"This was stored:\n  {change.call}\nafter this:\n  {other.call}"
                    return


def _check_fences(facts: Facts, valid: dict[Hold, float]) -> Iterator[str]:
    """All programs write to these files under a lock, so nobody else may change a locked cell."""
    for before, after in pairwise(facts.reference.states[1:]):
        for hold, until_s in valid.items():
            if hold.granted_s < after.time_s < until_s and hold.call.client is not after.client:
                cells = slice(*hold.span or (None,))
                if before.places[hold.place][cells] != after.places[hold.place][cells]:
                    yield f"{after.client} wrote at {after.time_s:.6f} s, despite:\n  {hold.call}"


def _check_wait(facts: Facts, hold: Hold, ended: dict[Hold, float]) -> Iterator[str]:
    call = hold.call
    end_s = min(call.done_s, call.client.killed_s, facts.record.end_s)
    if call.client.is_mount and call.error is None and " wait " in call.text:
        for _ in facts.lost_sessions(call.client, call.begun_s + NOTICE_S, end_s - NOTICE_S):
            reach(Event.LOCK_WAIT_REPEATED)
    others = [
        ended_s
        for one, ended_s in ended.items()
        if one.conflicts(hold) or (one.excludes(hold) and one.ended_s < ended_s)
        if one.call.begun_s <= end_s and call.begun_s <= ended_s
    ]
    if call.error is not None and call.error.errno in {errno.EAGAIN, errno.EDEADLK} and not others:
        yield f"Nobody had or wanted this lock:\n  {call}"
    free_s = max([call.begun_s, *others])
    if free_s < end_s and facts.unharmed_s(free_s, end_s) > CALL_S:
        yield f"This lock was free from {free_s:.6f} s on:\n  {call}"
