"""Lookups, listings and changes of names, while other machines change them too."""

from __future__ import annotations

import os

import pytest
from tests.unit.client.loopback import Cluster
from tests.unit.fuse.calls import ROOT, USER, close, run

from nokv.client import AsyncClient
from nokv.errors import (
    AlreadyExists,
    PermissionDenied,
    Stale,
)
from nokv_fuse.live import readdir
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata.cache import LOOKUPS_MAX
from nokv_fuse.values import FOPEN_KEEP_CACHE, Changes


def test_the_copy_in_a_clone_is_another_file() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.mkdir("/d")
        await client.write_bytes("/d/f", b"a")
        await client.clone("/d", "/e")
        found = []
        for name in (b"d", b"e"):
            directory = await fs.lookup(ROOT, 1, name)
            found.append(await fs.lookup(ROOT, directory.node, b"f"))
        one, other = found
        assert one.attr.inode == other.attr.inode
        assert one.node != other.node
        assert one.ino != other.ino

    run(test)


def test_open_notices_that_another_node_replaced_the_file_or_a_directory_above() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.mkdir("/d")
        await client.write_bytes("/d/f", b"old")
        directory = await fs.lookup(ROOT, 1, b"d")
        for _ in range(LOOKUPS_MAX + 1):  # then the lookup reads no map
            old = await fs.lookup(ROOT, directory.node, b"f")
        await client.rename("/d", "/moved")
        await client.mkdir("/d")
        await client.write_bytes("/d/f", b"new")
        with pytest.raises(Stale):
            await fs.open(ROOT, old.node, os.O_RDONLY)
        # The kernel looks the path up again. It does that only once, so this open has to succeed.
        directory = await fs.lookup(ROOT, 1, b"d")
        new = await fs.lookup(ROOT, directory.node, b"f")
        await client.remove("/d/f")
        handle = (await fs.open(ROOT, new.node, os.O_RDONLY)).handle
        assert await fs.read(handle, 0, 9) == b"new"

    run(test)


def test_the_kernel_keeps_pages_of_an_unchanged_file() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.write_bytes("/f", b"one")
        entry = await fs.lookup(ROOT, 1, b"f")

        async def keeps(flags: int = os.O_RDONLY) -> bool:
            opened = await fs.open(ROOT, entry.node, flags)
            await fs.read(opened.handle, 0, 3)
            await close(fs, opened.handle)
            return opened.flags == FOPEN_KEEP_CACHE

        assert [await keeps(), await keeps()] == [True, True]
        await client.write_bytes("/f", b"two")
        assert [await keeps(), await keeps()] == [False, True]
        assert [await keeps(os.O_RDWR), await keeps(), await keeps()] == [False, False, True]

    run(test)


def test_create_opens_what_another_node_has_just_created() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.write_bytes("/f", b"theirs")
        await client.write_bytes("/secret", b"theirs", mode=0o600)
        with pytest.raises(AlreadyExists):
            await fs.create(ROOT, 1, b"f", 0o644, 0, os.O_RDWR | os.O_EXCL)
        with pytest.raises(PermissionDenied):
            await fs.create(USER, 1, b"secret", 0o644, 0, os.O_RDWR)
        _, opened = await fs.create(ROOT, 1, b"f", 0o644, 0, os.O_RDWR)
        assert await fs.read(opened.handle, 0, 9) == b"theirs"
        _, opened = await fs.create(ROOT, 1, b"f", 0o644, 0, os.O_RDWR | os.O_TRUNC)
        assert await fs.read(opened.handle, 0, 9) == b""

    run(test)


def test_files_in_a_new_directory_cost_no_reads_of_it() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        directory = (await fs.mkdir(ROOT, 1, b"d", 0o755, 0)).node
        await fs.setattr(ROOT, directory, Changes(mode=0o700), None)
        await fs.mkdir(ROOT, directory, b"below", 0o755, 0)
        _, opened = await fs.create(ROOT, directory, b"f", 0o644, 0, os.O_WRONLY)
        await close(fs, opened.handle)

        async def check() -> None:
            before = cluster.reads
            found = (await fs.getattr(ROOT, directory, None)).attr
            assert cluster.reads == before
            real = await client.stat("/d")
            assert (found.mode, found.nlink) == (real.mode, real.nlink)
            assert (found.mtime_ns, found.ctime_ns) == (real.mtime_ns, real.ctime_ns)

        await check()
        await fs.rename(ROOT, directory, b"f", directory, b"g", 0)
        await check()
        await fs.unlink(ROOT, directory, b"g")
        await check()
        await fs.rmdir(ROOT, directory, b"below")
        await check()

    run(test, valid_s=600.0)


def test_a_moved_directory_changes_the_links_of_both_parents() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        source, target = [(await fs.mkdir(ROOT, 1, name, 0o755, 0)).node for name in (b"a", b"b")]
        await fs.mkdir(ROOT, source, b"d", 0o755, 0)
        await fs.rename(ROOT, source, b"d", target, b"d", 0)
        for node, path in ((source, "/a"), (target, "/b")):
            found = (await fs.getattr(ROOT, node, None)).attr
            assert found.nlink == (await client.stat(path)).nlink

    run(test, valid_s=600.0)


def test_attributes_in_a_large_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    """They follow the first names only if a program uses them."""
    monkeypatch.setattr(readdir, "ATTRIBUTES_MAX", 5)

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.bulk_create("/", [f"{number:03}" for number in range(300)])

        async def listed(handle: int, cookie: int) -> tuple[int, set[bool]]:
            """Return the last cookie, and whether names have attributes."""
            found = list(await fs.readdir(handle, cookie, plus=True, limit=100))
            return found[-1].cookie, {one.entry is not None for one in found if one.cookie > 2}

        handle = (await fs.opendir(ROOT, 1)).handle
        cookie, has_attributes = await listed(handle, 0)
        assert has_attributes == {True}
        assert (await listed(handle, cookie))[1] == {False}
        await fs.lookup(ROOT, 1, b"299")
        assert (await listed(handle, cookie))[1] == {True}

    run(test)


def test_a_listing_continues_in_spite_of_changes() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        for name in "bdfh":
            await client.write_bytes(f"/{name}", b"")
        handle = (await fs.opendir(ROOT, 1)).handle
        cookies = {one.name: one.cookie for one in await fs.readdir(handle, 0, plus=False)}
        await client.remove("/d")
        await client.write_bytes("/e", b"")
        await client.write_bytes("/i", b"")
        rest = [
            (one.name, one.cookie) for one in await fs.readdir(handle, cookies[b"b"], plus=True)
        ]
        assert rest[:2] == [(b"f", cookies[b"f"]), (b"h", cookies[b"h"])]
        assert rest[2][0] == b"i"
        again = [one.name for one in await fs.readdir(handle, 0, plus=False)]
        assert again == [b".", b"..", b"b", b"e", b"f", b"h", b"i"]
        assert list(await fs.readdir(handle, 99, plus=False)) == []

    run(test)
