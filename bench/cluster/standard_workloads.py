"""Workloads in the shape of mdtest and MLPerf Storage, through the SDK."""

from __future__ import annotations

import itertools
import os
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from typing import Final, NamedTuple

import obstore

import nokv
from bench.harness import workloads
from bench.harness.comparison import in_turns
from bench.harness.file_loads import MIB
from bench.harness.processes import count_syncs
from bench.harness.report import Row
from bench.harness.run import NO_SYNC, SYNC, Bench, raw_bucket, store_on
from bench.harness.workloads import each, keep_busy
from nokv.client.fs import AsyncClient
from nokv.objects.stores.local import LocalStore

AT_ONCE: Final = 16

# ---------------------------------------------------------------- metadata

ARTIFACTS: Final = 256
"""Files of one byte, in eight directories."""
_fresh = itertools.count()


async def _mdtest_easy(fs: AsyncClient, seconds: float) -> float:
    """Return creates a second: directories of 1,024 files, 128 in a request, 4 at once."""
    top, numbers = f"/easy-{next(_fresh)}", itertools.count()
    names = [b"file-%04d" % number for number in range(1024)]
    await fs.mkdir(top)

    async def one() -> None:
        directory = f"{top}/{next(numbers):06d}"
        await fs.mkdir(directory)
        for first in range(0, len(names), workloads.BULK):
            await fs.bulk_create(directory, names[first : first + workloads.BULK])

    return await keep_busy(4, seconds, one) * (len(names) + 1)


def _artifact(number: int) -> str:
    return f"/artifacts/{number % 8}/{number}"


async def _make_artifacts(fs: AsyncClient) -> None:
    for number in range(8):
        await fs.mkdir(f"/artifacts/{number}", parents=True)
    await each(range(ARTIFACTS), lambda number: fs.write_bytes(_artifact(number), b"1"))


async def _missing(fs: AsyncClient, seconds: float) -> float:
    numbers = itertools.count(ARTIFACTS)

    async def one() -> None:
        assert not await fs.exists(_artifact(next(numbers)))

    return await keep_busy(1, seconds, one)


async def _stats(outstanding: int, fs: AsyncClient, seconds: float) -> float:
    rng = random.Random(2)
    return await keep_busy(
        outstanding, seconds, lambda: fs.stat(_artifact(rng.randrange(ARTIFACTS)))
    )


async def _listings(outstanding: int, fs: AsyncClient, seconds: float) -> float:
    async def one() -> None:
        assert len([entry async for entry in fs.scandir("/artifacts/0")]) == ARTIFACTS // 8

    return await keep_busy(outstanding, seconds, one)


class Rate(NamedTuple):
    """A workload on metadata alone."""

    label: str
    workload: Callable[[AsyncClient, float], Awaitable[float]]
    writes: bool = False


METADATA: Final = {
    "mdtest-easy": [Rate("creates in many directories", _mdtest_easy, writes=True)],
    "mdtest-hard": [Rate("creates in one directory", workloads.bulk_sequential, writes=True)],
    "metadata-negative-lookup": [Rate("serial lookups of missing names", _missing)],
    "artifact-index-lookup": [
        Rate("serial stats by path", partial(_stats, 1)),
        Rate("serial listings of 32 files", partial(_listings, 1)),
    ],
    "metadata-concurrent-read": [
        Rate("stats by path, 16 at once", partial(_stats, AT_ONCE)),
        Rate("listings of 32 files, 16 at once", partial(_listings, AT_ONCE)),
    ],
}


async def metadata(name: str, bench: Bench) -> None:
    """Run a workload of `METADATA` in turns on one node on tmpfs, and on one and three durable."""
    rows = []
    async with AsyncExitStack() as clients:
        stack, sides = clients.enter_context(ExitStack()), []
        for nodes, durable in (1, NO_SYNC), (1, SYNC), (3, SYNC):
            cluster = bench.cluster(stack, nodes, synced=durable == SYNC)
            fs = await clients.enter_async_context(nokv.connect(cluster.addresses))
            await _make_artifacts(fs)
            sides.append((durable, cluster, fs))
        for rate in METADATA[name]:
            found = [
                (Row(rate.label, "1/s", durable, len(cluster.nodes)), fs)
                for durable, cluster, fs in sides
            ]
            for turn, (row, fs) in in_turns(found, bench.repeats):
                value = await rate.workload(fs, bench.seconds)
                row.values += [value] * (turn >= 0)
            for (row, _), (durable, cluster, fs) in zip(found, sides, strict=True):
                if rate.writes and durable == SYNC:
                    row.syncs = await count_syncs(cluster, partial(rate.workload, fs, 1.0))
                rows.append(row)
    bench.show(name, name, rows)


# ---------------------------------------------------------------- file bodies

CHECKPOINTS: Final = 128
"""Files of 1 MiB in a turn of `checkpoint-publish`, for each of `--seconds`."""
SHARDS: Final = 32
"""Directories of the data set, for each of `--seconds`."""
SAMPLES: Final = [f"{number:02d}" for number in range(32)]
SAMPLE_BYTES: Final = 16 << 10


class Side(NamedTuple):
    """The calls of a workload, through NoKV or as plain requests to its store."""

    put: Callable[[str, bytes], Awaitable[object]]
    get: Callable[[str], Awaitable[bytes]]
    fs: AsyncClient | None = None
    """None for plain requests, which neither list nor rename."""


async def _checkpoints(side: Side, count: int) -> None:
    """Upload files to temporary names, then rename one after the other over `latest.ckpt`."""
    data = os.urandom(MIB)
    names = [f"/checkpoints/{next(_fresh)}.tmp" for _ in range(count)]
    await each(names, lambda name: side.put(name, data))
    if side.fs:
        for name in names:
            await side.fs.rename(name, "/checkpoints/latest.ckpt")


async def _read(side: Side, shards: Sequence[str]) -> int:
    """List each directory and read its samples; return their number."""
    paths: list[str] = []

    async def find(shard: str) -> None:
        names = await side.fs.listdir(shard) if side.fs else SAMPLES
        paths.extend(f"{shard}/{name}" for name in names)

    async def read(path: str) -> None:
        assert len(await side.get(path)) == SAMPLE_BYTES

    await each(shards, find)
    await each(paths, read)
    return len(paths)


async def _checkpoint_publish(side: Side, _: Sequence[str], seconds: float) -> int:
    count = max(1, round(CHECKPOINTS * seconds))
    await _checkpoints(side, count)
    return count


async def _training_read(side: Side, shards: Sequence[str], _: float) -> int:
    return await _read(side, shards)


async def _mlperf_dlio(side: Side, shards: Sequence[str], _: float) -> int:
    """Read the data set, with a checkpoint of 16 MiB after each quarter."""
    count = 0
    for quarter in range(4):
        count += await _read(side, shards[quarter::4])
        await _checkpoints(side, AT_ONCE)
    return count


BODIES: Final = {
    "checkpoint-publish": (_checkpoint_publish, "MiB/s"),
    "training-read": (_training_read, "samples/s"),
    "mlperf-dlio": (_mlperf_dlio, "samples/s"),
}
"""The workload and its unit."""


async def bodies(name: str, bench: Bench) -> None:
    """Run a workload of `BODIES` on MinIO and on a directory, in turns with plain requests."""
    with ExitStack() as stack:
        server = bench.minio(stack)
        bucket = raw_bucket(server)

        async def get(path: str) -> bytes:
            return bytes(await (await obstore.get_async(bucket, path[1:])).bytes_async())

        raw = Side(lambda p, data: obstore.put_async(bucket, p[1:], data, use_multipart=False), get)
        cluster = bench.cluster(stack, 3, store=store_on(server))
        rows = await _beside_raw(name, bench, "MinIO", cluster.addresses, raw)
    with ExitStack() as stack:
        local = LocalStore(bench.scratch(stack))
        raw = Side(lambda path, data: local.put(path[1:], data), lambda path: local.get(path[1:]))
        rows += await _beside_raw(name, bench, "directory", bench.cluster(stack, 3).addresses, raw)
        await local.close()
    bench.show(name, name, rows)


async def _beside_raw(name: str, bench: Bench, store: str, addresses: str, raw: Side) -> list[Row]:
    workload, unit = BODIES[name]
    count = 0 if workload is _checkpoint_publish else max(1, round(SHARDS * bench.seconds))
    shards = [f"/data/{number}" for number in range(count)]
    async with nokv.connect(addresses) as fs:
        for directory in ("/checkpoints", *shards):
            await fs.mkdir(directory, parents=True)
        paths = [f"{shard}/{sample}" for shard in shards for sample in SAMPLES]
        await each(paths, lambda path: fs.write_bytes(path, os.urandom(SAMPLE_BYTES)))
        await each(paths, lambda path: raw.put(path, os.urandom(SAMPLE_BYTES)))
    ours = Row(f"{store}: NoKV", unit, "store, then fdatasync", 3)
    plain = Row(f"{store}: plain requests", unit, "the store's", 0)
    for turn, row in in_turns((ours, plain), bench.repeats):
        async with nokv.connect(addresses) as fs:  # A new client has nothing cached.
            side = Side(fs.write_bytes, fs.read_bytes, fs) if row is ours else raw
            start_s = time.perf_counter()
            done = await workload(side, shards, bench.seconds)
            row.values += [done / (time.perf_counter() - start_s)] * (turn >= 0)
    share = Row(f"{store}: NoKV / plain", "ratio", "", 3)
    share.values = [a / b for a, b in zip(ours.values, plain.values, strict=True)]
    return [ours, plain, share]
