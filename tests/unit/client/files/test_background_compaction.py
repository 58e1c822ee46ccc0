"""Small writes leave few extents and inline bytes behind, and nobody notices how."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest
from tests.unit.client.loopback import Cluster, client

from nokv.client import AsyncClient
from nokv.client.cluster.options import Options
from nokv.client.files.compaction import (
    CROWDED_EXTENTS,
    KEPT_INLINE_BYTES,
    fullest_block,
)
from nokv.client.files.read import fetch_map
from nokv.types.commands import Publish, PublishMode
from nokv.types.limits import BLOCK_BYTES
from nokv.types.values import At, StoredChunk, StoredExtent

PIECE = 4000


def run(test: Callable[[Cluster, AsyncClient], Awaitable[None]]) -> None:
    async def main() -> None:
        async with client(1) as (running, fs):
            await test(running, fs)

    asyncio.run(main())


async def done(fs: AsyncClient) -> None:
    """Wait for the compactions under way."""
    if fs.core.compacting:
        await asyncio.wait(fs.core.compacting.values())


async def chunk(fs: AsyncClient, name: bytes) -> StoredChunk:
    """Return the map of the file's first chunk."""
    return (await fetch_map(fs.core, Options(20.0), At(path=(name,)), 0, 1)).chunks[0]


def inline_bytes(one: StoredChunk) -> int:
    return sum(len(extent.data) for extent in one.extents)


def test_appends() -> None:
    async def test(cluster: Cluster, fs: AsyncClient) -> None:
        await fs.write_bytes("/log", b"")
        rng, expected = random.Random(1), b""
        for _ in range(60):
            line = rng.randbytes(PIECE)
            expected += line
            info = await fs.append("/log", line)
            await done(fs)
        assert (await fs.stat("/log")).generation == info.generation
        assert await fs.read_bytes("/log") == expected
        found = await chunk(fs, b"log")
        assert inline_bytes(found) <= KEPT_INLINE_BYTES
        assert len(found.objects) == 3
        publishes = [one.op for one in cluster.commands if isinstance(one.op, Publish)]
        assert sum(one.publish_mode == PublishMode.FOLD for one in publishes) == 3

    run(test)


def test_appends_of_many_at_once() -> None:
    async def test(_: Cluster, fs: AsyncClient) -> None:
        await fs.write_bytes("/log", b"")
        lines = [b"%04d" % number * 500 for number in range(200)]
        infos = await asyncio.gather(*(fs.append("/log", line) for line in lines))
        await done(fs)
        placed = sorted((info.offset, line) for info, line in zip(infos, lines, strict=True))
        assert await fs.read_bytes("/log") == b"".join(line for _, line in placed)

    run(test)


@pytest.mark.more
def test_overwrites_all_over_a_file() -> None:
    async def test(_: Cluster, fs: AsyncClient) -> None:
        rng = random.Random(2)
        expected = bytearray(rng.randbytes(2 * BLOCK_BYTES))
        await fs.write_bytes("/f", bytes(expected))
        for _ in range(CROWDED_EXTENTS):
            offset = rng.randrange(len(expected) - 9)
            expected[offset : offset + 9] = rng.randbytes(9)
            await fs.patch("/f", offset, bytes(expected[offset : offset + 9]))
        await done(fs)
        assert await fs.read_bytes("/f") == expected
        assert len((await chunk(fs, b"f")).extents) <= CROWDED_EXTENTS + 2

    run(test)


def test_a_failed_compaction_fails_no_write() -> None:
    async def test(cluster: Cluster, fs: AsyncClient) -> None:
        await fs.write_bytes("/log", b"")
        cluster.store.fail("put", times=2)
        for _ in range(18):
            await fs.append("/log", b"x" * PIECE)
            await done(fs)
        assert inline_bytes(await chunk(fs, b"log")) == 18 * PIECE
        await fs.append("/log", b"x" * PIECE)
        await done(fs)
        assert not inline_bytes(await chunk(fs, b"log"))
        assert await fs.read_bytes("/log") == b"x" * 19 * PIECE

    run(test)


def test_a_program_that_ends_leaves_a_compacted_file() -> None:
    async def test(cluster: Cluster, fs: AsyncClient) -> None:
        await fs.write_bytes("/log", b"")
        for _ in range(20):
            async with cluster.connect() as short:
                await short.append("/log", b"x" * PIECE)
        assert inline_bytes(await chunk(fs, b"log")) <= KEPT_INLINE_BYTES

    run(test)


def test_inline_bytes_become_few_ranges() -> None:
    extents = (
        StoredExtent(0, 2, -1, 0, 1, b"ab"),
        StoredExtent(2, 1, -1, 0, 2, b"c"),
        StoredExtent(3, 5, 0, 0, 2),
        StoredExtent(8, 1, -1, 0, 2, b"d"),
        StoredExtent(10, 1, -1, 0, 2, b"e"),
    )
    assert StoredChunk((), extents).inline_ranges == [(0, b"abc"), (8, b"d"), (10, b"e")]


def test_extents_between_holes_cannot_be_joined() -> None:
    holes = tuple(StoredExtent(2 * i, 1, -1, 0, 1, b"x") for i in range(1000))
    assert fullest_block(StoredChunk((), holes)) is None
    joined = tuple(StoredExtent(BLOCK_BYTES + i, 1, -1, 0, 1, b"x") for i in range(20))
    assert fullest_block(StoredChunk((), (*holes, *joined))) == 1
