"""A client that is confined to a directory (`connect(root=...)`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import fsspec
import pytest
from tests.unit.client import loopback
from tests.unit.client.loopback import Cluster, cluster

from nokv.client import AsyncClient
from nokv.errors import NotSupported, OutsideRoot


def run(test: Callable[[Cluster, AsyncClient, AsyncClient], Awaitable[None]]) -> None:
    """Run a test with a client of everything, and one that is confined to /agents/a1."""

    async def main() -> None:
        async with cluster(1) as running, running.connect() as fs:
            await fs.mkdir("/agents/a1", parents=True)
            await fs.write_bytes("/agents/secret", b"secret")
            async with running.connect(root="/agents/a1/") as own:
                await test(running, fs, own)

    asyncio.run(main())


def test_every_kind_of_call_works_inside() -> None:
    async def test(_: Cluster, fs: AsyncClient, own: AsyncClient) -> None:
        await own.mkdir("/agents/a1/x/y", parents=True)
        await own.mkdir("/agents/a1/x/y", parents=True, exist_ok=True)
        info = await own.write_bytes("/agents/a1/./x/f", b"one")
        await own.write_bytes("/agents/a1/x/f", b"two" * 9000, if_generation=info.generation)
        await own.append("/agents/a1/x/f", b"!")
        await own.publish("/agents/a1/set", {"d/a": b"a", "b": b"b" * 9000})
        await own.publish("/agents/a1/set", {"c": b"c"}, "replace", trash=True)
        await own.symlink("/agents/a1/x", "/agents/a1/link")
        await own.copy("/agents/a1/link/f", "/agents/a1/copy")
        await own.rename("/agents/a1/copy", "/agents/a1/x/copy")
        async with own.lock("/agents/a1/x/copy"):
            assert len(await own.read("/agents/a1/link/copy")) == 27001
        assert [name async for name in own.glob("/agents/a1/x/*")]
        assert [row async for row in own.walk("/agents/a1/set")]
        entry = await own.trash.put("/agents/a1/x/copy")
        await own.trash.restore(entry, "/agents/a1/x/back")
        async with own.watch("/agents/a1") as watch:
            await own.create("/agents/a1/new")
            async for change in watch:
                assert change.path == "/agents/a1/new"
                break
        async with own.pinned() as past:
            assert await past.exists("/agents/a1/new")
        assert await fs.exists("/agents/a1/x/back")

    run(test)


def test_nothing_outside_can_be_reached() -> None:
    async def test(_: Cluster, fs: AsyncClient, own: AsyncClient) -> None:
        await fs.symlink("../secret", "/agents/a1/up")
        await fs.symlink("/agents/secret", "/agents/a1/abs")
        await fs.symlink("/", "/agents/a1/all")
        for path in ("/", "/agents", "/agents/secret", "/agents/a10", "/agents/a1/all/agents"):
            with pytest.raises(OutsideRoot) as caught:
                await own.stat(path)
            assert caught.value.hint
        for path in ("/agents/secret", "/agents/a1/up", "/agents/a1/abs"):
            with pytest.raises(OutsideRoot):
                await own.read(path)
            with pytest.raises(OutsideRoot):
                await own.write_bytes(path, b"mine")
            with pytest.raises(OutsideRoot):
                await own.copy(path, "/agents/a1/copy")
        for change in (
            own.mkdir("/agents/a2", parents=True),
            own.mkdir("/agents/a2/b/c", parents=True),
            own.rename("/agents/a1/up", "/agents/up"),
            own.remove_tree("/agents/a1"),
            own.publish("/agents/set", {"a": b""}),
            own.put_files([(__file__, "/agents/file")]),
            own.trash.put("/agents/secret"),
        ):
            with pytest.raises(OutsideRoot):
                await change
        with pytest.raises(OutsideRoot):
            async with own.watch("/agents"):
                pass
        assert await fs.read("/agents/secret") == b"secret"
        assert await fs.listdir("/agents") == ["a1", "secret"]

    run(test)


def test_snapshots_are_confined() -> None:
    async def test(_: Cluster, fs: AsyncClient, own: AsyncClient) -> None:
        await fs.mkdir("/agents/a1/d")
        await fs.write_bytes("/agents/a1/d/f", b"old")
        await fs.symlink("../../secret", "/agents/a1/d/up")
        for path, name in (("/", "all"), ("/agents", "above"), ("/agents/a1/d", "below")):
            await fs.snapshots.create(path, name)
        await fs.remove_tree("/agents/a1/d")
        for name in ("all", "above", "below"):
            assert await own.at(name).read("/agents/a1/d/f") == b"old"
            for path in ("/agents/secret", "/agents/a1/d/up"):
                with pytest.raises((OutsideRoot, FileNotFoundError)):
                    await own.at(name).read(path)
        with pytest.raises(OutsideRoot):
            await own.clone("/agents", "/agents/a1/clone", at="above")
        with pytest.raises(OutsideRoot):
            assert [row async for row in own.diff("above")]
        assert [row.path async for row in own.diff("above", below="a1")] == ["d", "d/f", "d/up"]

    run(test)


def test_the_root_may_be_replaced() -> None:
    async def test(_: Cluster, fs: AsyncClient, own: AsyncClient) -> None:
        await own.write_bytes("/agents/a1/f", b"first")
        await fs.snapshots.create("/agents/a1", "before")
        await own.write_bytes("/agents/a1/f", b"second")
        await fs.rollback("/agents/a1", "before")
        assert await own.read("/agents/a1/f") == b"first"
        await fs.publish("/agents/a1", {"f": b"third"}, "replace")
        assert await own.read("/agents/a1/f") == b"third"

    run(test)


def test_an_older_cluster_serves_clients_without_a_root() -> None:
    async def test() -> None:
        async with cluster(1, state_format=1) as old:
            async with old.connect() as fs:
                await fs.mkdir("/a")
                assert await fs.listdir("/") == ["a"]
            with pytest.raises(NotSupported):
                await old.connect(root="/a")

    asyncio.run(test())


def test_fsspec_is_confined(tmp_path: Path) -> None:
    with loopback.served(tmp_path) as address:
        free = fsspec.filesystem("nokv", cluster=address)
        free.pipe("/a/b/f", b"free")
        free.pipe("/a/secret", b"secret")
        own = fsspec.filesystem("nokv", cluster=address, root="/a/b")
        with own.transaction:
            own.pipe("/a/b/new/g", b"g")
        assert own.cat("/a/b/new/g") == b"g"
        own.pipe("/a/b/x/y/z", b"z")
        with pytest.raises(PermissionError):
            own.cat("/a/secret")
        for one in (free, own):
            one.owner.close()
        free.clear_instance_cache()


def test_trash_snapshots_and_copies_of_others_are_out_of_reach() -> None:
    async def test(_: Cluster, fs: AsyncClient, own: AsyncClient) -> None:
        await fs.mkdir("/.nokv", 0o1777, exist_ok=True)
        await fs.mkdir("/agents/a10")
        await fs.snapshots.create("/agents/a10", "foreign")
        await fs.runs.start("/agents/a10", "foreign")
        entry = await fs.trash.put("/agents/secret")
        for change in (
            own.trash.restore(entry, "/agents/a1/got"),
            own.trash.exchange(entry),
            own.trash.empty([entry]),
            own.trash.keep(0),
            own.snapshots.delete("foreign"),
            own.snapshots.renew("foreign", ttl_s=1),
            own.runs.discard("foreign"),
        ):
            with pytest.raises(OutsideRoot):
                await change
        await own.mkdir("/agents/a1", exist_ok=True)
        await own.mkdir("/agents/a1/work")
        await own.runs.discard((await own.runs.start("/agents/a1/work")).name)
        await own.trash.restore(await own.trash.put("/agents/a1/work"))
        await own.trash.put("/agents/a1/work")
        assert await own.trash.empty() == 1
        assert [row.path for row in await fs.trash.list()] == [b"/agents/secret"]

    run(test)


def test_a_root_behind_a_link_has_its_trash() -> None:
    async def test(running: Cluster, fs: AsyncClient, _: AsyncClient) -> None:
        await fs.symlink("agents/a1", "/link")
        await fs.trash.put("/agents/secret")
        async with running.connect(root="/link") as own:
            await own.write_bytes("/link/f", b"text")
            await own.trash.restore(await own.trash.put("/link/f"), "/link/f")
            await own.trash.put("/link/f")
            assert await own.trash.empty() == 1

    run(test)
