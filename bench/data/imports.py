"""An import beside the bare listing of its objects, and an imported file beside raw GETs."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from typing import Final

import botocore.session
import obstore

import nokv
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns, show
from bench.harness.run import Bench, raw_bucket, store_on
from bench.harness.workloads import each
from nokv.client import AsyncClient
from nokv.types.limits import BLOCK_BYTES

RAW: Final = "the bucket alone"
RANGES: Final = "16 ranged GETs at a time"
MIB: Final = 1 << 20
OBJECTS: Final = 100_000
LARGE_MIB: Final = 1024
"""Both sizes are for `--seconds 1`."""
IN_A_DIRECTORY: Final = 1000


def _list(endpoint: str) -> int:
    """List with botocore, which the import uses too, and keep nothing."""
    client = botocore.session.Session().create_client("s3", endpoint_url=endpoint)
    pages = client.get_paginator("list_objects_v2").paginate(Bucket="raw", Prefix="many/")
    return sum(len(page.get("Contents", ())) for page in pages)


async def _read(fs: AsyncClient) -> int:
    async with fs.open("/large/file") as file:
        return sum([len(data) async for data in file.chunks()])


async def _get(bucket: obstore.store.S3Store) -> int:
    answer = await obstore.get_async(bucket, "large/file")
    return sum([len(data) async for data in answer.stream(BLOCK_BYTES)])


async def _get_ranges(bucket: obstore.store.S3Store, size: int) -> None:
    async def get(start: int) -> None:
        await obstore.get_range_async(bucket, "large/file", start=start, length=BLOCK_BYTES)

    await each(range(0, size, BLOCK_BYTES), get)


async def _seconds(work: Callable[[], Awaitable[object]]) -> float:
    start_s = time.perf_counter()
    await work()
    return time.perf_counter() - start_s


async def run(bench: Bench) -> list[Line]:
    """Measure on one node, with MinIO for both the volume and the source."""
    count, size_mib = bench.scaled(OBJECTS), bench.scaled(LARGE_MIB)
    imports = Line("import", f"import {count:,} objects, or list them", "s")
    refreshes = Line("refresh", "refresh them without a change", "s")
    reads = Line("read", f"read a file of {size_mib:,} MiB, or GET it", "MiB/s")
    with ExitStack() as stack:
        server = bench.minio(stack)
        cluster, bucket = bench.cluster(stack, 1, store=store_on(server)), raw_bucket(server)
        await obstore.put_async(bucket, "large/file", os.urandom(MIB) * size_mib)
        async with nokv.connect(cluster.addresses, token=cluster.folder.token, cache_dir="") as fs:
            await fs.sources.import_tree("s3://raw/large", "/large")
            sides: dict[str, Callable[[], Awaitable[object]]] = {
                NOKV: partial(_read, fs),
                RAW: partial(_get, bucket),
                RANGES: partial(_get_ranges, bucket, size_mib * MIB),
            }
            for turn, side in in_turns(sides, 3 * bench.repeats):
                reads.add(turn, side, size_mib / await _seconds(sides[side]))
            keys = (f"many/{one // IN_A_DIRECTORY:04}/sample-{one:08}.jpg" for one in range(count))
            await each(keys, lambda key: obstore.put_async(bucket, key, b"sample"))
            for turn, side in in_turns([NOKV, RAW], bench.repeats):
                if side == NOKV:
                    new = partial(fs.sources.import_tree, "s3://raw/many", f"/{turn}")
                    imports.add(turn, side, await _seconds(new))
                    refreshes.add(
                        turn, side, await _seconds(partial(fs.sources.refresh, f"/{turn}"))
                    )
                else:
                    took_s = await _seconds(partial(asyncio.to_thread, _list, server.endpoint))
                    for line in (imports, refreshes):
                        line.add(turn, side, took_s)
    lines = [imports, refreshes, reads]
    show("imports", "Imported files beside their bucket", bench.facts, lines)
    return lines
