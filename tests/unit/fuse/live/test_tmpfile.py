"""Files of O_TMPFILE: they exist in one mount until link(2) gives them a name."""

from __future__ import annotations

import asyncio
import errno
import os

import pytest
from tests.unit.client.loopback import Cluster
from tests.unit.fuse.calls import ROOT, close, write
from tests.unit.fuse.live.test_open_create import USER, run

from nokv.client import AsyncClient
from nokv.errors import AlreadyExists, NoAttribute, NotFound, PermissionDenied, Stale
from nokv.host.mounts import PATH_XATTR
from nokv.types.locks import LockKind
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Changes, Lock

MIB = 1 << 20


def test_a_file_appears_with_all_its_contents() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/taken", b"")
        commands = len(cluster.commands)
        entry, opened = await fs.create_unnamed(USER, 1, 0o666, 0o022, os.O_RDWR)
        data = os.urandom(5 * MIB)
        await write(fs, opened.handle, MIB, data)
        await fs.fsync(opened.handle)
        await fs.setattr(USER, entry.node, Changes(mtime_ns=5), opened.handle)
        assert len(cluster.commands) == commands
        with pytest.raises(NoAttribute):
            await fs.getxattr(USER, entry.node, b"user.x")
        with pytest.raises(AlreadyExists):
            await fs.link(ROOT, entry.node, 1, b"taken")
        with pytest.raises(PermissionDenied):
            await fs.link(USER, entry.node, 1, b"f")
        assert await fs.read(opened.handle, MIB, 100) == data[:100]
        named = await fs.link(ROOT, entry.node, 1, b"f")
        there = await other.stat("/f")
        assert (named.node, named.attr) == (entry.node, there)
        assert (there.nlink, there.uid, there.mode, there.mtime_ns) == (1, 1000, 0o100644, 5)
        assert await other.read_bytes("/f") == bytes(MIB) + data
        assert (await fs.lookup(ROOT, 1, b"f")).node == entry.node
        await write(fs, opened.handle, 0, b"later")
        await fs.link(ROOT, entry.node, 1, b"g")
        await close(fs, opened.handle)
        assert (await other.read_bytes("/g"))[:7] == b"later\0\0"

    run(test)


@pytest.mark.parametrize("name", [b"f", b"taken"])
def test_writes_during_a_link_are_kept(name: bytes) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.write_bytes("/taken", b"")
        entry, opened = await fs.create_unnamed(ROOT, 1, 0o600, 0, os.O_RDWR)
        await write(fs, opened.handle, 0, b"." * 100_000)
        linking = asyncio.create_task(fs.link(ROOT, entry.node, 1, name))
        for number in range(50):
            await write(fs, opened.handle, number * 1000, b"%02d" % number)
            await asyncio.sleep(0)
        if name == b"taken":
            with pytest.raises(AlreadyExists):
                await linking
            await fs.link(ROOT, entry.node, 1, b"f")
        else:
            await linking
        await close(fs, opened.handle)
        expected = b"".join(b"%02d" % number + b"." * 998 for number in range(50))
        assert await other.read_bytes("/f") == expected + b"." * 50_000

    run(test)


def test_a_file_without_a_name_ends_with_its_last_close() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster, other
        entry, opened = await fs.create_unnamed(ROOT, 1, 0o600, 0, os.O_RDWR)
        again = (await fs.open(ROOT, entry.node, os.O_RDWR)).handle  # through /proc/self/fd
        await write(fs, opened.handle, 0, b"data")
        assert await fs.read(again, 0, 9) == b"data"
        for handle in (opened.handle, again):
            await close(fs, handle)
        fs.forget(entry.node, 1)
        with pytest.raises(NotFound):
            await fs.lookup(ROOT, 1, b"f")

    run(test)


@pytest.mark.parametrize("earlier", [0, 1])
@pytest.mark.allow_logs("changes of .* were lost")
def test_writes_to_a_directory_that_was_rolled_back_fail(earlier: int) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.mkdir("/d/below", parents=True)
        for name in ("/d/a", "/d/below/b"):
            await other.write_bytes(name, b"old")
        await other.snapshots.create("/d", "s")
        for _ in range(earlier):
            await other.rollback("/d", "s")
        directory = (await fs.lookup(ROOT, 1, b"d")).node
        below = (await fs.lookup(ROOT, directory, b"below")).node
        handles = []
        for parent, name in ((directory, b"a"), (below, b"b")):
            entry = await fs.lookup(ROOT, parent, name)
            handles.append((await fs.open(ROOT, entry.node, os.O_RDWR)).handle)
        await other.rollback("/d", "s")
        for handle in handles:
            await write(fs, handle, 0, b"new")
            with pytest.raises(OSError, match=r".") as caught:
                await fs.fsync(handle)
            assert caught.value.errno == errno.ESTALE
            with pytest.raises(OSError, match=r".") as caught:
                await fs.flush(handle, 0)
            assert caught.value.errno == errno.ESTALE
            for _ in range(3):
                with pytest.raises(OSError, match=r".") as caught:
                    await write(fs, handle, 3, b"more")
                assert caught.value.errno == errno.ESTALE
            await fs.release(handle, 0)

    run(test)


@pytest.mark.parametrize("size", [5000, 5 * MIB])
@pytest.mark.parametrize("change", ["fsync", "flush", "other"])
def test_a_changed_file_remains_readable_if_another_machine_removes_it(change, size) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, opened = await fs.create(ROOT, 1, b"f", 0o644, 0, os.O_RDWR)
        data = os.urandom(size)
        await write(fs, opened.handle, 0, data)
        await (fs.flush(opened.handle, 0) if change == "flush" else fs.fsync(opened.handle))
        if change == "other":
            await other.write_bytes("/f", data := os.urandom(size))
            await fs.lookup(ROOT, 1, b"f")
        if change != "fsync":
            await fs.table.files[entry.node]._mapping
        await other.unlink("/f")
        assert await fs.read(opened.handle, size - 100, 200) == data[-100:]
        await close(fs, opened.handle)

    run(test)


@pytest.mark.parametrize("is_name_cached", [False, True])
@pytest.mark.allow_logs("changes of .* were lost")
def test_a_file_that_is_back_from_the_trash_stores_writes(is_name_cached: bool) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        old, held = await fs.create(ROOT, 1, b"f", 0o644, 0, os.O_RDWR)
        await write(fs, held.handle, 0, b"before")
        await fs.fsync(held.handle)
        await other.trash.put("/f")
        await write(fs, held.handle, 0, b"own")
        await fs.fsync(held.handle)
        await other.trash.restore((await other.trash.list())[0])
        if is_name_cached:
            with pytest.raises(Stale):
                await fs.open(ROOT, old.node, os.O_RDWR)
        new = await fs.lookup(ROOT, 1, b"f")
        opened = await fs.open(ROOT, new.node, os.O_RDWR)
        await write(fs, opened.handle, 6, b" after")
        await close(fs, opened.handle)
        await fs.setattr(ROOT, old.node, Changes(size=4), held.handle)
        assert await fs.read(held.handle, 0, 100) == b"owno"
        await close(fs, held.handle)
        assert await other.read_bytes("/f") == b"before after"

    run(test)


def test_a_command_sees_what_programs_have_written() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, opened = await fs.create(ROOT, 1, b"f", 0o600, 0, os.O_RDWR)
        await write(fs, opened.handle, 0, b"data")
        assert (await fs.getxattr(ROOT, 1, PATH_XATTR.encode())).endswith(b"/")
        assert await other.read_bytes("/f") == b"data"
        await close(fs, opened.handle)
        fs.forget(entry.node, 1)

    run(test)


def test_a_file_without_a_name_waits_for_no_shard() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster, other
        entry, opened = await fs.create_unnamed(ROOT, 1, 0o600, 0, os.O_RDWR)
        await write(fs, opened.handle, 0, b"data")
        await fs.lock(opened.handle, Lock(LockKind.FLOCK, 7), wait=False)
        await fs.unlock(opened.handle, Lock(LockKind.FLOCK, 7))
        again = await fs.open(ROOT, entry.node, os.O_RDONLY)
        assert await fs.read(again.handle, 0, 10) == b"data"
        assert not fs.requests.core.router.sharded

    run(test)
