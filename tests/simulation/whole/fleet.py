"""Simulates the start of a job, checkpoints and a failover, on three nodes with default settings.

    python -m tests.simulation.whole.fleet --machines 1000

Each machine has a mount and eight ranks, with a certificate and the bucket's keys. Their loaders
need no node. Each mount looks for the checkpoints every eight seconds.
It exits with 1 if a call fails, a session ends, or the load causes an election.
"""

import argparse
import asyncio
import gc
import os
import random
import statistics
import tempfile
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path

from bench.harness.processes import cpu_s, shard_pids
from tests.simulation.whole import cluster as simulated
from tests.simulation.whole.busy_loop import LIMITS, BusyLoop, Costs
from tests.simulation.whole.loop import Process

from nokv.client.datasets import manifest, stored_manifests
from nokv.client.fs import AsyncClient
from nokv.client.sync import job_config
from nokv.client.training import leases
from nokv.local.cluster import LocalCluster
from nokv.server.net import rpc
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import Ping
from nokv.wire.secret import hello_with
from nokv.wire.tls import connect_context, files_from_environment
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata import delegated_reads
from nokv_fuse.values import ROOT_NODE, Who

RANKS = 8
LOOK_S = 8
KEY = "0" * 32
PART = bytes(5000)
"""Too large to be stored inline."""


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


class Client:
    def __init__(self, cluster, machines, machine, place):
        self.process, self.name = Process(simulated.CLIENT + machine), f"{machine}-{place}"
        self.is_first, self.is_mount, self.session = place == 0, place == RANKS, 0
        core = cluster.make_core(
            cluster.addresses, job_config(1 if self.is_mount else RANKS * machines)
        )
        core.router.credential.tls = "simulated"
        self.fs = AsyncClient(core, core.options)

    async def start(self, caches):
        """Send what a mount or `Dataset` sends. A machine's first rank fetches the manifest."""
        core, view = self.fs.core, self.fs.at("data")
        await core.start()
        if self.is_mount:
            core.router.connect_to_all()
            self.file = await self.fs.open("/data/train/0", "rb")
            self.mount = LiveFilesystem(self.fs, delegates=caches, watches=False)
            self.looking = asyncio.create_task(self.look())
            return
        snapshot = await leases.find_dataset(core, core.options, "data")
        if self.is_first:
            build = partial(manifest.build, core, view, "/data", "*", KEY)
            await stored_manifests.load_or_build(core, snapshot, KEY, build, b"")
        await core.sources()
        await leases.keep_dataset(core, core.options, snapshot)
        await view.stat("/data")

    async def look(self):
        who = Who(0, 0, 1)
        while True:
            for name in (b"step-0", b"step-1"):
                step = await self.mount.lookup(who, ROOT_NODE, name)
                with suppress(FileNotFoundError):
                    await self.mount.lookup(who, step.node, b"DONE")
            await asyncio.sleep(LOOK_S)

    async def save(self, step):
        """Send about the commands of a rank's save. Later ones share bytes of its earlier file."""
        fs, path = self.fs, f"/step-{step}/{self.name}"
        if not self.is_mount:
            await fs.write_bytes(path, b"")
            await fs.write_bytes(path, PART)
        if step and not self.is_mount:
            async with await fs.open(f"/step-0/{self.name}", "rb") as earlier:
                assert await earlier.read() == PART
                for data in (b"", PART):
                    await fs.write_bytes(f"{path}.joined", data)
                await fs.utime(f"{path}.joined")
                await fs.rename(f"{path}.joined", path)
        self.session = self.session or await self.fs.session_id()

    async def check(self):
        await self.fs.utime("/")
        assert await self.fs.session_id() == self.session, "a session has ended"
        assert not (self.is_mount and self.looking.done()), self.looking.exception()

    async def rest(self, seconds):
        await asyncio.sleep(seconds)


async def play(loop, cluster, machines, caches):
    async def phase(label, work, *given):
        async def timed(client):
            await work(client, *given)
            return loop.time() - begun_s

        begun_s, loop.handshakes = loop.time(), 0
        for core in loop.cores.values():
            core.busy_s = 0.0
        times = await asyncio.gather(*(loop.start(one.process, timed(one)) for one in clients))
        busiest = max(core.busy_s for core in loop.cores.values()) / max(times)
        print(
            f"{label}: median {statistics.median(times):.1f} s, last {max(times):.1f} s,"
            f" busiest node {busiest:.0%}, {loop.handshakes / len(clients):.2f} handshakes each",
            flush=True,
        )

    def term():
        return max(part.group.status().term for part in cluster.parts.values())

    cluster.start(*cluster.nodes)
    await asyncio.sleep(10)
    async with cluster._worker_client(cluster.addresses, cluster.identity.worker_token) as fs:
        await fs.workspaces.create("/data")
        await fs.publish("/data/train", dict.fromkeys(map(str, range(100)), PART))
        await fs.snapshots.create("/data", "data", hold=True)
        for step in range(2):
            await fs.mkdir(f"/step-{step}")
    clients = [
        Client(cluster, machines, one, place)
        for one in range(machines)
        for place in range(RANKS + 1)
    ]
    print(f"simulated, with {len(clients):,} clients:")
    first_term = term()
    await phase("start", Client.start, caches)
    await phase("first checkpoint", Client.save, 0)
    await phase("training", Client.rest, 60)
    print(f"{max(part.service.recalls.holders for part in cluster.parts.values()):,} mounts poll")
    await phase("second checkpoint", Client.save, 1)
    assert term() == first_term, "the load has caused an election"
    cluster.kill(cluster.leader_or(1))
    await phase("a command after the leader's death", Client.check)
    await phase("idle", Client.rest, 35)
    await phase("another command", Client.check)
    print(
        f"no session has ended; terms since the leader's death: {term() - first_term}", flush=True
    )


def simulate(folder, machines, costs, caches):
    gc.disable()  # Otherwise the finalizers of killed nodes would run at some time.
    loop = BusyLoop(random.Random(1), costs)
    loop.network._usual_s = 0.0004  # a mean round trip of 1 ms
    os.fdatasync = lambda _: loop.charge(costs.sync_s)
    rpc.limits, RpcConnection.check_certificate = lambda: LIMITS, lambda *_: None
    delegated_reads.boot_ns = lambda: int(loop.time() * 1e9)
    simulated.SEGMENT_BYTES = 64 << 20
    cluster = simulated.Cluster(folder, loop, random.Random(1), settings={})
    cluster.is_old, cluster.store._errors, cluster.store._usual_s = False, 0.0, 0.015
    loop.run_until_complete(loop.create_task(play(loop, cluster, machines, caches)))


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
        simulate(Path(folder), given.machines, costs, given.caches)


if __name__ == "__main__":
    try:
        main()
    except Exception:  # noqa: BLE001 - nothing may be finalized
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
