"""A backup of several shards, whose images are of different moments, restores to one namespace."""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.unit.backup.test_restore import config
from tests.unit.server.local import VOLUME, LocalShard

from nokv.admin import restore as restoring
from nokv.admin.restore import restore
from nokv.backup.format import Head, ShardImage, encode_head
from nokv.backup.manage import verify_stream
from nokv.errors import BackupDamaged, NotFound
from nokv.kv.image import LmdbImageSource, source_pieces
from nokv.kv.lmdb_store import LmdbKV
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.volume_marker import claim_volume
from nokv.server.config import NodeConfig
from nokv.server.datadir import further_shards, read_identity, replication_identity, state_path
from nokv.server.worker.shards import ShardKeeper
from nokv.state.machine import StateMachine
from nokv.state.ops.backup import origin_of
from nokv.types.commands import Mkdir
from nokv.types.reads import AttrReply, Lookup
from nokv.types.shards import (
    AddShard,
    Displace,
    EndTree,
    ListedShard,
    ListPlaced,
    MakeTree,
    Place,
    PlacedReply,
    ShardMember,
    tree_at,
)
from nokv.types.values import At, Caller, Volume
from nokv.types.views import ViewMade

__all__ = ["config"]

HERE = ShardMember(1, "127.0.0.1:7201", "127.0.0.1:7101")


class Original:
    """Shard 0 and shard 1 of a volume, and the images that a backup takes of them."""

    def __init__(self, folder: Path) -> None:
        self.stores = [LmdbKV(folder / str(number)) for number in (0, 1)]
        self.shards = [LocalShard(number=number, kv=kv) for number, kv in enumerate(self.stores)]
        self.sessions = [shard.open_session() for shard in self.shards]
        self.images: dict[int, tuple[ShardImage, bytes]] = {}
        self.shards[0].do(AddShard(1, (ShardMember(3, "there:1", "there:2"),)), self.sessions[0])

    def enter(self, name: bytes) -> int:
        made = self.shards[0].do(Place(At(), name, 0o755, 1), self.sessions[0]).value
        assert isinstance(made, ViewMade)
        return made.view

    def place(self, name: bytes) -> int:
        number = self.enter(name)
        self.shards[1].do(MakeTree(number, 0o755, 0, 0))
        return number

    def remove(self, number: int) -> None:
        self.shards[1].do(EndTree(number), self.sessions[1])
        self.shards[0].do(Displace(number))

    def take(self, number: int) -> None:
        machine = self.shards[number].machine
        machine.commit()
        source = LmdbImageSource(self.stores[number].open_reader())
        image = ShardImage(
            shard=number, backup=9, version=machine.version, index=source.header.index
        )
        self.images[number] = image, b"".join(source_pieces(source))
        source.close()

    def backup(self) -> bytes:
        (first, data), (second, more) = self.images[0], self.images[1]
        head = Head(
            cluster="c1", volume=Volume(VOLUME, "memory"), name="b", backup=9,
            version=first.version, index=first.index, created_ns=1, shards=(second,),
        )  # fmt: skip
        return encode_head(head) + data + more


def put_back(data: bytes, folder: Path, config: NodeConfig) -> None:
    source = folder / "b.nokv"
    source.write_bytes(data)

    async def work() -> None:
        store = MemoryStore()
        await claim_volume(store, VOLUME)
        await restore(
            source, store, config, node=1, peer=HERE.peer, rpc=HERE.rpc, silence_ns=5, held=False
        )

    asyncio.run(work())


def test_directories_that_are_placed_and_removed_between_the_images(
    tmp_path: Path, config: NodeConfig
) -> None:
    world = Original(tmp_path)
    kept, removed, unmade = world.place(b"kept"), world.place(b"removed"), world.enter(b"unmade")
    world.shards[1].do(Mkdir(tree_at(kept), b"d", 0o755), world.sessions[1])
    world.take(1)
    world.remove(removed)
    placed = world.place(b"placed")
    world.take(0)
    put_back(world.backup(), tmp_path, config)

    data_dir = Path(config.data_dir)
    assert further_shards(data_dir) == (1,)
    identity = read_identity(data_dir / "shard-1")
    assert replication_identity(identity, 1).cluster == f"{identity.cluster.cluster}.1"
    stores = [LmdbKV(state_path(data_dir, shard)) for shard in (0, 1)]
    for store in stores:
        origin = origin_of(store)
        assert origin is not None
        assert not origin.adopted
        assert not origin.ready
    first, second = map(StateMachine, stores)
    assert first.shards() == (ListedShard(1, (HERE,)),)

    def trees() -> set[int]:
        found = set()
        for number in (kept, removed, unmade, placed):
            try:
                second.read(Caller(), Lookup(At(), b"%d" % number))
            except NotFound:
                continue
            found.add(number)
        return found

    assert trees() == {kept}, "nobody names what was removed meanwhile"
    _, found = second.read(Caller(), Lookup(tree_at(kept), b"d"))
    assert isinstance(found, AttrReply)

    finish(first, second)
    assert trees() == {kept, unmade, placed}
    _, listed = first.read(Caller(), ListPlaced())
    assert isinstance(listed, PlacedReply)
    assert {one.number for one in listed.placed} == trees()


def finish(first: StateMachine, second: StateMachine) -> None:
    """Let the worker of shard 0's leader make its round."""
    shards = []
    for machine in (first, second):
        shard = LocalShard()
        shard.machine, shard.index = machine, machine.applied().index
        shard.wall_ns, shard.now_ns = machine.counters.wall_ns, machine.counters.cluster_ns
        shards.append(shard)

    @asynccontextmanager
    async def reach(_shard: ListedShard) -> AsyncIterator[LocalShard]:
        yield shards[1]

    asyncio.run(ShardKeeper(shards[0], MemoryStore(), VOLUME, reach).keep())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("step", ["_rename", "write_durably", "_found_log"])
def test_one_that_was_cut_short_may_be_repeated(
    tmp_path: Path, config: NodeConfig, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """Stop it before the first call of a step, then before the second one, and so on."""
    world = Original(tmp_path)
    world.place(b"kept")
    world.take(1)
    world.take(0)
    own, data_dir = getattr(restoring, step), Path(config.data_dir)
    for cut in itertools.count():
        calls = itertools.count()

        def work(*args: Any, cut: int = cut, calls: Iterator[int] = calls) -> None:
            if next(calls) == cut:
                raise KeyboardInterrupt
            own(*args)

        monkeypatch.setattr(restoring, step, work)
        with contextlib.suppress(KeyboardInterrupt):
            put_back(world.backup(), tmp_path, config)
            break
        assert not (data_dir / "node.json").exists()
    assert cut > 1
    assert further_shards(data_dir) == (1,)
    for number in (0, 1):
        folders = [one.name for one in (data_dir / f"shard-{number}").iterdir() if one.is_dir()]
        assert sorted(folders) == ["log", "state"]
        kv = LmdbKV(state_path(data_dir, number))
        assert origin_of(kv) is not None
        kv.close()


def test_a_cut_or_damaged_image_of_another_shard_is_found(tmp_path: Path) -> None:
    world = Original(tmp_path)
    world.take(1)
    world.take(0)
    data = world.backup()
    head, _, _ = verify_stream(io.BytesIO(data))
    assert [image.shard for image in head.images] == [0, 1]
    last = world.images[1][1]
    for wrong in (data[:-1], data + b"x", data[: -len(last)], data + last):
        with pytest.raises(BackupDamaged):
            verify_stream(io.BytesIO(wrong))
