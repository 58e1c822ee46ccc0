"""An operator's work on three nodes with many empty files, while a client keeps creating more."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

import nokv
from bench.harness import workloads
from bench.harness.processes import memory_mib, metric, node_pids
from bench.harness.run import Bench
from bench.scale.commands import Figures, measure, state_mib
from nokv.client import AsyncClient
from nokv.local.cluster import LocalCluster

LIMIT_S: Final = 3600.0
"""For one step."""
PAUSE_S: Final = 0.02
"""Between two writes."""


def _replace(cluster: LocalCluster) -> None:
    old = cluster.followers()[-1]
    cluster.kill(old)
    cluster.add_node(timeout_s=LIMIT_S)
    cluster.remove_node(old)


def _restart(cluster: LocalCluster) -> None:
    for node in cluster.nodes:
        cluster.stop(node)
        cluster.restart(node, LIMIT_S)
        cluster.wait_caught_up(node, LIMIT_S)


def _change(bench: Bench, cluster: LocalCluster, *words: str) -> None:
    """Run a command, and wait for the work that it leaves to the nodes."""
    bench.builds[0].nokv(*words, f"--cluster={cluster.addresses}")
    end_s = time.monotonic() + LIMIT_S
    while metric(cluster.folder, "nokv_state_jobs"):
        assert time.monotonic() < end_s, f"the work of {words[0]} does not end"
        time.sleep(1)


async def _under_writes(fs: AsyncClient, name: str, work: Callable[[], object]) -> Figures:
    await fs.mkdir(f"/{name}")
    begun_s = time.perf_counter()
    working = asyncio.create_task(asyncio.to_thread(work))
    longest_s = await workloads.longest_write_s(fs, f"/{name}/", working, PAUSE_S)
    took_s = time.perf_counter() - begun_s
    print(f"{name}: {took_s:.1f} s, longest write {longest_s:.2f} s", flush=True)
    return {(f"operate-{name}", "s"): took_s, (f"operate-{name}-longest-write", "s"): longest_s}


async def run(bench: Bench, _: Sequence[str], count: int) -> Figures:
    """Measure each step, and the longest write during it."""
    with ExitStack() as stack:
        cluster, folder = bench.cluster(stack, 3), bench.scratch(stack)
        steps: dict[str, Callable[[], object]] = {
            "replace-node": partial(_replace, cluster),
            "restart-all": partial(_restart, cluster),
            "backup": partial(measure, bench, "backup", cluster, folder),
            "restore": partial(measure, bench, "restore", cluster, folder),
            "clone": partial(_change, bench, cluster, "clone", "/tree", "/copy"),
            "remove-half": partial(_change, bench, cluster, "rm", "-r", "/tree/a"),
        }
        async with nokv.connect(cluster.addresses) as fs:
            await fs.mkdir("/tree")
            await asyncio.gather(*(workloads.fill(fs, f"/tree/{one}", count // 2) for one in "ab"))
            figures = {("operate-state", "MiB"): state_mib(cluster)}
            for name, work in steps.items():
                figures |= await _under_writes(fs, name, work)
        most_mib = max(memory_mib(pids, "Anonymous") for pids in node_pids(cluster))
    return figures | {("operate-node-memory", "MiB"): most_mib}
