"""Debian machines with systemd and sshd, on a bridge that has no way out.

They share this kernel. So a power cut takes the link down and kills all processes, but unsynced
data survives it.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from tests import waiting
from tests.hosts import software

NAMES = ("node1", "node2", "node3", "gpu1")
BRIDGE = "10.0.0.254"
PATIENCE_S = 240
NAMESPACES = ("unshare", "--pid", "--fork", "--mount-proc")
# A bridge without a fixed hardware address changes it when a machine leaves.
CREATE_BRIDGE = f"""
ip link add bridge0 address 02:00:00:00:00:01 type bridge
ip address add {BRIDGE}/24 dev bridge0
ip link set bridge0 up
ip link set lo up
"""
SSH_CONFIG = """
User root
IdentityFile {folder}/key
UserKnownHostsFile {folder}/known_hosts
StrictHostKeyChecking accept-new
KexAlgorithms curve25519-sha256
BatchMode yes
LogLevel error
"""

until = partial(waiting.until, within_s=PATIENCE_S, pause_s=0.3)


def _cgroups() -> str:
    return subprocess.getoutput("findmnt --noheadings --first-only -t cgroup2 -o TARGET")


def missing() -> str:
    """Return why no machines can boot here; empty if they can."""
    if os.geteuid():
        return "the machines need root"
    programs = "curl", "debootstrap", "git", "ip", "openssl", "prometheus", "ssh", "unshare"
    if absent := [name for name in programs if not shutil.which(name)]:
        return f"not installed: {', '.join(absent)}"
    if not (os.access(_cgroups(), os.W_OK) and Path("/dev/fuse").exists()):
        return "the machines need /dev/fuse and a writable cgroup2"
    if [*map(int, re.findall(r"\d+", os.uname().release))] < [6, 9]:
        return "reloading a mount needs Linux 6.9"
    find = ["git", "-C", software.ROOT, "cat-file", "-e", software.RELEASE]
    if subprocess.run(find, capture_output=True, check=False).returncode:
        return f"this clone lacks the released commit {software.RELEASE}"
    overlay = "mkdir a b c; mount -t overlay none -o lowerdir=a,upperdir=b,workdir=c a"
    with tempfile.TemporaryDirectory() as folder:
        command = [*NAMESPACES, "--net", "--cgroup", "sh", "-ec", CREATE_BRIDGE + overlay]
        tried = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    return f"no namespaces, bridge or overlay: {tried.stderr}" if tried.returncode else ""


class Network:
    """The machines, and the operator's place on their bridge."""

    def __init__(self, folder: Path, holder: int, stack: ExitStack) -> None:
        self.folder, self._stack = folder, stack
        self.enter = ["nsenter", f"--target={holder}", "--net", "--mount"]
        self.enter += [f"--pid=/proc/{holder}/ns/pid_for_children", "unshare", f"--wd={folder}"]
        self.run("ssh-keygen", "-t", "ed25519", "-N", "", "-f", "key").check_returncode()
        (folder / "ssh_config").write_text(SSH_CONFIG.format(folder=folder))
        self.machines = [Machine(self, name, number) for number, name in enumerate(NAMES, 1)]
        *self.nodes, self.compute = self.machines
        for machine in self.machines:
            stack.callback(machine.remove)

    def run(self, *command: object, stdin: bytes = b"") -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [*self.enter, *map(str, command)], input=stdin, capture_output=True, check=False
        )
        done.stdout, done.stderr = done.stdout.decode(), done.stderr.decode()
        return done

    def start(self, name: str, *command: object, **variables: str) -> subprocess.Popen[bytes]:
        """Start a program that ends with the network, and writes to `name`.log."""
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [*self.enter, *map(str, command)],
                env={"PATH": os.environ["PATH"], "HOME": str(self.folder), **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._stack.callback(process.wait)
        return process


class Machine:
    def __init__(self, network: Network, name: str, number: int) -> None:
        self.network, self.name, self.number = network, name, number
        self.address, self.folder = f"10.0.0.{number}", network.folder / name
        self.disk = self.folder / "disk"
        """The files that differ from the image."""
        self._cgroup = Path(_cgroups(), f"nokv-hosts-{uuid.uuid4().hex}")
        self._set_up_disk()

    def _set_up_disk(self) -> None:
        # ifupdown removes the address at shutdown, which reveals a wrong order of units.
        interface = f"auto host0\niface host0 inet static\n address {self.address}/24"
        for path, text in {
            "etc/hostname": self.name,
            "etc/hosts": f"127.0.0.1 localhost {self.name}",
            "etc/machine-id": uuid.uuid4().hex,
            "etc/resolv.conf": "nameserver 127.0.0.1",
            "etc/environment": "AWS_EC2_METADATA_DISABLED=true",
            "etc/network/interfaces": interface,
            "root/.ssh/authorized_keys": (self.network.folder / "key.pub").read_text(),
        }.items():
            (self.disk / path).parent.mkdir(parents=True, exist_ok=True)
            (self.disk / path).write_text(text + "\n")

    def attempt(self, script: str, stdin: bytes = b"") -> subprocess.CompletedProcess[str]:
        ssh = "ssh", "-F", "ssh_config", self.address
        return self.network.run(*ssh, f"set -eo pipefail\n{script}", stdin=stdin)

    def run(self, script: str, stdin: bytes = b"") -> str:
        """Return the output of a script of root, which must succeed."""
        done = self.attempt(script, stdin)
        assert done.returncode == 0, f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def write(self, path: str, text: str) -> None:
        self.run(f"cat > {path}", text.encode())

    def power_on(self) -> None:
        self._cgroup.mkdir()
        join = "sh", "-ec", 'echo 0 > "$0"; exec "$@"', self._cgroup / "cgroup.procs"
        script = "sh", Path(__file__).with_name("boot.sh"), software.image(), self.folder
        self._process = self.network.start(self.name, *join, *NAMESPACES, "--cgroup", *script)

    def has_booted(self) -> bool:
        assert self._process.poll() is None, self.folder.with_suffix(".log").read_text()
        return self.attempt("systemctl is-active multi-user.target").returncode == 0

    def shut_down(self) -> None:
        self.attempt("systemctl poweroff")  # The connection may end before the answer.
        self._process.wait(PATIENCE_S)
        self.cut_power()

    def cut_power(self) -> None:
        self.network.run("ip", "link", "delete", f"vb-{self.name}")
        self._kill()

    def replace(self) -> None:
        """Cut the power, and put a bare machine in this one's place."""
        self.cut_power()
        shutil.rmtree(self.folder)
        self._set_up_disk()

    def _kill(self) -> None:
        (self._cgroup / "cgroup.kill").write_text("1")
        events = self._cgroup / "cgroup.events"
        until(lambda: "populated 0" in events.read_text(), f"{self.name} is off")
        for folder, _, _ in os.walk(self._cgroup, topdown=False):
            Path(folder).rmdir()

    def remove(self) -> None:
        """Free the cgroup and most of the disk. The journal and the settings remain."""
        if self._cgroup.exists():
            self._kill()
        shutil.rmtree(self.disk / "opt", ignore_errors=True)


def boot(*machines: Machine) -> None:
    for machine in machines:
        machine.power_on()
    for machine in machines:
        until(machine.has_booted, f"{machine.name} has booted")


@contextmanager
def booted(folder: Path) -> Iterator[Network]:
    """Run four bare machines. All processes on their network end with this one."""
    software.image()
    # The shell is process 1 of the namespace, and ends when its input is closed.
    command = [*NAMESPACES, "--net", "sh", "-ec", f"{CREATE_BRIDGE} echo; cat; exit"]
    with (
        ExitStack() as stack,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder,
    ):
        assert holder.stdout.readline(), "the bridge was not created"
        network = Network(folder, holder.pid, stack)
        boot(*network.machines)
        yield network
