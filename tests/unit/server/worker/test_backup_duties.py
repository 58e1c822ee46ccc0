"""What the leader's worker does for backups, against a real state machine and a store in memory."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.server.local import VOLUME, LocalShard, S

from nokv.backup.format import MANIFEST, hold_of, place_of
from nokv.backup.lost_clusters import state_gone
from nokv.backup.manage import clear
from nokv.errors import ForeignVolume
from nokv.objects.stores.memory import MemoryStore
from nokv.server.worker.backup_duties import BackupKeeper, check_own_backups, release_unneeded
from nokv.types.commands import CreateBackup, FinishBackup, Reap
from nokv.types.reads import BackupsReply, ListBackups

OWN = "c1"
KEEP_S = 100


class World:
    def __init__(self) -> None:
        self.shard = LocalShard()
        self.shard.wall_ns = S
        self.store = MemoryStore()
        self.keeper = BackupKeeper(
            self.shard, self.store, volume=VOLUME, cluster=OWN, grace_ns=10 * S
        )

    def make(self, name: str, *, slot: int = 0, cluster: str = OWN, finish: bool = True) -> int:
        """Make a backup; return its number."""
        op = CreateBackup(name, 1, KEEP_S * S, "bucket", cluster, slot)
        session = self.shard.open_session()
        backup = self.shard.do(op, session).version
        if finish:
            self.shard.do(FinishBackup(backup, 5, bytes(16)), session)
        return backup

    def tick(self, seconds: int) -> None:
        self.shard.now_ns += seconds * S
        self.shard.do(Reap(1))

    def maintain(self, *, scheduled: bool = False) -> list[str]:
        """Do one round; return the backups that were not ended."""
        asyncio.run(self.keeper.maintain(adopted=True, scheduled=scheduled))
        reply = asyncio.run(self.shard.read(ListBackups(), BackupsReply))
        return [row.name for row in reply.rows if not row.ended_cluster_ns]


@pytest.fixture
def world() -> World:
    return World()


def test_a_retention_that_is_over_ends_a_backup(world: World) -> None:
    world.make("by-hand")
    world.make("scheduled", slot=5)
    world.tick(KEEP_S - 1)
    assert world.maintain() == ["by-hand", "scheduled"]
    world.tick(2)
    assert world.maintain() == []


def test_the_last_one_of_a_schedule_stays_while_there_is_a_schedule(world: World) -> None:
    world.make("by-hand")
    world.make("first", slot=5)
    world.make("last", slot=6)
    world.make("of-the-original", slot=9, cluster="c0")
    world.tick(KEEP_S + 1)
    world.make("at-work", slot=7, finish=False)
    assert world.maintain(scheduled=True) == ["last", "at-work"]
    assert world.maintain() == ["at-work"], "there is no schedule any more"


def test_a_mark_of_a_cluster_that_was_stated_to_be_gone_keeps_nothing(world: World) -> None:
    number = world.make("b")
    where = place_of(VOLUME, "b", OWN, number)
    for name in (MANIFEST, "part-00000000", "restored-c7.json"):
        asyncio.run(world.store.put(where + name, b"{}"))
    world.tick(KEEP_S + 1)
    assert world.maintain() == ["b"], "c7 may need it"
    asyncio.run(state_gone(world.store, VOLUME, ["c7"], by=OWN))
    assert world.maintain() == []
    world.tick(11)
    world.maintain()
    assert asyncio.run(world.shard.read(ListBackups(), BackupsReply)).rows == ()
    assert not [name for name in world.store.names if name.startswith(where)]


def store_backup(world: World, name: str, number: int, cluster: str = OWN) -> None:
    for file in ("part-00000000", MANIFEST):
        asyncio.run(world.store.put(place_of(VOLUME, name, cluster, number) + file, b"{}"))


def check(world: World) -> None:
    asyncio.run(check_own_backups(world.shard, world.store, VOLUME, OWN))


@pytest.mark.allow_logs("does not hold the data")
def test_a_backup_that_the_state_does_not_know_is_kept(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    """An earlier cluster of the same join file may have made it."""
    store_backup(world, "kept", world.make("kept"))
    store_backup(world, "unknown", 1)
    store_backup(world, "of-a-drill", 10**6, "c2")
    before = set(world.store.names)
    check(world)
    world.maintain()
    assert set(world.store.names) == before
    (warning,) = [one for one in caplog.records if one.levelname == "WARNING"]
    assert warning.args == (place_of(VOLUME, "unknown", OWN, 1),)


def test_a_state_that_is_older_than_a_backup_has_lost_data(world: World) -> None:
    number = world.make("b", finish=False)
    store_backup(world, "b", number)
    check(world)
    store_backup(world, "later", number + 1)
    with pytest.raises(ForeignVolume, match="later"):
        check(world)


def test_another_shard_holds_its_data_while_an_object_names_the_record(world: World) -> None:
    needed, over = world.make("needed"), world.make("over")
    world.make("at-work", finish=False)
    place = place_of(VOLUME, "b", OWN, 7)
    # The same number in a backup of another cluster keeps nothing here.
    for name in (hold_of(place, needed), hold_of(place_of(VOLUME, "b", "c9", 7), over)):
        asyncio.run(world.store.put(name, b"{}"))

    def left() -> list[str]:
        asyncio.run(release_unneeded(world.shard, world.store, VOLUME, OWN))
        reply = asyncio.run(world.shard.read(ListBackups(), BackupsReply))
        return [row.name for row in reply.rows]

    assert left() == ["needed", "at-work"]
    assert asyncio.run(clear(world.store, place))
    assert left() == ["at-work"]
