"""Sparse local files: their holes are not stored, and are holes again after a download."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from tests.unit.client.loopback import Cluster, client

from nokv.client import AsyncClient
from nokv.client.files import segmented_upload
from nokv.types.limits import CHUNK_BYTES, SUM_BYTES

MIB = 1 << 20
LENGTH = 68 * MIB + 5
PLACES = (0, 5 * MIB + 12_288, 6 * MIB, 64 * MIB - 4096, 67 * MIB)


async def stored_bytes(cluster: Cluster) -> int:
    return sum(one.length for one in (await cluster.store.list("blocks/")).objects)


def make_sparse(path: Path, places: tuple[int, ...]) -> None:
    with path.open("wb") as file:
        for place in places:
            file.seek(place)
            file.write(os.urandom(8192))
        file.truncate(LENGTH)


async def put(fs: AsyncClient, local: Path) -> None:
    await fs.put_file(local, "/f")


async def publish(fs: AsyncClient, local: Path) -> None:
    await fs.publish_tree(local.parent, "/d")
    await fs.rename(f"/d/{local.name}", "/f")


@pytest.mark.more
@pytest.mark.long(keep=2)
@pytest.mark.parametrize("store", [put, publish])
@pytest.mark.parametrize("places", [PLACES, ()])
@pytest.mark.parametrize("large", [False, True])
def test_holes(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    store: Callable[[AsyncClient, Path], Awaitable[None]],
    places: tuple[int, ...],
    *,
    large: bool,
) -> None:
    if large:
        monkeypatch.setattr(segmented_upload, "SEGMENT_BYTES", CHUNK_BYTES)
    (tmp_path / "source").mkdir()
    source, copy = tmp_path / "source/f", tmp_path / "copy"
    make_sparse(source, places)

    async def test() -> None:
        async with client(1) as (cluster, fs):
            await store(fs, source)
            assert await stored_bytes(cluster) <= (len(places) + 1) * SUM_BYTES
            await fs.get_file("/f", copy)

    asyncio.run(test())
    assert copy.read_bytes() == source.read_bytes()
    assert copy.stat().st_blocks <= source.stat().st_blocks + 16
