"""Manages a local cluster in a folder: its files, and starting and stopping its nodes.

    cluster.json       the members, their ports and the store
    node-1/node.toml   the configuration for `nokv serve`
    node-1/data/       the node's data directory
    node-1/log         the standard error of its processes
    node-1/running     locked (flock(2)) by the node's processes; contains the supervisor's pid
    certs/             with TLS: the authority, and the certificates of the nodes and one client
    store/             file bodies, if the store is a local one

`nokv up` and `LocalCluster` are built on it.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from nokv.errors import ConfigError, DataDirectoryError, Unavailable
from nokv.host.paths import exists
from nokv.server.keyring import read_keyring
from nokv.settings.default_cluster import is_locked

FORMAT: Final = 1
HOST: Final = "127.0.0.1"
CERTS: Final = "certs"
CLIENT: Final = "local"
"""The client whose certificate is created with a TLS cluster."""
POLL_S: Final = 0.02
LOCK_TRIES: Final = 100
GONE_S: Final = 30.0
"""Time limit for processes to end after a signal."""
LOG_TAIL_BYTES: Final = 64 * 1024


class NodePorts(NamedTuple):
    """A member of a local cluster and its loopback ports."""

    node: int
    peer: int
    rpc: int
    http: int
    peer_proxy: int = 0
    rpc_proxy: int = 0
    """The ports that others connect to if there is a proxy in between; otherwise 0."""

    @property
    def peer_address(self) -> str:
        """Address for the other nodes."""
        return f"{HOST}:{self.peer_proxy or self.peer}"

    @property
    def rpc_address(self) -> str:
        """Address for clients."""
        return f"{HOST}:{self.rpc_proxy or self.rpc}"

    @property
    def http_address(self) -> str:
        """Address of the HTTP pages."""
        return f"{HOST}:{self.http}"


class Store(NamedTuple):
    """Where a local cluster stores file bodies.

    The fields are those of `nokv.admin.init.StoreSpec`.
    """

    kind: str = "local"
    bucket: str = ""
    """If empty with kind 'local': the folder's own `store`."""
    endpoint: str = ""
    prefix: str = ""
    region: str = ""
    kms_key: str = ""

    @property
    def place(self) -> dict[str, str]:
        """The fields that never change."""
        return {name: value for name, value in self._asdict().items() if name != "kms_key"}


def lasting_path(path: Path) -> Path:
    """Return an absolute path without `..`, which would depend on the directory before it."""
    return path.resolve() if ".." in path.parts else path.absolute()


class ClusterFolder:
    """A folder created by `create`. All methods may be called from any process.

    Raises:
        DataDirectoryError: the folder contains no cluster.
    """

    def __init__(self, path: Path) -> None:
        self.path: Final = lasting_path(path)
        try:
            value = json.loads((self.path / "cluster.json").read_text(encoding="utf-8"))
            if value["format"] != FORMAT:
                message = f"{self.path} has format {value['format']}, not {FORMAT}"
                raise DataDirectoryError(message)
            self.members = tuple(NodePorts(**member) for member in value["members"])
            self.store: Final = Store(**value["store"])
        except FileNotFoundError:
            message = f"{self.path} contains no local cluster"
            raise DataDirectoryError(message, hint="create one with: nokv up") from None
        except (OSError, ValueError, KeyError, TypeError) as error:
            reason = f"it lacks the field {error}" if isinstance(error, KeyError) else error
            message = f"{self.path}/cluster.json: {reason}"
            raise DataDirectoryError(
                message, hint="restore this file, and keep the folder: it contains the data"
            ) from None

    @property
    def addresses(self) -> str:
        """The addresses of all nodes, in the form for NOKV_CLUSTER."""
        return ",".join(member.rpc_address for member in self.members)

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables for clients: NOKV_CLUSTER and the TLS files."""
        found = {"NOKV_CLUSTER": self.addresses}
        certs = self.path / CERTS
        if certs.is_dir():
            found["NOKV_TLS_CA"] = str(certs / "ca.crt")
            found["NOKV_TLS_CERT"] = str(certs / f"client-{CLIENT}.crt")
            found["NOKV_TLS_KEY"] = str(certs / f"client-{CLIENT}.key")
        return found

    @property
    def token(self) -> str:
        """The admin secret, for administration."""
        return read_keyring(self.first_path / "data").newest

    @property
    def present(self) -> list[NodePorts]:
        """The members that have a folder: that of a removed or lost node may be deleted."""
        return [member for member in self.members if exists(self.node_path(member.node))]

    @property
    def first_path(self) -> Path:
        """The folder of the first node that has one."""
        return self.node_path((self.present or self.members)[0].node)

    @property
    def owns_store(self) -> bool:
        """Whether the cluster's objects are in this folder."""
        store = Path(self.store.bucket)
        is_here = store.name == "store" and store.parent.resolve() == self.path.resolve()
        return self.store.kind == "local" and is_here

    def check_place(self) -> None:
        """Raise ConfigError if the folder was moved or copied together with its own store.

        The volume has the store's first path for ever, where nodes would begin an empty one.
        """
        from nokv.server.datadir import read_identity

        own, first = self.path / "store", Path(self.store.bucket)
        if self.store.kind != "local" or first.name != own.name or first.resolve() == own.resolve():
            return
        volume = read_identity(self.first_path / "data").cluster.volume.volume
        mark = own / "volume.json"
        if mark.is_file() and volume.encode() in mark.read_bytes():
            message = f"{self.path} was moved or copied from {first.parent}"
            hint = f"its objects must be in {first}: move the folder back, or link to it there"
            raise ConfigError(message, hint=hint)

    def claim_store(self) -> None:
        """Mark a store outside this folder as the cluster's.

        Raises:
            ObjectStoreError: the store refuses, or belongs to another volume.
        """
        if not self.owns_store:
            from nokv.admin.store import claim
            from nokv.server.datadir import CLAIMED_FILE, read_identity

            data_dir = self.first_path / "data"
            cluster = read_identity(data_dir).cluster
            claim(cluster.volume, data_dir / CLAIMED_FILE, cluster.kms_key or "")

    def add(self, member: NodePorts, settings: Mapping[str, str | int | bool] | None = None) -> int:
        """Create the files of another node and return its incarnation.

        The node serves after it was started and added to the running cluster; see
        `LocalCluster.add_node`.

        Raises:
            ConfigError, DataDirectoryError: the number or a setting is invalid, or the node exists.
        """
        from nokv.admin.init import export_join_file, join

        folder = self.node_path(member.node)
        folder.mkdir()
        tls = (self.path / CERTS).is_dir()
        config, join_file = folder / "node.toml", folder / "join.json"
        config.write_text(node_toml(member, settings or {}, tls=tls), encoding="utf-8")
        export_join_file(self.first_path / "node.toml", join_file)
        made = join(config, join_file, node=member.node)
        join_file.unlink()
        if tls:
            from nokv.admin import certs

            certs.make_node(self.path / CERTS, member.node)
        self._write((*self.members, member))
        return made.incarnation

    def drop(self, node: int) -> None:
        """Forget a node that was removed from the cluster. Its files remain."""
        self._write(tuple(member for member in self.members if member.node != node))

    def change_ports(self, members: Sequence[NodePorts]) -> None:
        """Change the ports of all nodes, which must be stopped. Comments in `node.toml` are lost.

        `node.json` and the log keep the old addresses; `[members]` in `node.toml` overrides them.
        """
        reached = {
            f"members.{member.node}.{key}": address
            for member in members
            for key, address in (("peer", member.peer_address), ("rpc", member.rpc_address))
        }
        for member in members:
            config = self.node_path(member.node) / "node.toml"
            settings = _flat(tomllib.loads(config.read_text(encoding="utf-8")))
            settings |= _listens(member) | reached
            config.write_text(_toml(settings), encoding="utf-8")
        self._write(tuple(members))

    def _write(self, members: tuple[NodePorts, ...]) -> None:
        write_cluster(self.path, members, self.store)
        self.members = members

    def member(self, node: int) -> NodePorts:
        """Return a member by its number.

        Raises:
            ConfigError: there is no such member.
        """
        for member in self.members:
            if member.node == node:
                return member
        numbers = ", ".join(str(member.node) for member in self.members)
        raise ConfigError(f"no node {node}", hint=f"the cluster has {numbers}")

    def node_path(self, node: int) -> Path:
        """Return a node's folder."""
        return self.path / f"node-{node}"

    def log_path(self, node: int) -> Path:
        """Return the path of a node's log file."""
        return self.node_path(node) / "log"

    def log_tail(self, node: int, lines: int = 8) -> str:
        """Return the last lines of a node's log."""
        try:
            with self.log_path(node).open("rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
                text = file.read().decode(errors="replace")
        except FileNotFoundError:
            return ""
        return "\n".join(text.splitlines()[-lines:])

    # ------------------------------------------------------------ processes

    def spawn(
        self, node: int, *, lifeline_fd: int = -1, environ: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a node's processes in a new session without waiting for them.

        With `lifeline_fd`, the read end of a pipe, they end when the other end is closed. `environ`
        is added to their environment.

        Raises:
            DataDirectoryError: the node is already running.
        """
        self.member(node)
        folder = self.node_path(node)
        lock_fd = os.open(folder / "running", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if not _locked(lock_fd):
                message = f"node {node} of {self.path} is already running"
                raise DataDirectoryError(message, hint="stop it first: nokv down")
            os.ftruncate(lock_fd, 0)
            command = [sys.executable, "-m", "nokv.cli", "serve"]
            command += ["--config", str(folder / "node.toml")]
            fds = [lock_fd]
            if lifeline_fd >= 0:
                command += ["--lifeline", str(lifeline_fd)]
                fds.append(lifeline_fd)
            with self.log_path(node).open("ab") as log:
                process = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=folder,
                    env=_node_environment() | dict(environ or {}),
                    pass_fds=fds,
                    start_new_session=True,
                )
            os.pwrite(lock_fd, f"{process.pid}\n".encode(), 0)
            return process
        finally:
            # The node's copy of the descriptor keeps the file locked.
            os.close(lock_fd)

    def pid(self, node: int) -> int:
        """Return the pid of the node's supervisor, which leads its process group.

        0 if it is not running.

        The lock shows whether it is running, so this never returns a pid that now belongs to
        another process.
        """
        lock = self.node_path(node) / "running"
        if not is_locked(lock):
            return 0
        text = lock.read_text("ascii", "replace").strip()
        return int(text) if text.isdigit() else 0

    def signal(self, node: int, number: int) -> bool:
        """Send a signal to all processes of a node. Return False if it is not running."""
        pid = self.pid(node)
        if not pid:
            return False
        try:
            os.killpg(pid, number)
        except ProcessLookupError:
            return False
        return True

    def wait_gone(self, node: int, timeout_s: float = GONE_S) -> None:
        """Wait until no process uses the node's data directory, so that it can be started again.

        Raises:
            Unavailable: a process still uses it.
        """
        from nokv.server.datadir import LOCK_FILE

        end = time.monotonic() + timeout_s
        data = self.node_path(node) / "data"
        while self.pid(node) or any(map(is_locked, data.glob(f"**/{LOCK_FILE}"))):
            if time.monotonic() > end:
                message = f"node {node} of {self.path} is still running"
                raise Unavailable(message, hint="check its processes: ps -ef | grep nokv")
            time.sleep(POLL_S)

    def stop(self, nodes: Sequence[int] = (), timeout_s: float = 15.0) -> list[int]:
        """Stop nodes (default: all) gracefully, then by force. Return those that were running.

        Raises:
            Unavailable: a node could not be killed.
        """
        chosen = list(nodes) or [member.node for member in self.members]
        # Signal only the supervisor, because it stops its processes in the right order.
        running = [node for node in chosen if (pid := self.pid(node)) and _terminate(pid)]
        left = self._wait_stopped(running, timeout_s)
        for node in left:
            self.signal(node, signal.SIGKILL)
        left = self._wait_stopped(left, timeout_s)
        if left:
            message = f"nodes {left} of {self.path} could not be stopped"
            raise Unavailable(message, hint="check their processes: ps -ef | grep nokv")
        return running

    def _wait_stopped(self, nodes: Sequence[int], timeout_s: float) -> list[int]:
        end = time.monotonic() + timeout_s
        left = list(nodes)
        while left and time.monotonic() < end:
            left = [node for node in left if self.pid(node)]
            if left:
                time.sleep(POLL_S)
        return left


def _locked(fd: int) -> bool:
    """Lock the file. Retries, because `pid` and `is_locked` also lock it for a moment."""
    for _ in range(LOCK_TRIES):
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(POLL_S)
        else:
            return True
    return False


def _terminate(pid: int) -> bool:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
        return True
    return False


def _node_environment() -> dict[str, str]:
    """Return the environment for a node, without variables that would override its `node.toml`."""
    from nokv.server.config import ENV_PREFIX

    return {key: value for key, value in os.environ.items() if not key.startswith(ENV_PREFIX)}


def create(
    path: Path,
    members: Sequence[NodePorts],
    *,
    store: Store | None = None,
    settings: Mapping[str, str | int | bool] | None = None,
    tls: bool = False,
) -> ClusterFolder:
    """Create a cluster of one to seven nodes in a new folder, without starting it.

    `settings` go into every `node.toml`, for example `{"disk.reserve_bytes": 0}`. With `tls`,
    `certs` gets an authority and certificates for the nodes and one client.

    Raises:
        DataDirectoryError: the folder already contains a cluster, or other files under its names.
        ConfigError: a setting is invalid.
    """
    from nokv.admin.init import StoreSpec, init_cluster, join
    from nokv.server.datadir import MemberAddress

    path = lasting_path(path)
    if exists(path / "cluster.json"):
        message = f"{path} already contains a cluster"
        raise DataDirectoryError(message, hint="start it with: nokv up")
    store = store or Store()
    own = {path / f"node-{member.node}": "node.toml" for member in members}
    if store.kind == "local" and not store.bucket:
        store = store._replace(bucket=str(path / "store"))
    if store.kind == "local" and store.bucket == str(path / "store"):
        own[path / "store"] = "volume.json"
        if exists(path / "store" / "volume.json"):
            message = f"{path / 'store'} has the file contents of another cluster"
            hint = "use another --dir; or delete it, if no cluster or backup needs it"
            raise DataDirectoryError(message, hint=hint)
    for folder, mark in own.items():  # `nokv down --remove` would delete them
        # Empty directories do not count, because a disk may be mounted for a node's data.
        if not exists(folder / mark) and not all(one.is_dir() for one in folder.rglob("*")):
            message = f"{folder} has other files, and the cluster needs this name"
            raise DataDirectoryError(message, hint="choose a new directory with --dir")
    path.mkdir(parents=True, exist_ok=True)
    addresses = [
        MemberAddress(member.node, member.peer_address, member.rpc_address) for member in members
    ]
    with tempfile.TemporaryDirectory(dir=path) as private:
        join_file = Path(private, "join.json")
        for member in members:
            folder = path / f"node-{member.node}"
            folder.mkdir(exist_ok=True)
            config = folder / "node.toml"
            config.write_text(node_toml(member, settings or {}, tls=tls), encoding="utf-8")
            if member is members[0]:
                spec = StoreSpec(**store._asdict())
                made = init_cluster(
                    config,
                    node=member.node,
                    members=addresses,
                    store=spec,
                    join_file=join_file,
                )
            else:
                join(config, join_file, node=member.node)
    if tls:
        _make_certificates(path / CERTS, made.cluster.cluster, members)
    write_cluster(path, members, store)
    return ClusterFolder(path)


def adopt(
    path: Path, member: NodePorts, settings: Mapping[str, str | int | bool] | None = None
) -> ClusterFolder:
    """Create a cluster folder with one node for an existing data directory.

    The data directory belongs at `node_path(member.node) / "data"`. Clients receive the new ports.
    """
    folder = path / f"node-{member.node}"
    folder.mkdir(parents=True)
    own = {"peer.advertise": member.peer_address, "rpc.advertise": member.rpc_address}
    text = node_toml(member, own | dict(settings or {}))
    (folder / "node.toml").write_text(text, encoding="utf-8")
    write_cluster(path, [member], Store())
    return ClusterFolder(path)


def write_cluster(path: Path, members: Sequence[NodePorts], store: Store) -> None:
    """Write `cluster.json`, which completes a cluster folder."""
    text = {
        "format": FORMAT,
        "members": [member._asdict() for member in members],
        "store": store.place,
    }
    new = path / "cluster.json.new"
    new.write_text(json.dumps(text, indent=2) + "\n", encoding="utf-8")
    new.replace(path / "cluster.json")


def _make_certificates(folder: Path, cluster: str, members: Sequence[NodePorts]) -> None:
    from nokv.admin import certs

    certs.make_authority(folder, cluster)
    for member in members:
        certs.make_node(folder, member.node)
    certs.make_client(folder, CLIENT)


def node_toml(
    member: NodePorts, settings: Mapping[str, str | int | bool], *, tls: bool = False
) -> str:
    """Return the settings file of a member."""
    values: dict[str, str | int | bool] = {"data_dir": "data", **_listens(member)}
    if member.peer_proxy:
        values["peer.advertise"] = member.peer_address
    if member.rpc_proxy:
        values["rpc.advertise"] = member.rpc_address
    if tls:
        values["tls.ca"] = f"../{CERTS}/ca.crt"
        values["tls.cert"] = f"../{CERTS}/node-{member.node}.crt"
        values["tls.key"] = f"../{CERTS}/node-{member.node}.key"
    return _toml(values | dict(settings))


def _listens(member: NodePorts) -> dict[str, str | int | bool]:
    return {
        "peer.listen": f"{HOST}:{member.peer}",
        "rpc.listen": f"{HOST}:{member.rpc}",
        "http.listen": member.http_address,
    }


def _flat(table: Mapping[str, Any], prefix: str = "") -> dict[str, str | int | bool]:
    """Flatten nested tables to `{"rpc.listen": ...}`."""
    found: dict[str, str | int | bool] = {}
    for name, value in table.items():
        key = f"{prefix}{name}"
        found |= _flat(value, f"{key}.") if isinstance(value, dict) else {key: value}
    return found


def _toml(values: Mapping[str, str | int | bool]) -> str:
    """Format settings such as `{"rpc.listen": ...}` as TOML."""
    sections: dict[str, list[str]] = {}
    for key, value in values.items():
        section, _, name = key.rpartition(".")
        # JSON strings, numbers and booleans are also valid TOML.
        sections.setdefault(section, []).append(f"{name} = {json.dumps(value)}")
    lines = sections.pop("", [])
    for section, own in sections.items():
        lines += ["", f"[{section}]", *own]
    return "\n".join(lines) + "\n"
