"""The ranks and mounts of a simulated fleet. They call the product's own functions."""

import asyncio
import os
import queue
import threading
from collections import Counter
from contextlib import suppress
from functools import partial

from tests.simulation.whole.cluster import CLIENT
from tests.simulation.whole.loop import CURRENT, Process

from nokv.client.cluster.options import Options
from nokv.client.datasets import manifest, stored_manifests
from nokv.client.fs import AsyncClient
from nokv.client.pieces.write import has_damage, write_pieces
from nokv.client.sync import Client
from nokv.client.training import leases
from nokv.client.training.large_jobs import job_config, prepare_save, preparing_delay_s
from nokv.errors import Unavailable
from nokv.wire.codec import decode_command
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import Propose, Query
from nokv_fuse.live.context import WAIT_S
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import ROOT_NODE, Who

RANKS = 8
LOOK_S = 8
RESTART_S = 2
"""As in the systemd unit of a mount."""
RESTARTS_MAX = 3
KEY = "0" * 32
PART = bytes(5000)
"""Too large to be stored inline."""
WHO = Who(0, 0, 1)


class Program(Process):
    """A client's process, with the requests that it has sent to the leader and to followers."""

    def __init__(self, machine):
        super().__init__(CLIENT + machine)
        self.to_leader, self.to_followers = Counter(), Counter()


def count_requests(leader):
    """Count by kind what each `Program` sends, for good. `leader` returns an address."""
    send = RpcConnection._send

    def count_and_send(connection, body, deadline):
        if isinstance(program := CURRENT.get(), Program):
            kinds = [body.read if isinstance(body, Query) else body]
            if isinstance(body, Propose):
                kinds = [decode_command(one).op for one in body.commands]
            counts = program.to_leader if connection.address == leader() else program.to_followers
            counts.update(type(one).__name__ for one in kinds)
        return send(connection, body, deadline)

    RpcConnection._send = count_and_send


class Blocking:
    """Owns a synchronous client. Its thread and the loop take turns, so that no time passes."""

    epoch, closed = 0, False

    def __init__(self, fs):
        self._fs = fs
        self._calls, self._outcomes = queue.SimpleQueue(), queue.SimpleQueue()

    def client(self):
        return self._fs

    def run(self, work):
        self._calls.put(work)
        return self._outcomes.get().result()

    async def call(self, function, *arguments):
        """Return the result of a function whose first argument is a synchronous client."""
        ended = []

        def work():
            try:
                ended.append(function(Client(self, lambda fs: fs), *arguments))
            finally:
                self._calls.put(None)

        threading.Thread(target=work, daemon=True).start()
        while (call := self._calls.get()) is not None:
            task = asyncio.create_task(call)
            await asyncio.wait([task])
            self._outcomes.put(task)
        assert ended, "the thread has failed"
        return ended[0]


class Member:
    """A client with a certificate and the bucket's keys."""

    def __init__(self, cluster, machine, config):
        self.process, self.session = Program(machine), 0
        self._make_core = partial(cluster.make_core, cluster.addresses, config)
        self._make_client()

    def _make_client(self):
        core = self._make_core()
        core.router.credential.tls = "simulated"
        self.fs = AsyncClient(core, core.options)

    async def command(self):
        await self.fs.utime("/logs")
        assert await self.fs.session_id() == self.session, "a session has ended"


class Rank(Member):
    def __init__(self, cluster, number, ranks):
        super().__init__(cluster, number // RANKS, job_config(ranks))
        self.number, self.ranks = number, ranks

    async def start(self):
        """Do what a new `Checkpoints` and `Dataset` do. One rank a machine gets the manifest."""
        core, view = self.fs.core, self.fs.at("data")
        if (delay_s := preparing_delay_s(self.ranks, core.rng)) is not None:
            self._preparing = asyncio.create_task(self.prepare(delay_s))
        await core.start()
        snapshot = await leases.find_dataset(core, core.options, "data")
        if not self.number % RANKS:
            build = partial(manifest.build, core, view, "/data", "*", KEY)
            await stored_manifests.load_or_build(core, snapshot, KEY, build, b"")
        await core.sources()
        await leases.keep_dataset(core, core.options, snapshot)
        await view.stat("/data")

    async def prepare(self, delay_s):
        await asyncio.sleep(delay_s)
        await prepare_save(self.fs.core, "/run")

    async def begin(self, step):
        """Send what rank 0 of `Checkpoints.save` sends for its plan."""
        await self.fs.checkpoints.steps("/run")
        draft = await self.fs.checkpoints.begin("/run", step, size_bytes=self.ranks * len(PART))
        if not step:
            return draft, True
        await self.fs.listdir(last := f"/run/step-{step - 1}")
        return draft, await has_damage(self.fs, last)

    async def save(self, step, draft, may_be_damaged):
        """Write one tensor that never changes, and one that does."""
        pieces = [(key, lambda file: file.write(PART)) for key in ("frozen", f"step {step}")]
        earlier = [f"/run/step-{step - 1}/{self.number}"] if step else []
        path = f"{draft.path}/{self.number}"
        write = partial(write_pieces, may_be_damaged=may_be_damaged)
        await Blocking(self.fs).call(write, path, pieces, earlier)
        self.session = self.session or await self.fs.session_id()

    async def commit(self, draft):
        await self.fs.write_bytes(f"{draft.path}/.metadata", PART)
        await self.fs.checkpoints.commit(draft, keep=1)


class Mount(Member):
    """Its programs keep a file open, and look for the next checkpoint."""

    def __init__(self, cluster, machine, *, caches):
        super().__init__(cluster, machine, job_config(1))
        self._caches, self.restarts = caches, 0

    async def _connect(self):
        """Start again after the deadline, as the service does. A line of fstab would fail."""
        while True:
            try:
                return await self.fs.core.start()
            except Unavailable:
                if self.restarts == RESTARTS_MAX:
                    raise
            await self.fs.core.close()
            await asyncio.sleep(RESTART_S)
            self.restarts += 1
            self._make_client()

    async def start(self):
        await self._connect()
        self.fs = AsyncClient(self.fs.core, Options(WAIT_S))
        self._mount = LiveFilesystem(self.fs, delegates=self._caches, watches=False)
        await self._mount.open(WHO, await self._find(b"data/train/0"), os.O_RDONLY)
        self.session = await self.fs.session_id()
        self._looking = asyncio.create_task(self._look())

    async def _find(self, path):
        node = ROOT_NODE
        for name in path.split(b"/"):
            node = (await self._mount.lookup(WHO, node, name)).node
        return node

    async def _look(self):
        while True:
            for step in range(2):
                with suppress(FileNotFoundError):
                    await self._find(b"run/step-%d/.metadata" % step)
            await asyncio.sleep(LOOK_S)

    async def command(self):
        await super().command()
        assert not self._looking.done(), self._looking.exception()
