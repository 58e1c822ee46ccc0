"""Judges the names and bytes of mounts, by "What holds" in `docs/guides/mount.md`.

- The cluster changes a cell only as a program has asked, once, and in the order of the requests.
- A change is stored when its sync returns, and without one after some seconds.
- A program sees what was stored before its open or its lock, and what its own mount has changed.
- A file that remains open shows the changes of other clients after some seconds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from math import inf

from tests.simulation.whole.mounts.judges.facts import Facts, is_name
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import (
    HOLE,
    SOME,
    Cells,
    Change,
    Client,
    Look,
    Place,
    show,
)
from tests.simulation.whole.mounts.reference import State

STORED_S = 9.0
"""Without a sync or a fault, a write is stored within 5 seconds and the time of a publish."""


def check(facts: Facts) -> Iterator[str]:
    judge = _Judge(facts)
    for before, after in pairwise(facts.reference.states[1:]):
        if after.client is None or after.client.is_mount:
            yield from judge.check_command(before, after)
    for change in facts.record.changes:
        yield from judge.check_stored(change)
    yield from judge.check_order()
    for look in facts.record.looks:
        yield from judge.check_look(look)


def _at(cells: Cells, index: int) -> object:
    return cells[index] if index < len(cells) else None


def _fits(cell: object, allowed: set[object]) -> bool:
    if cell is not None and SOME in allowed:
        return True
    return allowed - {None} != set() if cell == SOME else cell in allowed


def _where(place: Place, index: int) -> str:
    return f"{place[1].decode()!r} in {place[0]}" if is_name(place) else f"cell {index} of {place}"


class _Judge:
    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._own: defaultdict[tuple[Client, Place], list[Change]] = defaultdict(list)
        """The changes of each mount and place, in the order of their requests."""
        for one in sorted(facts.record.changes, key=lambda one: one.order):
            self._own[one.call.client, one.place].append(one)
        self._shown: dict[tuple[Client, Place, int], tuple[float, int]] = {}
        """The order of the last change of a mount that a cell has shown."""
        self._first_s: dict[Change, float] = {}
        """When a command has first done something that only this change explains."""
        self._written: dict[object, tuple[float, Client | None]] = {}
        """When each cell was stored, and by whom."""
        for state in reversed(facts.reference.states):
            for cells in state.places.values():
                self._written |= dict.fromkeys(cells, (state.time_s, state.client))
        self._values = cache(self._values)
        self._landed_s = cache(self._landed_s)

    def _values(self, change: Change) -> set[object]:
        """Return the inodes that a change may give to a name."""
        if change.source is None:
            return set(change.cells)
        end_s = inf if change.call.error else change.call.done_s
        moved = self._facts.tracks[change.source].during(change.begun_s, end_s)
        return {*change.cells, *(one[0] for one in moved if one)}

    def _gives(self, change: Change, index: int) -> set[object]:
        """Return what a change may put into a cell; nothing if it leaves that alone."""
        if change.cut is not None:
            return {None} if index >= change.cut else set()
        if change.start is None or not 0 <= index - change.start < len(change.cells):
            return set()
        return self._values(change) if change.source else {change.cells[index - change.start]}

    # ------------------------------------------------------------ commands

    def check_command(self, before: State, after: State) -> Iterator[str]:
        for place in sorted(before.places.keys() | after.places.keys(), key=str):
            if (place[0] if is_name(place) else place) not in after.places:
                continue
            old, new = before.places.get(place, ()), after.places.get(place, ())
            if old != new and (problem := self._explain(place, old, new, before, after)):
                yield f"{after.time_s:.6f} s: {after.client or 'a node'} has {problem}"

    def _explain(self, place: Place, old: Cells, new: Cells, before: State, after: State) -> str:
        now_s, client = after.time_s, after.client
        own = [one for one in self._own[client, place] if one.begun_s <= now_s <= _over_s(one)]
        if problem := self._place_appends(own, old, new):
            return problem
        shown = {}
        for index in range(max(len(old), len(new))):
            was, now = _at(old, index), _at(new, index)
            if was == now:
                continue
            last = self._shown.get((client, place, index), (0.0, inf))
            unused = [one for one in own if one.order > last]
            cuts = [one for one in unused if self._may_cut(one, index, was)]
            if now is None or now == HOLE:
                found = cuts[:1] if was is not None else []
                grows = any(one.start is None or index < one.end for one in own)
                is_right = (was is None or found) and (now is None or grows)
            else:
                giving = (one for one in unused if _fits(now, self._gives(one, index)))
                found = [one for one in giving if self._may_add(one, was, cuts, before, after)][:1]
                is_right = bool(found)
            if not is_right:
                return f"changed {_where(place, index)} from {show(was)} to {show(now)}, unasked."
            for one in found:
                shown[client, place, index] = one.order
                self._first_s.setdefault(one, now_s)
        self._shown |= shown
        return ""

    def _place_appends(self, own: list[Change], old: Cells, new: Cells) -> str:
        """Note where the appends lie that a command has stored."""
        end = 0
        for one in own:
            found = [cell for cell in one.cells if cell in new] if one.start is None else []
            if found:
                one.start = new.index(found[0]) - one.cells.index(found[0])
                is_covered = any(other.start is not None for other in own[own.index(one) + 1 :])
                is_cut = any(other.cut is not None for other in own)
                is_whole = len(found) == len(one.cells) or is_covered
                if not is_whole or one.start < (0 if is_cut else max(end, len(old))):
                    return f"not appended at the end, and in one piece: {one.call}"
                end = one.end
        return ""

    def _may_cut(self, change: Change, index: int, was: object) -> bool:
        """A call that has returned removes nothing that another client stores later."""
        if change.cut is None or index < change.cut:
            return False
        written_s, writer = self._written.get(was, (0.0, None))
        is_late = was != HOLE and writer is not change.call.client and change.call.error is None
        return not (is_late and written_s > change.call.done_s)

    def _may_add(
        self, change: Change, was: object, cuts: list[Change], before: State, after: State
    ) -> bool:
        """Only a rename replaces a name, and it takes the old one away at the same time."""
        if not is_name(change.place) or change.call.client.writes_back:
            return True
        if change.source is None:
            return was is None or bool(cuts)
        moved = after.places[change.place]
        return before.places.get(change.source) == moved and change.source not in after.places

    # ------------------------------------------------------------ durability

    def _landed_s(self, change: Change, index: int) -> float:
        """Return when a cell has first shown a change, or a later one of its mount."""
        track, found_s = self._facts.tracks[change.place], inf
        for one in self._own[change.call.client, change.place]:
            if one.order >= change.order and (gives := self._gives(one, index)):
                gives = gives | {HOLE} if None in gives else gives
                # An open with O_TRUNC may have found the file empty at its lookup.
                is_truncation = one.cut is not None and not is_name(one.place)
                begun_s = one.call.begun_s if is_truncation else one.begun_s
                ends_s = [*track.times_s[1:], inf]
                for from_s, to_s, cells in zip(track.times_s, ends_s, track.values, strict=True):
                    if to_s > begun_s and _fits(_at(cells, index), gives):
                        found_s = min(found_s, max(from_s, begun_s))
                        break
        return found_s

    def _stored_s(self, change: Change) -> float:
        """Return when all of a change was stored, or had become needless."""
        place = change.place
        later = [one for one in self._own[change.call.client, place] if one.order > change.order]
        cut_s = min((one.begun_s for one in later if one.cut is not None), default=inf)
        if change.start is None:
            # Write-back appends in its own memory, so later writes may cover all of it.
            covering = [one for one in later if one.call.client.writes_back and not one.appends]
            stored_s = min([cut_s, *(one.begun_s for one in covering)])
        elif change.cut is None:
            stored_s = max(self._landed_s(change, one) for one in range(change.start, change.end))
        else:
            stored_s = self._truncated_s(change, cut_s)
        inode = place[0] if is_name(place) else place
        if inode not in self._facts.places or self._is_needless(change):
            return 0.0
        return min(stored_s, self._facts.gone_s[inode])

    def _truncated_s(self, change: Change, cut_s: float) -> float:
        """It may precede whatever others store during its call."""
        track, call = self._facts.tracks[change.place], change.call
        removed = range(change.cut, min(map(len, track.during(call.begun_s, call.done_s))))
        values = track.during(call.begun_s, inf)
        stored_s = max((self._landed_s(change, one) for one in removed), default=0.0)
        times_s = track.times_s[-len(values) :]
        grown = (at_s for at_s, one in zip(times_s, values, strict=True) if len(one) >= change.cut)
        return max(stored_s, min(next(grown, inf), cut_s))

    def _is_needless(self, change: Change) -> bool:
        """Return whether it is part of a rename whose two names had the same inode."""
        if change.source is None:
            return False
        states = self._facts.reference.states_during(change.begun_s, change.call.done_s)
        return any(
            one.places.get(change.place, 0) == one.places.get(change.source) for one in states
        )

    def check_stored(self, change: Change) -> Iterator[str]:
        call, facts = change.call, self._facts
        if call.error is not None:
            return
        stored_s, sync = self._stored_s(change), change.synced_by
        if sync and stored_s > sync.done_s:
            yield f"This was not stored:\n  {call}\nwhen this succeeded:\n  {sync}"
        flush = change.flushed_by
        is_early = flush is not None and stored_s > flush.done_s
        if is_early and not facts.may_lose(call.client, change.place, call.since_s, flush.done_s):
            yield f"This was not stored:\n  {call}\nwhen this succeeded:\n  {flush}"
        is_lost = call.client.writes_back and stored_s == inf > change.closed_s
        if is_lost and not any(one > call.done_s for one in facts.reference.incomplete_s):
            yield f"This was lost, and the tree was not marked as incomplete:\n  {call}"
        end_s = min(stored_s, call.client.killed_s, facts.record.end_s)
        is_late = end_s > call.done_s and facts.unharmed_s(call.done_s, end_s) > STORED_S
        if is_late and not facts.may_lose(call.client, change.place, call.since_s, end_s):
            yield f"This was not stored within {STORED_S:g} s:\n  {call}"

    def check_order(self) -> Iterator[str]:
        """With write-back, no change survives without all earlier ones."""
        changes = [one for one in self._facts.record.changes if one.call.client.writes_back]
        closed = [(one, self._stored_s(one)) for one in changes if one.closed_s < inf]
        for later in filter(self._first_s.__contains__, changes):
            for one, stored_s in closed:
                is_earlier = one.call.client is later.call.client and one.closed_s < later.begun_s
                if is_earlier and stored_s > self._first_s[later]:
                    yield f"This was stored:\n  {later.call}\nbefore this:\n  {one.call}"
                    return

    # ------------------------------------------------------------ looks

    def check_look(self, look: Look) -> Iterator[str]:
        call, facts = look.call, self._facts
        own = [one for one in self._own[call.client, look.place] if one.begun_s <= call.done_s]
        own = [one for one in own if _over_s(one) >= look.since_s]
        since_s = facts.followed_s(look) if look.is_read else look.since_s
        since_s = min([since_s, *(one.begun_s for one in own if one.call.done_s > look.since_s)])
        if not own and facts.tracks[look.place].changes(look.since_s, since_s) > 0:
            reach(Event.CHANGE_FOLLOWED)
        if facts.may_lose(call.client, look.place, call.since_s, call.done_s):
            required = []
        else:
            required = [one for one in own if self._must_show(one, look)]
        seen = dict(enumerate(look.cells, look.start))
        if look.cells[-1] is None:
            ends = (one.end - 1 for one in required if one.start is not None)
            seen |= {one: None for one in ends if one >= look.start + len(look.cells)}
        track = facts.tracks[look.place]
        values = track.during(since_s, call.done_s, on_mount=True)
        hidden = self._hidden_by_pages(look, since_s) if look.place == facts.record.mapped else []
        has_shrunk = any(len(new) < len(old) for old, new in pairwise(values))
        for index, cell in seen.items():
            last = next((one for one in reversed(required) if self._gives(one, index)), None)
            shown, mine = values, own
            if hidden and facts.record.mapped_by.get(index) is not call.client:
                shown = hidden
            if last is not None:
                landed_s, mine = self._landed_s(last, index), own[own.index(last) :]
                from_s = max(since_s, landed_s)
                shown = track.during(from_s, call.done_s, on_mount=landed_s < since_s)
                shown = shown if landed_s <= call.done_s else []
            allowed = {_at(one, index) for one in shown}
            allowed = allowed.union(*(self._gives(one, index) for one in mine))
            if not _fits(cell, allowed):
                allowed |= self._beyond_the_end(look, own, index, allowed, has_shrunk=has_shrunk)
            if not _fits(cell, allowed):
                right = " or ".join(sorted(map(show, allowed)))
                saw = f"{show(cell)} as {_where(look.place, index)}"
                yield f"This saw {saw}, not {right}:\n  {call}"
                return

    def _hidden_by_pages(self, look: Look, since_s: float) -> list[Cells]:
        """Return what a mapped file may show. Its unstored pages hide other mounts' changes."""
        call = look.call
        for one in sorted(self._own[call.client, look.place], key=_over_s, reverse=True):
            if one.begun_s <= call.done_s and _over_s(one) >= since_s:
                since_s = min(since_s, one.call.since_s)
        return self._facts.tracks[look.place].during(since_s, call.done_s)

    def _must_show(self, change: Change, look: Look) -> bool:
        call = change.call
        if call.error is not None or call.done_s >= look.call.begun_s or self._is_needless(change):
            return False
        if self._facts.may_lose(call.client, change.place, call.since_s, look.call.done_s):
            return False
        if change.appends and not (look.has_appends or call.client.writes_back):
            return False
        # An open that began before the change may have read the file before it, too.
        is_shared = change.node == look.node and look.opened_s <= _over_s(change)
        return is_shared or call.done_s <= look.since_s

    def _beyond_the_end(
        self, look: Look, own: list[Change], index: int, allowed: set[object], *, has_shrunk: bool
    ) -> set[object]:
        """Return what a cell may also show because of holes, appends and changes of the size."""
        more: set[object] = set()
        is_resized = has_shrunk or any(index < one.end or one.cut is not None for one in own)
        if any(one.start is None for one in own):  # The kernel's size may include lost appends.
            call = look.call
            is_resized |= self._facts.may_lose(call.client, look.place, call.since_s, call.done_s)
        if is_resized and None in allowed and not is_name(look.place):
            more.add(HOLE)
        for one in own:
            if one.appends and (look.cells[0] == SOME or one.start is None):
                more.update(one.cells)
        return more


def _over_s(change: Change) -> float:
    """Return from when the mount has nothing left of a change."""
    return inf if change.synced_by is None else change.synced_by.done_s
