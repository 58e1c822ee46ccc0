"""Runs a cluster of real node processes for tests, on free loopback ports and in its own folder.

    from nokv.testing.cluster import LocalCluster

    with LocalCluster.start() as cluster:
        with nokv.connect_sync(cluster.addresses) as fs:
            fs.mkdir("/a")
            cluster.kill(cluster.leader())
            fs.mkdir("/b")

The pytest fixture `nokv_cluster` of the installed package is such a cluster of three nodes for the
whole session. The node processes end with this process, even if it crashes.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import os
import random
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Self

from nokv.client.admin import Admin
from nokv.errors import DeadlineExceeded, Unavailable
from nokv.local.folder import ClusterFolder, NodePorts, Store, create
from nokv.local.ports import free_ports, release_ports

READY_S: Final = 120.0
"""Time limit for a cluster to become ready. On a busy machine this may take a minute."""

POLL_S: Final = 0.02
PROBE_S: Final = 10.0
"""Time limit for one HTTP page of a node."""
ROUND_PROBE_S: Final = 2.0
"""Shorter limit for polling all nodes in turn, so that a paused one does not block the others."""
STOP_S: Final = 30.0
"""Time between SIGTERM and SIGKILL when a node is stopped."""

Settings = Mapping[str, "str | int | bool"]

TEMPORARY: Final[Settings] = {"log.segment_bytes": 8 << 20}
"""Settings of temporary clusters: each start writes a whole file of the log."""


def probe(address: str, path: str, timeout_s: float = PROBE_S) -> tuple[int, bytes]:
    """Return the HTTP status and body of a node's page; status 0 if there was no answer."""
    host, _, port = address.rpartition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=timeout_s)
    try:
        connection.request("GET", path)
        reply = connection.getresponse()
        return reply.status, reply.read()
    except OSError, http.client.HTTPException:
        return 0, b""
    finally:
        connection.close()


def state_formats(address: str) -> tuple[int, int]:
    """Return a node's state format and the newest one that its build supports; 0 if unknown."""
    code, body = probe(address, "/status", ROUND_PROBE_S)
    status = json.loads(body) if code == 200 else {"format": 0, "format_max": 0}
    return status["format"], status["format_max"]


def members_if_ready(address: str) -> set[int]:
    """Return the members of the cluster as a ready node knows them; empty if it is not ready."""
    if probe(address, "/readyz", ROUND_PROBE_S)[0] != 200:
        return set()
    code, body = probe(address, "/status", ROUND_PROBE_S)
    return {member["node"] for member in json.loads(body)["members"]} if code == 200 else set()


class LocalCluster:
    """The node processes of a cluster in a folder, with methods to control them.

    Methods block the calling thread. In a coroutine, call them through `asyncio.to_thread`.

    Args:
        folder: the folder of an existing cluster.
        owned: remove the folder at the end.
        detached: keep the nodes running if this process ends without `close`.
    """

    def __init__(
        self, folder: ClusterFolder, *, owned: bool = False, detached: bool = False
    ) -> None:
        self.folder: Final = folder
        self._owned = owned
        self._detached = detached
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._read_fd, self._write_fd = os.pipe()
        self._closed = False

    @classmethod
    def start(
        cls,
        nodes: int = 3,
        *,
        directory: str | os.PathLike[str] | None = None,
        store: Store | None = None,
        settings: Settings | None = None,
        tls: bool = False,
        history: bool = False,
        detached: bool = False,
        timeout_s: float = READY_S,
    ) -> Self:
        """Create a cluster, start its nodes and wait until all are ready at the newest format.

        Args:
            nodes: number of nodes, 1 to 7.
            directory: the cluster's folder, which is kept. None creates a temporary one, removed at
                the end.
            store: where file bodies are stored. None creates a directory beside the nodes.
            settings: for every `node.toml`, for example `{"timing.commit_interval_ms": 100}`.
                With `{"auth.required": True}`, clients need a token, or `folder.token`.
            tls: use TLS for all connections. Clients then need `folder.environment`.
            history: keep a history, as other new volumes do. Removed files then keep their objects.
            detached: keep the nodes running if this process ends without `close`.
            timeout_s: time limit for becoming ready.

        Raises:
            Unavailable: a node ended; the message contains the end of its log.
            DeadlineExceeded: the cluster was not ready in time.
        """
        path = Path(directory) if directory is not None else Path(tempfile.mkdtemp(prefix="nokv-"))
        if directory is None:
            settings = {**TEMPORARY, **(settings or {})}
        settings = {"sessions.start_history": history, **(settings or {})}
        ports = free_ports(3 * nodes, random.Random())
        members = [NodePorts(i + 1, *ports[3 * i : 3 * i + 3]) for i in range(nodes)]
        cluster: Self | None = None
        try:
            folder = create(path, members, store=store, settings=settings, tls=tls)
            cluster = cls(folder, owned=directory is None, detached=detached)
            for member in members:
                cluster.start_node(member.node)
            cluster.wait_ready(timeout_s=timeout_s)
            cluster.wait_upgraded(timeout_s)
        except BaseException:
            if cluster is not None:
                cluster.close()
            release_ports(ports)
            if directory is None:
                shutil.rmtree(path, ignore_errors=True)
            raise
        return cluster

    @property
    def members(self) -> tuple[NodePorts, ...]:
        """The nodes and their ports."""
        return self.folder.members

    @property
    def addresses(self) -> str:
        """The RPC addresses of all nodes, in the form for `nokv.connect` and NOKV_CLUSTER."""
        return self.folder.addresses

    @property
    def nodes(self) -> tuple[int, ...]:
        """The numbers of all nodes, running or not."""
        return tuple(member.node for member in self.members)

    # ------------------------------------------------------------ processes

    def start_node(self, node: int, environ: Mapping[str, str] | None = None) -> None:
        """Start a stopped node without waiting for it. `environ` is added to its environment."""
        self.folder.wait_gone(node)
        self._processes[node] = self.folder.spawn(
            node, lifeline_fd=-1 if self._detached else self._read_fd, environ=environ
        )

    def is_running(self, node: int) -> bool:
        """Return whether the node's processes are running."""
        process = self._processes.get(node)
        return process is not None and process.poll() is None

    def kill(self, node: int, number: int = signal.SIGKILL) -> None:
        """Send a signal to all processes of a node; SIGKILL by default."""
        process = self._processes[node]
        if process.poll() is None:
            os.killpg(process.pid, number)
        if number == signal.SIGKILL:
            process.wait()

    def pause(self, node: int) -> None:
        """Pause a node's processes (SIGSTOP)."""
        self.kill(node, signal.SIGSTOP)

    def resume(self, node: int) -> None:
        """Continue a paused node (SIGCONT)."""
        self.kill(node, signal.SIGCONT)

    def stop(self, node: int) -> int:
        """Stop a node gracefully and return its exit code."""
        process = self._processes[node]
        process.terminate()
        try:
            return process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self.kill(node)
            return process.wait()

    def restart(
        self,
        node: int,
        timeout_s: float = READY_S,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        """Start a killed or stopped node and wait until it is ready."""
        self.start_node(node, environ)
        self.wait_ready([node], timeout_s)

    def wait_exit(self, node: int, timeout_s: float = READY_S) -> int:
        """Wait until a node ends by itself and return its exit code.

        Raises:
            DeadlineExceeded: the node is still running.
        """
        try:
            return self._processes[node].wait(timeout_s)
        except subprocess.TimeoutExpired:
            message = f"node {node} is still running after {timeout_s:g} s"
            raise DeadlineExceeded(message) from None

    # ------------------------------------------------------------ members

    def admin(self, timeout_s: float = READY_S) -> Admin:
        """Return an operator's connection to the cluster. Enter it in a coroutine."""
        from nokv.wire.tls import connect_context, files_from_environment

        tls = connect_context(files_from_environment(self.folder.environment))
        return Admin(self.addresses.split(","), self.folder.token, timeout_s=timeout_s, tls=tls)

    def add_node(self, settings: Settings | None = None, timeout_s: float = READY_S) -> int:
        """Create and start another node, wait until it is a voter, and return its number."""
        if self._owned:
            settings = {**TEMPORARY, **(settings or {})}
        node = max(self.nodes) + 1
        member = NodePorts(node, *free_ports(3, random.Random()))
        incarnation = self.folder.add(member, settings)
        self.start_node(node)

        async def add() -> None:
            async with self.admin(timeout_s) as admin:
                await admin.add(node, incarnation, member.peer_address, member.rpc_address)
                await admin.wait_and_promote(node, timeout_s)

        asyncio.run(add())
        self.wait_ready([node], timeout_s)
        return node

    def remove_node(self, node: int, timeout_s: float = READY_S) -> None:
        """Remove a node from the cluster and kill its processes if they are running."""

        async def remove() -> None:
            async with self.admin(timeout_s) as admin:
                for shard in await admin.shards_on(node):
                    await admin.leave(node, shard)
                await admin.remove(node)

        asyncio.run(remove())
        if node in self._processes:
            self.kill(node)
            self.folder.wait_gone(node)
            del self._processes[node]
        _release(self.folder.member(node))
        self.folder.drop(node)

    # ------------------------------------------------------------ what nodes say

    def status(self, node: int, timeout_s: float = PROBE_S) -> dict[str, Any] | None:
        """Return a node's `/status`, or None if it does not answer."""
        code, body = probe(self.folder.member(node).http_address, "/status", timeout_s)
        if code != 200:
            return None
        value: dict[str, Any] = json.loads(body)
        return value

    def is_ready(self, node: int) -> bool:
        """Return whether a node's `/readyz` page reports that it is ready."""
        return probe(self.folder.member(node).http_address, "/readyz", ROUND_PROBE_S)[0] == 200

    def wait_ready(self, nodes: Iterable[int] | None = None, timeout_s: float = READY_S) -> None:
        """Wait until the given nodes, by default all started ones, are ready.

        Raises:
            Unavailable: a node ended; the message contains the end of its log.
            DeadlineExceeded: a node was not ready in time; the message contains the reason.
        """
        left = list(self._processes if nodes is None else nodes)

        def ready() -> bool:
            left[:] = [node for node in left if not self._ready_or_raise(node)]
            return not left

        if not _wait(ready, timeout_s):
            reasons = []
            for node in left:
                address = self.folder.member(node).http_address
                code, body = probe(address, "/readyz", ROUND_PROBE_S)
                reason = body.decode(errors="replace").strip() if code else "no answer"
                reasons.append(f"node {node}: {reason}\n{self.folder.log_tail(node)}")
            message = f"not ready after {timeout_s:g} s: " + "\n".join(reasons)
            raise DeadlineExceeded(message)

    def wait_upgraded(self, timeout_s: float = READY_S) -> None:
        """Wait until all nodes have the newest state format that their build supports.

        Raises:
            DeadlineExceeded: a node did not reach it in time.
        """
        if not _wait(lambda: all(map(self._is_upgraded, self.nodes)), timeout_s):
            message = f"the state format was not raised within {timeout_s:g} s"
            raise DeadlineExceeded(message, hint="do all nodes run the same build?")

    def _is_upgraded(self, node: int) -> bool:
        status = self.status(node, ROUND_PROBE_S)
        return status is not None and status["format"] == status["format_max"]

    def wait_not_ready(self, node: int, timeout_s: float = READY_S) -> None:
        """Wait until a node reports that it is not ready, because its state may be out of date.

        Raises:
            DeadlineExceeded: the node is still ready.
        """
        if not _wait(lambda: not self.is_ready(node), timeout_s):
            message = f"node {node} is still ready after {timeout_s:g} s"
            raise DeadlineExceeded(message)

    def _ready_or_raise(self, node: int) -> bool:
        if not self.is_running(node):
            code = self._processes[node].wait()
            message = f"node {node} ended with {code}:\n{self.folder.log_tail(node)}"
            raise Unavailable(message, hint=f"its log is {self.folder.log_path(node)}")
        return self.is_ready(node)

    def leader(self, timeout_s: float = READY_S) -> int:
        """Return the leader that a majority of the nodes agrees on. Waits until there is one.

        Raises:
            DeadlineExceeded: there was no leader in time.
        """
        if not (found := _wait(self._leader_now, timeout_s)):
            message = f"no leader after {timeout_s:g} s"
            raise DeadlineExceeded(message)
        return found

    def _leader_now(self) -> int:
        votes: dict[int, int] = {}
        leads = set()
        for node in self.nodes:
            status = self.status(node, ROUND_PROBE_S) if self.is_running(node) else None
            if status is not None:
                votes[status["leader"]] = votes.get(status["leader"], 0) + 1
                if status["role"] == "leader":
                    leads.add(node)
        for node, count in votes.items():
            if node in leads and count > len(self.nodes) // 2:
                return node
        return 0

    def followers(self) -> list[int]:
        """Return the running nodes except the leader."""
        leader = self.leader()
        return [node for node in self.nodes if node != leader and self.is_running(node)]

    def wait_caught_up(self, node: int, timeout_s: float = READY_S) -> None:
        """Wait until a node has applied everything that was committed at the time of the call.

        Raises:
            DeadlineExceeded: the node did not catch up in time.
        """
        target = max(
            (status["commit_index"] for n in self.nodes if (status := self.status(n)) is not None),
            default=0,
        )

        def reached() -> bool:
            status = self.status(node)
            return status is not None and status["applied_index"] >= target

        if not _wait(reached, timeout_s):
            message = f"node {node} has not applied entry {target} after {timeout_s:g} s"
            raise DeadlineExceeded(message)

    # ------------------------------------------------------------ the end

    def close(self) -> None:
        """Kill all nodes and remove the folder if it is a temporary one."""
        if self._closed:
            return
        self._closed = True
        for node in self._processes:
            self.kill(node)
        for node in self._processes:
            self.folder.wait_gone(node)
        for member in self.members:
            _release(member)
        os.close(self._write_fd)
        os.close(self._read_fd)
        if self._owned:
            shutil.rmtree(self.folder.path, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _release(member: NodePorts) -> None:
    release_ports((member.peer, member.rpc, member.http))


def _wait(condition: Callable[[], int], timeout_s: float) -> int:
    """Poll until the condition holds or the time is over. Return its last value."""
    end = time.monotonic() + timeout_s
    while not (value := condition()) and time.monotonic() <= end:
        time.sleep(POLL_S)
    return value
