"""Nodes as an operator sees them: size on disk and in memory, idle cost, and failover."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from contextlib import ExitStack

import nokv
from bench.harness import workloads
from bench.harness.processes import cpu_s, memory_mib, node_pids, state_file
from bench.harness.report import Row
from bench.harness.run import SYNC, Bench
from nokv.client.fs import AsyncClient
from nokv.local.cluster import LocalCluster

# ---------------------------------------------------------------- size

FILES = 1_000_000


async def size(bench: Bench) -> None:
    """Disk bytes a file, and anonymous memory of a node with a million files."""
    rows = []
    memory = Row("anonymous memory of a node's 3 processes, 1 M files", "MiB", "", 1, goal="200")
    for label, one, goal in (
        ("sequential", _sequential_names, "250"),
        ("random", _random_names, "400"),
    ):
        row = Row(f"state bytes a file, {label} names", "bytes", "", 1, goal=goal)
        with ExitStack() as stack:
            cluster = bench.cluster(stack, 1)
            async with nokv.connect(cluster.addresses) as fs:
                await one(fs)
            memory.values.append(memory_mib(node_pids(cluster)[0], "Anonymous"))
            state = state_file(cluster)
            await asyncio.to_thread(cluster.stop, 1)
            row.values.append(state.stat().st_size / FILES)
        rows.append(row)
    bench.show("size", "Size", [*rows, memory])


async def _sequential_names(fs: AsyncClient) -> None:
    await fs.mkdir("/size")
    await fs.mkdir("/size/0")
    for first in range(0, FILES, 1000):
        await fs.bulk_create("/size/0", [b"%012d" % n for n in range(first, first + 1000)])


async def _random_names(fs: AsyncClient) -> None:
    await fs.mkdir("/size")
    for directory in range(32):
        await fs.mkdir(f"/size/{directory}")
    for turn in range(FILES // 1000):
        await fs.bulk_create(f"/size/{turn % 32}", [os.urandom(8).hex() for _ in range(1000)])


# ---------------------------------------------------------------- idle

IDLE_S = 20.0


async def idle(bench: Bench) -> None:
    """The cost of an idle node, fresh and after a load."""
    cpu = Row("CPU of an idle node", "% of a core", "", 3, goal="1")
    fresh = Row("memory of an idle node", "MiB PSS", "", 3, goal="80")
    after = Row("memory of a node after a load of bulk creates", "MiB PSS", "", 3)
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3)
        await asyncio.sleep(IDLE_S / 4)
        nodes = node_pids(cluster)
        before = [cpu_s(pids) for pids in nodes]
        await asyncio.sleep(IDLE_S)
        for pids, spent_s in zip(nodes, before, strict=True):
            cpu.values.append((cpu_s(pids) - spent_s) / IDLE_S * 100)
            fresh.values.append(memory_mib(pids, "Pss"))
        async with nokv.connect(cluster.addresses) as fs:
            await workloads.bulk_sequential(fs, bench.seconds)
        after.values += [memory_mib(pids, "Pss") for pids in nodes]
    cpu.why = f"supervisor, shard and worker of each of three nodes, over {IDLE_S:.0f} s"
    bench.show("idle", "An idle node, its three processes together", [cpu, fresh, after])


# ---------------------------------------------------------------- failover


async def failover(bench: Bench) -> None:
    """Seconds from kill -9 of the leader to the next commit, as one client sees it."""
    row = Row("leader kill -9 to next commit", "s", SYNC, 3, goal="1.2")
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3)
        async with nokv.connect(cluster.addresses) as fs:
            await fs.mkdir("/failover")
            for turn in range(20):
                leader = await asyncio.to_thread(cluster.leader)
                await fs.create(f"/failover/{turn}-before")
                start = time.perf_counter()
                cluster.kill(leader)
                await fs.create(f"/failover/{turn}-after")
                row.values.append(time.perf_counter() - start)
                await asyncio.to_thread(cluster.restart, leader)
                await asyncio.to_thread(cluster.wait_caught_up, leader)
    quartiles = [round(q, 2) for q in statistics.quantiles(row.values, n=4)]
    row.why = f"{len(row.values)} kills, worst {max(row.values):.2f} s, quartiles {quartiles}"
    bench.show("failover", "Failover", [row, *await _hand_overs(bench)])


async def _hand_overs(bench: Bench) -> tuple[Row, Row]:
    """Leadership on request, and a rolling restart, as a client that writes sees them."""
    transfer = Row("transfer asked for to next commit", "ms", SYNC, 3, goal="100")
    rolling = Row("longest write in a rolling restart", "s", SYNC, 3, goal="1")
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3)
        async with nokv.connect(cluster.addresses) as fs, cluster.admin() as admin:
            await fs.mkdir("/transfer")
            for turn in range(20):
                await fs.create(f"/transfer/{turn}-before")
                start = time.perf_counter()
                await admin.transfer()
                await fs.create(f"/transfer/{turn}-after")
                transfer.values.append((time.perf_counter() - start) * 1000)
            for turn in range(3):
                rolling.values.append(await _rolling(cluster, fs, f"/rolling-{turn}"))
    transfer.why = f"{len(transfer.values)} transfers, worst {max(transfer.values):.0f} ms"
    rolling.why = "each of three nodes stopped and started, the leader first"
    return transfer, rolling


async def _rolling(cluster: LocalCluster, fs: AsyncClient, directory: str) -> float:
    """Restart every node; return the longest that one of the writes meanwhile took, in seconds."""
    await fs.mkdir(directory)

    async def restart() -> None:
        for _ in cluster.nodes:
            leader = await asyncio.to_thread(cluster.leader)
            await asyncio.to_thread(cluster.stop, leader)
            await asyncio.to_thread(cluster.restart, leader)

    restarting = asyncio.create_task(restart())
    longest_s, number = 0.0, 0
    while not restarting.done():
        number += 1
        start = time.perf_counter()
        await fs.create(f"{directory}/{number}")
        longest_s = max(longest_s, time.perf_counter() - start)
        await asyncio.sleep(0.005)
    await restarting
    return longest_s
