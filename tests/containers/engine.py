"""A Docker engine for tests, in namespaces of its own.

The machine's packet filter, bridges and addresses stay as they are, and containers reach no other
machine. All of it ends with this process.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import docker

NAMESPACES = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
START_S = 60.0
SCRIPT = """
ip link set lo up
mount --make-rshared /  # as systemd does, but only with the containers of this engine
roots="--data-root $0/data --exec-root $0/exec"
exec dockerd --host "unix://$0/socket" --pidfile "$0/pid" $roots --cgroup-parent /
"""
"""Below the root of the cgroups, each container gets as much of the CPU as another process."""


def missing() -> str:
    """Return why no engine can run here; empty if it can."""
    if os.geteuid():
        return "containers need root"
    absent = [name for name in ("dockerd", "ip", "unshare") if shutil.which(name) is None]
    if absent:
        return f"not installed: {', '.join(absent)} (Debian: apt install docker.io iproute2)"
    if subprocess.run([*NAMESPACES, "true"], check=False, capture_output=True).returncode:
        return "this machine refuses new namespaces"
    return ""


class Engine(NamedTuple):
    """A running engine."""

    host: str
    """The value of DOCKER_HOST for its clients."""
    client: docker.DockerClient
    enter: list[str]
    """The beginning of a command that runs beside it."""


@contextmanager
def engine() -> Iterator[Engine]:
    """Start an engine, and end it with all containers after the block."""
    folder = Path(tempfile.mkdtemp(prefix="engine-", dir="/var/tmp"))
    host = f"unix://{folder}/socket"
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            [*NAMESPACES, "sh", "-ec", SCRIPT, str(folder)], stdout=log, stderr=log
        )
    first = process.pid
    try:
        client = _connect(host, process, folder / "log")
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        first = int(children[0])
        enter = ["nsenter", f"--target={first}", "--net", "--mount", "--pid"]
        try:
            yield Engine(host, client, [*enter, "env", f"DOCKER_HOST={host}"])
        finally:
            for container in client.containers.list(all=True):
                container.remove(force=True)  # Otherwise its cgroups remain, and may be frozen.
            client.close()
    finally:
        os.kill(first, signal.SIGKILL)  # It ends after all other processes of the namespace.
        process.wait()
        shutil.rmtree(folder)


def _connect(host: str, process: subprocess.Popen[bytes], log: Path) -> docker.DockerClient:
    import docker

    end_s = time.monotonic() + START_S
    while not Path(host.removeprefix("unix://")).exists():
        assert process.poll() is None, log.read_text()
        assert time.monotonic() < end_s, log.read_text()
        time.sleep(0.05)
    return docker.DockerClient(host)  # The engine answers when it is ready.
