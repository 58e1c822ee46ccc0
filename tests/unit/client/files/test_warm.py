"""The disk cache of a client, and `warm`."""

from __future__ import annotations

import asyncio
import multiprocessing
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from tests.unit.client.files.test_bodies import blocks, noise
from tests.unit.client.loopback import Cluster, cluster, served

import nokv
from nokv import progress
from nokv.errors import ConfigError, NokvError, NoSpace, NotFound, ObjectMissing
from nokv.fsspec import NokvFileSystem
from nokv.objects.cache import disk, files_eviction
from nokv.types.limits import BLOCK_BYTES
from nokv.types.values import Caller

FILES = {f"small/{n}": noise(10_000, n) for n in range(40)}
FILES |= {"inline": b"x", "empty": b"", "large": noise(BLOCK_BYTES + 5000, 1)}


@pytest.fixture(autouse=True)
def _cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOKV_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(disk, "SLOW_S", 30)  # a busy machine is no slow disk
    monkeypatch.setattr(disk, "CLOSE_S", 30)
    monkeypatch.setattr(files_eviction, "FREE_SHARE", 10_000)


def with_files(test: Callable[[Cluster], Awaitable[None]]) -> Callable[[], None]:
    """Let a test run on a cluster that has FILES in /d."""

    async def main() -> None:
        async with cluster(1) as running:
            async with running.connect() as fs:
                await fs.publish("/d", FILES)
            await test(running)

    return lambda: asyncio.run(main())


def gets(running: Cluster) -> int:
    return sum(kind == "get" and name.startswith("blocks/") for kind, name in running.store.log)


async def epoch(running: Cluster, **how: object) -> int:
    """Read all files with a new client, and return its GETs."""
    before = gets(running)
    async with running.connect(**how) as fs:
        for name, data in FILES.items():
            assert await fs.read_bytes(f"/d/{name}") == data
    return gets(running) - before


@with_files
async def test_a_second_epoch_needs_no_get(running: Cluster) -> None:
    assert [await epoch(running), await epoch(running)] == [2 + 2, 0]
    before = gets(running)
    async with running.connect() as fs:
        assert [data async for _, data in fs.read_many(f"/d/{name}" for name in FILES)] == [
            *FILES.values()
        ]
        async with fs.open("/d/large") as file:
            assert b"".join([piece async for piece in file.chunks()]) == FILES["large"]
    assert gets(running) == before
    assert await epoch(running, cache_dir="", config=nokv.ClientConfig(cache_bytes=0)) == 40 + 2


@with_files
async def test_writes_are_kept_on_request(running: Cluster) -> None:
    async with running.connect(config=nokv.ClientConfig(cache_writes=True)) as fs:
        await fs.publish("/d", FILES, mode="replace")
    assert await epoch(running) == 0


@with_files
async def test_warm_fetches_each_object_once(running: Cluster) -> None:
    started: list[tuple[int, int]] = []
    done: list[int] = []
    async with running.connect() as fs:
        await fs.link("/d/large", "/d/again")
        await fs.symlink("/absent", "/d/link")
        for _ in range(2):
            await fs.warm(
                "/d", on_start=lambda *counts: started.append(counts), progress=done.append
            )
    n_bytes = sum(map(len, FILES.values())) - 1
    assert (started, sum(done)) == ([(len(FILES) + 1, n_bytes)] * 2, 2 * n_bytes)
    assert (gets(running), await epoch(running)) == (3, 0)


@with_files
async def test_warm_refuses(running: Cluster) -> None:
    async with running.connect(cache_size="8MiB") as fs:
        await fs.write_bytes("/more", noise(BLOCK_BYTES, 2))
        with pytest.raises(NoSpace):
            await fs.warm(["/d", "/more"])
        with pytest.raises(NotFound):
            await fs.warm("/absent")
        assert gets(running) == 0
        await running.store.inner.delete(blocks(running))
        with pytest.raises(ObjectMissing):
            await fs.warm("/d")
    async with running.connect(cache_dir="") as fs:
        with pytest.raises(ConfigError):
            await fs.warm("/d")


@with_files
async def test_warm_skips_what_the_caller_may_not_read(running: Cluster) -> None:
    async with running.connect() as fs:
        await fs.chmod("/d/large", 0o600)
    skipped: list[NokvError] = []
    async with running.connect(caller=Caller(7, 7)) as fs:
        await fs.warm("/d", onerror=skipped.append)
    assert ([error.filename for error in skipped], gets(running)) == (["/d/large"], 1)


@with_files
async def test_warm_skips_a_file_that_is_removed_meanwhile(running: Cluster) -> None:
    async with running.connect() as fs, running.connect() as other:
        await fs.core.object_store()
        gate = running.store.hold("get")
        warming = fs.core.spawn(fs.warm("/d/small"))
        await gate.reached.wait()
        await other.remove_tree("/d")
        await running.store.inner.delete(blocks(running))
        gate.release()
        await warming


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_fsspec_and_forked_children_share_the_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("NOKV_CACHE_DIR")
    bucket, data = tmp_path / "bucket", FILES["small/0"]
    bucket.mkdir()
    with served(bucket) as address, nokv.connect_sync(address, cache_dir=tmp_path / "c") as fs:
        fs.write_bytes("/f", data)
        child = multiprocessing.get_context("fork").Process(target=fs.warm, args=("/f",))
        child.start()
        child.join()
        shutil.rmtree(bucket / "blocks")
        assert fs.read_bytes("/f") == data
        other = NokvFileSystem(address, cache_dir=tmp_path / "c", cache_size="1GiB")
        try:
            assert other.cat_file("/f") == data
        finally:
            other.close()


@with_files
async def test_a_pack_is_fetched_once_for_many_pages_of_files(running: Cluster) -> None:
    started, fetched, steps, before = [], [], [], gets(running)
    with pytest.MonkeyPatch.context() as patch, progress.listening(steps.append):
        patch.setattr("nokv.client.reads.PAGE", 3)
        patch.setattr(progress, "COUNT_STEP", 10)
        async with running.connect() as fs:
            await fs.warm(
                "/d/small", on_start=lambda *n: started.extend(n), progress=fetched.append
            )
    assert (started, fetched, len(steps)) == ([40, 400_000], [400_000], 4)
    assert gets(running) == before + 1
