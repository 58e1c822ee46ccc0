"""The three processes of the driver on one machine, and a caller that acts as Kubernetes.

They run in a mount and PID namespace whose /mnt is shared, like the kubelet's directory. Plugin and
mounter each get a further mount namespace, as in their containers, so that their mounts must
propagate. The mounter is the first process of a PID namespace: its end ends all its mounts.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Self

import grpc
import pytest
from google.protobuf.message import Message
from tests import waiting

from nokv.local.ports import free_ports, release_ports
from nokv.testing.cluster import probe
from nokv_csi.spec import csi_pb2 as csi

PREPARE = "mount -t tmpfs tests /mnt; mount --make-shared /mnt; echo ready; exec cat"
CONTAINER = ("unshare", "--mount", "--propagation", "unchanged")
WAIT_S = 90.0
MIB = 1 << 20

METHODS = {
    method.name: method
    for name in ("Identity", "Controller", "Node")
    for method in csi.DESCRIPTOR.services_by_name[name].methods
}

until = partial(waiting.until, within_s=WAIT_S)


def capability(mode: str = "MULTI_NODE_MULTI_WRITER", **mount: Any) -> dict[str, Any]:
    return {"access_mode": {"mode": mode}, "mount": mount}


def children(process: int) -> list[int]:
    tasks = Path(f"/proc/{process}/task").glob("*/children")
    return [int(one) for task in tasks for one in task.read_text().split()]


class Caller:
    """Calls the sockets controller.sock and node.sock in a folder."""

    def __init__(self, sockets: Path) -> None:
        self.sockets = sockets
        self.finished = 0

    def endpoint(self, name: str) -> str:
        return f"unix://{self.sockets}/{name}.sock"

    def once(self, method: str, timeout_s: float = WAIT_S, /, **fields: Any) -> Any:
        described = METHODS[method]
        endpoint = self.endpoint("node" if method.startswith("Node") else "controller")
        request: Message = getattr(csi, described.input_type.name)(**fields)
        with grpc.insecure_channel(endpoint, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            send = channel.unary_unary(f"/{described.containing_service.full_name}/{method}")
            answer = send(request.SerializeToString(), timeout=timeout_s)
        return getattr(csi, described.output_type.name).FromString(answer)

    def call(self, method: str, /, **fields: Any) -> Any:
        """Call twice, as after a lost answer. Both answers must be the same."""
        first = self.once(method, **fields)
        assert self.once(method, **fields) == first
        return first

    def finish(self, method: str, /, **fields: Any) -> Any:
        """Repeat a call until it succeeds, as Kubernetes does."""

        def attempt() -> list[Any]:
            with suppress(grpc.RpcError):
                return [self.once(method, **fields)]
            return []

        (answer,) = until(attempt)
        self.finished += 1
        return answer

    def refused(self, method: str, timeout_s: float = WAIT_S, /, **fields: Any) -> str:
        """Return the status code of a call that must fail."""
        with pytest.raises(grpc.RpcError) as caught:
            self.once(method, timeout_s, **fields)
        return caught.value.code().name

    def create(self, name: str, size: int = 64 * MIB, **more: Any) -> csi.Volume:
        return self.call("CreateVolume", **creation(name, size, **more)).volume


def creation(name: str, size: int = 64 * MIB, **more: Any) -> dict[str, Any]:
    """Return the fields of a CreateVolume."""
    modes = [capability("SINGLE_NODE_MULTI_WRITER")]
    wanted = {"required_bytes": size}
    return {"name": name, "capacity_range": wanted, "volume_capabilities": modes, **more}


class Machine(Caller):
    def __init__(self, addresses: str, folder: Path) -> None:
        self._short = tempfile.TemporaryDirectory()  # the path of a socket has 107 bytes at most
        super().__init__(Path(self._short.name))
        self.folder = folder
        self._addresses = addresses
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        (self._port,) = free_ports(1)
        self._boot()

    def _boot(self) -> None:
        command = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        self._keeper = subprocess.Popen(
            [*command, "sh", "-ec", PREPARE], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._keeper.stdout.readline() == b"ready\n"
        spaces = f"/proc/{self._keeper.pid}/ns"
        self.enter = ("nsenter", f"--mount={spaces}/mnt", f"--pid={spaces}/pid_for_children")

    def _power_off(self) -> None:
        self._keeper.communicate()
        for process in self._running.values():
            process.wait()
        self._running.clear()

    def reboot(self) -> None:
        """Lose all processes and mounts. The mounter's records remain."""
        self._power_off()
        self._boot()
        self.start("controller", "node", "mounter")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._power_off()
        self._short.cleanup()
        release_ports([self._port])

    # ------------------------------------------------------------ processes

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def start(self, *names: str) -> None:
        """Start processes of the driver, and wait until they listen."""
        socket = f"{self.sockets}/mounter.sock"
        arguments = {
            "controller": [f"--endpoint={self.endpoint('controller')}"],
            "node": [f"--endpoint={self.endpoint('node')}", "--node-id=n1", f"--mounter={socket}"],
            "mounter": [
                *(f"--socket={socket}", f"--metrics=127.0.0.1:{self._port}"),
                f"--cache-dir={self.folder}/cache",
            ],
        }
        starts = {}
        for name in names:
            cluster = {} if name == "node" else {"NOKV_CLUSTER": self._addresses}
            first = ("--pid", "--fork", "--mount-proc") if name == "mounter" else ()
            command = [*CONTAINER, *first, sys.executable, "-m", "nokv", "csi", name]
            with self.log(name).open("ab") as log:
                starts[name] = log.tell()
                self._running[name] = subprocess.Popen(
                    [*self.enter, *command, *arguments[name]],
                    env=os.environ | cluster,
                    stdout=log,
                    stderr=log,
                )
        for name, start in starts.items():
            until(lambda name=name, start=start: self._listens(name, start))

    def _listens(self, name: str, start: int) -> bool:
        text = self.log(name).read_bytes()[start:]
        assert self._running[name].poll() is None, text
        return b".sock is ready" in text

    def process(self, name: str) -> int:
        (found,) = children(self._running[name].pid)
        return children(found)[0] if name == "mounter" else found

    def end(self, name: str, number: int = signal.SIGKILL) -> int:
        """Send a signal to a process of the driver, and return its exit code."""
        os.kill(self.process(name), number)
        return self._running.pop(name).wait(WAIT_S)

    def mount_of(self, volume: Volume) -> int:
        """Return the mounter's child for a volume."""
        (found,) = (
            one
            for one in children(self.process("mounter"))
            if f"\0{volume.staging}\0" in Path(f"/proc/{one}/cmdline").read_text()
        )
        return found

    def page(self, path: str = "/metrics") -> str:
        code, page = probe(f"127.0.0.1:{self._port}", path, WAIT_S)
        assert code == 200
        return page.decode()

    def metric(self, name: str, volume: Volume) -> float | None:
        line = rf'(?m)^{name}{{volume="{re.escape(volume.id)}"}} (\S+)$'
        return float(found[1]) if (found := re.search(line, self.page())) else None

    # ------------------------------------------------------------ files

    def path(self, path: str) -> Path:
        """Return a path of the machine as this process can open it."""
        return Path(f"/proc/{self._keeper.pid}/root{path}")

    def mounts(self, path: str) -> int:
        """Return how many mounts are stacked at a path."""
        return Path(f"/proc/{self._keeper.pid}/mountinfo").read_text().count(f" {path} ")

    def shell(self, script: str, *prefix: str) -> subprocess.CompletedProcess[str]:
        command = [*self.enter, *prefix, "sh", "-ec", script]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)


class Volume:
    """A volume as the kubelet uses it."""

    def __init__(
        self, machine: Machine, name: str, volume: csi.Volume, how: dict[str, Any] | None = None
    ) -> None:
        self._machine = machine
        self._name = name
        self.id = volume.volume_id
        self.staging = f"/mnt/{name}/staging"
        self.place = {"volume_id": self.id, "staging_target_path": self.staging}
        self.fields = self.place | {
            "volume_context": dict(volume.volume_context),
            "volume_capability": how or capability("SINGLE_NODE_MULTI_WRITER"),
        }
        machine.path(self.staging).mkdir(parents=True, exist_ok=True)

    def target(self, pod: str) -> str:
        return f"/mnt/{self._name}/{pod}"

    def stage(self) -> None:
        self._machine.call("NodeStageVolume", **self.fields)

    def publish(self, pod: str, **more: Any) -> Path:
        fields = self.fields | {"target_path": self.target(pod), **more}
        self._machine.call("NodePublishVolume", **fields)
        return self._machine.path(self.target(pod))

    def remove(self, *pods: str) -> None:
        """Unpublish and unstage it. Nothing may remain."""
        for target in map(self.target, pods):
            self._machine.call("NodeUnpublishVolume", volume_id=self.id, target_path=target)
            assert not self._machine.mounts(target)
            assert not self._machine.path(target).exists()
        self._machine.call("NodeUnstageVolume", **self.place)
        assert not self._machine.mounts(self.staging)
        assert not list(self._machine.path(self.staging).iterdir())

    def health(self) -> list[str]:
        found = self._machine.once("NodeGetVolumeHealth", volume_id=self.id).volume_health
        return [csi.VolumeHealthErrorType.Name(one.status) for one in found.health_statuses]
