"""The campaign inside of its container: `python -m nokv_campaign.inside RUN`."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import requests
from docker.errors import APIError

from nokv.local.cluster import PROBE_S, ROUND_PROBE_S, LocalCluster
from nokv.local.folder import ClusterFolder
from nokv_campaign import cluster
from nokv_campaign.campaign import harm_cluster
from nokv_campaign.containers import EMPTY, S3, STORE, connect, describe, remove_containers
from nokv_campaign.create import CAMPAIGN, HTTP, LISTENS, PEER, RPC, Member, create
from nokv_campaign.proxy import Proxies
from nokv_campaign.runs import Run

if TYPE_CHECKING:
    from docker.models.containers import Container

PROXIES: Final = 8000
"""The first port of the proxies between nodes."""

GET: Final = f"""
import http.client, sys
page = http.client.HTTPConnection("127.0.0.1", {HTTP}, timeout=float(sys.argv[2]))
page.request("GET", sys.argv[1])
answer = page.getresponse()
sys.stdout.buffer.write(answer.read())
sys.exit(answer.status != 200)
"""
SIGNAL_WORKER: Final = """
for process in /proc/[0-9]*; do
    if grep -q 'nokv[.]server[.]worker' $process/cmdline; then
        kill -$0 ${process#/proc/} && exit
    fi
done
exit 1
"""
_starting: Final = threading.Lock()
"""Held while a container is started, and from the time when all are removed."""


class _Program:
    """The program of a container, with the part of `subprocess.Popen` that `LocalCluster` uses."""

    def __init__(self, container: Container, environ: Mapping[str, str]) -> None:
        self.environ: Final = environ
        self.container: Final = container

    def poll(self) -> int | None:
        self.container.reload()
        state = self.container.attrs["State"]
        return None if state["Running"] else int(state["ExitCode"])

    def wait(self, timeout: float | None = None) -> int:
        try:
            return int(self.container.wait(timeout=timeout)["StatusCode"])
        except requests.RequestException:
            raise subprocess.TimeoutExpired(str(self.container.name), timeout or 0) from None

    def terminate(self) -> None:
        self.container.kill("SIGTERM")


class ContainerNodes(LocalCluster):
    """The nodes of a cluster, each in a container."""

    def __init__(self, run: Run, folder: ClusterFolder) -> None:
        super().__init__(folder)
        self._run = run
        self._executing = defaultdict[int, threading.Lock](threading.Lock)
        """By node. If Docker suspends a container while a command starts there, both hang."""

    def container(self, node: int) -> Container:
        """Return the container of a node that was started once."""
        return cast("_Program", self._processes[node]).container

    def start_node(self, node: int, environ: Mapping[str, str] | None = None) -> None:
        """Start a node, in a new container if it has none with these variables."""
        with _starting:
            self._start(node, environ or {})

    def _start(self, node: int, environ: Mapping[str, str]) -> None:
        if node in self._processes:
            if cast("_Program", self._processes[node]).environ == environ:
                self.container(node).start()
                return
            self.container(node).rename(f"{self.container(node).name}-released")
        command = [sys.executable, "-m", "nokv.cli", "serve", "--config"]
        command.append(str(self.folder.node_path(node) / "node.toml"))
        keys = {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
        image = self._run.options.image or EMPTY
        made = describe(self._run, f"node-{node}", image, command, {**keys, **environ})
        made.with_network_aliases(
            f"node-{node}", f"node-{(node - 1) % self._run.options.places + 1}"
        )
        program = _Program(made.start().get_wrapped_container(), environ)
        self._processes[node] = cast("subprocess.Popen[bytes]", program)

    def kill(self, node: int, number: int = signal.SIGKILL) -> None:
        """Send a signal to all processes of a node; suspend and continue them by the engine."""
        container = self.container(node)
        with suppress(APIError):  # It does not run.
            if number == signal.SIGSTOP:
                with self._executing[node]:
                    container.pause()
            elif number == signal.SIGCONT:
                container.unpause()
            else:
                container.kill(number)
        if number == signal.SIGKILL:
            container.wait()

    def status(self, node: int, timeout_s: float = PROBE_S) -> dict[str, Any] | None:
        """Return a node's `/status`, or None if it does not answer."""
        page = self._get(node, "/status", timeout_s)
        return None if page is None else json.loads(page)

    def is_ready(self, node: int) -> bool:
        """Return whether a node's `/readyz` page reports that it is ready."""
        return self._get(node, "/readyz", ROUND_PROBE_S) is not None

    def _get(self, node: int, path: str, timeout_s: float) -> bytes | None:
        """Return a page that a node shows to its own machine only."""
        return self.execute(node, [sys.executable, "-ISc", GET, path, str(timeout_s)])

    def execute(self, node: int, command: list[str]) -> bytes | None:
        """Return the output of a command in a node's container, or None if it fails."""
        try:
            with self._executing[node]:
                code, output = self.container(node).exec_run(command, stderr=False)
        except APIError, requests.RequestException:  # It does not run, or is suspended.
            return None
        return bytes(output) if code == 0 else None


class ContainerCluster(cluster.Cluster):
    """A cluster whose nodes and object store are containers."""

    local: ContainerNodes

    def signal_worker(self, node: int, number: int) -> bool:
        """Send a signal to the worker of a node. Return False if it is not running."""
        command = ["/bin/sh", "-c", SIGNAL_WORKER, str(int(number))]
        return self.local.is_running(node) and self.local.execute(node, command) is not None

    def take_store(self) -> None:
        """Let each access to the object store fail until `give_store`."""
        self._proxies.isolate(STORE)

    def give_store(self) -> None:
        """Let the object store work again."""
        self._proxies.heal(STORE)

    def refuse_uploads(self) -> None:
        """Let each upload fail until `accept_uploads`. Reads and deletions continue to work."""
        self._proxies.refuse_requests(STORE, b"PUT ")

    accept_uploads = give_store


@contextmanager
def running(run: Run) -> Iterator[ContainerCluster]:
    """Start the nodes of a run in containers, and end them after the block."""
    endpoint = f"http://{CAMPAIGN}:{S3}"
    settings: dict[str, str | int] = {**LISTENS, **cluster.SETTINGS}
    places = [Member(number + 1, PEER, RPC, HTTP) for number in range(run.options.places)]
    ports = {name: PROXIES + number for number, name in enumerate(cluster.name_pairs(places))}
    reached = {one: f"{CAMPAIGN}:{port}" for one, port in ports.items()}
    listens = {one: f"0.0.0.0:{port}" for one, port in ports.items()}
    addresses = {**cluster.between(places, listens), STORE: (f"0.0.0.0:{S3}", f"{STORE}:{S3}")}
    if cluster.ON_CONNECTIONS.intersection(run.options.nemesis):
        places = [one._replace(rpc_proxy=RPC + one.node) for one in places]
        for one in places:
            addresses[one.rpc_address] = f"0.0.0.0:{one.rpc_proxy}", f"node-{one.node}:{RPC}"
    first = places[: run.options.nodes]
    cluster.with_first_build(run, partial(create, run.cluster, first, endpoint, cluster.SETTINGS))
    folder = ClusterFolder(run.cluster)
    folder.members = tuple(first)
    with Proxies(addresses) as proxies:
        nodes = ContainerCluster(
            run, ContainerNodes(run, folder), places, proxies, reached, settings
        )
        with nodes.started():
            yield nodes


def _remove_abandoned(run: Run) -> None:
    """Remove everything after the program that started the run has ended, even by kill -9."""
    with (run.path / "running").open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)
    with _starting, closing(connect()) as client:
        for name in ("node-", STORE):
            remove_containers(client, run.name, f"{run.name}-{name}")
        run.unmount_disks()
        network = client.networks.get(run.name)
        network.disconnect(f"{run.name}-{CAMPAIGN}", force=True)
        network.remove()
        os._exit(1)  # The engine removes the container of a campaign that has ended.


def main() -> None:
    """Do a run inside of its container."""
    run = Run(Path(sys.argv[1]))
    threading.Thread(target=_remove_abandoned, args=[run], daemon=True).start()
    try:
        with running(run) as nodes:
            harm_cluster(run, nodes)
    finally:
        with _starting:  # `_remove_abandoned` ends this process when it has removed all containers
            pass


if __name__ == "__main__":
    main()
