"""Runs a scenario of continuous backup in simulated time, in a process of its own."""

import asyncio
import gc
import os
import random
import subprocess
import sys
import traceback
from contextlib import closing
from pathlib import Path

from tests.simulation.whole.cluster import SETTINGS, Cluster
from tests.simulation.whole.loop import Loop

from nokv.admin.verify import verify
from nokv.backup.continuous.catalog import LATEST, choose
from nokv.backup.continuous.layout import list_stream
from nokv.client.cluster.continuous_backup import flush, read_switch
from nokv.errors import ObjectStoreDenied
from nokv.kv.lmdb_store import LmdbKV
from nokv.server.worker import continuous_backup
from nokv.state.machine import StateMachine
from nokv.types.reads import GetUsage
from nokv.types.streams import NEWEST
from nokv.types.values import At, Caller


class Scene:
    def __init__(self, cluster, fs, folder):
        self.cluster, self.store, self.fs, self.folder = cluster, cluster.store, fs, folder

    @property
    def leader(self):
        return self.cluster.parts[self.cluster.leader_or(1), 0]

    async def listing(self):
        return await list_stream(self.store, (await choose(self.store, LATEST)).folder(0))

    async def bucket(self):
        """Return a copy of the bucket as it is now."""
        return await self.store.copy()

    async def verify(self, bucket=None, until_ns=NEWEST):
        bucket = bucket or await self.bucket()
        found = await verify(bucket, await choose(bucket, LATEST), self.folder, until_ns)
        assert not found.missing, "objects are missing"
        return found

    async def has_all(self, bucket=None):
        await self.verify(bucket)
        read = Caller(), GetUsage(At())
        with closing(LmdbKV(self.folder / "0")) as kv:
            return StateMachine(kv).read(*read)[1] == self.leader.port.machine.read(*read)[1]

    def deny_streams(self):
        put = self.store.put

        async def deny(name, data):
            if name.startswith("streams/"):
                raise ObjectStoreDenied(name)
            await put(name, data)

        self.store.put = deny


def run(module, scenario, folder):
    command = [sys.executable, "-m", f"tests.simulation.whole.{module}", scenario.__name__, folder]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def play(scenario, folder):
    async def begin():
        cluster.start(*cluster.nodes)
        async with cluster._worker_client(cluster.addresses, cluster.identity.worker_token) as fs:
            while not (await read_switch(fs.core)).is_on:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await flush(fs.core)
            await scenario(Scene(cluster, fs, folder))

    gc.disable()  # Otherwise the finalizers of killed nodes would run at some time.
    SETTINGS["worker.sweep_interval_ms"] = "60000"
    continuous_backup.IMAGE_PAUSE_S, loop = 1.0, Loop(random.Random(1))
    cluster = Cluster(folder / "cluster", loop, random.Random(1))
    cluster.is_old, cluster.session_ttl_s, cluster.store._errors = False, 10.0, 0.0
    loop.run_until_complete(loop.create_task(begin()))


def main(scenarios):
    try:
        play(scenarios[sys.argv[1]], Path(sys.argv[2]))
    except BaseException:  # noqa: BLE001 - nothing may be finalized
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
