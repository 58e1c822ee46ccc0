"""An operator who administers the cluster while clients work and faults happen."""

from __future__ import annotations

import asyncio
import io
import logging
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest import mock

from tests.simulation.whole.cluster import Cluster

import nokv
from nokv.backup.create import create_backup
from nokv.backup.format import place
from nokv.backup.manage import verify_stream
from nokv.client.admin import Admin
from nokv.client.cluster.node_routing import Router
from nokv.errors import NokvError
from nokv.objects.stores.memory import MemoryStore
from nokv.server.datadir import MemberAddress
from nokv.types.commands import EndBackup
from nokv_campaign import members

FINISH_S = 60.0
"""How long a job may need after the faults."""
KEEP_NS = 20 * 10**9
"""How long a backup lives that was created although its operator got no answer."""
log = logging.getLogger("simulation")


class Operator:
    """Does some random jobs at random times, and repeats what fails."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._token = cluster.identity.worker_token
        self.unfinished: list[str] = []
        """The jobs that did not succeed in time."""

    async def work(self, lasts_s: float) -> None:
        """Begin the jobs within this time, and finish them."""
        jobs = [self._move_leader, self.replace_node, self.back_up, self.upgrade]
        async with asyncio.TaskGroup() as tasks:
            for job in self._rng.sample(jobs, self._rng.randint(0, len(jobs))):
                tasks.create_task(self._do(job, self._rng.uniform(0, lasts_s), lasts_s))

    async def _do(self, job: Callable[[], Awaitable[None]], begin_s: float, lasts_s: float) -> None:
        name = job.__name__.strip("_").replace("_", " ")
        try:
            async with asyncio.timeout(lasts_s + FINISH_S):
                await asyncio.sleep(begin_s)
                log.info("operator: %s", name)
                await job()
        except TimeoutError:
            self.unfinished.append(f"The operator could not {name}.")
        log.info("operator: %s: done", name)

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        """Repeat what fails until it succeeds."""
        while True:
            try:
                return await work()
            except NokvError as error:
                log.info("operator: %s: %s", type(error).__name__, error)
                await asyncio.sleep(0.2)

    @asynccontextmanager
    async def _admin(self) -> AsyncIterator[Admin]:
        rng = random.Random(self._rng.getrandbits(64))
        with mock.patch("nokv.client.admin.Router", partial(Router, rng=rng)):
            admin = Admin(self._cluster.addresses, self._token, timeout_s=5.0)
        async with admin:
            yield admin

    # ------------------------------------------------------------ jobs

    async def _move_leader(self) -> None:
        async def move() -> None:
            async with self._admin() as admin:
                await admin.transfer()

        for _ in range(3):
            await self._repeat(move)
            await asyncio.sleep(self._rng.random())

    async def hand_over(self, node: int, shard: int) -> None:
        """Try once to let a node lead a shard; 0: the best one."""
        log.info("operator: node %d shall lead shard %d", node, shard)
        with suppress(NokvError):
            async with self._admin() as admin, admin.of_shard(shard) as group:
                await group.transfer(node)

    async def replace_node(self) -> None:
        old = self._rng.choice(self._cluster.nodes)
        new = self._cluster.join()
        await self._repeat(lambda: self._replace(old, new))
        self._cluster.retire(old)

    async def _replace(self, old: int, new: MemberAddress) -> None:
        async with self._admin() as admin:
            await members.replace(admin, old, new, new.node, FINISH_S)

    async def back_up(self) -> None:
        """Create a backup, check it and delete it."""
        config = nokv.ClientConfig(deadline_s=10.0, agent="operator")
        core = self._cluster.make_core(self._cluster.addresses, config, self._token)
        store = self._cluster.store

        async def create() -> None:
            name = f"backup-{self._rng.getrandbits(32):08x}"
            await core.start()
            made = await create_backup(
                core, await core.object_store(), name=name, keep_ns=KEEP_NS, to=None
            )
            prefix = place(made.head)
            parts = [
                await MemoryStore.get(store, f"{prefix}part-{number:08x}")
                for number in range(len(made.parts))
            ]
            verify_stream(io.BytesIO(b"".join(parts)))
            await core.propose(EndBackup(made.head.backup), (), config.deadline_s)

        await self._repeat(create)
        await core.close()

    async def upgrade(self) -> None:
        """Restart one node after the other with a new build."""
        for node in list(self._cluster.nodes):
            await self._cluster.restart(node)
            await asyncio.sleep(self._rng.random())
        self._cluster.is_old = False
