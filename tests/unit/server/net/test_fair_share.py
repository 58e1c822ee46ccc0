"""One token leaves half of the time to others. The clock advances only by the cost of work."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

import pytest
from tests.unit.server.net.test_token_auth import confirming_often, greeted, in_loop, with_token
from tests.unit.server.shard.test_holding import Call, Node
from tests.unit.state.shard import at

from nokv.errors import DeadlineExceeded
from nokv.server.net import fair_share
from nokv.server.net.fair_share import Share, Shares
from nokv.types.commands import Command, LeaseUploads, Mkdir
from nokv.types.reads import StatFs
from nokv.types.tokens import TokenLimits
from nokv.types.values import Caller, Grant
from nokv.wire.codec import decode_command, encode_command
from nokv.wire.rpc import Ping, Propose, Query

__all__ = ["confirming_often"]

GREEDY, OTHER = (Caller(1, 1, grant=Grant(1 << 48, name, ())) for name in ("greedy", "other"))
COMMAND = Command(1, 1, 1, 0, GREEDY, LeaseUploads(1))


class Process:
    """An event loop, a log, and clients that send their next request at once."""

    def __init__(self) -> None:
        self.now_s, self.may_read = 0.0, True
        self.shares = Shares(lambda: self.now_s, self.later, lambda: self.may_read)
        self.done = Counter[Caller | None]()
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()

    def later(self, delay_s: float, then: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (self.now_s + delay_s, next(self._numbers), then))

    def run(self, seconds: float) -> None:
        end_s = self.now_s + seconds
        while self._timers and self.now_s < end_s:
            due_s, _, then = heapq.heappop(self._timers)
            self.now_s = max(self.now_s, due_s)
            then()

    def send(self, caller: Caller | None, kind: str, cost_s: float) -> None:
        def work() -> None:
            self.now_s += cost_s
            self.done[caller] += 1
            self.later(0, partial(self.send, caller, kind, cost_s))

        def results() -> Iterator[bytes]:
            work()
            yield b""

        def apply(share: Share, expected_s: float) -> None:
            list(self.shares.measured(results(), lambda: [COMMAND]))
            share.end(expected_s)

        def steps(share: Share) -> Iterator[None]:
            self.later(0, partial(apply, share, share.begin(LeaseUploads, 50)))
            yield

        if (share := self.shares.of(caller)) is None:
            self.shares.note(None)
            work()
        elif kind == "ping":
            share.take(work)
        elif kind == "read":
            share.read(work, work)
        else:
            share.propose(work, steps(share))

    def flood(self, kinds: str, cost_s: float) -> None:
        for kind in kinds.split() * 128:
            self.later(0, partial(self.send, GREEDY, kind, cost_s))


@pytest.mark.parametrize("cost_s", [0.0005, 0.2])
@pytest.mark.parametrize("kinds", ["ping", "read", "command", "ping read command"])
def test_a_token_has_all_time_alone_and_leaves_half_to_others(kinds: str, cost_s: float) -> None:
    process = Process()
    process.flood(kinds, cost_s)
    process.run(100 * cost_s + 0.5)
    assert process.done.pop(GREEDY) * cost_s > 0.99 * process.now_s
    begun_s = process.now_s
    process.send(None, "read", 0.001)
    process.run(20 * cost_s + 1)
    seconds = process.now_s - begun_s
    assert process.done[None] * 0.001 > seconds / 2
    assert process.done[GREEDY] * cost_s > seconds / 5


@pytest.mark.parametrize("percent", [5, 60])
def test_a_token_may_have_another_share(percent: int) -> None:
    process = Process()
    limits = TokenLimits(1, percent)
    process.shares = Shares(lambda: process.now_s, process.later, lambda: True, lambda _: limits)
    process.flood("read", 0.001)
    process.send(None, "read", 0.001)
    process.run(2)
    assert process.done[GREEDY] / 20 == pytest.approx(percent, rel=0.1)


def test_another_token_gets_as_much_with_one_request_at_a_time() -> None:
    process = Process()
    process.flood("read", 0.01)
    process.send(OTHER, "read", 0.001)
    process.run(3)
    assert process.done[OTHER] == pytest.approx(10 * process.done[GREEDY], rel=0.1)


def test_a_read_waits_for_the_end_of_an_entry() -> None:
    process = Process()
    process.may_read = False
    process.send(GREEDY, "read", 0.001)
    process.run(1)
    assert not process.done
    process.may_read = True
    process.shares.read_now()
    assert process.done[GREEDY] == 1


def test_a_renewal_overtakes_the_other_connections_of_its_token() -> None:
    process, taken = Process(), []
    share = process.shares.of(GREEDY)

    def take(name):
        taken.append(name)
        process.now_s += 2 * fair_share.TURN_S

    for name in "first", "second", "third", "renewal":
        share.take(partial(take, name), is_urgent=name == "renewal")
    process.run(10)
    assert taken == ["first", "renewal", "second", "third"]


def indebted(all_shares: Shares, caller: Caller | None) -> Share:
    share = all_shares.of(caller)
    assert share is not None
    all_shares.note(None)
    share.applied(LeaseUploads, 1, fair_share.COST_S_MAX)
    return share


@in_loop
async def test_the_service_delays_only_the_token_and_keeps_its_order() -> None:
    node, process, reading, proposing = Node(), Process(), Call(), Call()
    node.service.shares = process.shares
    reading.connection = proposing.connection = type(Call.connection)(caller=GREEDY)
    indebted(process.shares, GREEDY)
    commands = node.commands(*(Mkdir(at(), b"%d" % n, 0o755) for n in range(80)))
    node.service.handle(proposing, Propose(tuple(map(encode_command, commands))))
    node.service.handle(reading, Query(Caller(), StatFs()))
    node.service.end_of_batch()
    node.confirm()
    other = node.send(node.commands(Mkdir(at(), b"other", 0o755)))
    assert (len(node.log), node.service.reads_total) == (1, 0)
    await node.commit()
    assert other.codes() == [0]
    rounds = []
    for _ in range(2):
        process.run(10)
        rounds.append([decode_command(data).seq for data, _ in node.log])
        await node.commit()
    assert all(rounds)
    assert rounds[0] + rounds[1] == [one.seq for one in commands]
    assert (len(proposing.codes()), node.service.reads_total) == (80, 1)


@in_loop
async def test_a_token_that_waits_is_pinged_and_leaves_no_work_behind(monkeypatch) -> None:
    async with with_token() as (running, _, secret):
        node, process, served = running.nodes[0], Process(), list[object]()
        node.server.shares, connection = process.shares, await greeted(running, secret)
        share = indebted(process.shares, connection.hello.caller)
        with monkeypatch.context() as patch:
            patch.setattr(node, "handle", lambda c, _: share.read(c, partial(served.append, c)))
            with pytest.raises(DeadlineExceeded):
                await connection.call(Query(Caller(), StatFs()), timeout_s=0.01)
            await connection.call(Ping())
        node.server.deadlines._now_s = lambda: float("inf")
        node.server.deadlines._expire()
        process.run(10)
        assert not served
        await connection.close()


@in_loop
async def test_a_watch_reads_the_past_within_the_share() -> None:
    async with with_token() as (running, operator, secret), running.connect(token=secret) as fs:
        process, since, watches = Process(), running.machine.version, running.nodes[0].watches
        watches.shares = process.shares
        await operator.mkdir("/a/w/d")
        async with fs.watch("/a/w", since=since) as watch:
            assert watches.lagging == 1
            process.run(1)
            await anext(watch)
            assert not watches.lagging
