"""A mount of a snapshot."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.calls import ROOT, USER, names
from tests.unit.fuse.live.test_mount_root import read

from nokv.client import AsyncClient
from nokv.errors import NotADirectory, PermissionDenied, ReadOnly, SnapshotGone
from nokv.types.locks import LockKind
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import find_in_snapshot
from nokv_fuse.snapshot.lease import LEASE_S, leased, renew
from nokv_fuse.values import FOPEN_KEEP_CACHE, FOREVER_S, Changes, Lock

Test = Callable[[AsyncClient, LiveFilesystem], Awaitable[None]]


def run(test: Test) -> None:
    """Run a test with a mount of snapshot `s` of /a. Since then, everything in /a has changed."""

    async def main() -> None:
        async with client(1) as (_, fs):
            await fs.mkdir("/a/d", parents=True)
            await fs.write_bytes("/a/f", b"old" * 3000)
            await fs.write_bytes("/a/d/g", b"below")
            await fs.clone("/a/d", "/a/clone")
            await fs.snapshots.create("/a", "s")
            await fs.write_bytes("/a/f", b"new")
            await fs.remove_tree("/a/d")
            await fs.remove_tree("/a/clone")
            operations = LiveFilesystem(fs, await find_in_snapshot(fs, "s", "/"))
            await test(fs, operations)
            await operations.close()

    asyncio.run(main())


def test_a_snapshot_shows_the_old_state() -> None:
    async def test(client: AsyncClient, fs: LiveFilesystem) -> None:
        assert await names(fs) == [b".", b"..", b"clone", b"d", b"f"]
        assert await read(fs, b"f") == (b"old" * 3000)[:100]
        assert await read(fs, b"d", b"g") == await read(fs, b"clone", b"g") == b"below"
        below = LiveFilesystem(client, await find_in_snapshot(client, "s", "/a/d"))
        assert await read(below, b"g") == b"below"
        with pytest.raises(NotADirectory):
            await find_in_snapshot(client, "s", "/a/f")
        space = await fs.statfs(ROOT, 1)
        assert (space.free, space.files_free, space.files) == (0, 0, 5)

    run(test)


def test_the_kernel_may_keep_everything() -> None:
    async def test(_: AsyncClient, fs: LiveFilesystem) -> None:
        entry = await fs.lookup(ROOT, 1, b"f")
        assert entry.valid_s == FOREVER_S
        for _turn in range(2):
            opened = await fs.open(ROOT, entry.node, os.O_RDONLY)
            assert opened.flags == FOPEN_KEEP_CACHE
            await fs.release(opened.handle, 0)

    run(test)


def test_files_differ_from_those_of_the_live_tree_and_of_clones() -> None:
    async def test(client: AsyncClient, fs: LiveFilesystem) -> None:
        live = LiveFilesystem(client)
        directory = (await live.lookup(ROOT, 1, b"a")).node
        found = {(await live.lookup(ROOT, directory, b"f")).ino}
        found.add((await fs.lookup(ROOT, 1, b"f")).ino)
        for name in (b"d", b"clone"):
            directory = (await fs.lookup(ROOT, 1, name)).node
            found.add((await fs.lookup(ROOT, directory, b"g")).ino)
        assert len(found) == 4
        again = LiveFilesystem(client, await find_in_snapshot(client, "s", "/"))
        assert (await again.lookup(ROOT, 1, b"f")).ino in found

    run(test)


def test_nothing_can_be_changed() -> None:
    async def test(_: AsyncClient, fs: LiveFilesystem) -> None:
        file = (await fs.lookup(ROOT, 1, b"f")).node
        handle = (await fs.open(ROOT, file, os.O_RDONLY)).handle
        for change in (
            fs.mkdir(ROOT, 1, b"new", 0o777, 0),
            fs.create(ROOT, 1, b"new", 0o777, 0, os.O_RDWR),
            fs.unlink(ROOT, 1, b"f"),
            fs.rename(ROOT, 1, b"f", 1, b"g", 0),
            fs.link(ROOT, file, 1, b"g"),
            fs.setattr(ROOT, file, Changes(size=0), None),
            fs.setattr(ROOT, file, Changes(mode=0), handle),
            fs.setxattr(ROOT, file, b"user.a", b"", 0),
            fs.open(ROOT, file, os.O_RDWR),
            fs.open(ROOT, file, os.O_RDONLY | os.O_TRUNC),
        ):
            with pytest.raises(ReadOnly):
                await change
        lock = Lock(LockKind.RECORD, 1, write=False)
        await fs.lock(handle, lock, wait=True)
        assert await fs.test_lock(handle, lock) is None
        with pytest.raises(OSError, match="lock") as error:
            await fs.lock(handle, Lock(LockKind.FLOCK, 1), wait=True)
        assert error.value.errno == errno.ENOLCK
        await fs.flush(handle, 1)
        await fs.release(handle, 1)

    run(test)


def test_permissions_are_those_of_the_snapshot() -> None:
    async def test(client: AsyncClient, _: LiveFilesystem) -> None:
        await client.chmod("/a/f", 0o600)
        await client.snapshots.create("/a", "closed")
        await client.chmod("/a/f", 0o644)
        fs = LiveFilesystem(client, await find_in_snapshot(client, "closed", "/"))
        file = (await fs.lookup(USER, 1, b"f")).node
        with pytest.raises(PermissionDenied):
            await fs.open(USER, file, os.O_RDONLY)

    run(test)


def test_the_mount_renews_the_lease() -> None:
    async def test(client: AsyncClient, _: LiveFilesystem) -> None:
        for name, ttl_s in (("short", 60.0), ("long", 5 * LEASE_S), ("held", None)):
            await client.snapshots.create("/a", name, ttl_s=ttl_s, hold=ttl_s is None)
            snapshot = await client.snapshots.get(name)
            async with leased(client, snapshot):
                left_s = (await client.snapshots.get(name)).left_s
            if ttl_s is None:
                assert left_s is None
            else:
                assert left_s is not None
                assert max(ttl_s, LEASE_S) * 0.9 < left_s <= max(ttl_s, LEASE_S)

    run(test)


def test_a_snapshot_that_has_ended() -> None:
    async def test(client: AsyncClient, fs: LiveFilesystem) -> None:
        file = (await fs.lookup(ROOT, 1, b"f")).node
        snapshot = await client.snapshots.get("s")
        await client.snapshots.delete("s")
        with pytest.raises(SnapshotGone, match="'s'"):
            await renew(client, snapshot)
        with pytest.raises(SnapshotGone, match="'s'"):
            await fs.lookup(ROOT, 1, b"d")
        with pytest.raises(SnapshotGone, match="'s'"):
            await fs.open(ROOT, file, os.O_RDONLY)
        with pytest.raises(SnapshotGone, match="'s'"):
            await find_in_snapshot(client, "s", "/")

    run(test)
