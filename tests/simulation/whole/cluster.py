"""A simulated cluster: unchanged nodes and clients, and an object store that fails at times.

It has the methods of `nokv_campaign.cluster.Cluster` that the faults of a campaign use.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from tests.simulation.whole.handoff import install
from tests.simulation.whole.loop import CLIENTS, CURRENT, Loop, Process
from tests.simulation.whole.repeatable import WALL_S
from tests.simulation.whole.store import Store

import nokv
from nokv.client.cluster.core import Core, own_caller
from nokv.client.cluster.node_routing import Router, parse_cluster
from nokv.client.cluster.options import Options
from nokv.client.fs import AsyncClient
from nokv.errors import NokvError, UploadFailed
from nokv.kv.errors import StoreFailed
from nokv.kv.lmdb_store import LmdbKV
from nokv.kv.scan import Finding, scan
from nokv.objects.retry import RetryingStore, RetryPolicy
from nokv.server import scan_process
from nokv.server.config import NodeConfig, load
from nokv.server.datadir import (
    ClusterFile,
    MemberAddress,
    NodeFile,
    create,
    further_shards,
    read_identity,
    state_path,
)
from nokv.server.rescue import EXIT_FATAL, Rescue
from nokv.server.shard.failures import find_cause
from nokv.server.shard.shard import Shard
from nokv.server.worker.main import Worker
from nokv.types.formats import SHARDS_FORMAT
from nokv.types.values import Volume
from nokv_campaign.workloads.model.calls import DONE

SETTINGS = {
    "sessions.start_history": "false",  # the collector must have work within seconds
    "log.keep_bytes": "0",
    "disk.reserve_bytes": str(16 << 20),
    "timing.commit_interval_ms": "100",
    "worker.interval_ms": "500",
    "worker.sweep_interval_ms": "1000",
}
SEGMENT_BYTES = 16 << 10
"""Less than a node accepts in its settings, so that the log is compacted again and again."""
CLIENT = 100
"""The machine of the first client."""
DYING = nokv.ClientConfig(deadline_s=10.0, store_deadline_s=10.0, session_ttl_s=5.0, agent="dying")
log = logging.getLogger("simulation")


@dataclasses.dataclass
class Clock:
    """The clocks of a node."""

    loop: Loop
    wrong_ns: int

    def monotonic_ns(self) -> int:
        return int(self.loop.now_s * 1e9)

    def wall_ns(self) -> int:
        return int((WALL_S + self.loop.now_s) * 1e9) + self.wrong_ns


class Scan:
    """`ScanProcess` inside the simulation."""

    def __init__(self, kv: LmdbKV) -> None:
        with kv.open_reader() as reader:
            self._found = scan(reader)

    def poll(self) -> Finding:
        return self._found

    wait = poll

    def cancel(self) -> None:
        pass


def _configure(path: Path, node: int, settings: dict[str, str]) -> NodeConfig:
    folder = path / str(node)
    folder.mkdir(parents=True)
    config = folder / "node.toml"
    config.write_text("")
    listen = {"peer.listen": f"127.0.0.1:{7200 + node}", "rpc.listen": f"127.0.0.1:{7100 + node}"}
    loaded = load(config, settings | listen | {"data_dir": str(folder / "data")}, {})
    log_config = replace(loaded.log, segment_bytes=SEGMENT_BYTES)
    return replace(loaded, log=log_config)


class Cluster:
    """Three nodes. A node has a process for each shard, with the worker for it.

    `volume` has further fields of `Volume`.
    """

    def __init__(
        self,
        path: Path,
        loop: Loop,
        rng: random.Random,
        settings: dict[str, str] | None = None,
        **volume: int,
    ) -> None:
        install(loop)
        self._stores: dict[Path, LmdbKV] = {}
        self._rescues: dict[tuple[int, int], Rescue] = {}
        self._replace_processes()
        self.nodes = [1, 2, 3]
        """The members. An operator can replace them."""
        self._path = path
        hurried = SETTINGS | {"worker.grace_ms": str(rng.choice([500, 500, 2_000]))}
        self._settings = hurried if settings is None else settings
        self._configs = {node: _configure(path, node, self._settings) for node in self.nodes}
        members = tuple(
            MemberAddress(node, config.peer.listen, config.rpc.listen)
            for node, config in self._configs.items()
        )
        self.identity = ClusterFile(
            cluster=f"{rng.getrandbits(128):032x}",
            volume=Volume(f"{rng.getrandbits(128):032x}", "memory", **volume),
            worker_token=f"{rng.getrandbits(128):032x}",
            members=members,
        )
        self.addresses = ",".join(member.rpc for member in members)
        self.store = Store(loop, random.Random(rng.getrandbits(64)))
        self.parts: dict[tuple[int, int], Shard] = {}
        """By node and shard."""
        self.clients: dict[AsyncClient, Process] = {}
        self.session_ttl_s = rng.choice([5.0, 30.0])
        self.cache_bytes = rng.choice([0, 0, 1 << 20])
        self.is_old = rng.random() < 0.3
        """Whether some node has an old build, so that the first state format is in force."""
        self._loop = loop
        self._rng = rng
        self._processes: dict[tuple[int, int], Process] = {}
        self._clocks = {node: Clock(loop, rng.randrange(-(10**9), 10**9)) for node in self.nodes}
        for node in self.nodes:
            self._initialise(node)

    def _initialise(self, node: int) -> None:
        config = self._configs[node]
        own = NodeFile(node=node, incarnation=node, cluster=self.identity)
        create(Path(config.data_dir), own, config.log.segment_bytes, random.Random(node))

    def join(self) -> MemberAddress:
        """Start a node that is not a member yet."""
        node = max(self._configs) + 1
        log.info("node %d joins", node)
        config = self._configs[node] = _configure(self._path, node, self._settings)
        self._clocks[node] = Clock(self._loop, 0)
        self._initialise(node)
        self.nodes.append(node)
        self.start(node)
        return MemberAddress(node, config.peer.listen, config.rpc.listen)

    def retire(self, node: int) -> None:
        """Stop a node that is no longer a member."""
        self.nodes.remove(node)
        self.kill(node)

    # ------------------------------------------------------------ processes

    def start(self, *nodes: int) -> None:
        for node in nodes:
            if node in self.nodes and (node, 0) not in self._processes:
                log.info("node %d starts", node)
                self._begin(node, 0)
                self._match_shards(node)

    def _begin(self, node: int, shard: int) -> None:
        process = self._processes[node, shard] = Process(node)
        self._loop.start(process, self._serve(node, shard))

    def _match_shards(self, node: int) -> None:
        """Run the processes of the other shards, as the supervisor does."""
        here = further_shards(Path(self._configs[node].data_dir))
        for shard in here:
            if (node, shard) not in self._processes:
                log.info("node %d begins shard %d", node, shard)
                self._begin(node, shard)
        for shard in self._shards_of(node):
            if shard and shard not in here:
                log.info("node %d ends shard %d", node, shard)
                self._end(node, shard)

    def _shards_of(self, node: int) -> list[int]:
        return [shard for other, shard in self._processes if other == node]

    async def _serve(self, node: int, number: int) -> None:
        config, clock = self._configs[node], self._clocks[node]
        rng = random.Random(self._rng.getrandbits(64))
        rescue = self._rescues.setdefault((node, number), Rescue(config, number))
        try:
            shard = self.parts[node, number] = Shard(
                config,
                None,
                shard=number,
                on_hosted=lambda: self._match_shards(node),
                is_lost=rescue.is_lost,
                start_scan=scan_process.ScanProcess,
                clock=clock,
                rng=rng,
            )
            shard.driver._exit_process = partial(self._exit, node, number)
            common = shard.membership.common_format
            shard.duties._common_format = lambda: 0 if self.is_old else common()
            store = RetryingStore(self.store, rng=rng)
            identity = read_identity(Path(config.data_dir))
            worker = Worker(
                *(config, identity, store),
                shard=number,
                now_s=shard.now_s,
                wall_ns=clock.wall_ns,
                connect=lambda: self._worker_client(
                    config.rpc.listen, identity.cluster.worker_token
                ),
                rng=rng,
            )
            await shard.start()
            await worker.run()
        except Exception as error:
            log.exception("shard %d of node %d failed", number, node)
            if (node, number) not in self.parts:  # It did not start.
                find_cause(config, number, error)
                self._stores.pop(state_path(self.folder(node), number)).close()
                os.close(self._lock_fd)
                self._exit(node, number, EXIT_FATAL)

    def _replace_processes(self) -> None:
        """Let scans run in this process, and keep what the end of a failed one would release."""
        open_store = Shard._open_store

        def note_store(shard: Shard, *, is_lost: bool) -> LmdbKV:
            self._lock_fd, path = (
                shard._lock_fd,
                state_path(Path(shard.config.data_dir), shard.number),
            )
            kv = self._stores[path] = open_store(shard, is_lost=is_lost)
            return kv

        Shard._open_store = note_store
        scan_process.ScanProcess = lambda path: Scan(self._stores[path])

    def on_exception(self, loop: Loop, context: dict[str, Any]) -> None:
        """Handle the exception of a callback as a shard's process does."""
        error, handle = context.get("exception"), context.get("handle")
        variables = copy_context() if handle is None else handle._context
        variables.copy().run(loop.default_exception_handler, context)
        for (node, shard), process in list(self._processes.items()):
            if process is variables.get(CURRENT) and isinstance(
                error, StoreFailed | AssertionError
            ):
                variables.copy().run(find_cause, self._configs[node], shard, error)
                self._exit(node, shard, EXIT_FATAL)

    def _exit(self, node: int, shard: int, code: int) -> None:
        """End a process that has failed, and do what the supervisor does."""
        self._end(node, shard)
        if self._rescues[node, shard].may_restart(code):
            log.info("shard %d of node %d starts again", shard, node)
            self._begin(node, shard)

    def kill(self, node: int) -> None:
        shards = self._shards_of(node)
        if shards:
            log.info("node %d is killed", node)
        self._rescues = {key: one for key, one in self._rescues.items() if key[0] != node}
        for shard in shards:
            self._end(node, shard)

    def _end(self, node: int, shard: int) -> None:
        self._loop.kill(self._processes.pop((node, shard)))
        part = self.parts.pop((node, shard), None)
        if part is not None:
            part.kv.close()  # without a commit
            os.close(part._lock_fd)

    async def restart(self, node: int) -> None:
        """Stop a node as for an upgrade, and start it again."""
        log.info("node %d is stopped", node)
        for shard in self._shards_of(node):
            process = self._processes.get((node, shard))
            if process is None:  # killed meanwhile
                break
            stopping = self._loop.start(process, self._stop(node, shard))
            while not process.is_killed:
                if stopping.done():
                    stopping.result()  # It failed.
                await asyncio.sleep(0.05)
        self.start(node)

    async def _stop(self, node: int, shard: int) -> None:
        part = self.parts[node, shard]
        await part.drain()
        await part.close()
        self._loop.kill(self._processes.pop((node, shard)))
        del self.parts[node, shard]

    def folder(self, node: int) -> Path:
        return Path(self._configs[node].data_dir)

    def set_clock(self, node: int, wrong_s: float) -> None:
        log.info("the wall clock of node %d is wrong by %.1f s", node, wrong_s)
        self._clocks[node].wrong_ns = int(wrong_s * 1e9)

    def pause(self, node: int) -> None:
        log.info("node %d is paused", node)
        for shard in self._shards_of(node):
            self._processes[node, shard].is_paused = True

    def resume(self, node: int) -> None:
        log.info("node %d continues", node)
        for shard in self._shards_of(node):
            self._loop.resume(self._processes[node, shard])

    @property
    def shards(self) -> list[int]:
        return sorted({shard for _, shard in self.parts})

    def leader_or(self, node: int) -> int:
        parts = {one: part for (one, shard), part in self.parts.items() if not shard}
        leaders = [one for one, part in parts.items() if part.role.name == "LEADER"]
        return max(leaders, key=lambda one: parts[one].group.status().term, default=node)

    async def place(self, path: str) -> None:
        """Add a shard, and a directory on it."""
        config = nokv.ClientConfig(deadline_s=60.0, agent="operator")
        core = self.make_core(self.addresses, config, self.identity.worker_token)
        await core.start()
        while not await core.speaks(SHARDS_FORMAT):  # noqa: ASYNC110  nobody reports it
            await asyncio.sleep(0.1)
        fs = AsyncClient(core, Options(config.deadline_s))
        await fs.shards.mkdir(path, await fs.shards.add())
        await core.close()

    # ------------------------------------------------------------ network

    def cut(self, sender: int, receiver: int) -> None:
        log.info("nothing arrives from node %d at node %d", sender, receiver)
        self._loop.network.cut.add((sender, receiver))

    def slow(self, node: int, delay_s: float) -> None:
        log.info("node %d is slow", node)
        self._loop.network.delay_s[node] = delay_s

    @contextmanager
    def isolated(self, client: Process, spared: int = 0) -> Iterator[None]:
        """Cut a client off from all nodes but one, or from all, during the block."""
        log.info("client %d is cut off", client.machine)
        ways = {(client.machine, node) for node in self._configs if node != spared}
        ways |= {way[::-1] for way in ways}
        self._loop.network.cut |= ways
        yield
        log.info("client %d is connected again", client.machine)
        self._loop.heal(ways)

    @contextmanager
    def paused(self, client: Process) -> Iterator[None]:
        """Suspend a client during the block."""
        log.info("client %d is paused", client.machine)
        client.is_paused = True
        yield
        log.info("client %d continues", client.machine)
        self._loop.resume(client)

    def reset(self, machine: int) -> None:
        """End all connections of a machine. Both ends lose what has not arrived yet."""
        log.info("the connections of machine %d are reset", machine)
        for one in self._loop.transports:
            if machine in (one.process.machine, one.peer.process.machine):
                one.fail()

    def heal(self) -> None:
        log.info("the network is healed")
        self._loop.network.delay_s.clear()
        self._loop.heal({way for way in self._loop.network.cut if max(way) < CLIENT})

    # ------------------------------------------------------------ object store

    def take_store(self) -> None:
        log.info("the store is away")
        self.store.is_away = True

    def give_store(self) -> None:
        log.info("the store is back")
        self.store.is_away = False

    # ------------------------------------------------------------ clients

    @asynccontextmanager
    async def connect(
        self, cluster: str, /, *, config: nokv.ClientConfig, token: str = ""
    ) -> AsyncIterator[AsyncClient]:
        """Connect a client, like `nokv.connect`. Each one is a process on its own machine."""
        process = CURRENT.get()
        if process is CLIENTS:
            process = Process(CLIENT + len(self.clients))
        config = dataclasses.replace(
            config,
            session_ttl_s=min(config.session_ttl_s, self.session_ttl_s),
            cache_bytes=self.cache_bytes,
        )
        core = self.make_core(cluster, config, token)
        fs = AsyncClient(core, Options(config.deadline_s))
        self.clients[fs] = process
        try:
            await self._loop.start(process, core.start())
            yield fs
        finally:
            await core.close()

    @asynccontextmanager
    async def _worker_client(self, address: str, token: str) -> AsyncIterator[AsyncClient]:
        config = nokv.ClientConfig(session_ttl_s=5.0, agent="worker")
        core = self.make_core(address, config, token)
        try:
            await core.start()
            yield AsyncClient(core, Options(config.deadline_s))
        finally:
            await core.close()

    def make_core(self, cluster: str, config: nokv.ClientConfig, token: str = "") -> Core:
        rng = random.Random(self._rng.getrandbits(64))
        return Core(
            Router(parse_cluster(cluster), agent=config.agent, rng=rng, token=token.encode()),
            config,
            own_caller(),
            store=RetryingStore(self.store, RetryPolicy(config.store_deadline_s), rng=rng),
            rng=rng,
            clock_ns=lambda: int(self._loop.now_s * 1e9),
        )

    async def die_in_publish(self, cluster: str, path: str, fatal: int) -> str:
        """Let a client publish a directory, and die before the command with this number."""
        process, commands = Process(0), count(1)
        due = self._loop.create_future()

        async def stop(point: str) -> None:
            if point == "publish" and next(commands) == fatal:
                due.set_result(None)
                await asyncio.Event().wait()

        async def publish() -> None:
            async with self.connect(cluster, config=DYING) as fs:
                fs.core.fault_point = stop
                await fs.publish(path, {"never": bytes(20_000)}, "replace", reuse=False)

        task = self._loop.start(process, publish())
        await asyncio.wait((task, due), return_when=asyncio.FIRST_COMPLETED)
        self._loop.kill(process)
        if not due.done():
            raise UploadFailed(str(task.exception()))
        return DONE

    async def die(self, cluster: str) -> str:
        """Let a client die in the middle of an upload."""
        process = Process(0)
        uploaded = asyncio.Event()

        async def body() -> AsyncIterator[bytes]:
            for _ in range(3):
                yield bytes(1 << 20)
            uploaded.set()
            await asyncio.Event().wait()

        async def upload() -> None:
            with suppress(NokvError):
                async with self.connect(cluster, config=DYING) as fs:
                    await fs.write_bytes("/collector/never", body())

        task = self._loop.start(process, upload())
        waiting = asyncio.ensure_future(uploaded.wait())
        await asyncio.wait((task, waiting), return_when=asyncio.FIRST_COMPLETED)
        self._loop.kill(process)
        return "uploaded" if uploaded.is_set() else ""
