"""What a bucket lacks of what clones and snapshots show."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.unit.state.files import stored
from tests.unit.state.shard import VOLUME, at
from tests.unit.state.viewing import Views, tree

from nokv.admin.missing_objects import fsck
from nokv.admin.offline_state import reap
from nokv.errors import VersionNotPinned
from nokv.objects.stores.memory import MemoryStore
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import Origin, encode
from nokv.types.commands import CreateBackup, EndBackup, RemoveTree, SetAttr, Unlink
from nokv.types.diffs import History
from nokv.types.gc import GetPendingDrops, Why
from nokv.types.views import SnapshotDelete


def lacking(shard: Views, folder: Path) -> set[tuple[int, int]]:
    """Return (session, upload) of every object that an empty bucket lacks."""
    found, _ = asyncio.run(fsck(shard.kv, MemoryStore(), VOLUME.volume, folder / "scratch"))
    return {one.object[:2] for one in found}


def test_whiteouts_of_a_clone_name_nothing_and_what_it_inherits_is_looked_for(
    tmp_path: Path,
) -> None:
    shard = tree()
    held = lacking(shard, tmp_path)
    shard.publish("a/big", stored(10))
    named = lacking(shard, tmp_path)
    assert len(named) == len(held) + 1
    shard.clone("a", "c")
    shard.do(SetAttr(at("c/big"), size=5))
    shard.done(Unlink(at("c"), b"big"))
    assert lacking(shard, tmp_path) == named
    shard.clone("a", "d")
    shard.done(Unlink(at("a"), b"big"))
    assert lacking(shard, tmp_path) == named
    shard.done(Unlink(at("d"), b"big"))


def test_what_a_snapshot_alone_shows_is_looked_for_until_it_goes(tmp_path: Path) -> None:
    shard = tree()
    held = lacking(shard, tmp_path)
    shard.publish("a/big", stored(10))
    named = lacking(shard, tmp_path)
    shard.snapshot("a", "s")
    shard.done(Unlink(at("a"), b"big"))
    assert lacking(shard, tmp_path) == named
    shard.settle()
    assert lacking(shard, tmp_path) == named
    shard.done(SnapshotDelete("s"))
    assert lacking(shard, tmp_path) == held


def back_up(shard: Views, name: str) -> int:
    shard.do(CreateBackup(name, 1, 10**15, "bucket", "c" * 32))
    return shard.machine.version


def test_backups_that_overlap_do_not_keep_a_removed_file_for_ever() -> None:
    def is_kept() -> bool:
        rows = shard.read(GetPendingDrops()).rows
        return any(one.why == Why.BACKUP for row in rows for one in row.reasons)

    shard = tree()
    shard.publish("a/big", stored(10))
    first = back_up(shard, "first")
    shard.done(Unlink(at("a"), b"big"))
    back_up(shard, "second")
    assert is_kept()
    shard.done(EndBackup(first))
    shard.done(EndBackup(first, release=True))
    shard.settle()
    assert not is_kept()


def test_a_restored_volume_does_not_rely_on_earlier_backups(tmp_path: Path) -> None:
    """Their original may have ended them. What a snapshot shows too is still needed."""
    shard = tree()
    shard.publish("a/big", stored(10))
    shard.snapshot("a", "s")
    needed = lacking(shard, tmp_path)
    shard.publish("a/big", stored(20))
    first = back_up(shard, "first")
    shard.publish("a/big")
    version = back_up(shard, "second")

    def sizes() -> set[int]:
        return {row.size for row in shard.read(History(at("a/big"))).rows}

    assert sizes() == {0, 10, 20}
    shard.kv.write(Family.META, [(keys.ORIGIN, encode(Origin("d" * 32, version, (), 0)))])
    assert (sizes(), lacking(shard, tmp_path)) == ({0, 10}, needed)
    with pytest.raises(VersionNotPinned):
        shard.attr(at("a/big"), first)


def test_a_removed_tree_is_not_looked_for(tmp_path: Path) -> None:
    """Its removal was not finished when the backup was made."""
    shard = tree()
    held = lacking(shard, tmp_path)
    shard.mkdir("d")
    shard.publish("d/big", stored(10))
    shard.do(RemoveTree(at(), b"d"))
    back_up(shard, "b")
    assert lacking(shard, tmp_path) > held
    shard.machine.commit()
    reap(shard.kv)
    assert lacking(shard, tmp_path) == held
