"""Leases and recalls: the real state, leader and holders, under a clock that the test holds."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from copy import copy
from functools import partial
from itertools import count
from random import Random
from unittest import mock

import pytest
from tests.unit.rules import Rule
from tests.unit.state.shard import Shard

from nokv.errors import Delegated, NokvError, NotLeader, NotReady, Overloaded
from nokv.server.shard import delegation_recalls as leader
from nokv.server.shard.delegation_recalls import Recalls
from nokv.server.shard.leader_duties import TICK_MS
from nokv.state.store import delegations as store
from nokv.types.commands import Op, SetAttr
from nokv.types.delegations import (
    BRIEF_LEASE_S,
    LEASE_S,
    QUIET_S,
    Delegate,
    DelegationReply,
    EndRecalls,
    GetDelegation,
)
from nokv.types.results import Result
from nokv.types.values import At
from nokv.wire.rpc import PollRecalls, RecallsReply
from nokv_fuse.metadata.delegations import IDLE_NS, Delegations, Grant

COMMIT_S = 0.002
WAIT_MAX_S = 2.0


class Call:
    """A poll at the leader, which gets one answer."""

    def __init__(self, then: Callable[[object], None] = lambda _: None) -> None:
        self.got: object = None
        self._then = then

    def answer(self, body: object) -> None:
        assert self.got is None
        self.got = body
        self._then(body)

    def fail(self, error: NokvError, leader: str = "") -> None:
        del leader
        self.answer(error)


class World:
    """One state, its present leader, and a queue of events."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.shard = Shard()
        self.directories = [At(0, self.shard.mkdir(name).inode) for name in "abcdef"]
        self.mtimes = {at: self.read(at, 1)[1].attr.mtime_ns for at in self.directories}
        self.holders: list[Holder] = []
        self.waits_s: list[float] = []
        """Of each change that began and ended under one leader."""
        self.counts: Counter[str] = Counter()
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = count(1)
        self._is_ending = False
        self.recalls = Recalls(self.shard.machine, self._end, lambda: self.now_s)
        self.recalls.start_leading()
        self._tick()

    def later(self, delay_s: float, event: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now_s + delay_s, next(self._numbers), event))

    def run(self, seconds: float) -> None:
        end_s = self.now_s + seconds
        while self._events[0][0] <= end_s:
            self.now_s, _, event = heapq.heappop(self._events)
            event()
        self.now_s = end_s

    def _tick(self) -> None:
        self.recalls.tick()
        self.later(TICK_MS / 1000, self._tick)

    def elect(self, *, restarts: bool = False) -> None:
        old, self.recalls = self.recalls, Recalls(self.shard.machine, self._end, lambda: self.now_s)
        if restarts:
            self.shard.machine.reload()
        self.recalls.start_leading()
        old.step_down()

    def propose(self, op: Op, then: Callable[[Result], object]) -> None:
        def commit() -> None:
            (result,) = self.shard.entry(self.shard.command(op))
            self.recalls.applied()
            then(result)

        self.later(COMMIT_S, commit)

    def _end(self, op: EndRecalls, then: Callable[[], None]) -> None:
        def ended(_: Result) -> None:
            self._is_ending = False
            then()

        if not self._is_ending:
            self._is_ending = True
            self.propose(op, ended)

    def read(self, at: At, holder: int) -> tuple[int, DelegationReply]:
        reply = self.shard.read(GetDelegation(at, holder))
        assert isinstance(reply, DelegationReply)
        return self.shard.machine.version, reply

    def change(self, at: At) -> None:
        """Change a directory, and wait for its recall."""
        mtime_ns, begun_s, first = next(self._numbers), self.now_s, self.recalls
        op = SetAttr(at, mtime_ns=mtime_ns)

        def done(result: Result) -> None:
            if result.code == Delegated.code:
                self.counts["held"] += 1
                self.recalls.hold(result.version, partial(self.propose, op, done))
                return
            assert not result.code
            self.counts["open"] -= 1
            self.mtimes[at] = mtime_ns
            if self.recalls is first:
                self.waits_s.append(self.now_s - begun_s)
            for holder in self.holders:
                holder.check()

        self.counts["open"] += 1
        self.propose(op, done)

    # Shorthands of the scripted tests.

    def grant(self, at: At, holder: int = 1) -> None:
        self.shard.do(Delegate(at.view, at.inode, holder))

    def poll(self, number: int, cursor: int | None = None, holder: int = 1, **how: bool) -> Call:
        call, cursor = Call(), self.shard.machine.version if cursor is None else cursor
        self.recalls.poll(call, PollRecalls(holder, number, cursor, **how))
        return call


class Holder:
    """A mount that pauses and idles, with its own clock, behind a bad network."""

    def __init__(self, world: World, number: int, random: Random) -> None:
        self._world, self._random = world, random
        self._speed = random.uniform(0.991, 1.009)
        self._delegations = Delegations(number, 5, lambda _: None)
        self._polling = 0
        """The number of the poll whose answer it waits for."""
        self._paused_until_s = self._cut_until_s = 0.0
        self._use()

    def _now_ns(self) -> int:
        return int(self._world.now_s * self._speed * 1e9)

    def check(self) -> None:
        if copy(self._delegations).has_lease(self._now_ns()):  # a copy, because that is a use
            for at, mtime_ns in self._world.mtimes.items():
                if (grant := self._delegations.granted(at)) and grant.attr:
                    assert grant.attr.mtime_ns == mtime_ns, "memory is stale"
                    self._world.counts["usable"] += 1

    def _later(self, delay_s: float, event: Callable[[], object]) -> None:
        def run() -> None:
            if self._world.now_s < self._paused_until_s:
                self._later(self._paused_until_s - self._world.now_s + 1e-6, event)
            else:
                event()
                self.check()

        self._world.later(delay_s, run)

    def _delay_s(self) -> float:
        return self._random.uniform(0, 3) if self._random.random() < 0.15 else 0.001

    def _use(self) -> None:
        world, delegations, random = self._world, self._delegations, self._random
        if not delegations.has_lease(self._now_ns()) and not self._polling:
            self._poll()
        at = random.choice(world.directories)
        if delegations.granted(at) is None and delegations.missed(at, 1, self._now_ns()):
            world.later(self._delay_s(), partial(self._ask, delegations.begin(at, at)))
        luck = random.random()
        if luck < 0.02:
            self._paused_until_s = world.now_s + random.uniform(0, 4)
        elif luck < 0.04:
            self._cut_until_s = world.now_s + random.uniform(0, 4)
        self._later(IDLE_NS / 1e9 + random.uniform(0, 2) if luck > 0.995 else 0.15, self._use)

    def _ask(self, grant: Grant) -> None:
        world, delegations = self._world, self._delegations

        def confirm(version: int, reply: DelegationReply) -> None:
            if not delegations.confirm(grant, reply, version) and delegations.is_current(grant):
                delegations.end(grant.at)

        def read(_: object = None) -> None:
            self._later(self._delay_s(), partial(confirm, *world.read(grant.at, op.holder)))

        op = Delegate(grant.at.view, grant.at.inode, delegations.holder)
        try:
            world.recalls.check(op)
        except Delegated:
            read()
        else:
            world.propose(op, read)

    def _poll(self) -> None:
        world, sent_ns = self._world, self._now_ns()
        poll = self._delegations.poll(sent_ns, may_be_brief=self._random.random() < 0.5)
        self._polling = 0 if poll.is_last else poll.number
        world.counts["idle"] += poll.is_last

        def receive(reply: object) -> None:
            if self._polling == poll.number:
                if isinstance(reply, RecallsReply):
                    world.counts["dropped all"] += reply.directories is None
                    self._delegations.polled(reply, sent_ns)
                    self.check()
                if poll.is_brief:
                    self._polling = 0
                else:
                    self._poll()

        def answer(reply: object) -> None:
            if world.now_s >= self._cut_until_s:
                self._later(self._delay_s(), partial(receive, reply))

        if self._random.random() > 0.03:
            world.later(self._delay_s(), lambda: world.recalls.poll(Call(answer), poll))
        self._later(2 * LEASE_S, partial(receive, None))


def simulate(seed: int) -> Counter[str]:
    random, world = Random(seed), World()
    world.holders = [Holder(world, number, random) for number in (1, 2, 3)]
    with mock.patch.object(store, "LOGGED_MAX", random.choice((1, 100))):
        for _ in range(50):
            world.run(random.uniform(0, 2.5))
            if random.random() < 0.1:
                world.elect(restarts=random.random() < 0.5)
            for at in random.sample(world.directories, random.choice((1, 1, 2))):
                world.change(at)
        world.run(WAIT_MAX_S)
    assert not world.counts["open"]
    assert max(world.waits_s) <= WAIT_MAX_S
    return world.counts


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("first", range(0, 200, 5))
def test_usable_memory_is_true_and_writers_wait_briefly(first: int) -> None:
    counts = sum(map(simulate, range(first, first + 5)), Counter[str]())
    assert counts.keys() == {"usable", "held", "idle", "dropped all"}


def settled() -> tuple[World, At]:
    """Return a world whose leader is not new, and a directory of holder 1."""
    world = World()
    world.run(2)
    world.grant(world.directories[0])
    return world, world.directories[0]


def test_a_holder_that_answers_delays_a_writer_by_two_commits() -> None:
    world, at = settled()
    parked, other = world.poll(1, waits=True), world.poll(1, holder=2, waits=True)
    world.change(at)
    world.run(COMMIT_S)
    assert parked.got == RecallsReply(world.shard.machine.version, ((at.view, at.inode),))
    assert other.got is None
    world.poll(2)
    world.run(3 * COMMIT_S)
    assert world.waits_s == [pytest.approx(3 * COMMIT_S)]


def test_a_holder_that_has_left_delays_nobody_unless_it_is_back() -> None:
    for is_back in (False, True):
        world, at = settled()
        world.poll(3 if is_back else 1)
        assert isinstance(world.poll(2, is_last=True).got, NotReady if is_back else RecallsReply)
        world.change(at)
        world.run(WAIT_MAX_S)
        assert (world.waits_s[0] > LEASE_S) == is_back


def test_a_lease_outlasts_a_slow_clock() -> None:
    world, at = settled()
    world.poll(1)
    world.change(at)
    world.run(LEASE_S * 1.009)
    world.recalls.tick()
    world.run(3 * COMMIT_S)
    assert not world.waits_s


def test_a_holder_that_gets_no_answers_delays_a_writer_by_one_lease() -> None:
    world, at = settled()
    cursor = world.shard.machine.version
    world.change(at)
    for number in range(4):
        world.poll(number, cursor)
        world.run(WAIT_MAX_S / 4)
    assert len(world.waits_s) == 1
    assert world.waits_s[0] > LEASE_S


@pytest.mark.parametrize(("uses", "polls"), [(1, 2), (100, 11), (10_000, 21)])
def test_an_idle_mount_stops_using_its_memory_before_it_leaves(uses: int, polls: int) -> None:
    delegations, step_ns = Delegations(1, 5, lambda _: None), 500_000_000
    assert not any(delegations.has_lease(0) for _ in range(uses))
    for number in range(polls):
        assert not delegations.poll(number * step_ns).is_last
        delegations.polled(RecallsReply(1, ()), number * step_ns)
    assert delegations.poll(polls * step_ns).is_last
    assert not delegations.has_lease(polls * step_ns)


def test_a_brief_lease_delays_a_writer_only_until_its_end() -> None:
    world, at = settled()
    world.poll(1, is_brief=True)
    world.change(at)
    world.run(WAIT_MAX_S)
    (waited_s,) = world.waits_s
    assert BRIEF_LEASE_S < waited_s < LEASE_S / 2


@pytest.mark.parametrize(("uses", "is_brief"), [(1, True), (100, False)])
def test_only_a_seldom_used_mount_without_a_lease_polls_briefly(uses: int, is_brief: bool) -> None:
    delegations = Delegations(1, 5, lambda _: None)
    assert not any(delegations.has_lease(0) for _ in range(uses))
    assert delegations.poll(0, may_be_brief=True).is_brief == is_brief
    delegations.polled(RecallsReply(1, ()), 0)
    assert not copy(delegations).poll(1, may_be_brief=True).is_brief
    assert delegations.has_lease(int(BRIEF_LEASE_S * 1e9)) != is_brief


def test_readers_cannot_starve_a_writer() -> None:
    world, at = settled()
    recalled, other = (Delegate(one.view, one.inode, 2) for one in world.directories[:2])
    world.poll(1)
    world.change(at)
    world.run(1)
    world.recalls.check(other)
    world.run(1)
    with pytest.raises(Delegated):
        world.recalls.check(recalled)
    world.run(QUIET_S)
    world.recalls.check(recalled)


def test_each_recall_doubles_the_quiet_time_until_the_directory_calms_down() -> None:
    world, at = settled()
    ask = Delegate(at.view, at.inode, 1)
    for quiet_s, calm_s in ((5, 0), (10, 0), (20, 0), (30, 30), (5, 0)):
        with mock.patch.object(leader, "QUIET_MAX_S", 30):
            world.change(at)
            world.run(quiet_s - 1)
            with pytest.raises(Delegated):
                world.recalls.check(ask)
            world.run(2)
            world.recalls.check(ask)
            world.run(calm_s)
            world.shard.do(ask)


def test_the_leader_is_bounded() -> None:
    world, at = settled()
    cursor = world.shard.machine.version
    with mock.patch.multiple(leader, HOLDERS_MAX=1, REPORTED_MAX=0):
        assert world.poll(1, cursor + 1).got == RecallsReply(cursor, None)
        assert isinstance(world.poll(1, holder=2).got, Overloaded)
        world.change(at)
        world.run(COMMIT_S)
        assert world.poll(2, cursor).got == RecallsReply(cursor + 1, None)
    world.run(WAIT_MAX_S)
    assert world.recalls.holders == 0


def test_ticks_and_commands_cost_the_same_with_many_holders() -> None:
    def visits(holders: int) -> int:
        world, at = settled()
        for holder in range(1, holders + 1):
            world.poll(1, holder=holder, waits=True)
        until_s = mock.PropertyMock(return_value=world.now_s + leader.GRANTED_S)
        with mock.patch.object(leader._Lease, "until_s", until_s):
            world.change(at)
            world.run(leader.PARKED_S / 2)
        return until_s.call_count

    assert visits(2) == visits(200) > 0


def test_a_renewed_lease_delays_neither_answers_nor_expiry_of_others() -> None:
    world, _ = settled()
    world.poll(0, waits=True)
    parked = world.poll(0, holder=2, waits=True)
    for number in range(1, 6):
        world.run(0.4)
        world.poll(number, waits=True)
        assert (parked.got is None) == (number == 1)
    assert world.recalls.holders == world.recalls._of_token.total() == 1


def test_a_node_that_does_not_lead_gives_no_lease() -> None:
    world, _ = settled()
    parked = world.poll(1, waits=True)
    world.recalls.step_down()
    assert isinstance(parked.got, NotLeader)
    assert isinstance(world.poll(2).got, NotLeader)


def simulations() -> None:
    for seed in range(5):
        simulate(seed)


FINISHED = Recalls._end_finished
QUICK = test_a_holder_that_answers_delays_a_writer_by_two_commits
LEFT = test_a_holder_that_has_left_delays_nobody_unless_it_is_back
DEAF = test_a_holder_that_gets_no_answers_delays_a_writer_by_one_lease
STARVES = test_readers_cannot_starve_a_writer
BRIEF = partial(test_only_a_seldom_used_mount_without_a_lease_polls_briefly, 1, is_brief=True)
RULES = {
    "wait for holders": Rule(FINISHED, "not holders or", "True or", simulations),
    "wait for the acknowledgement": Rule(FINISHED, "lease.cursor < version", "0", simulations),
    "wait for one lease at most": Rule(FINISHED, " or now_s >= until_s", "", DEAF),
    "acknowledgement ends the wait": Rule(FINISHED, "lease.cursor < version", "1", QUICK),
    "new leader waits": Rule(Recalls.start_leading, " + GRANTED_S", "", simulations),
    "slow clocks": Rule(Recalls.poll, "GRANTED_S", "LEASE_S", test_a_lease_outlasts_a_slow_clock),
    "order of polls": Rule(Recalls.poll, "poll.number < old.number", "False", LEFT),
    "last poll": Rule(Recalls.poll, "if poll.is_last", "if False", LEFT),
    "only leaders give leases": Rule(
        Recalls.poll, "not self.leads", "False", test_a_node_that_does_not_lead_gives_no_lease
    ),
    "recall wakes a poll": Rule(Recalls._begin, "self._answer(holder)", "0", QUICK),
    "unknown recalls drop all": Rule(Recalls._news, "None if places", "() if places", simulations),
    "cursor from the future": Rule(
        Recalls._news, "> self._machine.version", "< 0", test_the_leader_is_bounded
    ),
    "no grant after a recall": Rule(Recalls._is_quiet, "in self._quiet", "in ()", STARVES),
    "lease expires": Rule(Delegations.has_lease, "now_ns <", "0 <", simulations),
    "lease counts from sending": Rule(
        Delegations.polled, "sent_ns +", "10**9 + sent_ns +", simulations
    ),
    "brief lease is brief": Rule(Delegations.poll, "_ns = BRIEF_NS", "_ns = LEASE_NS", BRIEF),
    "only a pause ends briefly": Rule(
        Delegations.poll, "self._lease_until_ns <= now_ns and ", "", BRIEF
    ),
    "holder drops recalled": Rule(Delegations.polled, "self.end(at)", "False", simulations),
    "holder drops all": Rule(Delegations.polled, "list(self._grants)", "[]", simulations),
    "grant needs confirmation": Rule(Delegations.confirm, "reply.is_held and ", "", simulations),
    "leaving ends the lease": Rule(
        Delegations.poll,
        "self._lease_until_ns = 0",
        "pass",
        lambda: test_an_idle_mount_stops_using_its_memory_before_it_leaves(1, 2),
    ),
}


@pytest.mark.planted("recalls", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    RULES[rule].check_is_needed()
