"""Reads of one open file that overlap in time."""

from __future__ import annotations

import asyncio
import os

from tests.unit.client.loopback import client


def test_concurrent_reads_get_consecutive_ranges() -> None:
    async def main() -> None:
        data = os.urandom(250_000)
        async with client(1) as (_, fs):
            await fs.write_bytes("/f", data)
            async with fs.open("/f") as file:
                parts = await asyncio.gather(*(file.read(100_000) for _ in range(4)))
                assert (b"".join(parts), file.tell()) == (data, len(data))

    asyncio.run(main())


def test_a_cancelled_read_does_not_repeat_a_later_one() -> None:
    async def main() -> None:
        data = os.urandom(250_000)
        async with client(1) as (running, fs):
            await fs.write_bytes("/f", data)
            async with fs.open("/f") as file:
                gate = running.store.hold("get")
                first = asyncio.create_task(file.read(100_000))
                await gate.reached.wait()
                second = asyncio.create_task(file.read(100_000))
                await asyncio.sleep(0)
                first.cancel()
                await asyncio.wait([first])
                gate.release()
                assert await second + await file.read() == data[100_000:]
                assert first.cancelled()

    asyncio.run(main())
