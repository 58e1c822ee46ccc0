"""A published set of small files, with a collector and a rewriter whose time the test controls."""

from __future__ import annotations

import asyncio

from tests.unit.client.files.test_bodies import blocks, noise
from tests.unit.client.files.test_packs import UNCACHED
from tests.unit.client.loopback import ROOT, cluster

from nokv.server.config import WorkerConfig
from nokv.server.worker.garbage_collector import Collector
from nokv.server.worker.pack_rewriter import PackRewriter
from nokv.state.check.hold_invariants import check_holds
from nokv.types.commands import CreateBackup, EndBackup, FinishBackup, Reap
from nokv.types.space import ListHolds
from nokv.wire.codec import checked

SIZE = 5000
FILES = {f"{n:02}": noise(SIZE, n) for n in range(20)}
LEFT = ("03", "11")
GRACE_NS = 10**9


async def _nothing(*_):
    pass


class Volume:
    """`/set` has FILES, in one pack. This is also the node of the worker's parts."""

    def __init__(self, running):
        self.running = running
        self.now_s, self.surveys = 0.0, 0
        volume = running.volume.volume
        self.collector = Collector(self, running.store, volume=volume, grace_ns=GRACE_NS)
        self.rewriter = self.new_rewriter()

    def new_rewriter(self, **how):
        return PackRewriter(
            *(self, 0, lambda: self.running.operator(**how), WorkerConfig()),
            now_s=lambda: self.now_s,
            pace=_nothing,
            protect=_nothing,
        )

    def connect(self):
        return self.running.operator(config=UNCACHED)

    async def read(self, request, _kind):
        if isinstance(request, ListHolds):
            self.surveys += not request.after
            request = ListHolds(request.after, request.packs, limit=7)
        return self.running.machine.read(ROOT, request)[1]

    async def run(self, op):
        return self.running.internal(op)

    async def thin(self, left=LEFT):
        """Remove all other files."""
        async with self.connect() as fs:
            for name in set(await fs.listdir("/set")) - set(left):
                await fs.unlink(f"/set/{name}")

    async def backup(self, name):
        """Make a backup without an image, and return its number."""
        async with self.connect() as fs:
            submit = (await fs.core.session(20.0)).stream.submit
            op = CreateBackup(name=name, cluster="c", where="bucket", node=1, keep_ns=10**15)
            number = checked(await submit(op, timeout_s=20.0)).version
            op = FinishBackup(backup=number, size_bytes=1, digest=bytes(16))
            checked(await submit(op, timeout_s=20.0))
        return number

    def end_backup(self, number):
        for release in (False, True):
            self.running.internal(EndBackup(number, release=release))
        self.running.reap()

    async def collect(self):
        """Let the grace period pass, collect, and return the stored bytes in units of SIZE."""
        self.running.reap()
        self.running.cluster_ns += 2 * GRACE_NS
        self.running.internal(Reap(1))
        await self.collector.collect()
        await self.collector.sweep(anew=True)
        check_holds(self.running.machine._txn.present)
        return await self.stored() / SIZE

    async def stored(self):
        return sum([len(await self.running.store.inner.get(one)) for one in blocks(self.running)])

    async def check(self, left=LEFT):
        async with self.connect() as fs:
            for name in left:
                assert await fs.read_bytes(f"/set/{name}") == FILES[name]


def on_volume(test):
    """Run a test with a Volume."""

    async def main():
        async with cluster(1) as running:
            async with running.connect() as fs:
                await fs.mkdir("/.nokv", mode=0o1777)
                await fs.publish("/set", FILES)
            await test(Volume(running))

    asyncio.run(main())
