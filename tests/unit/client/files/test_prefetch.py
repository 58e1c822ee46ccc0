"""Reading ahead across files: who gets it, what it wastes, and that it changes no result."""

from __future__ import annotations

import asyncio
import os
import random
from contextlib import asynccontextmanager

import pytest
from tests.unit.client.loopback import client
from tests.unit.client.traffic import Traffic, settle
from tests.unit.fuse.calls import ROOT, close, make, write
from tests.unit.objects.faults import flip_bit

from nokv.client import ClientConfig
from nokv.client.cluster import read_patterns
from nokv.client.cluster.read_patterns import ReadPatterns, next_numbered
from nokv.client.files import small_file_packs
from nokv.errors import NotFound, ObjectCorrupt, ObjectStoreDenied, PermissionDenied
from nokv.objects.cache import prefetched
from nokv.types.values import Caller
from nokv_fuse.files.memory import Memory
from nokv_fuse.live.filesystem import LiveFilesystem

SIZE = 5000


def samples(count, pattern="{:04}.jpg", size=SIZE):
    return {pattern.format(n): random.Random(n).randbytes(size) for n in range(count)}


@pytest.fixture
def traffic(monkeypatch):
    return Traffic(monkeypatch)


@pytest.fixture
def unpacked(monkeypatch):
    monkeypatch.setattr(small_file_packs, "PACK_FILES_MAX", 1)


@asynccontextmanager
async def published(files, **config):
    async with client(1, config=ClientConfig(**config)) as (cluster, fs):
        await fs.publish("/set", files)
        yield cluster, fs


async def read(fs, files, names):
    storage = fs.core.storage
    for name in names:
        assert await fs.read_bytes(f"/set/{name}") == files[name]
        await settle()
        cached_bytes = storage.cache.held_bytes if storage.cache else 0
        assert storage.prefetched.held_bytes + cached_bytes <= fs.core.config.cache_bytes


def run(files, names, **config):
    async def main():
        async with published(files, **config) as (_, fs):
            await read(fs, files, names)

    asyncio.run(main())


def test_a_walk_through_a_pack_needs_few_requests(traffic):
    files = samples(300)
    run(files, sorted(files)[20:170])
    assert traffic.misses == 3
    assert traffic.requests <= 20
    assert traffic.n_bytes <= 1.5 * 150 * SIZE


@pytest.mark.usefixtures("unpacked")
@pytest.mark.parametrize("order", [sorted, list], ids=["listing", "numbers"])
def test_a_walk_fetches_each_file_once_and_no_other_format(traffic, order):
    files = samples(40, "{}.mp4")
    run(files | samples(40, "{}.txt"), order(files))
    assert (traffic.misses, traffic.requests) == (3, 40)


@pytest.mark.long
def test_readers_of_different_parts_get_a_walk_each(traffic):
    files = samples(1200)
    run(files, [f"{part + n:04}.jpg" for n in range(100) for part in range(0, 1200, 300)])
    assert traffic.misses <= 30


@pytest.mark.usefixtures("unpacked")
def test_a_shuffled_epoch_that_fits_is_fetched_once(traffic):
    files = samples(96)
    run(files, random.Random(1).sample(sorted(files), 96))
    assert (traffic.misses, traffic.requests) == (3 + 96 // 16, 96)


@pytest.mark.long
@pytest.mark.usefixtures("unpacked")
def test_each_epoch_is_read_ahead(traffic):
    files = samples(200)
    run(files, 3 * sorted(files), cache_bytes=50 * SIZE)
    assert (traffic.misses, traffic.requests) == (9, 600)


def test_a_pack_that_is_missed_repeatedly_is_fetched_whole(traffic):
    files = samples(30, "{}/module.py")
    run(files, files)
    assert (traffic.misses, traffic.requests) == (4, 5)


def clips(names, rng):
    starts = rng.sample(range(0, len(names), 20), len(names) // 20)
    return [name for start in starts for name in names[start : start + 4]]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("directories", [1, 20, 200])
@pytest.mark.parametrize(
    ("choose", "memory"),
    [
        (lambda names, rng: rng.sample(names, 20), 2.0),
        (lambda names, rng: rng.sample(names, 2000), 0.1),
        (lambda names, _: names[::4], 0.05),
        (clips, 0.05),
    ],
    ids=["few", "large epoch", "stride", "clips"],
)
def test_little_is_wasted(traffic, monkeypatch, directories, choose, memory):
    monkeypatch.setattr(small_file_packs, "PACK_FILES_MAX", 20)
    files = {f"{n * directories // 2000:03}/{n:04}": b"%05d" % n * 1000 for n in range(2000)}
    names = choose(sorted(files), random.Random(1))
    run(files, names, cache_bytes=int(memory * 2000 * SIZE))
    assert traffic.n_bytes <= 1.5 * len(names) * SIZE


def test_without_memory_nothing_is_prefetched(traffic):
    files = samples(10)
    run(files, files, cache_bytes=0)
    assert traffic.misses == traffic.requests == 10


def test_each_read_checks_generation_and_rights(traffic):
    async def main():
        files = samples(8, "{}")
        async with published(files) as (cluster, root), cluster.connect(caller=Caller(7, 7)) as fs:
            await read(fs, files, "012")
            assert traffic.n_bytes == 8 * SIZE
            await root.write_bytes("/set/3", b"n" * SIZE)
            await root.chmod("/set/4", 0o600)
            await root.rename("/set/5", "/set/6")
            await root.patch("/set/7", 0, b"p")
            now = {"3": b"n" * SIZE, "6": files["5"], "7": b"p" + files["7"][1:]}
            await read(fs, now, now)
            for name, error in (("4", PermissionDenied), ("5", NotFound)):
                with pytest.raises(error):
                    await fs.read_bytes(f"/set/{name}")

    asyncio.run(main())


@pytest.mark.parametrize("fault", ["error", "damage", "hang"])
def test_a_failed_prefetch_fails_no_read(monkeypatch, fault):
    monkeypatch.setattr(prefetched, "PATIENCE_S", 0.001)

    async def main():
        files = samples(6, "{}")
        async with published(files) as (cluster, fs):
            gate = cluster.store.hold("get", 4)
            if fault == "error":
                cluster.store.fail("get", 4, error=ObjectStoreDenied)
            elif fault == "damage":
                cluster.store.damage(4, lambda data: bytes(len(data)))
            for name, data in files.items():
                if name == "3":
                    await gate.reached.wait()
                    if fault != "hang":
                        gate.release()
                assert await fs.read_bytes(f"/set/{name}") == data
        await settle()

    asyncio.run(main())


def test_a_damaged_neighbour_fails_only_its_own_read():
    async def main():
        files = samples(9, "{}")
        async with published(files) as (cluster, fs):
            (pack,) = (await cluster.store.list("blocks/")).objects
            await flip_bit(cluster.store, pack.name, 5 * SIZE)
            await read(fs, files, "01234678")
            with pytest.raises(ObjectCorrupt):
                await fs.read_bytes("/set/5")

    asyncio.run(main())


def test_a_mount_reads_ahead_within_its_memory(traffic):
    async def main():
        files, memory = samples(16, size=300_000), Memory(8 << 20)
        async with client(1, config=ClientConfig(cache_bytes=0)) as (_, sdk):
            fs, ahead = LiveFilesystem(sdk, memory=memory), sdk.core.storage.prefetched
            for name, data in files.items():
                await close(fs, (await make(fs, name.encode(), data))[1])
            for name, data in list(files.items())[:8]:
                entry = await fs.lookup(ROOT, 1, name.encode())
                handle = (await fs.open(ROOT, entry.node, os.O_RDONLY)).handle
                assert await fs.read(handle, 0, 1 << 20) == data
                await close(fs, handle)
                await settle()
            assert traffic.misses == 3
            assert ahead.held_bytes > 1 << 20
            _, handle = await make(fs, b"new")
            await write(fs, handle, 0, bytes(7 << 20))
            assert ahead.held_bytes <= 1 << 20
            await close(fs, handle)
            await fs.close()

    asyncio.run(main())


def test_numbers_in_names():
    names = [b"9.mp4", b"a-009", b"v2_19_x.h5", b"0.1.2", b"none.mp3"]
    assert [*map(next_numbered, names)] == [b"10.mp4", b"a-010", b"v2_20_x.h5", b"0.1.3", b""]


@pytest.mark.parametrize("directories", [1, 7, 1000])
def test_the_history_is_bounded(monkeypatch, directories):
    monkeypatch.setattr(read_patterns, "NAMES_MAX", 300)
    patterns = ReadPatterns()
    for number in range(1000):
        patterns.note(number % directories, b"%d" % number, 1, is_hit=False)
    assert sum(len(one.read) for one in patterns._directories.values()) <= 300
    assert len(patterns._directories) <= read_patterns.DIRECTORIES_MAX + 1
