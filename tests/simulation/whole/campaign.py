"""A workload and the faults of a campaign on a simulated cluster."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
from tests.simulation.whole.changes import Changes, compare, follow
from tests.simulation.whole.cluster import Cluster
from tests.simulation.whole.counter import SharedCounter
from tests.simulation.whole.loop import CURRENT, Loop
from tests.simulation.whole.operator import Operator
from tests.simulation.whole.replicas import compare_replicas

from nokv.client.versions.moments import set_history
from nokv.errors import NokvError
from nokv.state.machine import StateMachine
from nokv.types.formats import STATE_FORMAT
from nokv_campaign import applied_log
from nokv_campaign.campaign import COMMAND_S, harm, play
from nokv_campaign.clients import PATIENT
from nokv_campaign.nemeses import NEMESES, plan
from nokv_campaign.record import Client, Recorder
from nokv_campaign.runs import Fault
from nokv_campaign.workloads.bank import Bank
from nokv_campaign.workloads.collector import Collector
from nokv_campaign.workloads.merges import Merges
from nokv_campaign.workloads.model import clients as model_clients
from nokv_campaign.workloads.model.clients import ModelWorkload
from nokv_campaign.workloads.publish import Publish
from nokv_campaign.workloads.registers import Registers
from nokv_campaign.workloads.snapshots import Snapshots
from nokv_campaign.workloads.tokens import Tokens
from nokv_campaign.workloads.watches import Watches
from nokv_campaign.workloads.workload import Finding, Workload

WORKLOADS: dict[str, type[Workload]] = {
    "registers": Registers,
    "publish": Publish,
    "bank": Bank,
    "snapshots": Snapshots,
    "collector": Collector,
    "merges": Merges,
    "tokens": Tokens,
    "watches": Watches,
    "counter": SharedCounter,
    "model": ModelWorkload,
}
FAULTS = ("kill", "pause", "partition", "one-way", "slow", "store-outage", "restart")
FAULTS_S = 6.0
"""How long there are faults."""
HASTE = 3
"""How much faster they follow each other than in a campaign."""
PAUSES = (-1.6, -0.4)
"""Clients pause for 10 to this power of seconds between a few operations."""
SECOND_SHARD = 0.3
"""How often everything that clients use lies on a second shard."""


class Campaign:
    """One run of such a workload."""

    def __init__(self, seed: int, name: str, folder: Path, loop: Loop, rng: random.Random) -> None:
        self._seed = seed
        self._name = name
        self._cluster = Cluster(folder / "cluster", loop, rng)
        self._recorder = Recorder(folder / "history", lambda: int(loop.now_s * 1e9))
        self._found: list[str] = []
        self.answers = 0
        self.faults: Counter[str] = Counter()
        if WORKLOADS[name].needs_log:
            _copy_log(folder / applied_log.FOLDER)

    async def play(self) -> None:
        faults, self._found, self.answers = await _run(
            self._seed, self._name, self._cluster, self._recorder
        )
        self.faults.update(one.name for one in faults)

    def judge(self) -> list[str]:
        self._recorder.close()
        return [*map(_text, WORKLOADS[self._name].check(self._recorder.path)), *self._found]

    @property
    def trace(self) -> str:
        return hashlib.sha256(self._recorder.path.read_bytes()).hexdigest()[:16]


def _copy_log(folder: Path) -> None:
    """Let all nodes copy each entry that they apply, as `applied_log.install` does for one."""
    apply = StateMachine.apply

    def copy_and_apply(machine: StateMachine, position: Any, *rest: Any) -> Any:
        with (folder / f"{machine._kv.incoming.parent.name}.jsonl").open("ab") as file:
            file.write(msgspec.json.encode(applied_log.Entry(position.index, *rest)) + b"\n")
        return apply(machine, position, *rest)

    folder.mkdir()
    StateMachine.apply = copy_and_apply


def _text(finding: Finding) -> str:
    lines = [f"  {one}" for one in (*finding.operations, *finding.context)]
    return "\n".join([finding.text, *lines])


async def _run(
    seed: int, name: str, cluster: Cluster, recorder: Recorder
) -> tuple[list[Fault], list[str], int]:
    rng = random.Random(seed)
    names = rng.sample(FAULTS, rng.randint(1, len(FAULTS)))
    planned = [
        one._replace(at_s=one.at_s / HASTE, lasts_s=one.lasts_s / HASTE)
        for one in plan(names, len(cluster.nodes), FAULTS_S * HASTE, rng)
    ]
    faults: list[Fault] = []
    found: list[Finding] = []
    watching: list[asyncio.Task[Changes]] = []

    async def disturb(client: Client) -> tuple[Client, int]:
        end_s = recorder.now_s() + FAULTS_S
        before = recorder.answers
        if rng.random() < 0.5:
            watching.append(asyncio.create_task(follow(cluster)))
        async with asyncio.TaskGroup() as tasks:
            for group in sorted({NEMESES[one.name].group for one in planned}):
                own = [one for one in planned if NEMESES[one.name].group == group]
                tasks.create_task(harm(cluster, recorder, own, end_s, faults.append, found))
            if name != "counter":  # A lock ends with its session.
                tasks.create_task(_harm_clients(cluster, random.Random(rng.getrandbits(64))))
            operator = Operator(cluster, random.Random(rng.getrandbits(64)))
            tasks.create_task(operator.work(FAULTS_S))
        found.extend(await _recover(client))
        found.extend(map(Finding, operator.unfinished))
        await asyncio.sleep(end_s - recorder.now_s())
        return client, recorder.answers - before

    if name == "counter":
        cluster.session_ttl_s = 30.0
    cluster.start(*cluster.nodes)
    if name in {"merges", "tokens", "model"}:  # The first state format lacks them.
        cluster.is_old = False
        async with cluster.connect(cluster.addresses, config=PATIENT) as fs:
            while not await fs.core.speaks(STATE_FORMAT):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        del cluster.clients[fs]
    workload: Workload = Collector(cluster.die) if name == "collector" else WORKLOADS[name]()
    if not cluster.is_old and random.Random(f"{seed} shards").random() < SECOND_SHARD:
        await cluster.place(workload.top)
    if name == "model":
        await _prepare_model(cluster)
    client, answers = await play(
        Apart(workload, cluster, 10 ** rng.uniform(*PAUSES)),
        cluster.addresses,
        recorder,
        seed,
        disturb,
        cluster.connect,
        cluster.identity.worker_token if workload.needs_secret else "",
    )
    texts = [one.text for one in found]
    texts += [f"At the end, an operation failed: {error}" for error in client.errors]
    for one in watching:
        texts += await compare(cluster, one)
    return faults, texts + await compare_replicas(cluster), answers


async def _prepare_model(cluster: Cluster) -> None:
    """Let its clients die inside the simulation, and keep a history of 12 seconds."""
    model_clients._die = cluster.die_in_publish
    secret = cluster.identity.worker_token
    async with cluster.connect(cluster.addresses, config=PATIENT, token=secret) as fs:
        await set_history(fs.core, is_on=True, minute_s=0.25, hour_s=0.5)
    del cluster.clients[fs]


class Apart(Workload):
    """A workload whose clients are processes on their own machines, and often do nothing."""

    def __init__(self, workload: Workload, cluster: Cluster, pause_s: float) -> None:
        self._workload = workload
        self._cluster = cluster
        self._pause_s = pause_s

    async def begin(self, client: Client) -> None:
        await self._workload.begin(client)

    async def step(self, client: Client) -> None:
        CURRENT.set(self._cluster.clients[client.fs])
        if client.rng.random() < 0.2:
            await asyncio.sleep(client.rng.uniform(0, 10) * self._pause_s)
        await self._workload.step(client)

    async def finish(self, client: Client) -> None:
        await self._workload.finish(client)


async def _harm_clients(cluster: Cluster, rng: random.Random) -> None:
    """Pause clients, or cut them off, some for longer than their sessions live."""
    _, *clients = cluster.clients.values()
    for client in rng.sample(clients, rng.choice([0, 0, 1, 2])):
        harm_client = rng.choice([cluster.isolated, cluster.paused])
        await asyncio.sleep(rng.uniform(0, 2))
        with harm_client(client):
            await asyncio.sleep(rng.choice([1.0, 7.0]) * rng.random())


async def _recover(client: Client) -> list[Finding]:
    """Check that the cluster works again soon."""
    loop = asyncio.get_running_loop()
    begun_s = loop.time()
    try:
        await client.fs.write_bytes("/recovered", b"")
    except NokvError as error:
        return [Finding(f"No command succeeded after the faults: {error}")]
    needed_s = loop.time() - begun_s
    if needed_s > COMMAND_S:
        return [Finding(f"The first command after the faults took {needed_s:.1f} s.")]
    return []
