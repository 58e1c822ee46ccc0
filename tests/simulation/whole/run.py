"""One run: a workload and the faults of a campaign on a simulated cluster, all from one seed."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import logging
import random
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tests.simulation.whole.changes import Changes, compare, follow
from tests.simulation.whole.cluster import Cluster
from tests.simulation.whole.counter import SharedCounter
from tests.simulation.whole.loop import CURRENT, Loop
from tests.simulation.whole.operator import Operator

from nokv.errors import NokvError
from nokv.kv.digest import combine, digest
from nokv.server.shard.machine import MachinePort
from nokv.state.check.invariants import check as check_invariants
from nokv.types.formats import STATE_FORMAT
from nokv_campaign.campaign import COMMAND_S, harm, play
from nokv_campaign.clients import PATIENT
from nokv_campaign.nemeses import NEMESES, plan
from nokv_campaign.record import Client, Recorder
from nokv_campaign.runs import Fault
from nokv_campaign.workloads.bank import Bank
from nokv_campaign.workloads.collector import Collector
from nokv_campaign.workloads.merges import Merges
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
SAME_STATE_S = 60.0
"""After the faults, all nodes must reach one state within this time."""


class Result(NamedTuple):
    """What a seed did. Equal seeds have equal results, except for `took_s`."""

    seed: int
    workload: str
    findings: list[str]
    trace: str
    """A hash of all requests and answers with their times."""
    answers: int
    """While there were faults."""
    faults: Counter[str]
    simulated_s: float
    took_s: float


class Log(logging.Handler):
    """Collects errors, which no fault may cause, and can print everything."""

    def __init__(self, loop: Loop, *, trace: bool) -> None:
        super().__init__()
        self.errors: list[str] = []
        self._loop = loop
        self._trace = trace

    def emit(self, record: logging.LogRecord) -> None:
        line = f"{record.levelname} {record.name}: {record.getMessage()}"
        if record.exc_info:
            line += "\n" + logging.Formatter().formatException(record.exc_info)
        if record.levelno >= logging.ERROR and line not in self.errors:
            self.errors.append(line)
        if self._trace:
            print(f"{self._loop.now_s:10.6f} machine {CURRENT.get().machine}: {line}")


def run(seed: int, workload: str, folder: Path, *, trace: bool = False) -> Result:
    """Run a seed in an empty folder, and judge it. The process must end at once afterwards."""
    begun_s = time.perf_counter()
    rng = random.Random(seed)
    own = rng.choice(sorted(WORKLOADS))
    workload = workload or own
    gc.disable()  # Otherwise the finalizers of killed nodes would run at some time.
    loop = Loop(random.Random(rng.getrandbits(64)))
    log = Log(loop, trace=trace)
    logging.basicConfig(level=logging.DEBUG if trace else logging.ERROR, handlers=[log])
    cluster = Cluster(folder / "cluster", loop, rng)
    history = folder / "history"
    recorder = Recorder(history, lambda: int(loop.now_s * 1e9))
    work = loop.create_task(_run(seed, workload, cluster, recorder))
    faults, found, answers = loop.run_until_complete(work)
    recorder.close()
    findings = [_text(one) for one in WORKLOADS[workload].check(history)] + found
    return Result(
        seed,
        workload,
        findings + log.errors,
        hashlib.sha256(history.read_bytes()).hexdigest()[:16],
        answers,
        Counter(one.name for one in faults),
        loop.now_s,
        time.perf_counter() - begun_s,
    )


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
    if name in {"merges", "tokens"}:  # The first state format lacks them.
        cluster.is_old = False
        async with cluster.connect(cluster.addresses, config=PATIENT) as fs:
            while not await fs.core.speaks(STATE_FORMAT):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        del cluster.clients[fs]
    workload: Workload = Collector(cluster.die) if name == "collector" else WORKLOADS[name]()
    if not cluster.is_old and random.Random(f"{seed} shards").random() < SECOND_SHARD:
        await cluster.place(workload.top)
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
    return faults, texts + await _compare(cluster), answers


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


async def _compare(cluster: Cluster) -> list[str]:
    """Check the state of each shard."""
    found = []
    for shard in sorted({shard for _, shard in cluster.parts}):
        ports = [part.port for (_, other), part in cluster.parts.items() if other == shard]
        found += await _compare_nodes(ports)
    return found


async def _compare_nodes(ports: list[MachinePort]) -> list[str]:
    """Check the state of all nodes when they have applied the same entries."""
    try:
        async with asyncio.timeout(SAME_STATE_S):
            while len({port.machine.applied().index for port in ports}) > 1:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    except TimeoutError:
        return ["The nodes did not apply the same entries."]
    found = []
    if len({combine(digest(port.kv)) for port in ports}) > 1:
        found.append("The nodes have different states.")
    try:
        check_invariants(ports[0].kv)
    except AssertionError as error:
        found.append(f"The state is damaged: {error}")
    return found
