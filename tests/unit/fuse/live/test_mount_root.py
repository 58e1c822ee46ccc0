"""A mount whose root is a directory of the namespace."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.calls import ROOT, close, make, names, write

from nokv.client import AsyncClient
from nokv.client.cluster.options import Options
from nokv.client.paths import components
from nokv.errors import NotADirectory, NotFound, Stale
from nokv_fuse.cluster import Requests
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import find_top

Test = Callable[[AsyncClient, LiveFilesystem], Awaitable[None]]


async def mounted(fs: AsyncClient, path: str, **options: float) -> LiveFilesystem:
    top = await find_top(Requests(fs.core, Options(60.0)), components(path))
    return LiveFilesystem(fs, top, **options)


def run(test: Test) -> None:
    """Run a test with a mount of /a/top, which contains the file `f`, and `d/g`."""

    async def main() -> None:
        async with client(1) as (_, fs):
            await fs.mkdir("/a/top/d", parents=True)
            await fs.write_bytes("/a/top/f", b"old")
            await fs.write_bytes("/a/top/d/g", b"below")
            operations = await mounted(fs, "/a/top")
            await test(fs, operations)
            await operations.close()

    asyncio.run(main())


async def read(fs: LiveFilesystem, *path: bytes) -> bytes:
    """Look a path up, and read the file."""
    node = 1
    for name in path:
        node = (await fs.lookup(ROOT, node, name)).node
    handle = (await fs.open(ROOT, node, os.O_RDONLY)).handle
    data = await fs.read(handle, 0, 100)
    await close(fs, handle)
    return data


def test_only_the_directory_is_visible() -> None:
    async def test(client: AsyncClient, fs: LiveFilesystem) -> None:
        assert await names(fs) == [b".", b"..", b"d", b"f"]
        assert await read(fs, b"d", b"g") == b"below"
        _, handle = await make(fs, b"new", b"written")
        await close(fs, handle)
        assert await client.read_bytes("/a/top/new") == b"written"
        for name in (b"..", b"a"):
            with pytest.raises(OSError, match=r".."):
                await fs.lookup(ROOT, 1, name)

    run(test)


def test_the_directory_may_be_in_a_clone() -> None:
    async def test(client: AsyncClient, _: LiveFilesystem) -> None:
        await client.clone("/a", "/b")
        fs = await mounted(client, "/b/top")
        _, handle = await make(fs, b"new", b"in the clone")
        await close(fs, handle)
        assert await read(fs, b"d", b"g") == b"below"
        assert await client.read_bytes("/b/top/new") == b"in the clone"
        assert not await client.exists("/a/top/new")

    run(test)


def test_the_mount_stays_with_a_renamed_directory() -> None:
    async def test(client: AsyncClient, fs: LiveFilesystem) -> None:
        await client.rename("/a", "/moved")
        await client.rename("/moved/top", "/elsewhere")
        await fs.follow_top()
        assert await read(fs, b"d", b"g") == b"below"

    run(test)


async def roll_back(client: AsyncClient) -> None:
    name = f"before-{(await client.stat('/a/top')).version}"
    await client.snapshots.create("/a/top", name)
    await client.write_bytes("/a/top/f", b"newer")
    await client.rollback("/a/top", name)


async def publish(client: AsyncClient) -> None:
    await client.publish("/a/top", {"f": b"old"}, mode="replace")


async def publish_and_keep(client: AsyncClient) -> None:
    await client.publish("/a/top", {"f": b"old"}, mode="replace", trash=True)


async def remove_and_make_again(client: AsyncClient) -> None:
    await client.remove_tree("/a/top")
    await client.mkdir("/a/top")
    await client.write_bytes("/a/top/f", b"old")


@pytest.mark.parametrize("replace", [roll_back, publish, publish_and_keep, remove_and_make_again])
def test_the_mount_goes_on_with_the_directory_that_replaces_its_root(
    replace: Callable[[AsyncClient], Awaitable[None]],
) -> None:
    async def test(client: AsyncClient, fs: LiveFilesystem) -> None:
        assert await read(fs, b"f") == b"old"
        for _ in range(2):
            await replace(client)
            with pytest.raises(Stale):
                await fs.lookup(ROOT, 1, b"f")
            await fs.follow_top()
            assert await read(fs, b"f") == b"old"
        await client.remove_tree("/a/top")
        with pytest.raises(Stale, match="/a/top was removed"):
            await fs.follow_top()

    run(test)


@pytest.mark.parametrize("replace", [roll_back, publish, publish_and_keep])
@pytest.mark.allow_logs("changes of .* were lost")
def test_a_writer_learns_that_the_root_of_the_mount_was_replaced(
    replace: Callable[[AsyncClient], Awaitable[None]], caplog: pytest.LogCaptureFixture
) -> None:
    async def test(client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = (await fs.open(ROOT, (await fs.lookup(ROOT, 1, b"f")).node, os.O_WRONLY)).handle
        await replace(client)
        await fs.follow_top()
        assert await read(fs, b"f") == b"old"
        await write(fs, handle, 0, b"one")
        for store in (fs.fsync(handle), write(fs, handle, 3, b"two"), fs.flush(handle, 0)):
            with pytest.raises(Stale):
                await store
        assert [one.levelname for one in caplog.records if one.name == "nokv.mount"] == ["ERROR"]

    run(test)


def test_the_mount_leaves_a_clone_that_was_moved_to_the_trash() -> None:
    async def test(client: AsyncClient, _: LiveFilesystem) -> None:
        await client.clone("/a/top", "/b")
        fs = await mounted(client, "/b")
        await client.publish("/b", {"f": b"new"}, mode="replace", trash=True)
        with pytest.raises(Stale):
            await fs.getattr(ROOT, 1, None)
        await fs.follow_top()
        assert await read(fs, b"f") == b"new"

    run(test)


@pytest.mark.parametrize("top", ["", "/w/inner/d"])
@pytest.mark.parametrize("gone", ["/w", "/w/inner"])
@pytest.mark.allow_logs("changes of .* were lost")
def test_a_writer_learns_that_its_workspace_went_to_the_trash(top: str, gone: str) -> None:
    async def test(client: AsyncClient, _: LiveFilesystem) -> None:
        await client.workspaces.create("/w")
        await client.workspaces.create("/w/inner")
        await client.mkdir("/w/inner/d")
        found = await find_top(Requests(client.core, Options(5)), components(top or "/"))
        fs, node = LiveFilesystem(client, top=found, valid_s=0), 1
        for name in () if top else (b"w", b"inner", b"d"):
            node = (await fs.lookup(ROOT, node, name)).node
        handle = (await fs.create(ROOT, node, b"log", 0o644, 0, os.O_WRONLY))[1].handle
        await write(fs, handle, 0, b"one")
        await fs.fsync(handle)
        await client.publish(gone, {}, "replace", trash=True)
        assert not fs.flush_at_once(handle)
        for store in (fs.fsync(handle), fs.flush(handle, 0)):
            with pytest.raises(Stale):
                await store
        await fs.close()

    run(test)


def test_the_space_of_a_mount_is_limited_by_all_quotas_above() -> None:
    async def test(client: AsyncClient, fs: LiveFilesystem) -> None:
        await client.set_quota("/a/top", size_bytes=1 << 30, entries=50)
        await client.set_quota("/a", size_bytes=1 << 20)
        space = await fs.statfs(ROOT, 1)
        assert (space.blocks * space.block_bytes, space.files) == (1 << 20, 50)

    run(test)


def test_what_cannot_be_mounted() -> None:
    async def test(client: AsyncClient, _: LiveFilesystem) -> None:
        with pytest.raises(NotADirectory, match="/a/top/f"):
            await mounted(client, "/a/top/f")
        with pytest.raises(NotFound):
            await mounted(client, "/absent")

    run(test)
