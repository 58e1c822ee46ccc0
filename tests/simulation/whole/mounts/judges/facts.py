"""The questions about a finished run that several judges ask."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from itertools import pairwise
from math import inf

from tests.simulation.whole.mounts import layout
from tests.simulation.whole.mounts.limits import follow_s
from tests.simulation.whole.mounts.record import Call, Cells, Client, Harm, Look, Place, Record
from tests.simulation.whole.mounts.reference import KnownSession, Reference, State

from nokv.server.shard.name_leases import GRANTED_S

NOTICE_S = 0.3
"""The reference notices within this time that a client has lost its session."""
ANSWER_S = 1.0
"""Without a fault, a client has the result of its command within this time."""
BACKOFF_S = 2.0
"""A client gives up when the pause before its next attempt would end after its deadline."""


def is_name(place: Place) -> bool:
    return isinstance(place[1], bytes)


class Track:
    """The values of a place, each from its time on. A removed file keeps its last one."""

    def __init__(self) -> None:
        self.times_s = [0.0]
        self.values: list[Cells] = [()]
        self.known_s = [0.0]
        """From when no mount may show the value before."""
        self.wholes_s: list[float] = []
        """When a file was replaced as a whole."""

    def during(self, from_s: float, to_s: float, *, on_mount: bool = False) -> list[Cells]:
        first, end = (bisect_right(self.times_s, one) for one in (from_s, to_s))
        first = max(0, first - 1)
        if on_mount:
            late = (one for one in range(first, 0, -1) if self.known_s[one] > from_s)
            first = min(late, default=first + 1) - 1
        return self.values[first:end]

    def changes(self, from_s: float, to_s: float) -> int:
        return len(self.during(from_s, to_s, on_mount=True)) - 1


class Facts:
    def __init__(self, record: Record, reference: Reference) -> None:
        self.record = record
        self.reference = reference
        self.tracks: defaultdict[Place, Track] = defaultdict(Track)
        self.gone_s: defaultdict[Place, float] = defaultdict(lambda: inf)
        """When a file or a directory has left the tree."""
        self.directories = frozenset().union(*(one.directories for one in reference.states))
        self.places = set().union(*(one.places for one in reference.states))
        """All that the model has had. Write-back may remove a file before it commits it."""
        for before, after in pairwise(reference.states):
            for place in before.places.keys() | after.places.keys():
                self._add(place, before, after)

    def _add(self, place: Place, before: State, after: State) -> None:
        old, new = before.places.get(place, ()), after.places.get(place, ())
        if not is_name(place) and place not in after.places:
            self.gone_s[place] = after.time_s
        elif old != new:
            track, known_s = self.tracks[place], after.time_s
            if is_name(place) and old and old[0] in before.directories:
                known_s = self._answered_s(after)
            track.times_s.append(after.time_s)
            track.values.append(new)
            track.known_s.append(known_s)
        if place in after.wholes and after.wholes[place] != before.wholes.get(place):
            self.tracks[place].wholes_s.append(after.time_s)

    def _answered_s(self, state: State) -> float:
        """Return when the call that took a directory's name has returned, or its leases ended."""
        running = [
            one.done_s
            for one in self.record.calls
            if one.client is state.client and one.begun_s <= state.time_s <= one.done_s
            if one.error is None and not one.client.writes_back and one.changes_names
        ]
        return min(max(running, default=inf), state.time_s + GRANTED_S)

    def sessions_of(self, client: Client) -> list[KnownSession]:
        return [one for one in self.reference.sessions.values() if one.client is client]

    def lost_sessions(self, client: Client, from_s: float, to_s: float) -> list[KnownSession]:
        """Return the sessions that a client has lost in this time."""
        return [one for one in self.sessions_of(client) if from_s <= one.lost_s <= to_s + NOTICE_S]

    def may_lose(self, client: Client, place: Place | None, from_s: float, to_s: float) -> bool:
        """Return whether a fault allows a mount to lose changes, or to answer with EIO."""
        harmed_s = self.record.harmed_s
        if client.writes_back:  # After a loss, all calls fail.
            from_s = 0.0
        if place == self.record.mapped:  # A failed publish leaves pages without a base.
            from_s = 0.0
        outages = Harm.NO_CLUSTER, Harm.NO_STORE, Harm.REFUSALS
        away_s = harmed_s(None, from_s - client.wait_s, to_s, *outages)
        if away_s > client.wait_s - BACKOFF_S:
            return True
        bases_s = (one_s for one, one_s in self.record.lost_bases if one is client)
        if place == self.record.mapped and min(bases_s, default=inf) <= to_s:
            return True
        return any(
            one_s <= to_s and self.unharmed_s(one_s, from_s) < ANSWER_S
            for one_s in self._fenced_s(client, place)
        )

    def _fenced_s(self, client: Client, place: Place | None) -> list[float]:
        """Return when the cluster has refused to continue locks or write-back, with good reason."""
        locked, reference = self.record.locked, self.reference
        places = {place, locked[layout.SHM]} if place == locked[layout.WAL] else {place}
        return [
            one.time_s
            for one in reference.reclaims
            if one.is_overtaken and one.old.client is client
            if client.writes_back or one.place in places
        ] + [
            one_s
            for one, one_s in reference.refused_batches
            if one is client and self.lost_sessions(client, 0.0, one_s)
        ]

    def unharmed_s(self, from_s: float, to_s: float) -> float:
        """Return for how much of a time there was no fault at all."""
        return to_s - from_s - self.record.harmed_s(None, from_s, to_s, *Harm)

    def followed_s(self, look: Look) -> float:
        """Return the time up to which a read must show the changes, although its file was open.

        It may miss the last ones before a removal, or before a replacement as a whole.
        """
        wholes_s = (one for one in self.tracks[look.place].wholes_s if one > look.since_s)
        end_s = from_s = min(look.call.begun_s, self.gone_s[look.place], *wholes_s)
        while from_s > look.since_s and (left_s := follow_s() - self.unharmed_s(from_s, end_s)) > 0:
            from_s -= max(left_s, NOTICE_S)
        return max(from_s, look.since_s)

    def has_left(self, call: Call) -> bool:
        """Return whether a directory on the paths of a call was removed by its end."""
        above = (one[0] for one in call.places if is_name(one))
        return any(self.gone_s[one] <= call.done_s for one in above)
