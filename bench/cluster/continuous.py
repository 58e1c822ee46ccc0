"""The cost of continuous backup for creates, and the duration of a restore from it."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from contextlib import AsyncExitStack, ExitStack
from typing import Final

import nokv
from bench.harness import comparison, workloads
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench, store_on
from nokv.client.cluster.continuous_backup import flush, set_switch
from nokv.client.fs import AsyncClient
from nokv.local.folder import NodePorts, Store, node_toml
from nokv.local.ports import free_ports

OFF: Final = "backup off"
NAMED: Final = "named backup"
FILES: Final = 1_000_000
"""For `--seconds 1`."""
LATEST: Final = "bucket:latest"


async def creates(bench: Bench) -> list[Line]:
    """Create files on two clusters in turns. A turn lasts until the bucket has its changes."""
    lines = {
        1: Line("serial", "serial create", "1/s"),
        64: Line("create", "64 outstanding: create", "1/s"),
    }
    async with AsyncExitStack() as clients:
        stack = clients.enter_context(ExitStack())
        store, sides = store_on(bench.minio(stack)), {}
        for column, prefix in (NOKV, "on"), (OFF, "off"):
            cluster = bench.cluster(stack, 3, store=store._replace(prefix=prefix))
            connecting = nokv.connect(cluster.addresses, token=cluster.folder.token)
            sides[column] = fs = await clients.enter_async_context(connecting)
            await set_switch(fs.core, is_on=column == NOKV)
        for outstanding, line in lines.items():
            for turn, column in in_turns(sides, bench.repeats):
                top = f"/{line.key}{turn}"
                line.add(turn, column, await _rate(sides[column], top, outstanding, bench.seconds))
    title = "Creates on three durable nodes, with continuous backup and without"
    comparison.show("backup-creates", title, bench.facts, [*lines.values()])
    return [*lines.values()]


async def _rate(fs: AsyncClient, top: str, outstanding: int, seconds: float) -> float:
    await fs.mkdir(top)
    numbers, start_s = itertools.count(), time.perf_counter()
    await workloads.keep_busy(outstanding, seconds, lambda: fs.create(f"{top}/{next(numbers):09}"))
    await flush(fs.core)
    return next(numbers) / (time.perf_counter() - start_s)


async def restores(bench: Bench) -> list[Line]:
    """Restore the stream as it is right after the last create, and a named backup."""
    files = bench.scaled(FILES // 1000) * 1000
    line = Line("restore", f"nokv backup restore, {files:,} files", "s")
    with ExitStack() as stack:
        store = store_on(bench.minio(stack))
        cluster = bench.cluster(stack, 1, store=store)
        async with nokv.connect(cluster.addresses) as fs:
            await workloads.fill(fs, "/files", files)
            await flush(fs.core)
        # A running node would take a newer image, so the two kinds cannot take turns.
        cluster.pause(1)
        line.values[NOKV] = [_restore_s(bench, store, LATEST) for _ in range(bench.repeats)]
        cluster.resume(1)
        await asyncio.to_thread(cluster.wait_ready)
        node = f"--config={cluster.folder.first_path}/node.toml", f"--cluster={cluster.addresses}"
        bench.builds[0].nokv("backup", "create", "--name=named", *node)
        cluster.kill(1)
        line.values[NAMED] = [_restore_s(bench, store, "named") for _ in range(bench.repeats)]
    comparison.show("backup-restore", "A restore from the continuous backup", bench.facts, [line])
    return [line]


def _restore_s(bench: Bench, store: Store, source: str) -> float:
    with ExitStack() as stack:
        config = bench.scratch(stack) / "node.toml"
        config.write_text(node_toml(NodePorts(1, *free_ports(3)), {}))
        place = f"--store=s3://{store.bucket}", f"--endpoint={store.endpoint}"
        os.sync()
        start_s = time.perf_counter()
        bench.builds[0].nokv("backup", "restore", source, *place, f"--config={config}")
        return time.perf_counter() - start_s
