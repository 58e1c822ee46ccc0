"""Programs that read a file keep its contents when a publish replaces it as a whole."""

from __future__ import annotations

import asyncio
import errno
import os

import pytest
from tests.unit.fuse.calls import ROOT, close, make, run, write

from nokv.errors import Stale
from nokv.types.locks import LockKind
from nokv_fuse.values import FOPEN_KEEP_CACHE, Changes, Lock, Who

pytestmark = pytest.mark.allow_logs("session .* has ended")

OLD, NEW = b"a" * 50_000, b"b" * 70_000


async def reading(client, fs) -> tuple[int, int]:
    await client.write_bytes("/f", OLD)
    node = (await fs.lookup(ROOT, 1, b"f")).node
    return node, (await fs.open(ROOT, node, os.O_RDONLY)).handle


@pytest.mark.parametrize("way", ["lookup", "getattr", "readdir", "open", "session"])
@pytest.mark.parametrize("appended", [False, True])
def test_each_way_to_learn_of_it(way: str, *, appended: bool) -> None:
    async def test(cluster, client, fs) -> None:
        node, handle = await reading(client, fs)
        if appended:  # the mount knows of it, but has not read its map
            await client.append("/f", b"more")
            await fs.lookup(ROOT, 1, b"f")
        await client.write_bytes("/f", NEW)
        if way == "lookup":
            assert (await fs.lookup(ROOT, 1, b"f")).node != node
        elif way == "getattr":
            fs.nodes.get(node).kept = None
            await fs.getattr(ROOT, node, handle)
        elif way == "readdir":
            listed = await fs.readdir((await fs.opendir(ROOT, 1)).handle, 2, plus=True)
            assert [one.entry.node != node for one in listed] == [True]
        elif way == "open":
            fs.lookups._drop(ROOT.pid)
            with pytest.raises(Stale):
                await fs.open(ROOT, node, os.O_RDONLY)
        else:
            cluster.expire(await client.session_id())
            await client.mkdir("/d")  # which opens the next one
        assert await fs.read(handle, 0, 99_000) == OLD
        assert (await fs.getattr(ROOT, node, handle)).attr.size == len(OLD)
        entry = await fs.lookup(ROOT, 1, b"f")
        again = (await fs.open(ROOT, entry.node, os.O_RDONLY)).handle
        assert (entry.attr.size, await fs.read(again, 0, 99_000)) == (len(NEW), NEW)
        await close(fs, handle)
        fs.forget(node, 99)
        assert (await fs.lookup(ROOT, 1, b"f")).node == entry.node

    run(test)


def test_a_reader_never_keeps_contents_from_before_a_write_of_its_mount(monkeypatch) -> None:
    async def test(_, client, fs) -> None:
        node, handle = await reading(client, fs)
        writer = (await fs.open(ROOT, node, os.O_WRONLY)).handle
        await write(fs, writer, 0, b"own")
        await close(fs, writer)
        await client.write_bytes("/f", NEW)
        await fs.lookup(ROOT, 1, b"f")
        assert await fs.read(handle, 0, 99_000) == NEW

    monkeypatch.setattr("nokv_fuse.files.file.MAP_S", 60.0)  # the map of the write is never read
    run(test)


def test_the_path_has_another_number_while_the_old_contents_are_open() -> None:
    async def test(_, client, fs) -> None:
        entries, handles = [], []
        for data in OLD, NEW, OLD:
            await client.write_bytes("/f", data)
            entries.append(await fs.lookup(ROOT, 1, b"f"))
            handles.append((await fs.open(ROOT, entries[-1].node, os.O_RDONLY)).handle)
        assert len({one.ino for one in entries}) == 3
        for entry, handle in zip(entries, handles, strict=True):
            assert (await fs.getattr(ROOT, entry.node, handle)).ino == entry.ino
            await close(fs, handle)
            fs.forget(entry.node, 1)
        assert (await fs.lookup(ROOT, 1, b"f")).ino == entries[0].ino

    run(test)


@pytest.mark.parametrize("use", ["reads", "locks", "writes"])
def test_a_copy_replaces_a_file_however_its_source_was_written(use: str) -> None:
    async def test(_, client, fs) -> None:
        node, handle = await reading(client, fs)
        if use == "locks":
            await fs.lock(handle, Lock(LockKind.FLOCK, 1), wait=False)
        elif use == "writes":
            await fs.open(ROOT, node, os.O_WRONLY)
        await close(fs, (await make(fs, b"source", NEW))[1])
        await client.copy("/source", "/f")
        assert (await fs.lookup(ROOT, 1, b"f")).attr.size == len(NEW)
        assert await fs.read(handle, 0, 99_000) == (OLD if use == "reads" else NEW)
        await client.append("/f", b"more")
        assert not (await client.stat("/f")).is_whole

    run(test)


def test_old_pages_are_kept_by_no_open_until_the_kernel_has_dropped_them() -> None:
    async def test(_, client, fs) -> None:
        node, handle = await reading(client, fs)
        await close(fs, handle)
        await client.write_bytes("/f", NEW)
        first, second = [await fs.open(ROOT, node, os.O_RDONLY) for _ in range(2)]
        await fs.release(second.handle, 0)  # its program was killed before the reply
        assert (first.flags, second.flags, (await fs.open(ROOT, node, os.O_RDONLY)).flags) == (
            0,
            0,
            0,
        )
        await fs.read(first.handle, 0, 1)
        assert (await fs.open(ROOT, node, os.O_RDONLY)).flags == FOPEN_KEEP_CACHE

    run(test)


def test_programs_that_open_a_file_for_the_first_time_share_its_pages() -> None:
    async def test(_, client, fs) -> None:
        node, _ = await reading(client, fs)
        assert (await fs.open(ROOT, node, os.O_RDONLY)).flags == FOPEN_KEEP_CACHE

    run(test)


def test_nothing_writes_or_locks_the_old_contents() -> None:
    async def test(_, client, fs) -> None:
        node, handle = await reading(client, fs)
        await client.write_bytes("/f", NEW)
        await fs.lookup(ROOT, 1, b"f")
        for _ in range(2):  # also when the kernel repeats the call
            with pytest.raises(Stale):
                await fs.open(ROOT, node, os.O_WRONLY)
        with pytest.raises(Stale):
            await fs.lock(handle, Lock(LockKind.FLOCK, 1), wait=False)

    run(test)


def test_attributes_are_those_of_the_present_file() -> None:
    async def test(_, client, fs) -> None:
        node, handle = await reading(client, fs)
        await client.write_bytes("/f", NEW)
        for changes in (Changes(mode=0o600), Changes(size=5)):
            shown = (await fs.setattr(ROOT, node, changes, None)).attr
            assert (shown.mode & 0o777, shown.nlink) == (0o600, 1)
        assert await client.read_bytes("/f") == NEW[:5]
        assert await fs.read(handle, 0, 99_000) == OLD

    run(test)


def test_a_truncation_is_not_lost_while_a_lookup_finds_the_new_contents() -> None:
    async def test(_, client, fs) -> None:
        node, _ = await reading(client, fs)
        await client.write_bytes("/f", NEW)
        await client.chmod("/f", 0o666)
        truncating = fs.setattr(Who(1000, 1000, 77), node, Changes(size=5), None)
        await asyncio.gather(fs.lookup(ROOT, 1, b"f"), truncating)
        assert await client.read_bytes("/f") == NEW[:5]

    run(test)


def test_a_node_that_the_kernel_keeps_works_again_after_its_last_reader() -> None:
    """As for a file that is bind-mounted into a container."""

    async def test(_, client, fs) -> None:
        node, handle = await reading(client, fs)
        await client.write_bytes("/f", NEW)
        await fs.lookup(ROOT, 1, b"f")
        await close(fs, handle)
        fs.lookups._drop(ROOT.pid)
        with pytest.raises(Stale):
            await fs.open(ROOT, node, os.O_WRONLY)
        writer = (await fs.open(ROOT, node, os.O_WRONLY)).handle
        await write(fs, writer, 0, b"c")
        await close(fs, writer)
        assert await client.read_bytes("/f") == b"c" + NEW[1:]

    run(test)


def test_a_writer_goes_on_with_the_present_file() -> None:
    async def test(_, client, fs) -> None:
        node, _ = await reading(client, fs)
        writer = (await fs.open(ROOT, node, os.O_WRONLY)).handle
        await client.write_bytes("/f", NEW)
        assert (await fs.lookup(ROOT, 1, b"f")).node == node
        await write(fs, writer, 0, b"c")
        await close(fs, writer)
        assert await client.read_bytes("/f") == b"c" + NEW[1:]

    run(test)


def test_a_copy_of_a_range_does_not_take_newer_contents() -> None:
    async def test(_, client, fs) -> None:
        _, handle = await reading(client, fs)
        _, target = await make(fs, b"copy", b"")
        assert await fs.copy_file_range(handle, 0, target, 0, 10) == 10
        await client.write_bytes("/f", NEW)
        with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):
            await fs.copy_file_range(handle, 10, target, 10, 10)
        assert await client.read_bytes("/copy") == OLD[:10]

    run(test)
