"""Prints the nodes' processor time for an idle client with an open file, in µs a second.

It runs on the checkout in PYTHONPATH, with a directory and a number of seconds as arguments.
"""

from __future__ import annotations

import asyncio
import os
import resource
import sys
import time
from typing import Final

import uvloop

import nokv
from bench.harness.caller import HISTORY
from bench.harness.processes import cpu_s, node_pids
from nokv.local.cluster import LocalCluster

CLIENTS: Final = 200
RENEWAL_S: Final = 5.0
"""The clients start within this time, so that their requests do not arrive together."""
LEASE_S: Final = 36.0
"""By then, an open file has its lease, and its client all connections."""


async def _measure(cluster: LocalCluster, seconds: float) -> float:
    async with nokv.connect(token=cluster.folder.token) as fs:
        await fs.workspaces.create("/job")
        await fs.write_bytes("/job/file", bytes(5000))
        token = (await fs.tokens.create("job", read="/job", user=1000)).secret
    clients, files = [], []

    async def join(after_s: float) -> None:
        await asyncio.sleep(after_s)
        clients.append(fs := await nokv.connect(token=token))
        files.append(await fs.open("/job/file", "rb"))

    async def load() -> float:
        pids = [pid for node in node_pids(cluster) for pid in node]
        begun_s, before_s = time.monotonic(), cpu_s(pids)
        await asyncio.sleep(seconds)
        return (cpu_s(pids) - before_s) / (time.monotonic() - begun_s)

    await join(0)
    for node in cluster.nodes:  # a node with any client confirms its token
        await clients[0].reading_from(node).stat("/job")
    await asyncio.sleep(RENEWAL_S)
    alone = await load()
    await asyncio.gather(*(join(RENEWAL_S * n / CLIENTS) for n in range(CLIENTS)))
    await asyncio.sleep(LEASE_S)
    crowded = await load()
    await asyncio.gather(*(one.close() for one in clients))
    return 1e6 * (crowded - alone) / CLIENTS


def main() -> None:
    """Start three nodes, and measure them."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    settings = {"auth.clients_max": 2 * CLIENTS}  # in 0.3.0, a token has no limit of its own
    with LocalCluster.start(
        3, directory=sys.argv[1], settings=settings, tls=True, **HISTORY
    ) as cluster:
        os.environ.update(cluster.folder.environment)
        print(uvloop.run(_measure(cluster, float(sys.argv[2]))))


if __name__ == "__main__":
    main()
