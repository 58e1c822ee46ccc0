"""Hits in the disk cache that need no waiting, and the checksums that a process remembers."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.unit.objects.cache.in_memory import keep_in_memory
from tests.unit.objects.cache.test_disk import World, cache_of, flip

from nokv.objects.cache import verified
from nokv.objects.transfer import read
from nokv.objects.transfer.read import PackedBody
from nokv.types.limits import SUM_BYTES
from nokv.types.tokens import Ticket
from nokv.types.values import StoredChunk, StoredExtent

SIZE = 110_000
START = 2 * SIZE
"""A file at this offset lies in two sub-blocks."""

DAMAGE: dict[str, Callable[[Path], object]] = {
    "first bit": lambda file: flip(file, START),
    "last bit": lambda file: flip(file, START + SIZE - 1),
    "short": lambda file: os.truncate(file, START + 5),
    "hole": lambda file: file.write_bytes(bytes(5 * SIZE)),
    "neighbour": lambda file: file.write_bytes(file.read_bytes()[SIZE:]),
    "deleted": Path.unlink,
}


@pytest.fixture(params=[False, True], ids=["fast SHA-256", "slow SHA-256"])
def w(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    keep_in_memory(monkeypatch)
    monkeypatch.setattr(read, "is_sha256_slow", lambda: request.param)
    world = World(tmp_path, monkeypatch)
    asyncio.run(world.add(1, 5 * SIZE))
    return world


def file_at(w: World, offset: int) -> tuple[PackedBody, bytes]:
    found, pack = w.objects[0]
    data = pack[offset : offset + SIZE]
    return PackedBody(found, offset, SIZE, hashlib.sha256(data).digest()), data


@pytest.mark.parametrize("damage", DAMAGE)
def test_damage_is_a_miss_and_heals(w: World, damage: str) -> None:
    async def main() -> None:
        await w.epoch(range(1))
        (body, data), (neighbour, other) = file_at(w, START), file_at(w, START + SIZE)
        chunks = {0: StoredChunk((body.object,), (StoredExtent(0, SIZE, 0, START, 1),))}
        async with w.client() as reader, w.client() as new:
            assert reader.packed_at_once(body) == reader.view_at_once(chunks, 0, SIZE) == data
            assert reader.packed_at_once(neighbour._replace(sha256=body.sha256)) in (other, None)
            assert reader.packed_at_once(neighbour) == other
            DAMAGE[damage](w.files()[0])
            assert reader.packed_at_once(body) is new.packed_at_once(body) is None
            assert reader.view_at_once(chunks, 0, SIZE) is None
            assert await reader.read_packed([body]) == [data]
            await cache_of(reader).settle(30)
            assert reader.packed_at_once(body) == new.packed_at_once(body) == data

    asyncio.run(main())


def test_a_token_needs_one_sha256_and_only_its_own_entries(w: World) -> None:
    async def main() -> None:
        await w.epoch(range(1))
        body, data = file_at(w, START)
        body = body._replace(tickets=(Ticket(START, SIZE, b"seal"),))
        w.patch.setattr(hashlib, "sha256", sha256 := Mock(wraps=hashlib.sha256))
        async with w.client() as reader:
            cache_of(reader).folder.token = 7
            assert reader.packed_at_once(body) is None
            assert await reader.read_packed([body]) == [data]
            await cache_of(reader).settle(30)
            assert [reader.packed_at_once(body)] == await reader.read_packed([body]) == [data]
            assert (sha256.call_count, cache_of(reader).hits) == (1, 2)

    asyncio.run(main())


def test_a_masked_range_is_no_hit(w: World) -> None:
    async def main() -> None:
        await w.epoch(range(1))
        async with w.client() as reader:
            for length, wanted in (SUM_BYTES, w.objects[0][1][:9]), (SIZE, None):
                chunk = StoredChunk((w.objects[0][0],), (StoredExtent(0, length, 0, 0, 1, b"s"),))
                assert reader.view_at_once({0: chunk}, 0, 9) == wanted

    asyncio.run(main())


def test_a_full_table_forgets_the_oldest_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verified, "ROWS", 2)
    table = verified.Verified()
    for place in range(200):
        table.add(place, b"same")
        table.add(place, b"same")
    assert [place for place in range(300) if table.has(place, b"same")] == [*range(136, 200)]
    assert not table.has(199, b"other")
