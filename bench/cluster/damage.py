"""What the running digest and the scans cost on three durable nodes, beside `--against`.

This checkout's client drives the nodes of all builds.
"""

from __future__ import annotations

import asyncio
import itertools
import resource
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import nokv
from bench.harness import comparison, workloads
from bench.harness.builds import NOKV, Build
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench
from nokv.client import AsyncClient
from nokv.local.cluster import LocalCluster
from nokv.local.folder import NodePorts, create
from nokv.local.ports import free_ports
from nokv.server.datadir import state_path
from nokv.server.scan_process import ScanProcess

TITLE: Final = "The cost of finding damage, on three durable nodes"
FILES: Final = 1_000_000
RESTARTS: Final = 3
PAUSE_S: Final = 0.005
"""Between two writes during a scan."""

_numbers = itertools.count()


async def _serial_creates(fs: AsyncClient, seconds: float) -> float:
    await fs.mkdir(directory := f"/serial-{next(_numbers)}")
    return await workloads.keep_busy(1, seconds, lambda: fs.create(f"{directory}/{next(_numbers)}"))


RATES: Final = {
    "serial": ("creates, one at a time", _serial_creates),
    "concurrent": ("creates, 64 outstanding", workloads.single_creates),
    "bulk": ("bulk creates", workloads.bulk_sequential),
}


def _start(cluster: LocalCluster, build: Build) -> None:
    for node in cluster.nodes:
        cluster.start_node(node, {"PYTHONPATH": build.environment["PYTHONPATH"]})


def _cluster(bench: Bench, stack: ExitStack, build: Build) -> LocalCluster:
    members = [NodePorts(node, *free_ports(3)) for node in (1, 2, 3)]
    cluster = stack.enter_context(LocalCluster(create(bench.scratch(stack) / "cluster", members)))
    _start(cluster, build)
    cluster.wait_ready()
    return cluster


async def _restart_s(cluster: LocalCluster, build: Build) -> float:
    """Kill all nodes, and return the time from their start to the first write."""
    for node in cluster.nodes:
        cluster.kill(node)
    begun_s = time.perf_counter()
    _start(cluster, build)
    async with nokv.connect(cluster.addresses) as fs:
        await fs.create(f"/restarted-{next(_numbers)}")
        took_s = time.perf_counter() - begun_s
    await asyncio.to_thread(cluster.wait_ready)
    return took_s


async def _longest_write_ms(fs: AsyncClient, work: asyncio.Future[Any]) -> float:
    return 1e3 * await workloads.longest_write_s(fs, "/write-", work, PAUSE_S)


def _children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


async def _scans(cluster: LocalCluster, repeats: int) -> list[Line]:
    """Scan the leader's state as its node does, and then wait equally long without a scan."""
    state = state_path(Path(cluster.folder.node_path(cluster.leader()), "data"), 0)
    cost = Line("scan", "processor time of one scan", "s")
    during = Line("write-during-scan", "longest write during a scan", "ms")
    beside = Line("write-without-scan", "longest write in the same time without one", "ms")
    async with nokv.connect(cluster.addresses) as fs:
        for turn in range(repeats):
            before_s, begun_s = _children_s(), time.perf_counter()
            scan = asyncio.ensure_future(asyncio.to_thread(ScanProcess(state).wait))
            during.add(turn, NOKV, await _longest_write_ms(fs, scan))
            cost.add(turn, NOKV, _children_s() - before_s)
            pause = asyncio.ensure_future(asyncio.sleep(time.perf_counter() - begun_s))
            beside.add(turn, NOKV, await _longest_write_ms(fs, pause))
    return [cost, during, beside]


async def run(bench: Bench) -> None:
    """Measure the rates of creates, and then restarts and scans with many files."""
    lines = {name: Line(name, label, "1/s") for name, (label, _) in RATES.items()}
    restart = Line("restart", "first write after a restart of all nodes", "s")
    with ExitStack() as stack:
        clusters = {build: _cluster(bench, stack, build) for build in bench.builds}
        for name, (_, rate) in RATES.items():
            for turn, build in in_turns(clusters, bench.repeats):
                async with nokv.connect(clusters[build].addresses) as fs:
                    lines[name].add(turn, build.name, await rate(fs, bench.seconds))
    with ExitStack() as stack:
        clusters = {build: _cluster(bench, stack, build) for build in bench.builds}
        for cluster in clusters.values():
            async with nokv.connect(cluster.addresses) as fs:
                await workloads.fill(fs, "/tree", bench.scaled(FILES))
        for turn, build in in_turns(clusters, min(RESTARTS, bench.repeats)):
            restart.add(turn, build.name, await _restart_s(clusters[build], build))
        scans = await _scans(clusters[bench.builds[0]], bench.repeats)
    comparison.show("damage", TITLE, bench.facts, [*lines.values(), restart, *scans])
