"""Restores from a stream and a survivor's directory, which are both written by hand."""

import asyncio
import shutil
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

import msgspec
import pytest
from msgspec.structs import replace
from tests.unit.backup.test_continuous import FOLDER, STREAM, Shipped
from tests.unit.backup.test_restore import config
from tests.unit.server.local import VOLUME

from nokv.admin.restore import MAY_BE_NEWER, Choices, restore
from nokv.admin.survivor import SurvivingReplica, open_survivor
from nokv.backup.continuous import replay
from nokv.backup.continuous.catalog import announce
from nokv.backup.continuous.layout import Keep
from nokv.backup.continuous.marks import copies_of
from nokv.errors import BackupDamaged, DataDirectoryError, UsageError, WrongCluster
from nokv.kv.lmdb_store import LmdbKV, open_reader
from nokv.objects.volume_marker import claim_volume
from nokv.server import datadir
from nokv.server.datadir import ClusterFile, MemberAddress, NodeFile, log_path, state_path
from nokv.state.machine import StateMachine
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import Position, decode_position
from nokv_replication import GroupConfig, Skip
from nokv_replication.frames import FORMAT, Entry
from nokv_replication.storage import skipped_entries
from nokv_replication.storage.disk import OsDisk
from nokv_replication.storage.log import Log

__all__ = ["config"]

HERE = MemberAddress(1, "127.0.0.1:7201", "127.0.0.1:7101")
GROUP = GroupConfig(segment_bytes=8 << 20)


def contents(folder):
    """Return all that a write to a folder would change."""
    return {
        one: (one.stat().st_mtime_ns, one.is_file() and hash(one.read_bytes()))
        for one in (folder, *folder.rglob("*"))
    }


class Disaster(Shipped):
    """A history of six entries, of which each has one command. So indexes are also versions."""

    def __init__(self, folder, config):
        super().__init__(folder)
        self.config, self.old = config, folder / "old"
        asyncio.run(claim_volume(self.store, VOLUME))
        asyncio.run(announce(self.store, STREAM))
        asyncio.run(self.store.put(Keep(0, 0, 10**9).name(FOLDER), b"\n"))

    def survive(self, first=1, last=6, *, applied=1, term=1, wall_ns=0, cluster=STREAM.cluster):
        """Write a data directory with these entries in its log, and with a state."""
        shared = ClusterFile(
            cluster=cluster, volume=STREAM.volume, worker_token="0" * 32, members=(HERE,)
        )
        node = NodeFile(node=1, incarnation=1, cluster=shared)
        datadir.create(self.old, node, GROUP.segment_bytes, Random(0))
        who = datadir.replication_identity(node)
        with closing(Log.open(OsDisk(log_path(self.old)), GROUP, who, Random(0))) as log:
            if first > 1:
                log.reset(first - 1, term)
            for index in range(first, last + 1):
                entry = Entry(FORMAT, wall_ns, 0, [*self.log[index][0].commands])
                log.append(msgspec.msgpack.encode(entry), index, term)
                log.sync()
        with closing(LmdbKV(state_path(self.old))) as kv:
            machine = StateMachine(kv)
            for index in range(1, applied + 1):
                list(machine.apply(Position(index, term, b""), 0, 0, self.log[index][0].commands))
            machine.commit()

    def restore(self, survivor=None, **choices):
        node = msgspec.structs.asdict(HERE)
        run = partial(restore, STREAM, self.store, self.config, **node, silence_ns=0)
        return asyncio.run(run(choices=Choices(**choices), survivor=survivor))

    def rescue(self, **choices):
        """Restore with the survivor, and check that it remains unchanged."""
        before = contents(self.old)
        try:
            with open_survivor(self.old, accept_damage="accept_damage" in choices) as survivor:
                return self.restore(survivor, **choices)
        finally:
            assert contents(self.old) == before

    def marks(self):
        return [*asyncio.run(copies_of(self.store, VOLUME, STREAM.cluster)).values()]


@pytest.fixture
def lost(tmp_path, config):
    return Disaster(tmp_path, config)


def test_the_whole_tail_is_replayed_although_the_survivor_has_not_applied_it(lost):
    lost.ship(2, 3)
    lost.survive(applied=4)
    made = lost.rescue()
    assert (made.version, made.reached[0].survivor_entries, made.notes) == (6, 3, ())


def test_a_log_that_contradicts_the_last_term_of_the_stream_is_ignored(lost):
    lost.log[4] = replace(lost.log[4][0], term=2), lost.log[4][1]
    lost.ship(2, 4)
    lost.survive()
    made = lost.rescue()
    assert (made.version, len(made.notes)) == (4, 1)


def test_the_mark_has_no_versions_because_the_tail_may_be_uncommitted(lost):
    lost.ship(2, 4)
    lost.survive()
    lost.rescue()
    assert [one.versions for one in lost.marks()] == [{}]


def replays_only_applied_entries(monkeypatch):
    def opened(self, data_dir, cluster, shard, real=SurvivingReplica.__init__):
        real(self, data_dir, cluster, shard)
        copy = shutil.copytree(state_path(data_dir, shard), data_dir.with_name("copy"))
        with open_reader(copy) as state:
            self.last_index = decode_position(state.get(Family.META, keys.POSITION)).index

    monkeypatch.setattr(SurvivingReplica, "__init__", opened)
    return test_the_whole_tail_is_replayed_although_the_survivor_has_not_applied_it


def trusts_any_term(monkeypatch):
    def contradicts(replica, index, wall_ns, _term=0, real=replay.contradicts):
        return real(replica, index, wall_ns)

    monkeypatch.setattr(replay, "contradicts", contradicts)
    return test_a_log_that_contradicts_the_last_term_of_the_stream_is_ignored


def marks_versions_of_the_tail(monkeypatch):
    def mark(self, real=replay.Replay.mark):
        self.reached = {n: replace(one, survivor_entries=0) for n, one in self.reached.items()}
        return real(self)

    monkeypatch.setattr(replay.Replay, "mark", mark)
    return test_the_mark_has_no_versions_because_the_tail_may_be_uncommitted


BUGS = {
    plant.__name__: plant
    for plant in (replays_only_applied_entries, trusts_any_term, marks_versions_of_the_tail)
}


@pytest.mark.planted("survivor", "bug")
@pytest.mark.parametrize("bug", BUGS)
def test_each_trap_is_noticed(lost, monkeypatch, bug):
    test = BUGS[bug](monkeypatch)
    with pytest.raises(AssertionError) as failure:
        test(lost)
    assert failure.traceback[-1].name == test.__name__


def test_a_survivor_that_is_behind_changes_nothing(lost):
    lost.ship(2, 5)
    lost.survive(last=4)
    made = lost.rescue()
    assert (made.version, len(made.notes)) == (5, 1)
    assert [one.versions for one in lost.marks()] == [{0: 5}]


def test_another_history_with_the_same_terms_is_ignored(lost):
    lost.ship(2, 4)
    lost.survive(wall_ns=7)
    assert lost.rescue().version == 4


@pytest.mark.parametrize(("choices", "is_said"), [({}, True), ({"until_ns": 1}, False)])
def test_a_restore_of_the_newest_moment_mentions_survivors(lost, choices, is_said):
    assert (MAY_BE_NEWER in lost.restore(**choices).notes) == is_said


@pytest.mark.parametrize(("last", "applied"), [(6, 4), (6, 5), (5, 6)])
def test_the_state_closes_a_gap(lost, last, applied):
    lost.ship(2, 3)
    lost.survive(5, last, applied=applied)
    assert lost.rescue().version == 6


def cut_state(lost):
    (state_path(lost.old) / "data.mdb").write_bytes(b"x" * 100)


def remove_state(lost):
    shutil.rmtree(state_path(lost.old))


def damage_log(lost):
    (segment,) = log_path(lost.old).glob("*.log")
    command = lost.log[5][0].commands[0]
    segment.write_bytes(segment.read_bytes().replace(command, command[::-1]))


def test_without_a_gap_the_state_is_not_needed(lost):
    lost.ship(2, 4)
    lost.survive(5, applied=4)
    cut_state(lost)
    assert lost.rescue().version == 6


@pytest.mark.parametrize("harm", [cut_state, remove_state, damage_log, None])
def test_a_damaged_survivor_is_left_out_only_if_that_is_accepted(lost, harm):
    lost.ship(2, 3)
    lost.survive(5, applied=4 if harm else 3)  # otherwise the state is older than the log
    if harm:
        harm(lost)
    with pytest.raises(DataDirectoryError):
        lost.rescue()
    assert not lost.marks()
    made = lost.rescue(accept_damage=True)
    assert made.version == 3
    assert any(str(lost.old) in note for note in made.notes)


@pytest.mark.parametrize("last", [4, 6])
def test_the_survivor_replaces_a_missing_segment_as_far_as_it_can(lost, last):
    lost.ship(2, 3)
    lost.ship(5, 5)
    lost.survive(last=last)
    if last < 5:
        with pytest.raises(BackupDamaged):
            lost.rescue()
    made = lost.rescue(accept_damage=True)
    assert (made.version, bool(made.reached[0].lost)) == (last, last < 5)


def test_a_skipped_entry_remains_skipped(lost):
    lost.ship(2, 4)
    lost.log[6] = replace(lost.log[6][0], commands=(b"\x91\x7f",)), b""
    lost.survive()
    skipped_entries.store(OsDisk(log_path(lost.old)), STREAM.cluster, (Skip(6, 1, 0),))
    made = lost.rescue()
    assert (made.version, made.reached[0].index) == (5, 6)


def test_the_tail_is_dropped_if_the_stream_continues_differently(lost):
    lost.ship(2, 3)
    lost.survive()
    with open_survivor(lost.old) as survivor:
        both = replay.Replay(
            lost.store, STREAM, lambda _: lost.folder / "new", survivor=survivor.replicas
        )
        asyncio.run(both.catch_up())
        lost.log[4] = replace(lost.log[4][0], term=2), lost.log[4][1]
        lost.ship(4, 4)
        asyncio.run(both.catch_up())
    assert both.reached[0].index == 4


def test_wrong_input_creates_nothing(lost):
    for path in (lost.old, lost.folder):
        with pytest.raises(DataDirectoryError), open_survivor(path):
            pass
    lost.survive(cluster="other")
    with pytest.raises(WrongCluster):
        lost.rescue()
    with pytest.raises(UsageError):
        lost.rescue(until_ns=1)
    assert not Path(lost.config.data_dir).exists()
    lost.config = replace(lost.config, data_dir=str(lost.old / "new"))
    with pytest.raises(DataDirectoryError):
        lost.rescue()
    assert not lost.marks()
