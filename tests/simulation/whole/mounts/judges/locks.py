"""A lock has one holder, protects its cells, and is refused or delayed only by another one."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from itertools import pairwise
from math import inf

from tests.simulation.whole.mounts.judges.facts import Facts
from tests.simulation.whole.mounts.judges.progress import CALL_S
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import Call, Hold
from tests.simulation.whole.mounts.reference import KnownSession

from nokv.types.shards import shard_of

UNDO_S = 1.0
"""The SDK withdraws a request in the background, after its call has failed."""


def check(facts: Facts) -> Iterator[str]:
    holds = facts.record.holds
    valid = {one: _valid_until_s(facts, one) for one in holds if one.granted_s < inf}
    for one, until_s in valid.items():
        for other, other_until_s in valid.items():
            is_shared = one.granted_s <= other.granted_s < min(until_s, other_until_s)
            if is_shared and one.conflicts(other):
                yield f"Two owners held a lock at the same time:\n  {one.call}\n  {other.call}"
        yield from _check_loss(facts, one)
    yield from _check_fences(facts, valid)
    ended = {one: _ended_s(facts, one) for one in holds}
    for one in holds:
        yield from () if one.is_rest else _check_wait(facts, one, ended)


def _session(facts: Facts, hold: Hold) -> KnownSession:
    """Return the session that has got a lock."""
    sessions = (one for one in facts.sessions_of(hold.call.client) if one.opened_s < hold.granted_s)
    return [one for one in sessions if one.session.shard == shard_of(*hold.place)][-1]


def _valid_until_s(facts: Facts, hold: Hold) -> float:
    released_s = hold.unlock.begun_s if hold.unlock is not None else inf
    return min(released_s, _session(facts, hold).ended_s, hold.call.client.killed_s)


def _ended_s(facts: Facts, hold: Hold) -> float:
    """Return from when the cluster certainly has nothing of a lock or its request."""
    client, ended_s = hold.call.client, hold.ended_s
    has_failed = any(one and one.error for one in (hold.call, hold.unlock))
    if client.killed_s <= ended_s or facts.lost_sessions(client, hold.call.begun_s, ended_s):
        earlier = (one for one in facts.sessions_of(client) if one.opened_s <= hold.call.done_s)
        return max((one.ended_s for one in earlier), default=0.0)
    if not client.is_mount and (has_failed or _was_harmed(facts, hold.unlock)):
        ended_s = failed_s = (hold.unlock or hold.call).done_s
        while ended_s < facts.record.end_s and facts.unharmed_s(failed_s, ended_s) < UNDO_S:
            ended_s += UNDO_S
    return ended_s


def _was_harmed(facts: Facts, release: Call | None) -> bool:
    """The SDK's release returns without an error if the cluster does not answer."""
    if release is None or release.done_s == inf:
        return False
    return facts.unharmed_s(release.begun_s, release.done_s) < release.done_s - release.begun_s


def _check_loss(facts: Facts, hold: Hold) -> Iterator[str]:
    unlock = hold.unlock
    if unlock is None or not hold.call.client.is_mount:
        return
    if _session(facts, hold).lost_s < unlock.begun_s < hold.call.client.killed_s:
        reach(Event.LOCK_LOST)
        if unlock.error is None:
            yield f"This lock was lost:\n  {hold.call}\nBut this succeeded:\n  {unlock}"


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
