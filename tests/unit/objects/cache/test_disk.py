"""The disk cache: each rule has a case, which must fail if the rule is switched off."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import hashlib
import inspect
import os
import random
import shutil
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from tests.unit.objects.bodies import VOLUME
from tests.unit.objects.faults import FaultyStore

from nokv.errors import ConfigError, DeadlineExceeded, NoSpace
from nokv.objects.cache import disk, files_eviction, refusals
from nokv.objects.cache.default_place import is_suitable
from nokv.objects.cache.disk import CacheSettings, DiskCache, find_cache
from nokv.objects.cache.files_eviction import KEEP_S, CacheFolder
from nokv.objects.layout import sums_of
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.transfer.read import Fetch, PackedBody, Reader
from nokv.types.limits import SUM_BYTES
from nokv.types.values import StoredChunk, StoredExtent, StoredObject

pytestmark = pytest.mark.allow_logs("the disk cache keeps nothing")

UNIT = 16 << 10
"""The size of most objects here, and of a file in a pack."""


class World:
    """A store with numbered objects, and a cache directory. Each client is like a new process."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.directory, self.patch = directory, patch
        self.folder = directory / f"nokv-{os.geteuid()}"
        self.store = FaultyStore(MemoryStore())
        self.objects: list[tuple[StoredObject, bytes]] = []

    async def add(self, count: int, n_bytes: int = UNIT) -> range:
        first = len(self.objects)
        for number in range(first, first + count):
            data = random.Random(number).randbytes(n_bytes)
            found = StoredObject(3, number, 0, 0, 0, n_bytes, sums_of(data))
            await self.store.put(Reader(self.store, volume=VOLUME, shard=0).name(found), data)
            self.objects.append((found, data))
        return range(first, first + count)

    @asynccontextmanager
    async def client(self, units: int | None = None, *, is_default=False) -> AsyncIterator[Reader]:
        settings = CacheSettings(str(self.directory), units and units * UNIT)
        cache = DiskCache(settings, (lambda _: True) if is_default else None)
        await cache.open()
        try:
            yield Reader(self.store, volume=VOLUME, shard=0, disk=cache)
        finally:
            await cache.close()

    async def read(self, reader: Reader, numbers: range, *, settle: bool = True) -> int:
        """Read objects, compare their bytes, and return the number of GETs."""
        before = self.store.calls["get"]
        for number in numbers:
            found, data = self.objects[number]
            chunks = {0: StoredChunk((found,), (StoredExtent(0, len(data), 0, 0, 1),))}
            assert await reader.read(chunks, 0, len(data)) == data
            if settle:
                await cache_of(reader).settle(30)
        return self.store.calls["get"] - before

    async def epoch(self, numbers: range, units: int | None = None) -> int:
        async with self.client(units) as reader:
            return await self.read(reader, numbers)

    async def read_packed(self, reader: Reader, number: int, files: range) -> int:
        """Read files of a pack at the same time, and return the number of GETs."""
        (found, data), before = self.objects[number], self.store.calls["get"]
        parts = [data[file * UNIT :][:UNIT] for file in files]
        bodies = [
            PackedBody(found, file * UNIT, UNIT, hashlib.sha256(part).digest())
            for file, part in zip(files, parts, strict=True)
        ]
        read = await asyncio.gather(*(reader.read_packed([one]) for one in bodies))
        assert read == [[part] for part in parts]
        await cache_of(reader).settle(30)
        return self.store.calls["get"] - before

    def files(self) -> list[Path]:
        return sorted(self.folder.glob(f"{VOLUME}-*"))

    def units(self) -> float:
        return sum(file.stat().st_blocks * 512 for file in self.files()) / UNIT

    def age(self) -> None:
        """Let all objects be unused for long, the first one for the longest time."""
        for number, file in enumerate(self.files()):
            os.utime(file, (0, time.time() - 2 * KEEP_S + number))

    def free_units(self, units: int) -> None:
        """Let the disk have room for this many units beyond its reserve."""

        def status(_: int) -> SimpleNamespace:
            return SimpleNamespace(
                f_frsize=UNIT, f_blocks=1000, f_bavail=100 + units - self.units()
            )

        self.patch.setattr(os, "fstatvfs", status)

    @contextmanager
    def hanging(self, method: str) -> Iterator[list[object]]:
        """Let a method of the folder wait until the end of the block. Yield its calls."""
        calls: list[object] = []
        end, real = threading.Event(), getattr(CacheFolder, method)

        def wait(*arguments: object) -> object:
            calls.append(arguments)
            assert end.wait(2), "a read waits for the disk"
            return real(*arguments)

        self.patch.setattr(CacheFolder, method, wait)
        try:
            yield calls
        finally:
            end.set()


def cache_of(reader: Reader) -> DiskCache:
    assert reader.disk is not None
    return reader.disk


def flip(file: Path, offset: int = 9) -> None:
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


Case = Callable[[World], Coroutine[None, None, None]]
CASES: list[Case] = []


def case(function: Case) -> Case:
    CASES.append(function)
    return function


@case
async def a_second_epoch_needs_no_get(w: World) -> None:
    await w.add(3)
    await w.add(1, 5 * SUM_BYTES + 1)
    assert [await w.epoch(range(4)), await w.epoch(range(4))] == [4, 0]
    usage = CacheFolder(str(w.directory), None).measure()
    assert (usage.hits, usage.misses, usage.hit_bytes) == (4, 4, 3 * UNIT + 5 * SUM_BYTES + 1)
    assert w.folder.stat().st_mode & 0o777 == 0o700


@case
async def damage_heals_in_a_full_cache(w: World) -> None:
    every = await w.add(4)
    async with w.client(4) as reader:
        assert [await w.read(reader, every), await w.read(reader, every)] == [4, 0]
        flip(w.files()[1])
        assert [await w.read(reader, every), await w.read(reader, every)] == [1, 0]


@case
async def cut_and_deleted_files_come_back(w: World) -> None:
    every = await w.add(3, 2 * SUM_BYTES)
    async with w.client() as reader:
        await w.read(reader, every)
        os.truncate(w.files()[0], SUM_BYTES)
        w.files()[1].unlink()
        assert [await w.read(reader, every), await w.read(reader, every)] == [2, 0]
        shutil.rmtree(w.directory)
        assert [await w.read(reader, every), await w.read(reader, every)] == [3, 0]


@case
async def a_scan_evicts_nothing(w: World) -> None:
    w.patch.setattr(files_eviction, "SCAN_S", 0)
    every = await w.add(8)
    assert [await w.epoch(every, 4), await w.epoch(every), await w.epoch(every)] == [8, 4, 4]
    assert w.units() == 4


@case
async def unused_objects_make_room(w: World) -> None:
    await w.epoch(await w.add(4), 4)
    w.age()
    new = await w.add(2)
    assert [await w.epoch(new), await w.epoch(new)] == [2, 2]  # it was searched just now
    (w.folder / "refused").unlink()  # so that hits record only coarse times
    w.patch.setattr(files_eviction, "SCAN_S", 0)
    async with w.client() as reader:
        assert await w.read(reader, range(2)) == 0
    assert [await w.epoch(new), await w.epoch(new), await w.epoch(range(2))] == [2, 0, 0]


@case
async def a_third_epoch_evicts_what_was_unused_since_the_first(w: World) -> None:
    w.patch.setattr(files_eviction, "SEARCH_SHARE", 0)
    old, kept, new = await w.add(3), await w.add(1), await w.add(2)
    for _ in range(2):  # a hit does not protect them for long
        await w.epoch(range(kept.stop), 4)
    w.patch.setattr(refusals, "APART_S", 3600)
    async with w.client() as reader:
        assert [await w.read(reader, new) for _ in range(4)] == [2] * 4  # like the ranks of a job
        assert cache_of(reader).refused_bytes == 8 * UNIT
    w.patch.setattr(refusals, "APART_S", 0)
    assert [await w.epoch(range(old.stop, new.stop)) for _ in range(3)] == [2, 2, 0]


@case
async def a_shuffled_dataset_does_not_evict_itself(w: World) -> None:
    w.patch.setattr(files_eviction, "SEARCH_SHARE", 0)
    w.patch.setattr(refusals, "APART_S", 0)
    every = await w.add(8)
    assert [await w.epoch(one, 4) for one in [every, every[::-1]] * 3] == [8, 4, 4, 4, 4, 4]


@case
async def a_search_in_vain_is_not_repeated_soon(w: World) -> None:
    w.patch.setattr(files_eviction, "SEARCH_SHARE", 1e9)
    w.patch.setattr(refusals, "APART_S", 0)
    every = await w.add(3)
    assert [await w.epoch(every, 2) for _ in range(3)] == [3, 1, 1]
    assert [await w.epoch(every[2:]) for _ in range(4)] == [1] * 4


@case
async def a_smaller_size_evicts_used_objects(w: World) -> None:
    await w.epoch(await w.add(4))
    assert (await w.epoch(range(2, 4), 2), w.units()) == (0, 2)


@case
async def a_damaged_count_is_made_anew(w: World) -> None:
    every = await w.add(8)
    async with w.client(4) as reader:
        await w.read(reader, every)
        flip(w.folder / "room", 2)
        assert (await w.read(reader, every), w.units()) == (4, 4)


@case
async def a_tenth_of_the_disk_remains_free(w: World) -> None:
    w.free_units(2)
    assert (await w.epoch(await w.add(4)), w.units()) == (4, 2)


@case
async def a_disk_that_refuses_writes_costs_only_speed(w: World) -> None:
    (pack,), real = await w.add(1, 8 * UNIT), os.pwrite

    def refuse(fd: int, data: bytes, offset: int) -> int:
        if len(data) >= UNIT:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(fd, data, offset)

    async with w.client() as reader:
        w.patch.setattr(os, "pwrite", refuse)
        await w.read_packed(reader, pack, range(1))
        assert await w.read_packed(reader, pack, range(1, 4)) == 3
        assert reader.budget.peak_bytes < 8 * UNIT
        assert "No space" in cache_of(reader).error
        w.patch.setattr(os, "pwrite", real)
        assert [await w.read(reader, range(1)), await w.read(reader, range(1))] == [1, 0]
        assert not cache_of(reader).error


@case
async def a_folder_that_is_not_private_is_not_used(w: World) -> None:
    every = await w.add(1)
    await w.epoch(every)
    for mode in (0o720, 0o705):
        w.folder.chmod(mode)
        assert await w.epoch(every) == 1
    w.folder.chmod(0o700)
    w.folder.rename(w.directory / "elsewhere")
    w.folder.symlink_to("elsewhere")
    assert await w.epoch(every) == 1
    other = os.geteuid() + 1
    (w.directory / "elsewhere").rename(w.directory / f"nokv-{other}")
    w.patch.setattr(os, "geteuid", lambda: other)
    assert await w.epoch(every) == 1


@case
async def volumes_do_not_mix(w: World) -> None:
    folder, names = CacheFolder(str(w.directory), None), []
    for volume in (VOLUME, VOLUME[::-1]):
        found = StoredObject(1, 1, 0, 0, 0, 32, b"")
        names.append(Reader(w.store, volume=volume, shard=0).name(found))
        folder.write(names[-1], 32, 0, volume.encode())
    assert [folder.read(name, 0, 32) for name in names] == [VOLUME.encode(), VOLUME[::-1].encode()]


@case
async def the_second_miss_fetches_a_whole_pack(w: World) -> None:
    first, second = await w.add(2, 8 * UNIT)
    async with w.client() as reader:
        assert (await w.read_packed(reader, first, range(1)), w.units()) == (1, 1)
        assert (await w.read_packed(reader, first, range(1, 8)), w.units()) == (1, 8)
        await w.read_packed(reader, second, range(1))
    async with w.client() as reader:  # the first miss was that of another process
        assert (await w.read_packed(reader, second, range(1, 2)), w.units()) == (1, 16)
        flip(w.files()[0])
        assert [await w.read_packed(reader, first, range(8)) for _ in range(2)] == [1, 0]


@case
async def only_the_default_cache_waits_for_a_sixteenth_of_a_pack(w: World) -> None:
    first, second = await w.add(2, 64 * UNIT)
    async with w.client(is_default=True) as reader:
        assert (await w.read_packed(reader, first, range(3)), w.units()) == (3, 3)
        assert (await w.read_packed(reader, first, range(3, 4)), w.units()) == (1, 64)
    async with w.client() as reader:
        await w.read_packed(reader, second, range(1))
        assert (await w.read_packed(reader, second, range(1, 2)), w.units()) == (1, 128)


@case
async def a_slow_miss_finds_the_pack_that_has_come(w: World) -> None:
    (pack,) = await w.add(1, 8 * UNIT)
    async with w.client() as reader:
        await w.read_packed(reader, pack, range(1))
        real, missed, end = CacheFolder.read, threading.Event(), threading.Event()

        def read(*arguments: Any) -> bytes | None:
            data = real(*arguments)
            if not missed.is_set():
                missed.set()
                end.wait(30)
            return data

        w.patch.setattr(CacheFolder, "read", read)
        slow = asyncio.create_task(w.read_packed(reader, pack, range(1, 2)))
        await asyncio.to_thread(missed.wait, 30)
        await w.read_packed(reader, pack, range(2, 3))
        end.set()
        assert await slow == 1


@case
async def reads_wait_for_the_pack_that_comes(w: World) -> None:
    (pack,) = await w.add(1, 8 * UNIT)
    async with w.client() as reader:
        await w.read_packed(reader, pack, range(1))
        gate = w.store.hold("get")
        second = asyncio.create_task(w.read_packed(reader, pack, range(1, 2)))
        await gate.reached.wait()
        with w.patch.context() as patch:
            patch.setattr(DiskCache, "get", AsyncMock(return_value=None))  # a miss without a thread
            others = asyncio.create_task(w.read_packed(reader, pack, range(2, 8)))
            for _ in range(10):  # turns of the loop, until each read waits
                await asyncio.sleep(0)
        gate.release()
        assert (await others, await second) == (0, 1)


@case
async def a_pack_without_room_is_read_exactly(w: World) -> None:
    (pack,) = await w.add(1, 8 * UNIT)
    async with w.client(4) as reader:
        assert (await w.read_packed(reader, pack, range(6)), w.units()) == (6, 4)


@case
async def damage_in_the_store_spares_the_neighbours(w: World) -> None:
    (pack,) = await w.add(1, 8 * UNIT)
    found, data = w.objects[pack]
    async with w.client() as reader:
        await w.store.inner.delete([reader.name(found)])
        await w.store.put(reader.name(found), data[:-1] + bytes([data[-1] ^ 1]))
        await w.read_packed(reader, pack, range(4))
    assert w.units() == 4


@case
async def a_hanging_read_is_a_miss(w: World) -> None:
    every = await w.add(4)
    await w.epoch(every)
    async with w.client() as reader:
        w.patch.setattr(disk, "SLOW_S", 0.01)
        with w.hanging("read") as calls:
            async with asyncio.timeout(1):
                assert await w.read(reader, every) == 4
            assert len(calls) <= 1


@case
async def writes_are_dropped_while_they_hang(w: World) -> None:
    w.patch.setattr(disk, "QUEUE_BYTES", 2 * UNIT)
    every = await w.add(4)
    async with w.client() as reader:
        with w.hanging("write"):
            assert await w.read(reader, range(2), settle=False) == 2
            w.patch.setattr(disk, "QUEUE_S", 0.05)
            async with asyncio.timeout(1):
                await cache_of(reader).put(reader.name(w.objects[2][0]), UNIT, 0, w.objects[2][1])
                w.patch.setattr(disk, "QUEUE_S", 30)
                assert await w.read(reader, every, settle=False) == 2
    assert w.units() == 2


@case
async def a_burst_waits_for_the_queue(w: World) -> None:
    w.patch.setattr(disk, "QUEUE_BYTES", UNIT)
    await w.add(4)
    async with w.client() as reader:
        for found, data in w.objects:
            await cache_of(reader).put(reader.name(found), UNIT, 0, data)
    assert w.units() == 4


@case
async def writers_take_turns(w: World) -> None:
    """A stopped process that holds the lock delays no read, and not the end of a client."""
    await w.epoch(await w.add(1))
    await w.add(1)
    w.patch.setattr(disk, "CLOSE_S", 0.05)
    async with w.client() as reader:
        with (w.folder / "room").open() as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            assert await w.read(reader, range(2), settle=False) == 1
            await cache_of(reader).close()
            assert w.units() == 1
        await cache_of(reader).settle(30)


@case
async def warming_gives_up_on_a_lock_that_is_never_released(w: World) -> None:
    await w.add(1)
    w.patch.setattr("nokv.objects.cache.files_eviction.LOCK_S", 0.01)
    async with w.client() as reader:
        fetch = Fetch(w.objects[0][0], 0, 1)
        await cache_of(reader).settle(30)
        with (w.folder / "room").open() as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            with pytest.raises(DeadlineExceeded):
                await reader.warm(fetch, time.time())
        await reader.warm(fetch, time.time())


@case
async def warming_evicts_all_but_its_own(w: World) -> None:
    await w.epoch(await w.add(4), 4)
    await w.add(4)
    async with w.client() as reader:
        begun_s = time.time()
        for number in (0, 4, 5, 6):
            await reader.warm(Fetch(w.objects[number][0], 0, 1), begun_s)
        with pytest.raises(NoSpace):
            await reader.warm(Fetch(w.objects[7][0], 0, 1), begun_s)
        assert await w.read(reader, range(1)) + await w.read(reader, range(4, 7)) == 0


@case
async def clearing_spares_other_files(w: World) -> None:
    await w.epoch(await w.add(2), 4)
    others = [w.folder / "notes", w.directory / w.files()[0].name]
    for one in others:
        one.write_text("mine")
    folder = CacheFolder(str(w.directory), None)
    assert (folder.clear(), w.files(), folder.count().limit_bytes) == (2 * UNIT, [], 4 * UNIT)
    assert all(one.exists() for one in others)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    for name in ("SLOW_S", "QUEUE_S", "CLOSE_S"):
        monkeypatch.setattr(disk, name, 30)  # a busy machine is no slow disk
    monkeypatch.setattr(refusals, "APART_S", 3600)
    found = World(tmp_path / "cache", monkeypatch)
    found.free_units(1 << 20)
    return found


@pytest.mark.parametrize("one", CASES)
def test_case(one: Case, world: World) -> None:
    asyncio.run(one(world))


def test_more_is_evicted_than_one_search_keeps(world: World) -> None:
    async def main() -> None:
        await world.epoch(await world.add(10), 10)
        world.age()
        newest = world.files()[-3:]
        await world.epoch(range(0), 3)
        assert world.files() in (newest, newest[1:])

    world.patch.setattr(files_eviction, "OLDEST_MAX", 2)
    asyncio.run(main())


RULES: dict[str, tuple[Any, str, str, str]] = {
    "checksums": (disk, "_is_right", "check(data)", "pass"),
    "whole length": (disk, "_is_right", "len(data) != length", "False"),
    "repair needs no room": (CacheFolder, "write", "on_disk(object_bytes) - there", "needed"),
    "limit": (CacheFolder, "write", "usage.used_bytes += needed", "pass"),
    "free tenth": (CacheFolder, "_room", "disk.f_blocks // FREE_SHARE", "0"),
    "used objects remain": (CacheFolder, "_make_room", "- KEEP_S", ""),
    "unused objects leave": (CacheFolder, "_make_room", "time.time() - KEEP_S", "0"),
    "rare scans": (CacheFolder, "_make_room", "< SCAN_S", "< 0"),
    "third refusal": (refusals, "record", "float(first_s)", "second_s"),
    "refusals of one moment": (refusals, "record", "< APART_S", "< 0"),
    "rare searches in vain": (refusals, "record", "< end_s", "< 0"),
    "exact times of use": (CacheFolder, "record_uses", "in names", "in ()"),
    "oldest first": (CacheFolder, "_make_room", "nsmallest", "nlargest"),
    "hits count as use": (files_eviction, "_is_touch_due", "> TOUCH_S", "< 0"),
    "warming counts as use": (CacheFolder, "read", "touch or", ""),
    "warming evicts": (Reader, "warm", "run, before_s", "run, None"),
    "shrinking": (CacheFolder, "_locked", "self._make_room(usage, 0, None)", "pass"),
    "lock": (CacheFolder, "_lock", "LOCK_EX", "LOCK_UN"),
    "checked count": (CacheFolder, "_locked", "== record[_RECORD.size :]", ""),
    "own files only": (CacheFolder, "_entries", "_ENTRY.fullmatch(one.name)", "one.name != ROOM"),
    "new folder": (CacheFolder, "_enter", "not os.path.lexists(self.path)", "not self._is_trusted"),
    "no links": (CacheFolder, "_enter", "| os.O_NOFOLLOW", ""),
    "owner": (files_eviction, "_flaw", "folder.st_uid != os.geteuid()", "False"),
    "mode": (files_eviction, "_flaw", "0o077", "0"),
    "volume": (
        files_eviction.CacheFolder,
        "_entry",
        "name.removeprefix(BLOCKS_PREFIX)",
        f"('{VOLUME}' + name[39:])",
    ),
    "second miss": (DiskCache, "wants_whole", "name in self._missed", "True"),
    "whole packs": (DiskCache, "wants_whole", "name in self._missed", "False"),
    "small samples": (DiskCache, "wants_whole", "if self.is_default", "if False"),
    "small samples, by default only": (DiskCache, "wants_whole", "self.is_default and", ""),
    "misses add up": (DiskCache, "wants_whole", "+= missed_bytes", "= missed_bytes"),
    "misses of others": (DiskCache, "_get", "self._remember(name)", "pass"),
    "room for the pack": (DiskCache, "wants_whole", "and fits", ""),
    "writable for the pack": (DiskCache, "wants_whole", "and not self.error", ""),
    "one fetch of a pack": (Reader, "_load", "await self._packs[name].wait()", "pass"),
    "packs that have come": (DiskCache, "get", "> wholes", "< 0"),
    "damaged neighbours": (Reader, "_load", "suppress(ObjectCorrupt)", "suppress()"),
    "slow reads": (DiskCache, "_get_in_thread", "timeout=SLOW_S", "timeout=None"),
    "no reads behind a late one": (DiskCache, "_get_in_thread", "if self._late:", "if False:"),
    "bounded queue": (DiskCache, "_can_queue", "<= QUEUE_BYTES", ">= 0"),
    "short wait for the queue": (DiskCache, "put", "timeout(QUEUE_S)", "timeout(0)"),
    "one wait in vain": (DiskCache, "put", " or self._is_behind", ""),
    "reads of the queue": (DiskCache, "_in_queue", "self._queued.get(name, ())", "()"),
}
"""For each rule: a function, a text in it, and the text without the rule."""


@pytest.mark.planted("disk cache", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str, world: World) -> None:
    owner, name, old, new = RULES[rule]
    source = textwrap.dedent(inspect.getsource(getattr(owner, name)))
    assert source.count(old) == 1
    made: dict[str, object] = {}
    exec(source.replace(old, new), vars(inspect.getmodule(owner)), made)
    world.patch.setattr(owner, name, made[name])
    for one in CASES:
        with pytest.MonkeyPatch.context() as patch:
            try:
                asyncio.run(one(World(world.directory / one.__name__, patch)))
            except AssertionError, OSError, pytest.fail.Exception:
                print(f"{rule}: found by {one.__name__}")
                return
    pytest.fail("all cases pass without it")


def test_a_hit_in_memory_needs_no_thread(world: World) -> None:
    async def main() -> None:
        every = await world.add(2)
        async with world.client() as reader:
            await world.read(reader, every)
            await world.read(reader, every)
            if not is_suitable(cache_of(reader).folder.path):
                pytest.skip("this filesystem may have no reads that never wait")
            with world.hanging("read") as calls:
                assert (await world.read(reader, every), calls) == (0, [])

    asyncio.run(main())


def test_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOKV_CACHE_SIZE", "1.5G")
    assert find_cache(None, None) == ("", None)
    monkeypatch.setenv("NOKV_CACHE_DIR", "here")
    assert find_cache(None, None) == (str(Path.cwd() / "here"), 3 << 29)
    assert find_cache("~/cache", None).directory == str(Path.home() / "cache")
    assert find_cache("/there", "20 MB") == ("/there", 20_000_000)
    assert find_cache("", None) == ("", None)
    for directory, size in (("", "1G"), (None, "much"), (None, 100), (None, "999999P")):
        with pytest.raises(ConfigError):
            find_cache(directory, size)


READING = """
import asyncio, random, sys
from pathlib import Path
from tests.unit.objects.cache.test_disk import World, files_eviction

async def main():
    files_eviction.SCAN_S = files_eviction.KEEP_S = 0
    world, rng = World(Path(sys.argv[1]), None), random.Random(sys.argv[2])
    await world.add(64)
    async with world.client(32) as reader:
        while True:
            for first in rng.choices(range(60), k=4):
                await world.read(reader, range(first, first + 4))
            print(reader.disk.hits, flush=True)

asyncio.run(main())
"""


@pytest.mark.long
def test_processes_that_are_killed_share_a_cache_that_is_damaged(world: World) -> None:
    def start(seed: int) -> subprocess.Popen[bytes]:
        command = (sys.executable, "-c", READING, world.directory, str(seed))
        return subprocess.Popen(command, stdout=subprocess.PIPE, cwd=Path(__file__).parents[4])

    def end(process: subprocess.Popen[bytes]) -> None:
        process.kill()
        process.communicate()

    rng, readers, hits = random.Random(1), [start(seed) for seed in range(3)], 0
    try:
        for step in range(1, 200):
            for one in readers:  # a wrong byte or an error ends it, and this line is empty
                assert one.stdout is not None
                hits = max(hits, int(one.stdout.readline()))
            with suppress(OSError, IndexError):
                file = rng.choice([*world.files(), world.folder / "room"])
                os.truncate(file, rng.randrange(100)) if step % 2 else flip(file)
            if step % 70 == 0:
                shutil.rmtree(world.directory, ignore_errors=True)
            if step % 40 == 0:
                end(readers.pop(0))
                readers.append(start(step))
        assert [one.poll() for one in readers] == [None] * 3
    finally:
        for one in readers:
            end(one)
    assert hits > 0
    assert world.units() <= 32 + 3  # a scan does not see the writes in progress


def test_refusals_of_a_large_dataset_are_remembered_in_a_small_file(world: World) -> None:
    world.patch.setattr(refusals, "APART_S", 0)
    world.patch.setattr(refusals, "SLOTS", 8)
    with (world.directory.parent / "refused").open("wb+") as file:
        found = [[refusals.record(file.fileno(), "a", at) for at in range(2000)] for _ in range(3)]
        assert [any(epoch) for epoch in found] == [False, False, True]
        assert os.fstat(file.fileno()).st_size < 4096
