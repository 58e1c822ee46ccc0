"""The two values of NOKV_S3_CLIENT on a simulated distant bucket."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import ExitStack
from typing import Final, NamedTuple

from bench.harness import comparison
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.distance import DELAYS, Distant
from bench.harness.run import Bench
from nokv.objects.stores.s3 import S3Store

TITLE: Final = f"NoKV's store with obstore, and with aioboto3; at a distance: {DELAYS}"


class Load(NamedTuple):
    """Requests of one kind. A GET reads the objects of the PUT with its size."""

    method: str
    size_kib: int
    at_once: int
    requests: int
    """For `--seconds 1`."""


LOADS: Final = (
    Load("PUT", 4096, 16, 100),
    Load("GET", 4096, 16, 100),
    Load("PUT", 100, 64, 400),
    Load("GET", 100, 64, 400),
    Load("GET", 100, 1, 20),
)


async def run(bench: Bench) -> list[Line]:
    """Measure rate and processor time of each load."""
    from nokv.objects.stores.aioboto3 import Aioboto3Store

    lines = []
    with ExitStack() as stack:
        far = Distant(stack, bench.scratch(stack), bench.minio(stack).endpoint)
        kinds = {NOKV: S3Store, "aioboto3": Aioboto3Store}
        stores = {column: kind("bench", endpoint=far.endpoint) for column, kind in kinds.items()}
        for store in stores.values():
            await store.ensure_bucket()
            await store.put("warm-up", b"")
        for load in LOADS:
            label = f"{load.method} of {load.size_kib:,} KiB, {load.at_once} at a time"
            key = f"{load.method.lower()}-{load.size_kib}-{load.at_once}"
            rate, cost = Line(key, label, "1/s"), Line(f"{key}-cpu", "  processor time", "us")
            count, data = bench.scaled(load.requests), os.urandom(load.size_kib << 10)
            for turn, column in in_turns(stores, bench.repeats, warm_up=0):
                start_s, cpu_s = time.perf_counter(), time.process_time()
                await _send(stores[column], load, count, data)
                rate.add(turn, column, count / (time.perf_counter() - start_s))
                cost.add(turn, column, (time.process_time() - cpu_s) / count * 1e6)
            lines += [rate, cost]
        for store in stores.values():
            await store.close()
    comparison.show("s3-clients", TITLE, bench.facts, lines)
    return lines


async def _send(store: S3Store, load: Load, count: int, data: bytes) -> None:
    names = (f"{load.size_kib}/{number}" for number in range(count))

    async def sender() -> None:
        for name in names:
            if load.method == "PUT":
                await store.put(name, data)
            else:
                assert len(await store.get(name)) == len(data)

    await asyncio.gather(*(sender() for _ in range(load.at_once)))
