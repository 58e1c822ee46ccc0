"""The cluster of a campaign, and ways to harm it.

Nemeses use only the methods here. Each pair of nodes is connected through proxies, one for each
direction in which a connection can be made.

`running` starts the nodes as processes on loopback; `containers.running` gives each a container.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import permutations
from pathlib import Path
from typing import Final

from nokv.local.cluster import LocalCluster
from nokv.local.folder import HOST, ClusterFolder, NodePorts, create
from nokv.local.ports import free_ports, release_ports
from nokv.objects.stores.local import TEMPORARY
from nokv_campaign import disks
from nokv_campaign.clients import Clients
from nokv_campaign.mounts import Mount
from nokv_campaign.proxy import Proxies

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
UPLOADS: Final = ".uploads"


class Cluster:
    """A running cluster. All methods block, and may be called from any thread."""

    def __init__(self, local: LocalCluster, proxies: Proxies) -> None:
        self.local = local
        self.nodes: Final = local.nodes
        self.addresses: Final = local.addresses
        self.clients: Clients
        """Set while clients work."""
        self.mounts: Sequence[Mount] = ()
        self._proxies: Final = proxies
        self._pairs: Final = name_pairs(self.nodes)
        self._store = local.folder.path / "store"
        self._store_away = local.folder.path / "store-away"

    def leader_or(self, node: int) -> int:
        """Return the leader that a node knows now, or `node`."""
        for one in self.nodes:
            status = self.local.status(one, 0.5) if self.local.is_running(one) else None
            if status is not None and status["leader"]:
                return int(status["leader"])
        return node

    # ------------------------------------------------------------ processes

    def kill(self, node: int) -> None:
        """Kill all processes of a node."""
        self.local.kill(node)

    def start(self, *nodes: int) -> None:
        """Start nodes that do not run, and wait until their processes answer."""
        for node in nodes:
            if not self.local.is_running(node):
                self.local.start_node(node)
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

    def signal_worker(self, node: int, number: int) -> None:
        """Send a signal to the worker of a node, if it is running."""
        pid = self.local.folder.pid(node)
        with suppress(FileNotFoundError, ProcessLookupError):  # The node was killed.
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                if b"nokv.server.worker" in Path(f"/proc/{child}/cmdline").read_bytes():
                    os.kill(int(child), number)

    def fill_disk(self, node: int) -> None:
        """Leave no space on the disk of a node, which must be one of `small_disks`."""
        disks.fill(self.local.folder.node_path(node) / "data")

    def clear_disk(self, node: int) -> None:
        """Free the disk of a node again."""
        disks.clear(self.local.folder.node_path(node) / "data")

    # ------------------------------------------------------------ network

    def cut(self, sender: int, receiver: int) -> None:
        """Deliver nothing from one node to another until `heal`."""
        self._proxies.block(f"{sender}>{receiver}", "up")
        self._proxies.block(f"{receiver}>{sender}", "down")

    def slow(self, node: int, delay_s: float) -> None:
        """Delay everything that a node sends or receives until `heal`."""
        for name, pair in self._pairs.items():
            if node in pair:
                self._proxies.delay(name, delay_s)

    def heal(self) -> None:
        """Let all nodes reach each other again."""
        for name in self._pairs:
            self._proxies.heal(name)

    # ------------------------------------------------------------ object store

    def take_store(self) -> None:
        """Let each access to the object store fail until `give_store`."""
        self._store.rename(self._store_away)

    def give_store(self) -> None:
        """Let the object store work again."""
        self._store_away.rename(self._store)

    def refuse_uploads(self) -> None:
        """Let each upload to the object store fail until `accept_uploads`."""
        _link_uploads(self._store, "nowhere")

    def accept_uploads(self) -> None:
        """Let uploads work again."""
        _link_uploads(self._store, UPLOADS)


def _link_uploads(store: Path, target: str) -> None:
    """Let the directory of unfinished uploads be a link, which can be changed at once."""
    new = store / ".new"
    new.symlink_to(target)
    new.replace(store / TEMPORARY)


@contextmanager
def running(path: Path, nodes: int) -> Iterator[Cluster]:
    """Start a cluster in a new folder, and end it after the block."""
    pairs = name_pairs(range(1, nodes + 1))
    ports = free_ports(3 * nodes + len(pairs), random.Random())
    members = [NodePorts(n + 1, *ports[3 * n : 3 * n + 3]) for n in range(nodes)]
    folder = create(path, members, settings=SETTINGS)
    listens = {name: f"{HOST}:{port}" for name, port in zip(pairs, ports[3 * nodes :], strict=True)}
    connect_through(folder, listens)
    (path / "store" / UPLOADS).mkdir(parents=True)
    _link_uploads(path / "store", UPLOADS)
    local = LocalCluster(folder)
    try:
        with Proxies(between(folder, listens)) as proxies:
            for node in local.nodes:
                local.start_node(node)
            local.wait_ready()
            local.wait_upgraded()
            yield Cluster(local, proxies)
    finally:
        local.close()
        release_ports(ports)


def name_pairs(nodes: Iterable[int]) -> dict[str, tuple[int, int]]:
    """Return the proxies between nodes: each name with who connects, and to whom."""
    return {f"{a}>{b}": (a, b) for a, b in permutations(nodes, 2)}


def between(folder: ClusterFolder, listens: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Return for each proxy where it listens and where it connects to."""
    pairs = name_pairs(member.node for member in folder.members)
    return {
        name: (address, folder.member(pairs[name][1]).peer_address)
        for name, address in listens.items()
    }


def connect_through(folder: ClusterFolder, reached: Mapping[str, str]) -> None:
    """Let the nodes reach each other at the addresses of these proxies."""
    for name, (node, other) in name_pairs(member.node for member in folder.members).items():
        with (folder.node_path(node) / "node.toml").open("a", encoding="utf-8") as file:
            file.write(f'\n[members.{other}]\npeer = "{reached[name]}"\n')
            file.write(f'rpc = "{folder.member(other).rpc_address}"\n')
