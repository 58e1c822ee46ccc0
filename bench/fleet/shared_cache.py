"""Three shared caches with TLS in front of a simulated distant bucket: the GETs that remain.

`distance --work shared` measures the speed of a mount with them.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
import zlib
from collections.abc import Awaitable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final
from unittest.mock import patch

import nokv
from bench.harness.comparison import Line
from bench.harness.distance import DELAYS, Distant
from bench.harness.report import print_table
from bench.harness.run import Bench
from nokv.concurrency.tasks import in_parallel
from nokv.testing.shared_caches import Cache, environment_of, serving
from nokv.types.limits import BLOCK_BYTES

CLIENTS: Final = 50
MODEL_OBJECTS: Final = 64
CACHE_MIB: Final = 512
"""These three are for `--seconds 1`."""
SAMPLE_BYTES: Final = 110_000
CONFIG: Final = nokv.ClientConfig(cache_bytes=0, read_bytes=2 * BLOCK_BYTES)


@contextmanager
def using(folder: Path, cluster: str, size_mib: int = CACHE_MIB) -> Iterator[list[Cache]]:
    """Run three caches, which all new clients use."""
    with (
        serving(folder, cluster, 3, f"{size_mib}MiB") as caches,
        patch.dict(os.environ, environment_of(caches)),
    ):
        yield caches


async def _load_model(fs: nokv.AsyncClient, block: bytes) -> None:
    async with fs.open("/model") as file:
        async for data in file.chunks():
            assert data == block


async def _epoch(fs: nokv.AsyncClient, sums: dict[str, int]) -> None:
    async def read(name: str) -> None:
        assert zlib.crc32(await fs.read_bytes(f"/samples/{name}")) == sums[name]

    await in_parallel(random.sample([*sums], len(sums)), read, 8)


async def run(bench: Bench) -> list[Line]:
    """Print the GETs of file contents. Each client also reads two small objects at its start."""

    async def count(label: str, work: Awaitable[object], units: float, goal: float) -> None:
        before, start_s = far.counts()["blocks"], time.perf_counter()
        await work
        gets, took_s = far.counts()["blocks"] - before, time.perf_counter() - start_s
        rows.append([label, f"{took_s:.1f}", str(gets), f"{gets / units:.3f}", str(goal)])

    rows: list[list[str]] = []
    objects, size_mib, block = (
        bench.scaled(MODEL_OBJECTS),
        bench.scaled(CACHE_MIB),
        os.urandom(BLOCK_BYTES),
    )
    samples = {
        f"{n:06}": os.urandom(SAMPLE_BYTES) for n in range((3 * size_mib << 19) // SAMPLE_BYTES)
    }
    sums = {name: zlib.crc32(data) for name, data in samples.items()}
    with ExitStack() as stack:
        server, path = bench.minio(stack), bench.scratch(stack)
        far = Distant(stack, path, server.endpoint)
        cluster = stack.enter_context(
            bench.builds[0].cluster(path / "nokv", 3, far.endpoint)
        ).addresses
        async with nokv.connect(cluster) as fs:
            await fs.write_bytes("/model", block * objects)
            await fs.publish("/samples", samples)
        connect = partial(nokv.connect, cluster, config=CONFIG)
        for number in signal.SIGKILL, signal.SIGSTOP:
            async with AsyncExitStack() as clients:
                caches = clients.enter_context(using(path / number.name, cluster, size_mib))
                await _epoch(fs := await clients.enter_async_context(connect()), sums)
                packs = sum(len(one.entries()) for one in caches)
                await count("second epoch, for each sample", _epoch(fs, sums), len(sums), 0.02)
                caches[0].signal_nginx(number)
                await count(f"after {number.name}, for each object", _epoch(fs, sums), packs, 0.4)
        async with AsyncExitStack() as clients:
            clients.enter_context(using(path / "model", cluster, size_mib))
            fleet = [
                await clients.enter_async_context(connect()) for _ in range(bench.scaled(CLIENTS))
            ]
            loads = asyncio.gather(*(_load_model(one, block) for one in fleet))
            await count(f"{len(fleet)} clients load a model, for each object", loads, objects, 1.1)
    print_table(
        f"Shared caches: {DELAYS}", bench.facts, ["what", "s", "GETs", "share", "goal"], rows
    )
    return []
