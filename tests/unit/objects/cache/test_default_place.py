"""Where the default disk cache lies, and who gets it."""

from __future__ import annotations

import asyncio
import dataclasses
import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from tests.unit.client.loopback import client
from tests.unit.objects.cache.in_memory import keep_in_memory

from nokv.host.mounts import Mounted
from nokv.objects.cache import default_place, disk
from nokv.objects.cache.default_place import find_default, is_default, is_suitable
from nokv.types.limits import BLOCK_BYTES


@pytest.fixture(autouse=True)
def table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Mounted]:
    found = {"/": Mounted("8:1", "ext4", "/dev/sda1")}
    monkeypatch.setattr(default_place, "mount_table", lambda: found)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    return found


@pytest.mark.parametrize("kind", ["tmpfs", "nfs4", "fuse.nokv", "overlay", "ext4 /dev/zram0"])
@pytest.mark.parametrize("mounted", ["", "linked"])
def test_it_needs_a_local_disk(kind: str, mounted: str, table, tmp_path: Path) -> None:
    (tmp_path / "cache").symlink_to("linked")
    assert find_default(None) == (f"{tmp_path}/linked/nokv", None)
    table[str(tmp_path / mounted)] = Mounted("0:9", *kind.partition(" ")[::2])
    assert find_default(None) is None


def test_other_unsuitable_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert find_default(None, hidden=str(tmp_path)) is None
    with monkeypatch.context() as patch:
        patch.setenv("KUBERNETES_SERVICE_HOST", "localhost")
        assert find_default(None) is None
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: os.getuid() + 1)
        assert find_default(None) is None
    (tmp_path / "cache").symlink_to("cache")
    assert find_default(None) is None


def test_an_empty_name_turns_it_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOKV_CACHE_DIR", "")
    assert not is_default(None)
    monkeypatch.delenv("NOKV_CACHE_DIR")
    assert (is_default(None), is_default("")) == (True, False)


@pytest.mark.parametrize("setting", [{}, {"kms_key": "key"}, {"mount_caches": False}])
def test_the_volume_decides(setting: dict[str, object]) -> None:
    async def test() -> None:
        async with client(1) as (_, fs):
            volume = replace(await fs.core.read_volume(), **setting)
            fs.core.read_volume = AsyncMock(return_value=volume)
            await fs.core.use_default_cache(find_default(None))
            assert (fs.core.storage.disk is None) == bool(setting)

    asyncio.run(test())


def test_it_stores_nothing_in_a_later_mount_and_never_waits(table, tmp_path, monkeypatch) -> None:
    async def test() -> None:
        cache = disk.DiskCache(find_default(None), is_suitable)
        await cache.in_turn(cache.folder.count)
        (tmp_path / "cache").rename(tmp_path / "covered")
        table[str(tmp_path)] = Mounted("0:9", "fuse.nokv", "")
        await cache.put("object", 1, 0, b"x")
        monkeypatch.setattr(disk, "QUEUE_BYTES", 0)
        with pytest.raises(StopIteration):
            cache.put("other", 1, 0, b"x").send(None)
        await cache.settle(60)
        await cache.close()
        assert cache.error
        assert not (tmp_path / "cache").exists()

    asyncio.run(test())


def test_it_keeps_the_small_files_that_its_client_writes(monkeypatch) -> None:
    async def test() -> None:
        async with client(1) as (_, fs):
            fs.core.config = dataclasses.replace(fs.core.config, cache_writes=True)
            await fs.core.use_default_cache(find_default(None))
            cache = fs.core.storage.disk
            for size in 50_000, BLOCK_BYTES, BLOCK_BYTES + 1:
                await fs.write_bytes(f"/{size}", b"x" * size)
                await cache.settle(60)
                assert await fs.read_bytes(f"/{size}") == b"x" * size
                assert bool(cache.misses) == (size > BLOCK_BYTES)

    keep_in_memory(monkeypatch)
    asyncio.run(test())
