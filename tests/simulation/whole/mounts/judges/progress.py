"""Calls return, healthy sessions survive, dead ones end, and the history follows the changes."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from tests.simulation.whole.mounts.judges.facts import Facts
from tests.simulation.whole.mounts.record import Harm
from tests.simulation.whole.mounts.reference import KnownSession

CALL_S = 12.0
"""No call needs longer than this, without the time of faults and of waits for a lock."""
SLACK_S = 2.5
"""For the period of a duty, and for the commit of its command."""


def check(facts: Facts) -> Iterator[str]:
    waits = {one.call for one in facts.record.holds}
    for call in facts.record.calls:
        end_s = min(call.done_s, call.client.killed_s, facts.record.end_s)
        if call not in waits and facts.unharmed_s(call.begun_s, end_s) > CALL_S + call.pause_s:
            yield f"No fault explains how long this took:\n  {call}"
    for known in facts.reference.sessions.values():
        if known.client is not None:
            yield from _check_session(facts, known)
    yield from _check_moments(facts)


def _check_session(facts: Facts, known: KnownSession) -> Iterator[str]:
    client, ttl_s, record = known.client, known.session.ttl_ns / 1e9, facts.record
    if known.lost_s < min(client.killed_s, record.end_s):
        away_s = record.harmed_s(client, known.lost_s - ttl_s - 1, known.lost_s, Harm.NO_CLUSTER)
        if away_s < ttl_s * 5 / 6 - SLACK_S:
            yield f"{client} has lost a session at {known.lost_s:.1f} s, although it was healthy."
    silent_s, ended_s = min(known.lost_s, client.killed_s), min(known.ended_s, record.end_s)
    # A new leader gives each session its full time again, and so does a renewal that was held up.
    outages = (
        one
        for one in record.faults
        if one.harm is Harm.NO_CLUSTER
        if not one.client or (one.affects(client) and one.from_s < known.lost_s < client.killed_s)
    )
    silent_s = max([silent_s, *(one.to_s for one in outages if one.from_s < ended_s)])
    if ended_s > silent_s + ttl_s + SLACK_S:
        yield f"A dead session of {client} was still there at {ended_s:.1f} s."


def _check_moments(facts: Facts) -> Iterator[str]:
    moments, minute_s = facts.reference.moments, facts.record.minute_s
    for state in facts.reference.states[1:] if minute_s else ():
        later_s = (one.recorded_s for one in moments if one.version >= state.version)
        recorded_s = min(next(later_s, inf), facts.record.end_s)
        if facts.unharmed_s(state.time_s, recorded_s) > minute_s + SLACK_S:
            yield f"The history lacks the change of {state.time_s:.6f} s."
            return
