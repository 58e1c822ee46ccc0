"""The faults of a run. Nodes, the store and each client suffer independently of each other.

A fault begins after a random pause, or right at an event. Many outlast a session. Each one records
what it may cause, so that the judges know which errors and delays are explained.
"""

from __future__ import annotations

import asyncio
import logging
import random
import shutil
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

from tests.simulation.whole.cluster import CLIENT, DYING, Cluster
from tests.simulation.whole.loop import CURRENT, Loop, Process
from tests.simulation.whole.mounts.machine import Machine
from tests.simulation.whole.mounts.rare_events import Event, listeners
from tests.simulation.whole.mounts.record import Client, Fault, Harm, Record
from tests.simulation.whole.mounts.reference import Reference
from tests.simulation.whole.operator import Operator
from tests.simulation.whole.power import Power

from nokv.errors import NokvError
from nokv.types.commands import LeaseUploads

RECOVERY_S = 4.0
"""After a node has failed or returned, the clients have a leader again within this time."""
RETRY_S = 2.5
"""After another fault, a client tries again within this time."""
CATCH_UP_S = 6.0
TAIL = 600
"""More entries than the others commit in some seconds."""
AIMS = (
    Event.DELEGATED,
    Event.RECALLED,
    Event.LOCK_CACHED,
    Event.LOCK_QUEUED,
    Event.LOCKS_MOVED,
    Event.LOCKS_RECLAIMED,
    Event.PACKED,
    Event.IMAGE_INSTALLED,
    Event.BATCH_COMMITTED,
    Event.SESSION_EXPIRED,
)

log = logging.getLogger("simulation")


class Clients(Protocol):
    """The part of `Scene` that faults use."""

    machines: list[Machine]

    def processes(self) -> dict[Client, Process]: ...

    def remount(self, machine: Machine, pause_s: float) -> None: ...


class Faults:
    def __init__(
        self,
        cluster: Cluster,
        clients: Clients,
        reference: Reference,
        record: Record,
        rng: random.Random,
    ) -> None:
        self._loop: Loop = asyncio.get_running_loop()
        self._cluster = cluster
        self._clients = clients
        self._reference = reference
        self._record = record
        self._rng = rng
        self._operator = Operator(cluster, random.Random(rng.getrandbits(64)))
        self._power = Power()
        self._end_s = 0.0
        self.names: list[str] = []
        """Of those that have happened."""

    async def harm(self, lasts_s: float) -> None:
        """Begin faults for so long, and return when all have ended."""
        self._end_s = self._loop.now_s + lasts_s
        of_nodes = {
            self.kill_node: 3,
            self.pause_node: 2,
            self.partition: 3,
            self.split_with_client: 1.5,
            self.depose_at_commit: 3,
            self.orphan_entries: 1,
            self.slow_node: 1,
            self.lead_after_image: 2,
            self.kill_majority: 1,
            self.transfer: 2,
            self.restart_in_turn: 0.5,
            self.replace_node: 0.5,
        }
        of_clients = {
            self.pause_client: 3,
            self.cut_client: 2,
            self.lapse_holder: 4,
            self.kill_mount: 2,
            self.drop_answer: 4,
        }
        of_store = {self.fail_store: 2, self.refuse_writes: 1}
        others = {
            self.damage_cache: 3,
            self.reclaim_memory: 2,
            self.set_clock: 1,
            self.back_up: 0.3,
        }
        async with asyncio.TaskGroup() as tasks:
            for kinds, share in (
                (of_nodes, 0.85),
                (of_clients, 0.85),
                (of_store, 0.4),
                (others, 0.9),
            ):
                chosen = {one: kinds[one] for one in kinds if self._rng.random() < 0.7}
                if chosen and self._rng.random() < share:
                    tasks.create_task(self._repeat(chosen, self._rng.choice((1.0, 2.0, 5.0))))

    async def _repeat(
        self, kinds: dict[Callable[[], Awaitable[None]], float], pause_s: float
    ) -> None:
        while True:
            await asyncio.sleep(min(self._rng.expovariate(1 / pause_s), self._left_s))
            if self._rng.random() < 0.4:
                await self._next_event()
            if self._left_s <= 0:
                return
            (fault,) = self._rng.choices(list(kinds), list(kinds.values()))
            self.names.append(fault.__name__.replace("_", "-"))
            await fault()

    @property
    def _left_s(self) -> float:
        return max(0.0, self._end_s - self._loop.now_s)

    def _lasts_s(self) -> float:
        """Return a short time, or one to three times the life of a session."""
        if self._rng.random() < 0.6:
            return self._rng.uniform(0.05, 2.5)
        return min(self._rng.uniform(1, 3) * self._cluster.session_ttl_s, self._left_s + 8)

    async def _next(self, waiting: list[Callable[[object], None]]) -> object:
        """Wait a while until a listener is called, and return what it got."""
        found = self._loop.create_future()
        waiting.append(lambda subject: found.done() or found.set_result(subject))
        await asyncio.wait([found], timeout=3.0)
        return found.result() if found.done() else None

    async def _next_event(self) -> None:
        aims = [self._reference.on_change, *(listeners[one] for one in AIMS)]
        await self._next(self._rng.choice(aims))

    def _note(self, harm: Harm, lasts_s: float, client: Client | None = None) -> Fault:
        fault = Fault(harm, self._loop.now_s, self._loop.now_s + lasts_s, client)
        self._record.faults.append(fault)
        return fault

    @contextmanager
    def _causing(self, harm: Harm, after_s: float, client: Client | None = None) -> Iterator[None]:
        fault = self._note(harm, 1e9, client)
        yield
        fault.to_s = self._loop.now_s + after_s

    # ------------------------------------------------------------ nodes

    def _node(self) -> int:
        other = self._rng.choice(self._cluster.nodes)
        return self._cluster.leader_or(other) if self._rng.random() < 0.7 else other

    async def _without_one(self) -> None:
        """Let a minority fail for a while. That may only disturb at its begin and its end."""
        self._note(Harm.NO_CLUSTER, RECOVERY_S)
        await asyncio.sleep(self._lasts_s())
        self._note(Harm.NO_CLUSTER, RECOVERY_S)

    def _kill(self, node: int) -> None:
        self._cluster.kill(node)
        if self._rng.random() < 0.5:
            log.info("node %d loses its power", node)
            self._power.cut(self._cluster.folder(node))

    def _cut_off(self, node: int, ways: tuple[int, ...] = (1, -1)) -> None:
        for other in self._cluster.nodes:
            for way in ways if other != node else ():
                self._cluster.cut(*(node, other)[::way])

    async def kill_node(self) -> None:
        self._kill(node := self._node())
        await self._without_one()
        self._cluster.start(node)

    async def pause_node(self) -> None:
        self._cluster.pause(node := self._node())
        await self._without_one()
        self._cluster.resume(node)

    async def partition(self) -> None:
        """Cut a node off from the others, in one direction or both. Clients still reach it."""
        self._cut_off(self._node(), self._rng.choice(((1,), (-1,), (1, -1), (1, -1))))
        await self._without_one()
        self._cluster.heal()

    async def split_with_client(self) -> None:
        """Leave a node and a client alone with each other."""
        node, (client, process) = self._node(), self._client()
        self._cut_off(node)
        with self._causing(Harm.NO_CLUSTER, RECOVERY_S, client):
            with self._cluster.isolated(process, spared=node):
                await self._without_one()
            self._cluster.heal()

    async def depose_at_commit(self) -> None:
        """Cut the leader off when it applies a change, before the others learn of the commit."""
        cluster, waiting = self._cluster, self._reference.on_change
        leader, behind = cluster.leader_or(0), self._rng.choice(cluster.nodes)
        ways = self._rng.choice(((1,), (-1,), (1, -1)))

        def depose(_: object) -> None:
            if (node := CURRENT.get().machine) != leader:  # Otherwise no majority would remain.
                self._loop.heal({(leader, behind)})
            self._cut_off(node, ways)

        self._note(Harm.NO_CLUSTER, RECOVERY_S)
        if behind != leader:  # The new leader needs more than one append for it.
            cluster.cut(leader, behind)
        waiting.append(depose)
        await self._next(waiting)
        if depose in waiting:
            waiting.remove(depose)
        await self._without_one()
        cluster.heal()

    async def orphan_entries(self) -> None:
        """Let a deposed leader return with a long tail of entries that were never committed."""
        cluster, process = self._cluster, Process(CLIENT + 20)
        if not (leader := cluster.leader_or(0)):
            return

        async def flood() -> None:
            with suppress(NokvError):
                async with cluster.connect(cluster.addresses, config=DYING) as fs:
                    stream = (await fs.core.session(5.0)).stream
                    self._cut_off(leader)
                    for _ in range(TAIL):
                        stream.submit(LeaseUploads(1), timeout_s=5.0)
                        await asyncio.sleep(0.5 / TAIL)
                    self._loop.kill(process)

        self._note(Harm.NO_CLUSTER, 2 * RECOVERY_S)
        self._loop.start(process, flood())
        await asyncio.sleep(self._rng.uniform(5, 8))
        self._loop.kill(process)
        self._note(Harm.NO_CLUSTER, RECOVERY_S)
        cluster.reset(leader)
        cluster.heal()
        await self._await_catch_up(leader)

    async def _await_catch_up(self, node: int) -> None:
        """Check that a node which has returned applies what the others have applied by now."""
        applied, _ = self._reference.positions[0]
        try:
            async with asyncio.timeout(CATCH_UP_S):
                port = self._cluster.parts[node, 0].port
                while port.machine.applied().index < applied:  # noqa: ASYNC110  nobody reports it
                    await asyncio.sleep(0.1)
        except TimeoutError:
            self._reference.find(f"Node {node} has not caught up within {CATCH_UP_S:g} s.")

    async def slow_node(self) -> None:
        with self._causing(Harm.NO_CLUSTER, RETRY_S):
            self._cluster.slow(self._node(), self._rng.choice((0.03, 0.1, 0.3)))
            await asyncio.sleep(self._rng.uniform(0.5, 4))
            self._cluster.heal()

    async def kill_majority(self) -> None:
        nodes = self._rng.sample(self._cluster.nodes, self._rng.randint(2, 3))
        with self._causing(Harm.NO_CLUSTER, RECOVERY_S):
            for node in nodes:
                self._kill(node)
            await asyncio.sleep(self._lasts_s())
            self._cluster.start(*nodes)

    async def lead_after_image(self) -> None:
        """Keep a follower away until the log has moved on. Let it lead once it has caught up."""
        cluster = self._cluster
        leader = cluster.leader_or(0)
        node = self._rng.choice([one for one in cluster.nodes if one != leader])
        self._note(Harm.NO_CLUSTER, RECOVERY_S)
        if self._rng.random() < 0.5:
            self._kill(node)
        else:
            self._cut_off(node)
        await asyncio.sleep(self._rng.uniform(1, 3))
        if self._rng.random() < 0.6:  # So the image has sessions that the node does not know.
            await self.kill_mount()
        await asyncio.sleep(self._rng.uniform(3, 6))
        with self._causing(Harm.NO_CLUSTER, RECOVERY_S):
            cluster.start(node)
            cluster.reset(node)  # Otherwise the entries that wait in its connections would arrive.
            cluster.heal()
            if found := await self._next(listeners[Event.IMAGE_INSTALLED]):
                if self._rng.random() < 0.2:
                    self._kill(found[0])
                    cluster.start(found[0])
                await self._operator.hand_over(*found)

    async def transfer(self) -> None:
        with self._causing(Harm.NO_CLUSTER, RETRY_S):
            await self._operator.hand_over(0, self._rng.choice(self._cluster.shards))

    async def restart_in_turn(self) -> None:
        with self._causing(Harm.NO_CLUSTER, RECOVERY_S):
            await self._operator.upgrade()

    async def replace_node(self) -> None:
        if max(self._cluster.nodes) == len(self._cluster.nodes):
            with self._causing(Harm.NO_CLUSTER, RECOVERY_S):
                await self._operator.replace_node()

    # ------------------------------------------------------------ clients

    def _client(self, holders_share: float = 0.5) -> tuple[Client, Process]:
        """Prefer one that holds a lock."""
        processes = self._clients.processes()
        held = [one for one in self._record.holds if one.granted_s < one.ended_s == float("inf")]
        holders = [one.call.client for one in held if one.call.client in processes]
        has_holder = holders and self._rng.random() < holders_share
        client = self._rng.choice(holders if has_holder else [*processes])
        return client, processes[client]

    async def pause_client(self) -> None:
        client, process = self._client()
        with self._causing(Harm.NO_CLUSTER, RETRY_S, client), self._cluster.paused(process):
            await asyncio.sleep(self._lasts_s())

    async def cut_client(self) -> None:
        client, process = self._client()
        with self._causing(Harm.NO_CLUSTER, RECOVERY_S, client), self._cluster.isolated(process):
            await asyncio.sleep(self._lasts_s())

    async def lapse_holder(self) -> None:
        """Keep a client with a lock away until its session lapses, or has expired as well."""
        rng, cluster = self._rng, self._cluster
        aim = rng.choice((None, Event.LOCK_CACHED, Event.LOCK_CACHED, Event.LOCK_QUEUED))
        client = aim and await self._next(listeners[aim])
        await asyncio.sleep(10 ** rng.uniform(-3, -1))
        if client not in self._clients.processes():
            client, _ = self._client(holders_share=1.0)
        for _ in range(rng.choice((1, 1, 2))):
            if (process := self._clients.processes().get(client)) is None:
                return
            away = rng.choice((cluster.paused, cluster.isolated))(process)
            with self._causing(Harm.NO_CLUSTER, RECOVERY_S, client), away:
                await asyncio.sleep(cluster.session_ttl_s + rng.choice((-1, 2)) + rng.random())
            if not self._left_s:
                return
            await asyncio.sleep(10 ** rng.uniform(-3, -0.5))  # So the next one may hit the reclaim.

    async def kill_mount(self) -> None:
        client, _ = self._client()
        for machine in self._clients.machines:
            if machine.client is client:
                self._clients.remount(machine, self._rng.uniform(0, 3))

    async def drop_answer(self) -> None:
        """Reset the connections of a client whose command was just applied."""
        client = await self._next(self._reference.on_change)
        if (process := self._clients.processes().get(client)) is not None:
            self._note(Harm.NO_CLUSTER, 1.0, client)
            self._cluster.reset(process.machine)

    # ------------------------------------------------------------ the store and the machines

    def _store_s(self) -> float:
        return 60.0 if self._rng.random() < 0.1 else self._lasts_s()

    async def fail_store(self) -> None:
        with self._causing(Harm.NO_STORE, 2 * RETRY_S):
            self._cluster.take_store()
            await asyncio.sleep(self._store_s())
            self._cluster.give_store()

    async def refuse_writes(self) -> None:
        with self._causing(Harm.REFUSALS, RETRY_S):
            log.info("the store refuses writes")
            self._cluster.store.is_refusing = True
            await asyncio.sleep(self._store_s())
            log.info("the store accepts writes")
            self._cluster.store.is_refusing = False

    async def damage_cache(self) -> None:
        """Change, cut, swap or delete the files of a disk cache."""
        folder, rng = self._rng.choice(self._clients.machines).options.cache, self._rng
        files = sorted(folder.glob("*/*-*"))
        log.info("the disk cache %s is damaged", folder.name)
        if rng.random() < 0.1:
            shutil.rmtree(folder, ignore_errors=True)
            return
        for file in rng.sample(files, rng.randint(len(files) // 2, len(files))):
            data = bytearray(rng.choice((file, file, rng.choice(files))).read_bytes())
            with suppress(ValueError):  # It is empty.
                data[rng.randrange(len(data))] ^= 1
                file.write_bytes(data[: rng.choice((len(data), len(data), len(data) // 2))])

    async def reclaim_memory(self) -> None:
        """Let a kernel forget the pages and the names that nothing uses."""
        machine = self._rng.choice(self._clients.machines)
        if machine.is_ready:
            log.info("the kernel of %s reclaims memory", machine.client)
            dentries = machine.kernel.dentries
            for inode in dentries.inodes.values():
                for index in sorted(inode.pages.keys() - inode.dirty - inode.locked_pages.keys()):
                    if self._rng.random() < 0.5:
                        del inode.pages[index]
            if self._rng.random() < 0.7:
                dentries.shrink(dentries.root)

    async def set_clock(self) -> None:
        """Let the wall clock of a node be wrong for a while. It hands over what it leads."""
        wrong_s = self._rng.uniform(-1, 1) * self._rng.choice((3, 3, 1000))
        with self._causing(Harm.NO_CLUSTER, RECOVERY_S):
            self._cluster.set_clock(node := self._node(), wrong_s)
            await asyncio.sleep(self._rng.uniform(0.5, 4))
            self._cluster.set_clock(node, 0.0)

    async def back_up(self) -> None:
        await self._operator.back_up()
