"""The leader's part of delegations: leases, polls, and the commands that wait for a recall.

A holder of read delegations uses its memory only while it has a lease. Each poll renews that, and
its answer names all recalls since the last one. So a recall may end once each holder has
acknowledged it or lacks a lease.

A holder of a write delegation learns of its recall from the result of its next batch. That recall
ends when it returns the delegation, or when its session ends.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from nokv.errors import Delegated, Forbidden, NotLeader, NotReady, Overloaded
from nokv.server.net.token_auth import DEFAULT_LIMITS, LimitsOf
from nokv.server.shard.lock_waits import Caller
from nokv.state.machine import StateMachine
from nokv.state.store.delegations import EVERYTHING, Blocked, Recall
from nokv.types.commands import Op
from nokv.types.delegations import (
    BRIEF_LEASE_S,
    DELEGATIONS_MAX,
    LEASE_S,
    QUIET_MAX_S,
    QUIET_S,
    Delegate,
    EndRecalls,
    Place,
)
from nokv.types.values import Caller as User
from nokv.wire.rpc import PollRecalls, RecallsReply

GRANTED_S: Final = LEASE_S * 1.01
"""How long the leader counts a lease. Clocks of two machines may differ by a hundredth in speed."""
BRIEFLY_S: Final = BRIEF_LEASE_S * 1.01

PARKED_S: Final = 0.5
"""How long a poll waits for a recall. Two polls and two ticks must fit into a lease."""

HOLDERS_MAX: Final = 65_536
"""Holders with a lease."""


_ROOT: Final = User()

REPORTED_MAX: Final = 4096
"""Directories in one answer. A holder that has missed more drops all its memory."""

ENDED_MAX: Final = 4096
"""Recalls in one `EndRecalls`."""


@dataclass(slots=True)
class _Lease:
    number: int
    """Of the last poll."""
    cursor: int
    until_s: float
    user: User = _ROOT
    """The caller of the holder's token, or root."""


def _count_down[K](counts: Counter[K], keys: Iterable[K]) -> None:
    for key in keys:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]


class Recalls:
    """Ends recalls while this node leads. Call `poll`, `applied` and `tick` between entries.

    Args:
        machine: has the delegations.
        end: proposes the command unless one is in flight, and calls the function after it.
        now_s: the monotonic clock.
        limits_of: returns how many clients of one token may hold delegations.
    """

    def __init__(
        self,
        machine: StateMachine,
        end: Callable[[EndRecalls, Callable[[], None]], None],
        now_s: Callable[[], float],
        limits_of: LimitsOf = lambda _: DEFAULT_LIMITS,
    ) -> None:
        self.limits_of = limits_of
        self._machine = machine
        self._end = end
        self._now_s = now_s
        self._blind_until_s: float | None = None
        """When all leases of earlier leaders are over. None: this node does not lead."""
        self._leases: OrderedDict[int, _Lease] = OrderedDict()
        """By holder, in the order of their polls. So a brief one may remain after its end."""
        self._parked: OrderedDict[int, Caller] = OrderedDict()
        """The polls without an answer, in the same order."""
        self._of_token: Counter[int] = Counter()
        """Token -> the number of its leases."""
        self._open: dict[int, tuple[float, list[int]]] = {}
        """Version of a recall -> when it ends at the latest, and the holders that it waits for."""
        self._held: dict[Callable[[], None], Blocked] = {}
        """The function that proposes a command again -> the recalls that the command waits for."""
        self._fenced: dict[Callable[[], None], tuple[int, int]] = {}
        """The same -> view and token of the write delegation that the command waits for."""
        self._writers: set[tuple[int, int]] = set()
        """At least the values of `_fenced`."""
        self._claims: Counter[Place | bytes] = Counter()
        """Those of all commands in `_held`."""
        self._quiet: OrderedDict[Place, tuple[float, float]] = OrderedDict()
        """Recalled directories: until when they are not delegated again, and how long that is."""
        self.polls_total = 0
        self.recalls_total = 0
        self.held_total = 0

    @property
    def holders(self) -> int:
        """The number of leases."""
        return len(self._leases)

    @property
    def leads(self) -> bool:
        """Whether this node ends recalls."""
        return self._blind_until_s is not None

    @property
    def may_hold_back(self) -> bool:
        """Whether a command that is proposed now may meet a delegation."""
        machine = self._machine
        return bool(machine.delegations.rows) or machine.has_writers or not self.leads

    @property
    def has_held_back(self) -> bool:
        """Whether the state machine has ever held back a command."""
        delegations = self._machine.delegations
        return bool(delegations.blocked or delegations.blocked_by_writer)

    def start_leading(self) -> None:
        """Start leading, without knowledge of the leases that earlier leaders gave."""
        self._blind_until_s = self._now_s() + GRANTED_S

    def step_down(self) -> None:
        """Fail all polls, and let the held commands find out that this node does not lead."""
        self._blind_until_s = None
        for table in (self._leases, self._of_token, self._open):
            table.clear()
        while self._parked:
            self._parked.popitem()[1].fail(NotLeader("the leader is changing"))
        self._release_held()
        self._release_fenced()

    # ------------------------------------------------------------ commands

    def check(self, op: Op) -> None:
        """Keep a request for a delegation from making a held command wait again.

        Raises:
            Delegated: the read delegation is not granted now.
        """
        if not isinstance(op, Delegate):
            self._release_fenced()  # the last holder may be back before the end of the entry
        elif self._is_quiet(place := (op.view, op.inode)) or self._is_claimed(place):
            raise Delegated("others may be changing this directory, so it is not delegated now")

    def _is_quiet(self, place: Place) -> bool:
        return place in self._quiet and self._now_s() < self._quiet[place][0]

    def _is_claimed(self, place: Place) -> bool:
        claims = self._machine.claims_of(place) if self._claims else ()
        return claims is None or any(one in self._claims for one in claims)

    def hold(self, version: int, again: Callable[[], None], *, is_repeated: bool = False) -> None:
        """Call `again` when the recalls have ended that held back the command of this version.

        Also call it when this node does not lead. A command that was held before claims
        everything, because its paths may lead elsewhere at each attempt.
        """
        self.held_total += 1
        delegations = self._machine.delegations
        writer = delegations.blocked_by_writer.get(version)
        blocked = delegations.blocked.get(version, Blocked())
        if writer is not None and self._is_fenced(writer):
            self._fenced[again] = writer
            self._writers.add(writer)
        elif self._waits(blocked):
            self._held[again] = blocked._replace(claims=EVERYTHING) if is_repeated else blocked
            self._claims.update(self._held[again].claims)
        else:
            again()

    def forget(self, again: Callable[[], None]) -> None:
        """Drop a command that `hold` was called for."""
        _count_down(self._claims, self._held.pop(again, Blocked()).claims)
        self._fenced.pop(again, None)

    def _is_fenced(self, writer: tuple[int, int]) -> bool:
        return self.leads and self._machine.writer_holds(*writer)

    def _release_fenced(self) -> None:
        """Propose the commands whose write delegations have ended, in their order."""
        ended = {one for one in self._writers if not self._is_fenced(one)}
        if ended:
            self._writers -= ended
            fenced = self._fenced
            self._fenced = {again: one for again, one in fenced.items() if one not in ended}
            for again, writer in fenced.items():
                if writer in ended:
                    again()

    def _waits(self, blocked: Blocked) -> bool:
        recalls = self._machine.delegations.recalls
        return self.leads and any(version in recalls for version in blocked.recalls)

    def _release_held(self) -> None:
        """Propose the commands whose recalls have ended, in their order."""
        for again in [again for again, one in self._held.items() if not self._waits(one)]:
            self.forget(again)
            again()

    # ------------------------------------------------------------ polls

    def poll(self, call: Caller, poll: PollRecalls, user: User | None = None) -> None:
        """Renew or end a lease. Call it after a ReadIndex that began after the poll arrived.

        `user` is the caller of the connection's token.
        """
        self.polls_total += 1
        old, user = self._leases.get(poll.holder), user or _ROOT
        token = user.token
        if not self.leads:
            call.fail(NotLeader("this node does not lead"))
        elif old is not None and old.user.token != token:
            call.fail(Forbidden("another client has this number as a holder of delegations"))
        elif old is None and token and self._of_token[token] >= self.limits_of(user).clients:
            call.fail(Overloaded(f"{self._of_token[token]} clients of this token hold delegations"))
        elif old is not None and poll.number < old.number:
            call.fail(NotReady("a later poll of this holder arrived first"))
        elif old is None and len(self._leases) >= HOLDERS_MAX:
            call.fail(Overloaded(f"{HOLDERS_MAX} clients hold delegations"))
        else:
            if old is not None:
                self._end_lease(poll.holder)
            self._of_token[token] += 1
            length_s = BRIEFLY_S if poll.is_brief else GRANTED_S
            lease = _Lease(poll.number, poll.cursor, self._now_s() + length_s, user)
            self._leases[poll.holder], self._parked[poll.holder] = lease, call
            if not poll.waits or self._news(poll.holder, lease) != ():
                self._answer(poll.holder)
            if poll.is_last:
                self._end_lease(poll.holder)
            self._end_finished()

    def _news(self, holder: int, lease: _Lease) -> tuple[Place, ...] | None:
        """Return the directories that a holder has to drop; None: all."""
        if lease.cursor > self._machine.version:
            return None
        places = self._machine.delegations.recalled_after(lease.cursor, holder)
        covers, user = self._machine.covers, lease.user
        if user.token and places and not all(covers(user, view) for view, _ in places):
            return None  # it must not learn of such a one, but may have cached it while it could
        return None if places is None or len(places) > REPORTED_MAX else tuple(places)

    def _answer(self, holder: int) -> None:
        if (call := self._parked.pop(holder, None)) is not None:
            news = self._news(holder, self._leases[holder])
            call.answer(RecallsReply(self._machine.version, news))

    def _end_lease(self, holder: int) -> None:
        self._answer(holder)
        _count_down(self._of_token, [self._leases.pop(holder).user.token])

    # ------------------------------------------------------------ recalls

    def applied(self) -> None:
        """Notify holders of new recalls, and propose the commands whose recalls have ended."""
        if self._fenced:
            self._release_fenced()
        recalls = self._machine.delegations.recalls
        if self.leads and recalls.keys() != self._open.keys():
            self._open = {v: self._open.get(v) or self._begin(one) for v, one in recalls.items()}
            self._release_held()
            self._end_finished()

    def _begin(self, recall: Recall) -> tuple[float, list[int]]:
        now_s, leases = self._now_s(), self._leases
        self.recalls_total += 1
        named = leases if recall.holders is None else recall.holders
        holders = [holder for holder in named if holder in leases]
        for holder in holders:
            self._answer(holder)
        for place in recall.places:
            until_s, length_s = self._quiet.pop(place, (-math.inf, 0.0))
            length_s = min(2 * length_s, QUIET_MAX_S) if now_s < until_s + QUIET_MAX_S else QUIET_S
            self._quiet[place] = now_s + length_s, length_s
        return now_s + GRANTED_S, holders

    def _end_finished(self) -> None:
        now_s = self._now_s()
        if not self._open or self._blind_until_s is None or now_s < self._blind_until_s:
            return
        finished = []
        for version, (until_s, holders) in self._open.items():
            while holders:  # one that has dropped the directories never gets them back
                lease = self._leases.get(holders[-1])
                if lease is not None and lease.cursor < version and now_s < lease.until_s:
                    break
                holders.pop()
            if not holders or now_s >= until_s:
                finished.append(version)
        if finished:
            self._end(EndRecalls(tuple(finished[:ENDED_MAX])), self._end_finished)

    def tick(self) -> None:
        """Answer the polls that have waited long enough, and forget what has expired."""
        now_s, leases, parked = self._now_s(), self._leases, self._parked
        due_s = now_s + GRANTED_S - PARKED_S
        while parked and leases[holder := next(iter(parked))].until_s <= due_s:
            self._answer(holder)
        while leases and leases[holder := next(iter(leases))].until_s <= now_s:
            self._end_lease(holder)
        quiet, old_s = self._quiet, now_s - QUIET_MAX_S
        while quiet and (len(quiet) > DELEGATIONS_MAX or next(iter(quiet.values()))[0] <= old_s):
            quiet.popitem(last=False)
        self.applied()
        self._end_finished()
