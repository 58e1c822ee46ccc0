"""The worker deletes only what a second replica reports too."""

import asyncio
from contextlib import suppress

import msgspec
import pytest
from tests.unit.rules import Rule
from tests.unit.server.local import VOLUME, LocalShard, S
from tests.unit.server.worker.test_garbage_collector import name_of

from nokv.errors import NotReady, Unavailable
from nokv.objects.stores.memory import MemoryStore
from nokv.server.worker import backup_duties
from nokv.server.worker.garbage_collector import Collector
from nokv.server.worker.second_opinion import SecondOpinion
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types.commands import CreateBackup, ExpireSession, FinishBackup, Reap, Unlink
from nokv.types.reads import GetPending, ListBackups, PendingReply
from nokv.types.values import At, Caller
from nokv.wire.rpc import Member, StateHealth

GRACE_NS = 60 * S


class Status(msgspec.Struct):
    node: int
    members: list[Member]
    health: StateHealth | None


class Replica(LocalShard):
    """A node, as `NodeClient` shows it. Its commands reach all replicas."""

    def __init__(self, node, world):
        super().__init__()
        self.node, self.world, self.health, self.is_down = node, world, None, False

    async def status(self):
        if self.is_down:
            raise Unavailable("no connection")
        members = [Member(n, n, voter=True, peer="", rpc=str(n)) for n in self.world.replicas]
        return Status(self.node, members, self.health)

    async def run(self, op):
        return self.world.all(lambda one: one.do(op))


class World:
    """Node 1 leads. Only a test changes the rows of a single replica."""

    def __init__(self, nodes=3):
        self.replicas = {node: Replica(node, self) for node in range(1, nodes + 1)}
        self.own, self.store, self.now_s = self.replicas[1], MemoryStore(), 0
        self.second = SecondOpinion(self.own, lambda at: self.replicas[int(at)], lambda: self.now_s)
        self.collector = Collector(
            self.own, self.store, volume=VOLUME, grace_ns=GRACE_NS, second=self.second
        )

    def all(self, work):
        return [work(one) for one in self.replicas.values()][0]  # noqa: RUF015 - each must run

    def pass_time(self, seconds=1000):
        for one in self.replicas.values():
            one.now_ns += seconds * S
            one.do(Reap(1))

    def add_files(self, *, removed=()):
        """Let a session publish "a" and "b", abandon an upload, and end. Return the objects."""
        session = self.all(lambda one: one.open_session())
        first = self.all(lambda one: one.lease(session, 3))
        names = [name_of(session, first + number) for number in range(3)]
        for name in names:
            asyncio.run(self.store.put(name, b"x" * 10))
        self.all(lambda one: one.publish(session, first, b"a"))
        self.all(lambda one: one.publish(session, first + 1, b"b"))
        for replica, name in removed:
            replica.do(Unlink(At(), name), session)
        self.all(lambda one: one.do(ExpireSession(session)))
        self.pass_time()
        return names


def forget_published_uploads(replica):
    kv = replica.machine._kv
    rows = kv.scan(Family.SESSION, b"", b"\xff" * 9)
    kv.write(Family.SESSION, [(key, None) for key, _ in list(rows) if key[8:9] == keys.CONSUMED])
    replica.machine.reload()


def test_a_sweep_deletes_only_what_both_call_abandoned():
    world = World()
    names = world.add_files()
    forget_published_uploads(world.own)
    asyncio.run(world.collector.sweep())
    assert world.store.names == names[:2]


def test_only_confirmed_drops_are_deleted_and_removed():
    world = World()
    both = [(one, b"a") for one in world.replicas.values()]
    names = world.add_files(removed=[*both, (world.own, b"b")])
    asyncio.run(world.collector.collect())
    assert world.store.names == names[1:]
    assert [one.machine.counters.drops for one in world.replicas.values()] == [1, 0, 0]


def test_after_a_damaged_peer_the_other_one_is_asked():
    world = World()
    names = world.add_files(removed=[(world.own, b"a"), (world.replicas[3], b"a")])
    assert [asyncio.run(world.collector.collect()) for _ in range(2)] == [0, 1]
    assert world.store.names == names[1:]


def test_without_an_intact_peer_deletions_wait():
    world = World()
    names = world.add_files()
    world.replicas[2].is_down = True
    world.replicas[3].health = StateHealth(is_distrusted=True)
    with pytest.raises(NotReady):
        asyncio.run(world.collector.sweep())
    world.now_s += 100
    assert (world.store.names, world.second.waiting_s) == (names, 100)
    world.replicas[2].is_down = False
    asyncio.run(world.collector.sweep())
    assert (world.store.names, world.second.waiting_s) == (names[:2], 0)


def test_the_own_node_at_the_address_of_a_peer_confirms_nothing():
    world = World()
    world.replicas[2] = world.replicas[3] = world.own
    with pytest.raises(NotReady):
        asyncio.run(world.second.read(GetPending(), PendingReply))


def test_a_single_voter_deletes_until_it_is_damaged():
    world = World(1)
    names = world.add_files(removed=[(world.own, b"a")])
    asyncio.run(world.collector.collect())
    world.own.health = StateHealth(is_distrusted=True)
    with pytest.raises(NotReady):
        asyncio.run(world.collector.sweep())
    assert world.store.names == names[1:]


def test_a_backup_ends_only_if_both_call_it_expired():
    world = World()
    for one in world.replicas.values():
        session, keep_ns = one.open_session(), S if one is world.own else 10**6 * S
        backup = one.do(CreateBackup("kept", 1, keep_ns, "bucket", "own", 0), session).version
        one.do(FinishBackup(backup, 5, bytes(16)), session)
    world.pass_time()
    keeper = backup_duties.BackupKeeper(
        world.own, world.store, volume=VOLUME, cluster="own", grace_ns=S, second=world.second
    )
    with suppress(NotReady):
        asyncio.run(keeper.maintain(adopted=True, scheduled=False))
    (row,) = world.replicas[2].machine.read(Caller(), ListBackups())[1].rows
    assert not row.ended_cluster_ns


RULES = {
    "a sweep trusts its node": Rule(
        Collector._abandoned,
        "self._second is None",
        "True",
        test_a_sweep_deletes_only_what_both_call_abandoned,
    ),
    "the replies are not intersected": Rule(
        Collector._confirmed,
        " if row in theirs",
        "",
        test_only_confirmed_drops_are_deleted_and_removed,
    ),
    "the own node gives the second opinion": Rule(
        SecondOpinion._ask,
        "status.node != member.node",
        "False",
        test_the_own_node_at_the_address_of_a_peer_confirms_nothing,
    ),
    "a damaged peer confirms": Rule(
        SecondOpinion._ask, "check(status)", "pass", test_without_an_intact_peer_deletions_wait
    ),
    "backups are not compared": Rule(
        SecondOpinion._compare,
        "first != second",
        "False",
        test_a_backup_ends_only_if_both_call_it_expired,
    ),
}


@pytest.mark.planted("collector", "bug")
@pytest.mark.parametrize("bug", RULES)
def test_a_planted_bug_is_found(bug):
    RULES[bug].check_is_needed()
