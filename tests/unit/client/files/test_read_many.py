"""Many files read at once: in order, whole, with few reads of a node, within the memory limit."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest
from tests.unit.client.files.test_bodies import blocks, noise, run
from tests.unit.client.loopback import Cluster, cluster

from nokv.client import AsyncClient
from nokv.errors import NotFound, ObjectMissing
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import MAPS_MAX


async def publish(fs: AsyncClient, count: int) -> dict[str, bytes]:
    """Publish files of every kind: empty, inline and with an object."""
    files = {str(n): noise((0, 100, 10_000)[n % 3], n) for n in range(count)}
    await fs.publish("/d", files)
    return {f"/d/{name}": data for name, data in files.items()}


@pytest.mark.parametrize("state_format", [1, STATE_FORMAT])
def test_files_come_in_order_with_few_reads(state_format: int) -> None:
    async def main() -> None:
        async with cluster(state_format=state_format) as running, running.connect() as fs:
            files = await publish(fs, MAPS_MAX + 10)
            before = running.reads
            assert [one async for one in fs.read_many(files)] == list(files.items())
            assert running.reads - before == (2 if state_format == STATE_FORMAT else len(files))
            assert [one async for one in fs.read_many([])] == []

    asyncio.run(main())


def test_an_error_comes_in_the_turn_of_its_file() -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        files = await publish(fs, 6)
        reading = fs.read_many([*files, "/d/missing", "/d/0"])
        assert [await anext(reading) for _ in files] == list(files.items())
        with pytest.raises(NotFound) as caught:
            await anext(reading)
        assert caught.value.path == "/d/missing"
        found = [one async for one in fs.read_many(["/d/missing", *files], return_errors=True)]
        assert isinstance(found[0][1], NotFound)
        assert found[1:] == list(files.items())
        await running.store.inner.delete(blocks(running))
        async with running.connect() as other:  # without a cache
            with pytest.raises(ObjectMissing):
                _ = [one async for one in other.read_many(files)]
        assert fs._core.storage.ahead.held_bytes == 0

    run(test)


def test_a_file_that_is_replaced_meanwhile_is_read_anew() -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        await fs.write_bytes("/f", noise(10_000, 1))
        old, new = blocks(running), noise(10_000, 2)
        gate = running.store.hold("get", 1)
        reading = asyncio.ensure_future(anext(fs.read_many(["/f"])))
        await gate.reached.wait()
        await fs.write_bytes("/f", new)
        await running.store.inner.delete(old)  # the collector, after its grace
        gate.release()
        assert await reading == ("/f", new)

    run(test)


def test_a_snapshot_shows_its_files() -> None:
    async def test(_: Cluster, fs: AsyncClient) -> None:
        files = await publish(fs, 3)
        await fs.snapshots.create("/d", "before")
        await fs.write_bytes("/d/2", b"new")
        at = fs.at("before")
        assert [data async for _, data in at.read_many(files)] == list(files.values())
        with pytest.raises(NotFound) as caught:
            await anext(at.read_many(["/other"]))
        assert caught.value.path == "/other"

    run(test)


def test_reading_ahead_stays_within_the_memory_limit() -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        files = {f"/{number}": noise(10_000, number) for number in range(30)}
        for path, data in files.items():
            await fs.write_bytes(path, data)
        ahead = fs._core.storage.ahead
        ahead.limit_bytes = 45_000
        peak = 0
        async with aclosing(fs.read_many(files)) as reading:  # type: ignore[type-var]
            async for _ in reading:
                peak = max(peak, ahead.held_bytes)
                if running.store.calls["get"] > 8:
                    break
        assert 10_000 <= peak <= 22_500, "one sequence gets half of the limit"
        assert ahead.held_bytes == 0

    run(test)
