"""A snapshot that the mount keeps in memory: its reads, its limits, and its end."""

from __future__ import annotations

import asyncio
import errno
import inspect
import os
import random
import struct
import tracemalloc
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import accumulate
from unittest import mock

import pytest
from tests.unit.client.loopback import Cluster, client
from tests.unit.fuse.bindings.test_request_costs import Kernel
from tests.unit.fuse.calls import ROOT, USER

from nokv.client import AsyncClient
from nokv.errors import (
    NotFound,
    ObjectMissing,
    ObjectStoreUnavailable,
    PermissionDenied,
    SnapshotGone,
)
from nokv.state.reads import body_map
from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import DirEntry
from nokv.types.values import ACCESS_LIST, At, Attr
from nokv_fuse.files.memory import Memory
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.kernel.protocol import Opcode
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import find_in_snapshot
from nokv_fuse.metadata import nodes
from nokv_fuse.metadata.directory_cache import DirectoryCache
from nokv_fuse.snapshot import access, files
from nokv_fuse.snapshot.filesystem import SnapshotFilesystem
from nokv_fuse.values import FOREVER_S

MIB = 1 << 20

Test = Callable[[Cluster, AsyncClient], Awaitable[None]]


def run(test: Test) -> None:
    async def main() -> None:
        async with client(1) as (cluster, fs):
            await fs.mkdir("/a/d", parents=True)
            await test(cluster, fs)

    asyncio.run(main())


async def mounted(
    fs: AsyncClient, memory_bytes: int = 64 * MIB, **notices: object
) -> SnapshotFilesystem:
    """Return a mount of a new snapshot of /a."""
    await fs.snapshots.create("/a", "s")
    top, kernel = await find_in_snapshot(fs, "s", "/"), Notifications(**notices)
    found = SnapshotFilesystem(fs, top, memory=Memory(memory_bytes), kernel=kernel)
    await found.getattr(ROOT, 1, None)
    return found


async def find(fs: SnapshotFilesystem, *path: bytes) -> int:
    node = 1
    for name in path:
        node = (await fs.lookup(ROOT, node, name)).node
    return node


async def spent(cluster: Cluster, fs: SnapshotFilesystem) -> Counter[str]:
    """Return the reads since the last call, with those in the background."""
    await asyncio.gather(*fs._metadata._loads)
    reads = cluster.nodes[0].reads
    found = Counter(type(one.read).__name__ for one in reads)
    reads.clear()
    return found


async def listing(fs: SnapshotFilesystem, node: int, cookie: int = 0, step: int = 7) -> list[bytes]:
    names = []
    while part := list(await fs.readdir(node, cookie, plus=False))[:step]:
        names += [one.name for one in part]
        cookie = part[-1].cookie
    return names


@pytest.mark.parametrize(("memory_bytes", "is_read_whole"), [(64 * MIB, True), (100_000, False)])
def test_a_directory_is_read_after_a_miss_for_each_16_entries_if_it_fits(
    memory_bytes: int, *, is_read_whole: bool
) -> None:
    async def test(cluster: Cluster, client: AsyncClient) -> None:
        for number in range(80):
            await client.write_bytes(f"/a/d/{number}", b"%d" % number)
        fs = await mounted(client, memory_bytes)
        directory = await find(fs, b"d")
        await spent(cluster, fs)

        async def read(*numbers: int) -> Counter[str]:
            for number in numbers:
                node = (await fs.lookup(ROOT, directory, b"%d" % number)).node
                assert await fs.read(node, 0, 4096) == b"%d" % number
            return await spent(cluster, fs)

        assert await read(9, 8, 7, 6) == {"Lookup": 4}
        if is_read_whole:
            assert await read(5) == {"Lookup": 1, "ReadDir": 1, "BodyMaps": 2}
            assert await read(*range(80)) == {}
        else:
            assert await read(5, 4, 3) == {"Lookup": 3}

    run(test)


def test_a_directory_that_would_displace_others_is_not_read() -> None:
    kept = DirectoryCache(MIB)
    for entries, times in ((320, 1), (3200, 0)):
        assert sum(kept.missed(At(0, entries), entries, may_read=True) for _ in range(999)) == times


def test_lookups_in_order_read_pages_if_the_directory_does_not_fit() -> None:
    async def test(cluster: Cluster, client: AsyncClient) -> None:
        names = [b"%03d" % number for number in range(200)]
        await client.bulk_create("/a/d", names)
        fs = await mounted(client, 100_000)
        directory = await find(fs, b"d")
        await spent(cluster, fs)
        for name in names:
            await fs.lookup(ROOT, directory, name)
        assert (await spent(cluster, fs)).total() < 15

    run(test)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("directories", [1, 3])
def test_a_shuffled_read_needs_one_request_if_the_files_do_not_fit(directories: int) -> None:
    async def test(cluster: Cluster, client: AsyncClient) -> None:
        paths = [(b"%d" % (n % directories), b"%d" % n) for n in range(180)]
        for directory, name in paths:
            await client.mkdir(b"/a/" + directory, exist_ok=True)
            await client.write_bytes(b"/a/%b/%b" % (directory, name), name)
        fs = await mounted(client, 50_000)
        parents = {directory: await find(fs, directory) for directory, _ in paths}
        await spent(cluster, fs)
        for directory, name in random.Random(1).choices(paths, k=400):
            node = (await fs.lookup(ROOT, parents[directory], name)).node
            assert await fs.read(node, 0, 4096) == name
            assert (await spent(cluster, fs)).total() <= 1

    run(test)


def test_holes_that_a_listing_has_not_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(_: Cluster, client: AsyncClient) -> None:
        for name in "fg":
            await client.write_bytes(f"/a/{name}", os.urandom(MIB))
        fs = await mounted(client)
        assert [one.name for one in await fs.readdir(1, 0, plus=True) if one.entry] == [b"d", b"f"]
        assert (await fs.lookup(ROOT, 1, b"g")).stored_bytes == MIB

    monkeypatch.setattr(body_map, "COUNTED_MAX", 1)
    run(test)


def test_what_is_in_memory_needs_no_task() -> None:
    async def test(cluster: Cluster, client: AsyncClient) -> None:
        await client.write_bytes("/a/f", b"small")
        await client.symlink("f", "/a/link")
        fs = await mounted(client)
        kernel, file, link = Kernel(cluster, fs), await find(fs, b"f"), await find(fs, b"link")
        for _ in range(2):
            kernel.costs()
            await kernel.send(Opcode.LOOKUP, 1, rest=b"f\0")
            await kernel.send(Opcode.LOOKUP, 1, rest=b"absent\0")
            await kernel.send(Opcode.GETATTR, file, 0, 0)
            await kernel.send(Opcode.LSEEK, file, 0, 0, os.SEEK_HOLE)
            await kernel.send(Opcode.IOCTL, file, 0, 0, 0x5401, 0, 0, 0, error=errno.ENOTTY)
            assert await kernel.send(Opcode.READ, file, 0, 0, 4096, 0, 0, 0) == b"small"
            assert await kernel.send(Opcode.READLINK, link) == b"f"
            for opcode in (Opcode.READDIR, Opcode.READDIRPLUS):
                assert b"link" in await kernel.send(opcode, 1, 0, 0, 4096, 0, 0, 0)
        assert {cost.partition(": ")[2] for cost in kernel.costs()} == {"at once"}

    run(test)


@pytest.mark.parametrize("memory_bytes", [64 * MIB, 10_000])
def test_a_listing_continues_at_any_cookie(
    memory_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(cluster: Cluster, client: AsyncClient) -> None:
        names = [b"%03d" % number for number in range(100)]
        await client.bulk_create("/a/d", names)
        fs = await mounted(client, memory_bytes)
        directory, names = await find(fs, b"d"), [b".", b"..", *names]
        for cookie in (55, 0, 1, 2, 12, 101, 102, 1000):
            assert await listing(fs, directory, cookie) == names[cookie:]
        await spent(cluster, fs)
        assert await listing(fs, directory) == names
        assert await spent(cluster, fs) == ({"ReadDir": 10} if memory_bytes < MIB else {})

    monkeypatch.setattr("nokv_fuse.metadata.listing.PAGE_PLUS", 10)
    run(test)


@pytest.mark.parametrize("memory_bytes", [64 * MIB, 2000])
def test_reads_return_the_bytes_of_the_snapshot(
    memory_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also side by side, while maps leave the memory and readers are closed."""

    async def test(_: Cluster, client: AsyncClient) -> None:
        draw = random.Random(7)
        contents = [draw.randbytes(size) for size in (0, 1, 4096, 5000, 262_144, 300_000, 5 * MIB)]
        for number, data in enumerate(contents):
            await client.write_bytes(f"/a/d/{number}", data)
        fs = await mounted(client, memory_bytes)
        for number in range(len(contents)):
            await client.write_bytes(f"/a/d/{number}", b"new")
        found = [(await find(fs, b"d", b"%d" % n), data) for n, data in enumerate(contents)]

        async def read(node: int, data: bytes) -> None:
            offset = draw.choice((0, draw.randrange(len(data) + 2)))
            size = draw.choice((1, 4096, MIB))
            got = fs.read_at_once(node, offset, size) or await fs.read(node, offset, size)
            assert got == data[offset : offset + size]

        await asyncio.gather(*(read(*one) for one in draw.choices(found, k=100)))
        await fs.close()

    monkeypatch.setattr(files, "READERS_MAX", 2)
    run(test)


def test_a_sparse_file_of_many_chunks() -> None:
    async def test(_: Cluster, client: AsyncClient) -> None:
        live, place = LiveFilesystem(client), 100 * CHUNK_BYTES - 2
        _, opened = await live.create(ROOT, await find(live, b"a"), b"f", 0o644, 0, os.O_WRONLY)
        await live.write(opened.handle, place, b"data", append=False, clear_set_id=False)
        await live.release(opened.handle, 0)
        fs = await mounted(client)
        node = await find(fs, b"f")
        assert await fs.read(node, place - 2, 100) == b"\0\0data"
        assert await fs.read(node, 0, 2) == b"\0\0"
        assert fs.lseek_at_once(node, 0, os.SEEK_DATA) is None
        assert await fs.lseek(node, 0, os.SEEK_DATA) == place
        assert await fs.lseek(node, 5, os.SEEK_HOLE) == 5

    run(test)


def test_read_ahead_ends_when_a_file_is_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(_: Cluster, client: AsyncClient) -> None:
        for name in ("one", "two"):
            await client.write_bytes(f"/a/{name}", os.urandom(8 * MIB))
        fs = await mounted(client)
        one, two = await find(fs, b"one"), await find(fs, b"two")
        for offset in (0, MIB):
            await fs.read(one, offset, MIB)
        assert fs.memory.block_bytes >= 2 * MIB
        monkeypatch.setattr(files, "IDLE_S", -1.0)
        await fs.read(two, 0, MIB)
        assert fs.memory.block_bytes == 0
        assert fs.memory.free_bytes == 64 * MIB - fs.memory.metadata.n_bytes < 64 * MIB

    run(test)


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("per_directory", [1, 50, 10**6])
def test_the_memory_is_as_large_as_it_counts(per_directory: int) -> None:
    own = {__file__, inspect.getfile(DirectoryCache)}  # other threads allocate too
    most_bytes = 0
    tracemalloc.start()
    try:
        kept = DirectoryCache(300_000)
        for number in range(3000):
            at, name = At(0, 1000 + number // per_directory), b"sample-%d" % number
            attr = Attr(0, 10**6 + number, 0o100644, 0, 0, 1, 9, *(1 << 60,) * 3, number, number)
            kept.keep_name(at, name, DirEntry(name, attr.inode, 8, 0, attr))
            kept.keep_map(at, attr, ())
            assert kept.chunk(at, attr, 0) is not None
            if number % 47 == 0:
                files = tracemalloc.take_snapshot().statistics("filename")
                used = sum(one.size for one in files if one.traceback[0].filename in own)
                most_bytes = max(most_bytes, used)
    finally:
        tracemalloc.stop()
    assert kept.limit_bytes / 2 < most_bytes <= kept.limit_bytes


def test_an_acl_is_read_once() -> None:
    async def test(cluster: Cluster, client: AsyncClient) -> None:
        entries = (1, 7, 0), (2, 5, 1234), (4, 0, 0), (16, 5, 0), (32, 0, 0)
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *one) for one in entries)
        live = LiveFilesystem(client)
        await live.setxattr(ROOT, await find(live, b"a", b"d"), ACCESS_LIST, acl, 0)
        fs = await mounted(client)
        node = await find(fs, b"d")
        await spent(cluster, fs)
        assert len({await fs.getxattr(USER, node, ACCESS_LIST) for _ in range(2)}) == 1
        assert await spent(cluster, fs) == {"GetXattr": 1}
        await client.snapshots.create("/a/d", "listed")
        await client.chmod("/a/d", 0o755)
        assert not await access.is_open_to_all(client, await client.snapshots.get("listed"), 5.0)

    run(test)


@pytest.mark.allow_logs("is damaged")
def test_a_read_waits_for_the_store_and_finds_out_why_an_object_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(_: Cluster, client: AsyncClient) -> None:
        data = os.urandom(5000)
        await client.write_bytes("/a/f", data)
        fs = await mounted(client)
        node = await find(fs, b"f")
        answers = [ObjectStoreUnavailable(), data, ObjectMissing(), ObjectMissing()]
        monkeypatch.setattr(files, "read_mapped", mock.AsyncMock(side_effect=answers))
        assert await fs.read(node, 0, 8192) == data
        with pytest.raises(OSError, match=rf"Errno {errno.EIO}\b"):
            await fs.read(node, 0, 8192)
        await client.snapshots.delete("s")
        with pytest.raises(SnapshotGone):
            await fs.read(node, 0, 8192)
        assert client.core.storage.outcomes.damaged == 1

    run(test)


def test_the_kernel_forgets_directories_too(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(_: Cluster, client: AsyncClient) -> None:
        forgotten: list[nodes.Node] = []
        fs = await mounted(client, forget_files=forgotten.extend)
        assert [await find(fs, b"d")] == [one.id for one in forgotten]

    monkeypatch.setattr(nodes, "KNOWN_MAX", 1)
    monkeypatch.setattr(nodes, "BATCH", 1)
    run(test)


def test_inode_numbers_are_those_of_the_live_tree() -> None:
    async def test(_: Cluster, client: AsyncClient) -> None:
        entry = await (await mounted(client)).lookup(ROOT, 1, b"d")
        assert entry.ino == (await client.stat("/a/d")).inode

    run(test)


def test_a_snapshot_is_open_to_all_only_if_nobody_can_be_refused() -> None:
    async def test(_: Cluster, client: AsyncClient) -> None:
        await client.snapshots.create("/a/d", "s")
        snapshot = await client.snapshots.get("s")

        async def is_open(mode: int) -> bool:
            await client.chmod("/a", mode)
            return await access.is_open_to_all(client, snapshot, 5.0)

        assert [await is_open(mode) for mode in (0o711, 0o750, 0o705)] == [True, False, False]
        await client.chmod("/a", 0o755)
        await client.rollback("/a/d", "s")
        assert [await is_open(mode) for mode in (0o755, 0o705)] == [True, False]
        await client.remove_tree("/a/d")
        assert not await is_open(0o755)

    run(test)


@pytest.mark.parametrize("error", [PermissionDenied, SnapshotGone])
def test_the_mount_notices_that_its_snapshot_is_closed_or_has_ended(
    error: type[OSError], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(_: Cluster, client: AsyncClient) -> None:
        await client.write_bytes("/a/f", b"open")
        dropped: asyncio.Queue[int] = asyncio.Queue()
        fs = await mounted(client, forget_attributes=dropped.put_nowait)
        directory, file = await find(fs, b"d"), await find(fs, b"f")
        await listing(fs, 1)
        with pytest.raises(NotFound):
            await find(fs, b"absent")
        snapshot = await client.snapshots.get("s")
        await (client.snapshots.delete("s") if error is SnapshotGone else client.chmod("/a", 0o700))
        watching = asyncio.create_task(access.watch_access(client, snapshot, 5.0, fs))
        assert [await dropped.get(), await dropped.get()] == [1, directory]
        watching.cancel()
        assert fs.getattr_at_once(directory) is None
        with pytest.raises(error):
            await fs.getattr(USER, directory, None)
        assert (await fs.lookup(ROOT, 1, b"d")).valid_s == 0
        assert not any(one.entry for one in await fs.readdir(1, 0, plus=True))
        assert (await fs.getattr(USER, file, None)).valid_s == FOREVER_S
        assert await fs.read(file, 0, 10) == b"open"
        if error is PermissionDenied:
            assert (await fs.getattr(ROOT, directory, None)).valid_s == 0

    monkeypatch.setattr(access, "CHECK_S", 0.0)
    run(test)


def test_reads_in_flight_fill_the_memory_and_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "UNCOUNTED_MAX", 1)
    size, changes = MIB // 4, list[int]()

    async def view(*_: object) -> bytes:
        changes.append(1)
        for _turn in range(20):
            await asyncio.sleep(0)
        changes.append(-1)
        return bytes(size)

    async def test(_: Cluster, client: AsyncClient) -> None:
        await client.publish("/a/many", {str(n): bytes(size) for n in range(12)})
        fs = await mounted(client, MIB + size // 2)
        found = [await find(fs, b"many", b"%d" % n) for n in range(12)]
        monkeypatch.setattr(files.SnapshotBody, "view", view)
        await asyncio.gather(*(fs.read(node, 0, size) for node in found))
        assert max(accumulate(changes)) == 1 + MIB // size

    run(test)
