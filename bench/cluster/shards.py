"""The cost of an idle second shard, and its benefit for two writers.

    python -m bench.cluster.shards ADDRESSES DIRECTORY SECONDS

creates files with 64 requests in flight and prints how many a second; the bench runs two of them.
"""

from __future__ import annotations

import asyncio
import itertools
import operator
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import uvloop

import nokv
from bench.harness.processes import cpu_s
from bench.harness.report import Row
from bench.harness.workloads import keep_busy
from nokv.client.fs import AsyncClient
from nokv.local.cluster import LocalCluster

TITLE: Final = "Shards, one node"
FLIGHT: Final = 64
TURN: Final = 2000
"""Creates in a turn. Turns are short, so that a busy machine slows both sides alike."""
SETTLE_S: Final = 3.0
"""Time for the processes that start after a shard was added."""


async def write(addresses: str, directory: str, seconds: float) -> float:
    """Create files for a time; return how many a second."""
    async with nokv.connect(addresses) as fs:
        top = f"{directory}/{time.time_ns()}"
        await fs.mkdir(top)
        numbers = itertools.count()
        return await keep_busy(FLIGHT, seconds, lambda: fs.create(f"{top}/{next(numbers)}"))


def _together(addresses: str, directories: Sequence[str], seconds: float) -> float:
    """Return what a writer in each directory creates a second, all together."""
    command = [sys.executable, "-m", "bench.cluster.shards", addresses]
    writers = [
        subprocess.Popen([*command, one, str(seconds)], stdout=subprocess.PIPE, text=True)
        for one in directories
    ]
    return sum(float(writer.communicate()[0]) for writer in writers)


async def _turn(fs: AsyncClient) -> float:
    """Create `TURN` files in a new directory; return the client's processor time."""
    top, numbers = f"/here/{time.time_ns()}", iter(range(TURN))
    await fs.mkdir(top)

    async def create() -> None:
        for number in numbers:
            await fs.create(f"{top}/{number}")

    before_s = time.process_time()
    await asyncio.gather(*(create() for _ in range(FLIGHT)))
    return time.process_time() - before_s


async def _costs_us(
    clients: Sequence[AsyncClient], nodes: Sequence[Sequence[int]], seconds: float
) -> list[tuple[float, float]]:
    """Return the processor time of a create at the node and in the client, for two clusters.

    Both get the same files. A node's time counts during the other's turns too, because it commits
    its state later. An idle shard costs time per second, so a busy machine overstates its share.
    """
    before_s, client_s, made = [cpu_s(pids) for pids in nodes], [0.0, 0.0], 0
    end_s = time.monotonic() + 2 * seconds
    while time.monotonic() < end_s:
        for side in (0, 1, 1, 0):
            client_s[side] += await _turn(clients[side])
        made += 2 * TURN
    return [
        ((cpu_s(pids) - began_s) / made * 1e6, own_s / made * 1e6)
        for pids, began_s, own_s in zip(nodes, before_s, client_s, strict=True)
    ]


async def rows(
    one: LocalCluster,
    two: LocalCluster,
    processes: Callable[[LocalCluster], Sequence[int]],
    seconds: float,
    repeats: int,
) -> list[Row]:
    """Measure a cluster with one shard and another one with two, in turns."""
    async with nokv.connect(two.addresses, token=two.folder.token) as fs:
        await fs.shards.mkdir("/placed", await fs.shards.add())
    await asyncio.sleep(SETTLE_S)
    async with nokv.connect(one.addresses) as first, nokv.connect(two.addresses) as second:
        for fs in (first, second):
            await fs.mkdir("/here")
            await _turn(fs)
        nodes = processes(one), processes(two)
        costs = [await _costs_us((first, second), nodes, seconds) for _ in range(repeats)]
    # These come last, because they fill only one of the clusters.
    rates: dict[str, list[float]] = {"/here": [], "/placed": []}
    for repeat in range(repeats):
        for other in sorted(rates, reverse=bool(repeat % 2)):
            rate = await asyncio.to_thread(_together, two.addresses, ("/here", other), seconds)
            rates[other].append(rate)

    def row(name: str, unit: str, values: Iterable[float], goal: str = "") -> Row:
        return Row(name, unit, "fdatasync", 1, list(values), goal)

    same, apart = rates.values()
    return [
        row("CPU of a create in all processes of the node", "us", (a[0] for a, _ in costs)),
        row("the same beside an idle second shard", "us", (b[0] for _, b in costs)),
        row("CPU of a create in the client", "us", (a[1] for a, _ in costs)),
        row("the same beside an idle second shard", "us", (b[1] for _, b in costs)),
        row("an idle second shard / none: node", "ratio", (b[0] / a[0] for a, b in costs), "1.1"),
        row("the same: node and client", "ratio", (sum(b) / sum(a) for a, b in costs), "1.1"),
        row("creates of two writers on one shard", "1/s", same),
        row("creates of two writers on a shard each", "1/s", apart),
        row("two shards / one", "ratio", map(operator.truediv, apart, same, strict=True), "1.1"),
    ]


if __name__ == "__main__":
    print(uvloop.run(write(sys.argv[1], sys.argv[2], float(sys.argv[3]))))
