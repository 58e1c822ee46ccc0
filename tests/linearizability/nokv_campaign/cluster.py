"""The cluster of a campaign, and ways to harm it.

Nemeses use only the methods here. Each pair of nodes is connected through proxies, one for each
direction in which a connection can be made. If a run harms single connections, clients also reach
each node through a proxy.

A node runs at a *place*, which has the addresses and proxies. If members are replaced, there is one
place more than nodes, and each new node takes the free one.

`running` starts the nodes as processes on loopback; `containers.running` gives each a container.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import cycle, permutations
from pathlib import Path
from typing import Final

from nokv.errors import ConfigError, NokvError
from nokv.local.cluster import READY_S, LocalCluster
from nokv.local.folder import HOST, ClusterFolder, NodePorts, create
from nokv.local.ports import free_ports, release_ports
from nokv.objects.stores.local import TEMPORARY
from nokv.server.datadir import MemberAddress
from nokv_campaign import environments, members, users_bucket
from nokv_campaign.clients import Clients
from nokv_campaign.disks import NEED_DISKS, SmallDisk, move_to_disk
from nokv_campaign.mounts import Mount
from nokv_campaign.powercut.disk import PowerCutDisk
from nokv_campaign.proxy import Link, Proxies
from nokv_campaign.runs import Run

SETTINGS: Final = {
    # A node that was away for some seconds needs a state image.
    "log.segment_bytes": 8 << 20,
    "log.keep_bytes": 0,
    "disk.reserve_bytes": 64 << 20,
    "timing.commit_interval_ms": 100,
    # Garbage is collected during the run.
    "worker.interval_ms": 200,
    "worker.grace_ms": 5_000,
    "worker.sweep_interval_ms": 2_000,
}
POLL_S: Final = 0.02
ADMIN_S: Final = 10.0
"""After this time, the operator repeats a request."""
CALL: Final = "import pickle, sys; pickle.load(sys.stdin.buffer)()"
UPLOADS: Final = ".uploads"
ON_CONNECTIONS: Final = frozenset({"refuse", "reset", "truncate", "reorder", "stall", "lag"})
"""The nemeses that need proxies for clients. Other runs save their CPU time."""


class Cluster:
    """A cluster. Methods block, and may be called from any thread.

    Args:
        run: the run that it belongs to.
        local: its nodes, which are not started yet.
        places: the addresses of each place.
        proxies: between the places.
        reached: the address of each proxy between two places.
        settings: for the `node.toml` of a new member.
    """

    def __init__(
        self,
        run: Run,
        local: LocalCluster,
        places: Sequence[NodePorts],
        proxies: Proxies,
        reached: Mapping[str, str],
        settings: Mapping[str, str | int],
    ) -> None:
        self.run: Final = run
        self.local = local
        self.addresses: Final = local.addresses
        self.clients: Clients
        """Set while clients work."""
        self.mounts: Sequence[Mount] = ()
        self.disks: Final[dict[int, SmallDisk | PowerCutDisk]] = {}
        self.blackouts: Final = cycle((True, False))
        """Whether the next power cut spreads to all nodes."""
        self._places = places
        self._proxies: Final = proxies
        self._reached = reached
        self._settings = settings
        self.network_rng: Final = random.Random(run.options.seed)
        self.damage_rng: Final = random.Random(f"{run.options.seed} damage")
        self.damaged_logs: Final[list[tuple[Path, range]]] = []
        """The bytes that nodes have logged while a nemesis had damaged their state."""
        self._tearing = random.Random(run.options.seed)
        self._released = set(local.nodes if "upgrade" in run.options.nemesis else ())
        """The nodes that run the released build."""
        self._store = local.folder.path / "store"
        self._store_away = local.folder.path / "store-away"

    @property
    def nodes(self) -> tuple[int, ...]:
        """The members, the oldest first."""
        return self.local.nodes

    @contextmanager
    def started(self) -> Iterator[None]:
        """Start the nodes, and end them after the block."""
        os.environ.update(self.local.folder.environment)  # For the certificate of the clients.
        try:
            for node in self.nodes:
                self._install(node)
            self.start(*self.nodes)
            self.local.wait_ready()
            self.local.wait_upgraded()
            yield
        finally:
            self.local.close()
            for disk in self.disks.values():
                disk.close()

    def _install(self, node: int) -> None:
        """Give a new node its disk, and proxies to all nodes that will be members beside it."""
        path, options = self.local.folder.node_path(node), self.run.options
        last = node + options.nodes if "members" in options.nemesis else options.nodes
        with (path / "node.toml").open("a", encoding="utf-8") as file:
            for other in range(self.nodes[0], last + 1):
                if other != node:
                    peer = self._reached[self._proxy(node, other)]
                    file.write(f'\n[members.{other}]\npeer = "{peer}"\n')
                    file.write(f'rpc = "{self._place(other).rpc_address}"\n')
        if NEED_DISKS.intersection(options.nemesis):
            self.disks[node] = move_to_disk(path / "data", loses_power="power" in options.nemesis)

    def _place(self, node: int) -> NodePorts:
        return self._places[(node - 1) % len(self._places)]

    def _proxy(self, node: int, other: int) -> str:
        return f"{self._place(node).node}>{self._place(other).node}"

    def leader_or(self, node: int) -> int:
        """Return the leader that a node knows now, or `node`."""
        for one in self.nodes:
            with suppress(ConfigError):  # It was replaced meanwhile.
                status = self.local.status(one, 0.5) if self.local.is_running(one) else None
                if status is not None and status["leader"] in self.nodes:
                    return int(status["leader"])
        return node

    def state_format(self) -> int:
        """Return the newest state format that is in force at a node; 0 if none answers."""
        return max((one["format"] for one in map(self.local.status, self.nodes) if one), default=0)

    # ------------------------------------------------------------ processes

    def kill(self, node: int) -> None:
        """Kill all processes of a node."""
        self.local.kill(node)

    def start(self, *nodes: int) -> None:
        """Start nodes that do not run, and wait until their processes answer."""
        for node in nodes:
            if not self.local.is_running(node):
                environ = environments.of_machine(self.run, f"node-{node}")
                if node in self._released:
                    environ = environments.released(self.run, environ)
                self.local.start_node(node, environ)
        for node in nodes:
            while self.local.is_running(node) and self.local.status(node, 1.0) is None:
                time.sleep(POLL_S)

    def stop(self, node: int) -> None:
        """Stop a node as an operator does."""
        self.local.stop(node)

    def pause(self, node: int) -> None:
        """Suspend all processes of a node."""
        self.local.pause(node)

    def resume(self, node: int) -> None:
        """Continue a suspended node."""
        self.local.resume(node)

    def signal_worker(self, node: int, number: int) -> bool:
        """Send a signal to the worker of a node. Return False if it is not running."""
        pid = self.local.folder.pid(node)
        with suppress(FileNotFoundError, ProcessLookupError):  # The node was killed.
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                if b"nokv.server.worker" in Path(f"/proc/{child}/cmdline").read_bytes():
                    os.kill(int(child), number)
                    return True
        return False

    def cut_power(self, *nodes: int) -> int:
        """Kill nodes, and lose or tear what they have not synced. Return its number of sectors."""
        for node in nodes:
            self.kill(node)
        sectors = 0
        for node in nodes:
            self.local.folder.wait_gone(node)
            disk = self.disks[node]
            assert isinstance(disk, PowerCutDisk)
            sectors += disk.cut(self._tearing.choice((None, self._tearing.getrandbits(32))))
        return sectors

    def upgrade(self, node: int) -> None:
        """Restart a node of the released build with this one, and wait until it is ready."""
        self.stop(node)
        self._released.discard(node)
        self.start(node)
        self.local.wait_ready([node])

    # ------------------------------------------------------------ members

    async def transfer(self) -> int:
        """Transfer the leadership as an operator does, and return the new leader."""
        async with self.local.admin(ADMIN_S) as admin:
            return await admin.transfer()

    def replace_oldest(self) -> list[int]:
        """Add a new node, and remove the oldest one. Return the voters that the leader reports."""
        old, folder = self.nodes[0], self.local.folder
        if len(self.nodes) > self.run.options.nodes:
            raise ConfigError("an earlier replacement has failed, so no place is free")
        new = self.nodes[-1] + 1
        place = self._place(new)
        incarnation = folder.add(place._replace(node=new), self._settings)
        self._install(new)
        self.start(new)
        address = MemberAddress(new, place.peer_address, place.rpc_address)

        async def replace() -> list[int]:
            end_s = time.monotonic() + 2 * READY_S
            while True:
                try:
                    async with self.local.admin(ADMIN_S) as admin:
                        await members.replace(admin, old, address, incarnation, ADMIN_S)
                        return [one.node for one in (await admin.status()).members if one.voter]
                except NokvError:  # Other faults happen meanwhile.
                    if time.monotonic() > end_s:
                        raise
                    await asyncio.sleep(0.2)

        voters = asyncio.run(replace())
        self.kill(old)
        folder.wait_gone(old)
        folder.drop(old)
        if old in self.disks:
            self.disks.pop(old).close()
        for data in folder.node_path(old).glob("*/"):
            shutil.rmtree(data)
        return voters

    # ------------------------------------------------------------ network

    def cut(self, sender: int, receiver: int) -> None:
        """Deliver nothing from one node to another until `heal`."""
        if self._place(sender) != self._place(receiver):  # One may have replaced the other.
            self._proxies.block(self._proxy(sender, receiver), "up")
            self._proxies.block(self._proxy(receiver, sender), "down")

    def slow(self, node: int, delay_s: float) -> None:
        """Delay everything that a node sends or receives until `heal`."""
        for name, pair in name_pairs(self._places).items():
            if self._place(node) in pair:
                self._proxies.delay(name, delay_s)

    def refuse(self, node: int) -> None:
        """Cut all connections of a node, and refuse new ones until `heal`."""
        for name in self._proxies_of(node):
            self._proxies.isolate(name)

    def harm_connections(self, node: int, harm: Callable[[Link], None]) -> int:
        """Harm some connections of a node until `heal`, and return how many."""
        return self._proxies.harm_some(self._proxies_of(node), self.network_rng, harm)

    def _proxies_of(self, node: int) -> list[str]:
        place = self._place(node)
        peers = [name for name, pair in name_pairs(self._places).items() if place in pair]
        return [*peers, place.rpc_address]

    def heal(self) -> None:
        """End all faults of the network."""
        for name in (*self._reached, *(one.rpc_address for one in self._places if one.rpc_proxy)):
            self._proxies.heal(name)

    # ------------------------------------------------------------ object store

    def take_store(self) -> None:
        """Let each access to the object store fail until `give_store`."""
        self._store.rename(self._store_away)

    def give_store(self) -> None:
        """Let the object store work again."""
        self._store_away.rename(self._store)

    def refuse_uploads(self) -> None:
        """Let each upload fail until `accept_uploads`, unless the store is a user's bucket."""
        if not self.run.options.store:
            _link_uploads(self._store, "nowhere")

    def accept_uploads(self) -> None:
        """Let uploads work again."""
        if not self.run.options.store:
            _link_uploads(self._store, UPLOADS)


def _link_uploads(store: Path, target: str) -> None:
    """Let the directory of unfinished uploads be a link, which can be changed at once."""
    new = store / ".new"
    new.symlink_to(target)
    new.replace(store / TEMPORARY)


@contextmanager
def running(run: Run) -> Iterator[Cluster]:
    """Start the nodes of a run as processes, and end them after the block."""
    count = run.options.places
    ports = free_ports(4 * count + count * (count - 1), random.Random())
    free = iter(ports)
    places = [NodePorts(n + 1, next(free), next(free), next(free)) for n in range(count)]
    listens = {name: f"{HOST}:{next(free)}" for name in name_pairs(places)}
    addresses = between(places, listens)
    if ON_CONNECTIONS.intersection(run.options.nemesis):
        places = [one._replace(rpc_proxy=next(free)) for one in places]
        addresses |= {one.rpc_address: (one.rpc_address, f"{HOST}:{one.rpc}") for one in places}
    first, tls = places[: run.options.nodes], run.options.tls
    store = users_bucket.store_of(run) if run.options.store else None
    create_files = partial(create, run.cluster, first, store=store, settings=SETTINGS, tls=tls)
    with_first_build(run, create_files)
    if store is None:
        (run.cluster / "store" / UPLOADS).mkdir(parents=True)
        _link_uploads(run.cluster / "store", UPLOADS)
    try:
        with Proxies(addresses) as proxies:
            local = LocalCluster(ClusterFolder(run.cluster))
            cluster = Cluster(run, local, places, proxies, listens, SETTINGS)
            with cluster.started():
                yield cluster
    finally:
        release_ports(ports)


def with_first_build(run: Run, create_files: Callable[[], object]) -> None:
    """Let the build with which the nodes begin create their files."""
    if "upgrade" in run.options.nemesis:
        environ, call = os.environ | environments.released(run, {}), pickle.dumps(create_files)
        subprocess.run([sys.executable, "-c", CALL], input=call, env=environ, check=True)
    else:
        create_files()


def name_pairs(places: Iterable[NodePorts]) -> dict[str, tuple[NodePorts, NodePorts]]:
    """Return the proxies between places: each name with who connects, and to whom."""
    return {f"{a.node}>{b.node}": (a, b) for a, b in permutations(places, 2)}


def between(places: Iterable[NodePorts], listens: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Return for each proxy where it listens and where it connects to."""
    return {name: (listens[name], b.peer_address) for name, (_, b) in name_pairs(places).items()}
