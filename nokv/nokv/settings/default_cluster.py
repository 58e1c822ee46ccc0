"""Find the cluster started by `nokv up`. Clients use it if no other cluster is named.

`nokv.local.folder` describes the files of this cluster.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
from pathlib import Path
from typing import NamedTuple

from nokv.errors import ConfigError, Unavailable, quoted
from nokv.settings.user_folders import user_folder


class DefaultCluster(NamedTuple):
    """The cluster in this user's default folder."""

    addresses: str
    """In the format of NOKV_CLUSTER."""
    cluster_id: str
    """Checked by clients, because another user's cluster may listen on the same ports."""
    running: bool
    """Whether at least one node runs."""


def default_folder() -> Path:
    """Return the folder of the `nokv up` cluster."""
    return user_folder("XDG_DATA_HOME") / "local"


def find(folder: Path | None = None) -> DefaultCluster | None:
    """Return the cluster in a folder (default: `default_folder`); None if it contains none.

    Raises:
        ConfigError: the cluster's files cannot be read.
    """
    try:
        folder = folder or default_folder()
    except ConfigError:  # a user without a home directory has no such cluster
        return None
    try:
        members = json.loads((folder / "cluster.json").read_bytes())["members"]
        nodes = [folder / f"node-{member['node']}" for member in members]
        first = next(filter(Path.exists, nodes), nodes[0])  # a lost node has no folder
        identity = json.loads((first / "data" / "node.json").read_bytes())
        ports = [member["rpc_proxy"] or member["rpc"] for member in members]
        return DefaultCluster(
            ",".join(f"127.0.0.1:{port}" for port in ports),
            identity["cluster"]["cluster"],
            any(is_locked(node / "running") for node in nodes),
        )
    except FileNotFoundError:
        return None
    except (OSError, ValueError, LookupError, TypeError) as error:
        message = f"cannot read the local cluster in {folder}: {error}"
        raise ConfigError(message, hint="set NOKV_CLUSTER=host:port,... to use another") from None


def find_running(folder: Path | None = None) -> DefaultCluster:
    """Return the cluster in a folder (default: `default_folder`).

    Raises:
        ConfigError: the folder contains no cluster, or the cluster's files cannot be read.
        Unavailable: the cluster is stopped.
    """
    found = find(folder)
    if found is None and folder is not None:
        message = f"{folder} contains no local cluster"
        raise ConfigError(message, hint=f"create one with: nokv up --dir {quoted(str(folder))}")
    if found is None:
        hint = "set NOKV_CLUSTER=host:port,... or start a local cluster: nokv up"
        raise ConfigError("no cluster is named", hint=hint)
    if not found.running:
        raise stopped(folder)
    return found


def stopped(folder: Path | None = None) -> Unavailable:
    """Return the error for a cluster whose nodes are all stopped."""
    hint = "start it: nokv up, or name another one: export NOKV_CLUSTER=host:port,..."
    if folder:
        hint = f"start it: nokv up --dir {quoted(str(folder))}"
    return Unavailable(f"the cluster in {folder or default_folder()} is stopped", hint=hint)


def is_locked(lock: Path) -> bool:
    """Return whether a process holds the lock on a file (flock(2)), as a running node does."""
    with contextlib.suppress(FileNotFoundError), lock.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
