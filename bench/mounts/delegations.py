"""The metadata cache's cost for the leader and writers."""

from __future__ import annotations

import asyncio
import resource
import time
from contextlib import AsyncExitStack, ExitStack
from typing import Final

import nokv
from bench.harness.processes import cpu_s, shard_pids
from bench.harness.report import Row
from bench.harness.run import SYNC, Bench
from nokv.client.fs import AsyncClient
from nokv.client.inner import boot_ns, expect
from nokv.local.cluster import LocalCluster
from nokv.types.delegations import HOLDERS_MAX, LEASE_S, Delegate
from nokv.wire.rpc import RecallsReply
from nokv_fuse.metadata.delegations import Delegations

MOUNTS: Final = 1000
CHANGES: Final = 21


async def run(bench: Bench) -> None:
    """Measure with simulated mounts."""
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3)
        async with nokv.connect(cluster.addresses) as fs:
            await asyncio.sleep(2 * LEASE_S)  # a new leader ends no recall before
            rows = [await _first_change(fs, "nobody caches", 0)]
            rows += await _simulated(bench, cluster, fs, 1)
            rows += await _simulated(bench, cluster, fs, MOUNTS)
    bench.show("delegations", "The metadata cache", rows)


async def _simulated(bench: Bench, cluster: LocalCluster, fs: AsyncClient, count: int) -> list[Row]:
    """Let clients poll as busy mounts do, each with its own connection, in this process."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    cpu = Row(f"processor time of the leader, busy mounts: {count:,}", "% of a core", "", 3)
    leader = [shard_pids(cluster)[await asyncio.to_thread(cluster.leader) - 1]]
    async with AsyncExitStack() as stack:
        for holder in range(1, count + 1):
            client = await stack.enter_async_context(nokv.connect(cluster.addresses))
            stack.callback(asyncio.create_task(_poll(client, holder)).cancel)
        await asyncio.sleep(LEASE_S)
        for _ in range(bench.repeats):
            before_s = cpu_s(leader)
            await asyncio.sleep(bench.seconds)
            cpu.values.append((cpu_s(leader) - before_s) / bench.seconds * 100)
        change = await _first_change(fs, f"{count:,} of them cache", count)
    await asyncio.sleep(2 * LEASE_S)
    return [cpu, change]


async def _poll(client: AsyncClient, holder: int) -> None:
    delegations = Delegations(holder, 1, lambda _: None)
    while True:
        delegations.has_lease(sent_ns := boot_ns())
        reply = await client.core.router.call_leader(delegations.poll(sent_ns), 30.0)
        delegations.polled(expect(reply, RecallsReply), sent_ns)


async def _first_change(fs: AsyncClient, who: str, holders: int) -> Row:
    row = Row(f"create in a directory that {who}", "ms", SYNC, 3)
    for turn in range(CHANGES):
        path = f"/held-{holders}-{turn}"
        attr = await fs.mkdir(path)
        for holder in range(1, min(holders, HOLDERS_MAX + 1) + 1):
            await fs.core.propose(Delegate(attr.view, attr.inode, holder), (), 30.0)
        start_s = time.perf_counter()
        await fs.create(f"{path}/new")
        row.values.append((time.perf_counter() - start_s) * 1e3)
    return row
