"""Replays of streams that are written by hand."""

import asyncio
from unittest.mock import patch

import pytest
from tests.unit.server.local import VOLUME, LocalShard

from nokv.backup.continuous.catalog import Stream, listings
from nokv.backup.continuous.layout import (
    LAST,
    encode_segment,
    list_end,
    list_stream,
    part_name,
    segment_name,
)
from nokv.backup.continuous.replay import Replay
from nokv.errors import BackupDamaged, NotSupported
from nokv.kv.image import LmdbImageSource, source_pieces
from nokv.kv.lmdb_store import LmdbKV
from nokv.objects.stores.memory import MemoryStore
from nokv.types.commands import Mkdir, RaiseFormat
from nokv.types.formats import STATE_FORMAT
from nokv.types.streams import LogEntry
from nokv.types.values import At, Volume
from nokv.wire.rpc import ImageOpened

STREAM = Stream(cluster="c", number=1, is_on=True, epoch=1, volume=Volume(VOLUME, "memory"))
FOLDER = STREAM.folder(0)


class Shipped(LocalShard):
    """An image of the first state format at index 1, and a log up to 6 that raises the format."""

    def __init__(self, folder):
        self.folder, self.store, self.log = folder, MemoryStore(), {}
        kv = LmdbKV(folder / "state")
        super().__init__(kv=kv)
        kv.commit()
        source = LmdbImageSource(kv.open_reader())
        pieces = list(source_pieces(source))
        self.parts = [
            part_name(FOLDER, ImageOpened(1, 0, 1, 0, 0), 7, n) for n in range(len(pieces))
        ]
        self.parts[-1] += LAST
        for name, piece in zip(self.parts, pieces, strict=True):
            asyncio.run(self.store.put(name, piece))
        source.close()
        session = self.open_session()
        self.do(RaiseFormat(STATE_FORMAT))
        for name in (b"a", b"b", b"c"):
            self.do(Mkdir(At(), name, 0o755), session)
        kv.close()

    def apply(self, payload):
        result = super().apply(payload)
        self.log[self.index] = LogEntry(1, 0, 0, (payload,)), self.machine.fingerprint()
        return result

    def ship(self, first, last, fingerprint=b"", change=bytes):
        name = segment_name(FOLDER, first, last, 0, 0)
        entries = [self.log[index][0] for index in range(first, last + 1)]
        data = encode_segment(name, entries, fingerprint or self.log[last][1])
        asyncio.run(self.store.put(name, change(data)))

    def replay(self, **options):
        replay = Replay(self.store, STREAM, lambda _: self.folder / "restored", **options)
        asyncio.run(replay.catch_up())
        return replay.reached[0].index


@pytest.fixture
def shard(tmp_path):
    return Shipped(tmp_path)


def test_overlapping_segments_cross_an_upgrade_and_replace_a_damaged_one(shard):
    shard.ship(2, 3)
    shard.ship(2, 5, change=lambda data: data[:-1])
    shard.ship(3, 6)
    assert shard.replay() == 6


@pytest.mark.parametrize(
    "flaw",
    [
        None,
        {"fingerprint": bytes(16)},
        {"change": lambda _: b""},
        {"change": lambda data: data[:20] + bytes([data[20] ^ 1]) + data[21:]},
    ],
)
def test_damage_is_named_and_the_state_before_it_can_be_accepted(shard, flaw):
    shard.ship(2, 4)
    if flaw:
        shard.ship(5, 5, **flaw)
    shard.ship(6, 6)
    with pytest.raises(BackupDamaged, match=f"log-{5:016x}"):
        shard.replay()
    assert shard.replay(accept_damage=True) == 4


def test_a_command_of_a_newer_build_is_no_damage(shard):
    shard.log[6] = LogEntry(1, 0, 0, (b"\x91\x7f",)), b""
    shard.ship(2, 6)
    with pytest.raises(NotSupported):
        shard.replay(accept_damage=True)


@pytest.mark.parametrize("part", [0, 1, -1])
def test_an_image_that_lacks_a_part_does_not_count(shard, part):
    asyncio.run(shard.store.delete([shard.parts[part]]))
    assert asyncio.run(list_stream(shard.store, FOLDER)).end() is None
    with pytest.raises(BackupDamaged):
        shard.replay(accept_damage=True)


def test_one_request_lists_all_shards():
    store = MemoryStore()
    names = {n: segment_name(STREAM.folder(n), 2, 3, 0, 0) for n in (0, 1, 17)}
    for name in (*names.values(), f"{STREAM.prefix}other"):
        asyncio.run(store.put(name, b"x"))
    with patch.object(store, "list", wraps=store.list) as requests:
        found = asyncio.run(listings(store, STREAM))
    assert {n: one.segments[0].name for n, one in found.items()} == names
    assert requests.call_count == 1


def test_the_end_of_a_long_stream_needs_few_requests():
    async def ship(indexes):
        for index in indexes:
            await store.put(segment_name(FOLDER, index, index + 9, 0, 0), b"x")

    async def run():
        await store.put(part_name(FOLDER, ImageOpened(49_005, 0, 1, 0, 0), 7, 0) + LAST, b"x")
        await ship(range(0, 45_000, 10))
        earlier = await list_stream(store, FOLDER)
        await ship(range(45_000, 50_000, 10))
        whole = await list_stream(store, FOLDER)
        with patch.object(store, "list", wraps=store.list) as requests:
            assert await list_end(store, FOLDER, earlier.sizes) == whole
            assert (await list_end(store, FOLDER, {})).end() == whole.end()
        assert requests.call_count == 4

    store = MemoryStore()
    asyncio.run(run())
