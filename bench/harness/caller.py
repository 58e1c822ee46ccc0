"""Start a cluster, and measure calls of a client on request: the process behind `Build.cluster`.

    python -m bench.harness.caller DIRECTORY NODES ENDPOINT

Each line of input names a call and its seconds; each line of output is JSON. The end of the input
ends the nodes. Older checkouts run this file too, so it uses only their public interface.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import uvloop

import nokv
from bench.harness.processes import cpu_s, node_pids
from nokv.client.fs import AsyncClient
from nokv.testing.cluster import LocalCluster, Store

HISTORY: Final[dict[str, Any]] = (
    {"history": True} if "history" in inspect.signature(LocalCluster.start).parameters else {}
)
"""For `LocalCluster.start`. Older checkouts have no history."""

OUTSTANDING: Final = 64
RATE_MAX: Final = 50_000
"""A turn makes at most so many calls for each of its seconds, because unlinks need files."""
STAT_FILES: Final = 1000
POSTPONED_S: Final = 0.03
"""Time for the work that nodes do after their answers. Its processor time counts too."""
SMALL: Final = bytes(1024)


async def measure(
    one: Callable[[int], Awaitable[object]], outstanding: int, seconds: float, pids: Sequence[int]
) -> dict[str, float]:
    """Return rate, median latency, and processor time for each call of the nodes `pids`."""
    numbers, took_s = iter(range(int(RATE_MAX * seconds))), []
    nodes_s, start_s = cpu_s(pids), time.perf_counter()

    async def loop() -> None:
        for number in numbers:
            before_s = time.perf_counter()
            await one(number)
            now_s = time.perf_counter()
            took_s.append(now_s - before_s)
            if now_s > start_s + seconds:
                return

    await asyncio.gather(*(loop() for _ in range(outstanding)))
    rate = len(took_s) / (time.perf_counter() - start_s)
    await asyncio.sleep(POSTPONED_S)
    nodes_us = (cpu_s(pids) - nodes_s) / len(took_s) * 1e6
    return {"rate": rate, "p50_ms": statistics.median(took_s) * 1e3, "nodes_us": nodes_us}


async def _turn(
    fs: AsyncClient, top: str, call: str, seconds: float, pids: Sequence[int]
) -> dict[str, float]:
    calls: dict[str, Callable[[int], Awaitable[object]]] = {
        "stat": lambda n: fs.stat(f"{top}/{n % STAT_FILES:09}"),
        "create": lambda n: fs.create(f"{top}/{n:09}"),
        "write": lambda n: fs.write_bytes(f"{top}/{n:09}", b"", if_absent=True),
        "publish": lambda n: fs.write_bytes(f"{top}/{n:09}", SMALL),
        "mkdir": lambda n: fs.mkdir(f"{top}/{n:09}"),
        "unlink": lambda n: fs.unlink(f"{top}/{n:09}"),
    }
    name = call.removeprefix("serial-")
    await fs.mkdir(top, parents=True)
    files = {"stat": STAT_FILES, "unlink": int(RATE_MAX * seconds)}.get(name, 0)
    for first in range(0, files, 1000):
        await fs.bulk_create(top, [f"{n:09}" for n in range(first, first + 1000)])
    await asyncio.sleep(POSTPONED_S)
    return await measure(calls[name], OUTSTANDING if name == call else 1, seconds, pids)


async def _serve(cluster: LocalCluster) -> None:
    async with nokv.connect(cluster.addresses) as fs:
        print(json.dumps({"addresses": cluster.addresses, "package": nokv.__file__}), flush=True)
        turns = itertools.count()
        while line := await asyncio.to_thread(sys.stdin.readline):
            call, seconds = line.split()
            pids = list(itertools.chain(*node_pids(cluster)))
            figures = await _turn(fs, f"/turns/{next(turns)}", call, float(seconds), pids)
            print(json.dumps(figures), flush=True)


def main() -> None:
    """Serve until the input ends."""
    directory, nodes, endpoint = sys.argv[1:]
    # The directory's name is unique in a run, and so names the bucket.
    store = Store("s3", Path(directory).name, endpoint, region="us-east-1") if endpoint else None
    with LocalCluster.start(int(nodes), directory=directory, store=store, **HISTORY) as cluster:
        uvloop.run(_serve(cluster))


if __name__ == "__main__":
    main()
