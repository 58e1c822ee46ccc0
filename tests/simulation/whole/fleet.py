"""Simulates the start of a job, checkpoints and a failover, on three nodes with default settings.

    python -m tests.simulation.whole.fleet --machines 1000

Each machine has a mount and eight ranks, with a certificate and the bucket's keys. Their loaders
need no node. Each mount has an open file, and looks for the checkpoints every eight seconds.
A checkpoint lasts from its draft to its commit. The second one shares a tensor with the first.
It exits with 1 if a call fails, a session ends, or the load causes an election. Only a mount that
reaches no node in time starts again, like its systemd service.
"""

import argparse
import asyncio
import gc
import os
import random
import sys
import tempfile
import traceback
from collections import Counter
from pathlib import Path

from bench.harness.processes import cpu_s, shard_pids
from tests.simulation.whole import cluster as simulated
from tests.simulation.whole.busy_loop import LIMITS, BusyLoop, Costs
from tests.simulation.whole.fleet_clients import PART, RANKS, Mount, Rank, count_requests
from tests.simulation.whole.repeatable import simulate_clocks

from nokv.client.pieces import write as pieces
from nokv.local.cluster import LocalCluster
from nokv.server.net import rpc
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import Ping
from nokv.wire.secret import hello_with
from nokv.wire.tls import connect_context, files_from_environment

TRAINING_S = 80
"""Between the checkpoints. All periodic requests occur in this time."""


async def measure_costs(cluster, count=200, pings=20):
    """Return what handshakes and sockets cost a real node."""
    tls = connect_context(files_from_environment(cluster.folder.environment))
    pids, hello = shard_pids(cluster), hello_with(b"", "", "rank")
    first_s = cpu_s(pids)
    opening = (
        RpcConnection.connect(cluster.addresses, hello, tls=tls, queue_s=60) for _ in range(count)
    )
    connections = await asyncio.gather(*opening)
    second_s = cpu_s(pids)
    for _ in range(pings):
        await asyncio.gather(*(one.call(Ping()) for one in connections))
    third_s = cpu_s(pids)
    await asyncio.gather(*(one.close() for one in connections))
    return Costs((second_s - first_s) / count, (third_s - second_s) / (2 * pings * count))


class Job:
    """Runs the phases, and prints what each one has cost."""

    def __init__(self, loop, cluster, machines, caches):
        self.loop, self.cluster = loop, cluster
        self.ranks = [Rank(cluster, one, RANKS * machines) for one in range(RANKS * machines)]
        self.mounts = [Mount(cluster, one, caches=caches) for one in range(machines)]
        self.clients = [
            client
            for one, mount in enumerate(self.mounts)
            for client in (*self.ranks[RANKS * one : RANKS * (one + 1)], mount)
        ]

    async def phase(self, label, work):
        loop, begun_s = self.loop, self.loop.time()
        loop.handshakes = 0
        for core in loop.cores.values():
            core.busy_s = 0.0
        for one in self.clients:
            one.process.to_leader.clear()
            one.process.to_followers.clear()
        await work
        took_s, leader = loop.time() - begun_s, self.cluster.leader_or(1)
        loads = {process.machine: core.busy_s / took_s for process, core in loop.cores.items()}
        print(
            f"{label}: {took_s:.1f} s, leader {loads.pop(leader):.0%},"
            f" busiest follower {max(loads.values()):.0%},"
            f" {loop.handshakes / len(self.clients):.2f} handshakes each"
        )
        groups = {"rank 0": self.ranks[:1], "other ranks": self.ranks[1:], "mounts": self.mounts}
        for name, clients in groups.items():
            show_requests(f"{name} to the leader", [one.process.to_leader for one in clients])
            show_requests(f"{name} to followers", [one.process.to_followers for one in clients])
        sys.stdout.flush()

    async def on_all(self, clients, method, *arguments):
        calls = (self.loop.start(one.process, getattr(one, method)(*arguments)) for one in clients)
        return await asyncio.gather(*calls)

    async def checkpoint(self, step):
        [(draft, may_be_damaged)] = await self.on_all(self.ranks[:1], "begin", step)
        await self.on_all(self.ranks, "save", step, draft, may_be_damaged)
        await self.on_all(self.ranks[:1], "commit", draft)

    def term(self):
        return max(part.group.status().term for part in self.cluster.parts.values())

    async def run(self):
        print(f"simulated, with {len(self.clients):,} clients:")
        first_term = self.term()
        await self.phase("start", self.on_all(self.clients, "start"))
        print(f"  mounts that had to start again: {sum(bool(one.restarts) for one in self.mounts)}")
        await self.phase("first minute", asyncio.sleep(60))
        await self.phase("first checkpoint", self.checkpoint(0))
        await self.phase("training", asyncio.sleep(TRAINING_S))
        await self.phase("second checkpoint", self.checkpoint(1))
        assert self.term() == first_term, "the load has caused an election"
        self.cluster.kill(self.cluster.leader_or(1))
        await self.phase("a command after the leader's death", self.on_all(self.clients, "command"))
        await self.phase("idle", asyncio.sleep(35))
        await self.phase("another command", self.on_all(self.clients, "command"))
        terms = self.term() - first_term
        print(f"no session has ended; terms since the leader's death: {terms}", flush=True)


def show_requests(label, counters):
    total = Counter()
    for one in counters:
        total.update(one)
    if total:
        print(f"  {label}:", ", ".join(f"{kind} {total[kind]}" for kind in sorted(total)))


async def prepare(cluster):
    cluster.start(*cluster.nodes)
    await asyncio.sleep(10)
    async with cluster._worker_client(cluster.addresses, cluster.identity.worker_token) as fs:
        await fs.workspaces.create("/data")
        await fs.publish("/data/train", dict.fromkeys(map(str, range(100)), PART))
        await fs.snapshots.create("/data", "data", hold=True)
        await fs.mkdir("/run")
        await fs.mkdir("/logs")
    count_requests(lambda: cluster._configs[cluster.leader_or(1)].rpc.listen)


def simulate(folder, machines, costs, play, *, caches=True):
    """Return the result of a coroutine function that takes a `Job`."""
    gc.disable()  # Otherwise the finalizers of killed nodes would run at some time.
    loop = BusyLoop(random.Random(1), costs)
    loop.network._usual_s = 0.0004  # a mean round trip of 1 ms
    os.fdatasync = lambda _: loop.charge(costs.sync_s)
    rpc.limits, RpcConnection.check_certificate = lambda: LIMITS, lambda *_: None
    simulate_clocks(loop)
    pieces.SHARED_BYTES_MIN = len(PART)
    simulated.SEGMENT_BYTES = 64 << 20
    cluster = simulated.Cluster(folder, loop, random.Random(1), settings={})
    cluster.is_old, cluster.store._errors, cluster.store._usual_s = False, 0.0, 0.015

    async def run():
        await prepare(cluster)
        return await play(Job(loop, cluster, machines, caches))

    return loop.run_until_complete(loop.create_task(run()))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--machines", type=int, default=1000)
    parser.add_argument("--caches", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--costs-us", type=int, nargs=2, metavar=("HANDSHAKE", "SOCKET"))
    given = parser.parse_args()
    if given.costs_us:
        costs = Costs(*(one / 1e6 for one in given.costs_us))
    else:
        with LocalCluster.start(1, tls=True) as real:
            costs = asyncio.run(measure_costs(real))
    print(
        f"costs: handshake {costs.handshake_s * 1e6:.0f} µs, socket {costs.socket_s * 1e6:.0f} µs"
    )
    with tempfile.TemporaryDirectory() as folder:
        simulate(Path(folder), given.machines, costs, Job.run, caches=given.caches)


if __name__ == "__main__":
    try:
        main()
    except Exception:  # noqa: BLE001 - nothing may be finalized
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
