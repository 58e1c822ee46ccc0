"""One run of the workload: what the seed chooses, the work under faults, and the final checks."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import random
from collections import Counter
from collections.abc import Coroutine
from itertools import count, islice
from pathlib import Path
from typing import Any

from tests.simulation.whole import cluster as simulated
from tests.simulation.whole.changes import compare, follow
from tests.simulation.whole.cluster import CLIENT, SETTINGS, Cluster
from tests.simulation.whole.loop import CURRENT, Loop, Process
from tests.simulation.whole.mounts import layout, limits, routines, sdk_client
from tests.simulation.whole.mounts.faults import RETRY_S, Faults
from tests.simulation.whole.mounts.guards import guard
from tests.simulation.whole.mounts.judges import (
    contents,
    errors,
    locks,
    past,
    progress,
    readers,
    sdk_calls,
)
from tests.simulation.whole.mounts.judges.facts import Facts
from tests.simulation.whole.mounts.layout import CLONES, TOP, Paths
from tests.simulation.whole.mounts.machine import (
    Machine,
    MountOptions,
    delay_reads,
    follow_merges,
    simulate_system,
)
from tests.simulation.whole.mounts.program import Program
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import Client, Fault, Harm, Record, new_cells
from tests.simulation.whole.mounts.reference import Reference
from tests.simulation.whole.mounts.routines import Routines
from tests.simulation.whole.mounts.sdk_client import SdkClient
from tests.simulation.whole.replicas import compare_replicas

import nokv
from nokv.admin.verify import verify
from nokv.backup.continuous.catalog import LATEST, choose
from nokv.client.cluster.continuous_backup import flush
from nokv.client.fs import AsyncClient
from nokv.client.versions.moments import set_history
from nokv.concurrency.tasks import shielded
from nokv.objects.layout import BLOCKS_PREFIX, parse_name
from nokv.server.net import crowd
from nokv.server.shard.machine import MachinePort
from nokv.types.formats import STATE_FORMAT
from nokv.types.mount_caches import SetMountCaches
from nokv.types.values import Caller
from nokv_fuse.live.context import WAIT_S
from nokv_fuse.settings import Settings

USER = 1000
STOP_S = 120.0
"""After the faults, all routines must end within this time, and so must each later phase."""
COLLECT_S = {2: 900.0, 512: 300.0}
"""For each `reap_limit`, the time in which the bucket must lose its garbage.

The end of each failed backup examines all pins. With two in each step, 57 backups have taken 370 s.
"""
LOOK_S = 0.25
SHOWN = 3
"""Violations of each judge."""
JUDGES = (contents, readers, sdk_calls, locks, errors, past, progress)

log = logging.getLogger("simulation")


class Choices:
    """Most seeds keep the defaults of a new volume."""

    def __init__(self, rng: random.Random) -> None:
        self.has_caches = rng.random() < 0.9
        self.minute_s = rng.choice((0.1, 0.25, 0.5)) * (rng.random() < 0.85)
        self.has_shard = rng.random() < 0.15
        self.has_write_back = rng.random() < 0.2
        self.has_token = rng.random() < 0.15
        self.is_workspace = self.has_write_back or self.has_token or rng.random() < 0.5
        self.uid = USER if self.has_token or rng.random() < 0.5 else 0
        self.mounts = rng.choice((2, 2, 3))
        self.files = rng.choice((2, 3, 6))
        self.inline_max = rng.choice((32, 64, 64))
        self.ttl_s = rng.choice((5.0, 5.0, 5.0, 8.0, 12.0))
        self.faults_s = rng.uniform(12, 24)
        self.pause_s = rng.choice((0.15, 0.3, 0.6))
        self.has_jobs = rng.random() < 0.5
        self.has_watchers = rng.random() < 0.4
        self.mappers = rng.choice((0, 0, 0, 1, 2))
        self.calm = rng.choice((1, 10)) if self.has_write_back else 1
        self.is_crowded = random.Random(self.faults_s).random() < 0.25

    def __str__(self) -> str:
        return ", ".join(f"{name}={value:.3g}" for name, value in vars(self).items())


class Scene:
    def __init__(self, folder: Path, loop: Loop, rng: random.Random) -> None:
        self._choices = choices = Choices(rng)
        shrunk = limits.choose(rng)
        log.info("%s\n%s", choices, {name: shrunk[name] for name in shrunk.keys() - limits.SIZES})
        limits.shrink(shrunk)
        simulated.SEGMENT_BYTES = rng.choice((4, 16)) << 10
        if choices.is_crowded:
            crowd.PATIENCE_MS = {2: 2000}
        simulate_system(loop, random.Random(rng.getrandbits(64)))
        delay_reads(random.Random(rng.getrandbits(64)))
        grace_ms = rng.choice((500, 2000))
        self._reap_limit = rng.choice(list(COLLECT_S))
        settings = SETTINGS | {
            "worker.grace_ms": str(grace_ms),
            "sessions.reap_limit": str(self._reap_limit),
        }
        self._cluster = cluster = Cluster(
            *(folder / "cluster", loop, rng, settings),
            inline_max=choices.inline_max,
            chunk_bytes=limits.CHUNK,
            block_bytes=limits.BLOCK,
        )
        cluster.is_old, cluster.session_ttl_s = False, choices.ttl_s
        self._folder, self._loop, self._rng = folder, loop, rng
        self._record = Record(minute_s=choices.minute_s)
        self._reference = Reference(loop, cluster.store)
        guard(cluster, self._reference)
        follow_merges(self._note_lost_base)
        cluster.store.refused_deletions = rng.choice((0.0, 0.0, 0.2))
        loop.network.stalls = rng.choice((0.0, 0.002, 0.02))
        self._faults: list[str] = []
        self._findings: list[str] = []
        self._stop = asyncio.Event()
        self._working: set[asyncio.Task[None]] = set()
        self._numbers = count(1)
        self._routines = _swarm(routines.WEIGHTS, rng)
        if choices.has_write_back:  # People choose it for builds.
            self._routines["build"] = 3 * max(routines.WEIGHTS.values())
        self._calls = _swarm(sdk_client.WEIGHTS, rng)
        self._calls["change_watched"] *= choices.has_watchers
        if choices.has_shard:  # A clone cannot leave its shard.
            del self._calls["clone"]
        self._sdk: dict[SdkClient, Process] = {}
        self._installed_s: dict[tuple[int, int], float] = {}
        self.machines: list[Machine] = []

    async def play(self) -> None:
        """Run all phases. After a hang, the judges still get what has happened."""
        self._follow_images()
        self._cluster.start(*self._cluster.nodes)
        config = nokv.ClientConfig(deadline_s=60.0, agent="operator")
        core = self._cluster.make_core(self._cluster.addresses, config, self._secret)
        await core.start()
        admin = AsyncClient(core, core.options)
        await self._begin(admin)
        watching = asyncio.create_task(self._watch())
        has_watch = not self._choices.has_shard and self._rng.random() < 0.3
        changes = asyncio.create_task(follow(self._cluster)) if has_watch else None
        faults = Faults(self._cluster, self, self._reference, self._record, self._new_rng())
        self._faults = faults.names
        phases = {
            "The faults did not end": lambda: faults.harm(self._choices.faults_s),
            "Programs did not end after the faults": self._finish_work,
            "A client did not work after the faults": self._try_everything,
            "The clients did not end": self._end_clients,
        }
        for problem, phase in phases.items():
            try:
                await asyncio.wait_for(phase(), STOP_S + self._choices.faults_s)
            except (OSError, TimeoutError) as error:
                self._findings.append(f"{problem}: {error!r}")
                break
        self._record.end_s = min(self._record.end_s, self._loop.now_s)
        watching.cancel()
        if not self._findings:
            self._findings += await compare(self._cluster, changes) if changes else []
            await self._restore(admin)
            await self._collect(admin)
            self._findings += await compare_replicas(self._cluster)

    @property
    def _secret(self) -> str:
        return self._cluster.identity.worker_token

    def _new_rng(self) -> random.Random:
        return random.Random(self._rng.getrandbits(64))

    def _spawn(self, process: Process, work: Coroutine[Any, Any, None]) -> None:
        """Let a client work. `_finish_work` waits for it, and raises its error."""
        self._working.add(self._loop.start(process, work))

    # ------------------------------------------------------------ the beginning

    async def _begin(self, admin: AsyncClient) -> None:
        choices, rng = self._choices, self._rng
        while not await admin.core.speaks(STATE_FORMAT):  # noqa: ASYNC110  nobody reports it
            await asyncio.sleep(0.05)
        await admin.core.propose(SetMountCaches(choices.has_caches), (), 60.0)
        if choices.has_shard:
            await self._cluster.place(TOP)
            if choices.is_workspace:
                await admin.workspaces.convert(TOP)
        else:
            await (admin.workspaces.create if choices.is_workspace else admin.mkdir)(TOP)
        await admin.chown(TOP, choices.uid, choices.uid)
        files = {
            layout.LOG: b"",
            layout.MAPPED: b"".join(new_cells("first", layout.MAPPED_CELLS.stop)),
        }
        for path in (*layout.LOCKED, layout.REPLACED, layout.PATCHED):
            files[path] = b"".join(new_cells("first", layout.LOCKED_CELLS))
        for path in (*layout.DIRECTORIES[:2], "a/s", layout.FIXED, *files):
            full = f"{TOP}/{path}"
            await (admin.write_bytes(full, files[path]) if path in files else admin.mkdir(full))
            attr = await admin.chown(full, choices.uid, choices.uid)
            if path in layout.LOCKED:
                self._record.locked[path] = attr.view, attr.inode
            elif path == layout.MAPPED:
                self._record.mapped = attr.view, attr.inode
        await admin.mkdir(CLONES, 0o777)
        top = await admin.stat(TOP)
        self._reference.begin((top.view, top.inode))
        token = ""
        if choices.has_token:
            token = (await admin.tokens.create("mounts", write=[TOP], user=USER)).secret
        if minute_s := choices.minute_s:
            await set_history(admin.core, is_on=True, minute_s=minute_s, hour_s=minute_s * 2)
        for number in range(choices.mounts):
            self.machines.append(self._mount(CLIENT + number, self._options(number, token), 0.0))
        for number in range(rng.choice((1, 2))):
            await self._connect(f"sdk{number + 1}", CLIENT + 10 + number)

    def _options(self, number: int, token: str) -> MountOptions:
        rng, choices = self._rng, self._choices
        writes_back = choices.has_write_back and (not number or rng.random() < 0.2)
        settings = Settings(
            wait_s=WAIT_S if rng.random() < 0.85 else 6.0,
            subdir=TOP if writes_back or rng.random() < 0.3 else "/",
            cache_metadata=True if rng.random() < 0.15 else None,
            cache_locks=None,
            write_back=writes_back,
            memory_bytes=rng.choice((16 << 10, 256 << 10, 256 << 20)),
        )
        token = token if number == 1 or rng.random() < 0.3 else ""
        return MountOptions(settings, self._folder / f"cache-{number}", token, choices.uid)

    async def _connect(self, name: str, machine: int) -> None:
        deadline_s, choices = self._rng.choice((4.0, 4.0, 30.0)), self._choices
        config = nokv.ClientConfig(
            deadline_s=deadline_s,
            session_ttl_s=choices.ttl_s,
            cache_bytes=self._rng.choice((0, 1 << 20)),
            agent=name,
        )
        client, process = Client(name, machine, wait_s=deadline_s), Process(machine)
        self._reference.clients[process] = client

        async def connect() -> SdkClient:
            core = self._cluster.make_core(self._cluster.addresses, config)
            core.caller = Caller(choices.uid, choices.uid)
            await core.start()
            rng, fs = self._new_rng(), AsyncClient(core, core.options)
            return SdkClient(client, fs, self._record, Paths(rng, choices.files), rng)

        made = await self._loop.start(process, connect())
        self._sdk[made] = process
        pause_s = choices.pause_s * self._rng.choice((1, 2, 6)) * choices.calm
        self._spawn(process, made.work(self._calls, pause_s, self._stop))

    # ------------------------------------------------------------ mounts

    def processes(self) -> dict[Client, Process]:
        mounts = {one.client: one.process for one in self.machines if one.is_ready}
        return mounts | {one.client: process for one, process in self._sdk.items()}

    def remount(self, machine: Machine, pause_s: float) -> None:
        """Kill a mount, and start another one on its machine."""
        log.info("%s is killed", machine.client)
        machine.kill(self._loop)
        # Others may wait for its session, whose time begins again with each new leader.
        self._record.faults.append(Fault(Harm.NO_CLUSTER, self._loop.now_s, client=machine.client))
        new = self._mount(machine.process.machine, machine.options, pause_s)
        self.machines[self.machines.index(machine)] = new

    def _mount(self, number: int, options: MountOptions, pause_s: float) -> Machine:
        machine = Machine(f"m{next(self._numbers)}", number, options, self._new_rng())
        self._reference.clients[machine.process] = machine.client
        log.info("%s has %s", machine.client, options)

        async def start() -> None:
            await asyncio.sleep(pause_s)
            try:
                await self._loop.start(machine.process, machine.start(self._loop, self._cluster))
            except OSError as error:
                log.info("%s did not start: %s", machine.client, error)
                self.remount(machine, 0.0)
                return
            for _ in range(self._rng.choice((1, 2, 3, 3))):
                work = self._program(machine).work(self._routines, self._stop)
                self._spawn(CURRENT.get(), work)
            if self._choices.has_watchers:
                self._spawn(CURRENT.get(), self._program(machine).watch(self._stop))
            for _ in range(self._choices.mappers):
                work = self._program(machine).work({"use_mapping": 1}, self._stop)
                self._spawn(CURRENT.get(), work)
            if self._choices.has_jobs:
                own = layout.JOBS[(number + self._choices.files) % len(layout.JOBS)]
                self._spawn(CURRENT.get(), self._program(machine).run_job(own, self._stop))

        self._spawn(Process(number), start())
        return machine

    def _program(self, machine: Machine) -> Routines:
        rng, choices = self._new_rng(), self._choices
        top = "" if machine.options.settings.subdir == TOP else TOP
        program, paths = Program(machine, self._record, top), Paths(rng, choices.files)
        # Otherwise the others would recall the delegation of write-back all the time.
        is_calm = choices.has_write_back and not machine.client.writes_back
        pause_s = choices.pause_s * (choices.calm if is_calm else 1)
        return Routines(program, paths, rng, 1.2 * choices.ttl_s, pause_s)

    # ------------------------------------------------------------ watching

    def _note_lost_base(self) -> None:
        client = self._reference.clients.get(CURRENT.get())
        self._record.lost_bases.append((client, self._loop.now_s))

    def _follow_images(self) -> None:
        install = MachinePort.install

        def install_and_note(port: MachinePort, sink: Any) -> Any:
            applied = install(port, sink)
            (part,) = (key for key, one in self._cluster.parts.items() if one.port is port)
            self._installed_s[part] = self._loop.now_s
            reach(Event.IMAGE_INSTALLED, part)
            return applied

        MachinePort.install = install_and_note

    async def _watch(self) -> None:
        """Notice lost sessions and new leaders. Mount again after write-back has failed."""
        leaders = self._leaders()
        while True:
            await asyncio.sleep(LOOK_S)
            self._reference.note_lost_sessions()
            for part in self._leaders() - leaders:
                reach(Event.LEADER_CHANGED)
                if self._loop.now_s < self._installed_s.get(part, 0.0) + 2:
                    reach(Event.LEADS_AFTER_IMAGE)
            leaders = self._leaders()
            self._end_faults_of_dead()
            for machine in self.machines:
                if machine.is_ready and machine.mount.has_lost_changes:
                    self._record.lost_batches.append((machine.client, self._loop.now_s))
                    self.remount(machine, 0.5)

    def _leaders(self) -> set[tuple[int, int]]:
        return {key for key, one in self._cluster.parts.items() if one.role.name == "LEADER"}

    def _end_faults_of_dead(self) -> None:
        sessions = self._reference.sessions.values()
        alive = {one.client for one in sessions if one.ended_s > self._loop.now_s}
        for fault in self._record.faults:
            if fault.to_s == float("inf") and fault.client not in alive:
                fault.to_s = self._loop.now_s + RETRY_S

    # ------------------------------------------------------------ the end

    async def _finish_work(self) -> None:
        self._stop.set()
        self._cluster.store.refused_deletions = 0.0
        while self._working:
            await shielded(self._working.pop())

    async def _try_everything(self) -> None:
        """When exactly the living clients have sessions, let each one make all kinds of calls."""
        while self._dead_sessions() or self._is_harmed():  # noqa: ASYNC110  nobody reports it
            await asyncio.sleep(LOOK_S)
        await self._finish_work()
        for machine in self.machines:
            await self._program(machine).do_everything("own")
        for client, process in self._sdk.items():
            await self._loop.start(process, client.do_everything("own"))

    def _is_harmed(self) -> bool:
        return any(one.to_s > self._loop.now_s for one in self._record.faults)

    def _dead_sessions(self) -> bool:
        known = self._reference.sessions
        return any(
            (shard, number) not in known or known[shard, number].lost_s < float("inf")
            for shard, model in self._reference.models.items()
            for number, session in model.state.sessions.items()
            if not session.died
        )

    async def _end_clients(self) -> None:
        self._record.end_s = self._loop.now_s
        ending = [self._loop.start(one.process, one.unmount()) for one in self.machines]
        ending += [self._loop.start(process, one.fs.close()) for one, process in self._sdk.items()]
        await asyncio.gather(*ending)

    async def _restore(self, admin: AsyncClient) -> None:
        """The continuous backup must replay, and find all its objects."""
        if self._rng.random() < 0.3:
            await flush(admin.core)
            bucket = await self._cluster.store.copy()
            found = await verify(bucket, await choose(bucket, LATEST), self._folder)
            self._findings += [f"A restore would lack {one}." for one in found.missing[:SHOWN]]

    async def _collect(self, admin: AsyncClient) -> None:
        """Without snapshots and the history, the bucket must shrink to the objects of the files."""
        await set_history(admin.core, is_on=False)
        for snapshot in await admin.snapshots.list(TOP):
            try:
                await admin.snapshots.delete(snapshot.name)
            except nokv.errors.SnapshotGone, nokv.errors.NotFound:  # It has just expired.
                continue
        for name in await admin.listdir(CLONES):
            await admin.remove_tree(f"{CLONES}/{name}")
        await admin.close()
        end_s = self._loop.now_s + COLLECT_S[self._reap_limit]
        while self._loop.now_s < end_s:
            names = (one for one in self._cluster.store.names if one.startswith(BLOCKS_PREFIX))
            garbage = {parse_name(one)[1:] for one in names} - self._reference.named_objects()
            if not garbage:
                return
            await asyncio.sleep(LOOK_S)
        self._findings.append(f"The collector has left {len(garbage)} objects: {min(garbage)}")

    # ------------------------------------------------------------ the verdict

    def judge(self) -> list[str]:
        facts = Facts(self._record, self._reference)
        found = self._reference.findings[:SHOWN]
        for judge in JUDGES:
            found += islice(judge.check(facts), SHOWN)
        return found + self._findings

    @property
    def trace(self) -> str:
        return hashlib.sha256("\n".join(map(str, self._record.calls)).encode()).hexdigest()[:16]

    @property
    def answers(self) -> int:
        return sum(one.error is None for one in self._record.calls)

    @property
    def faults(self) -> Counter[str]:
        return Counter(self._faults)


def _swarm(weights: dict[str, float], rng: random.Random) -> dict[str, float]:
    """Make some kinds of work rare and others frequent, so that each run has its own subject."""
    return {name: weight * rng.choice((0.1, 1, 1, 3)) for name, weight in weights.items()}
