"""The folder that each run leaves.

    run.json        the options of the run
    history.jsonl   each request and answer of the clients, and notes about faults
    errors.jsonl    each error that a client got
    applied/        the committed log, if the workload needs it
    faults.json     the faults and when they happened
    verdict.json    what was found
    index.html      all of it as a page
    junit.xml       the verdict for CI
    created.json    the prefix in a user's bucket, or the workspace in a user's cluster, until the
                    run has removed it
    logs/           the logs of nodes, clients and mounts

While it runs, `cluster/` contains the nodes, and `running` is locked.
"""

from __future__ import annotations

import fcntl
import os
import re
import secrets
import shlex
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from nokv.errors import ConfigError
from nokv.local.folder import ClusterFolder
from nokv.settings.default_cluster import is_locked
from nokv_campaign.disks import NEED_DISKS
from nokv_campaign.powercut.server import unmount
from nokv_campaign.record import ERRORS, Error
from nokv_campaign.workloads.workload import Finding

T = TypeVar("T")

CREATED: Final = "created.json"
OWN: Final = "nokv-campaign-"
"""Begins the name of each prefix or workspace that a run creates."""


class Options(msgspec.Struct, frozen=True):
    """What a run does. Equal options choose equal faults and operations."""

    workload: str
    nemesis: tuple[str, ...]
    time_s: float
    seed: int
    nodes: int = 3
    hosts: str = "processes"
    image: str = ""
    """The image that nodes and clients run; empty: the NoKV of this machine."""
    shards: int = 1
    """With 2, all that clients use lies on the second shard."""
    tls: bool = False
    """Whether processes use TLS. Containers always do."""
    store: str = ""
    """A user's bucket and prefix, as `s3://BUCKET/PREFIX`; empty: the run has its own store."""
    endpoint: str = ""
    region: str = ""
    kms_key: str = ""
    cluster: str = ""
    """The addresses of a user's cluster; empty: the run starts its own."""

    @property
    def places(self) -> int:
        """The most nodes that run at the same time."""
        return self.nodes + ("members" in self.nemesis)

    @property
    def command(self) -> str:
        """The command that repeats the run."""
        nemesis = f" --nemesis {','.join(self.nemesis)}" if self.nemesis else ""
        work = f"--workload {self.workload}{nemesis} --time {self.time_s:g} --seed {self.seed}"
        if self.cluster:
            return f"nokv-campaign run --cluster {shlex.quote(self.cluster)} {work}"
        texts = {
            "--image": self.image,
            "--store": self.store,
            "--endpoint": self.endpoint,
            "--region": self.region,
            "--kms-key": self.kms_key,
        }
        given = "".join(f" {name} {shlex.quote(text)}" for name, text in texts.items() if text)
        tls = " --tls" if self.tls else ""
        return (
            f"nokv-campaign run --hosts {self.hosts}{given}{tls} --nodes {self.nodes}"
            f" --shards {self.shards} {work}"
        )


class Fault(msgspec.Struct, frozen=True):
    """A fault that happened, in seconds since the beginning."""

    name: str
    harmed: str
    """For example `node 2`."""
    begun_s: float
    ended_s: float
    effect: str = ""
    """What was seen of it, for example `state format 18 became 20`."""


class Outcome(Enum):
    """The result of a run."""

    HELD = "held"
    VIOLATION = "violation"
    NO_PROGRESS = "no progress"
    UNKNOWN = "unknown"


EXIT: Final = {
    Outcome.HELD: 0,
    Outcome.VIOLATION: 1,
    Outcome.NO_PROGRESS: 3,
    Outcome.UNKNOWN: 4,
}


class Verdict(msgspec.Struct, frozen=True):
    """The result of a run and its reasons."""

    outcome: Outcome
    recovery: tuple[Finding, ...]
    """What the cluster did wrong after the faults had ended."""
    findings: tuple[Finding, ...]
    """What the checker of the workload found."""
    only_deadlines: bool = False
    """Whether there are violations, and each is a late success, not a hang or a wrong result."""

    @property
    def all_findings(self) -> tuple[Finding, ...]:
        """Everything that was found."""
        return self.recovery + self.findings


class Run:
    """The folder of one run."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.name: Final = path.name
        self.history: Final = path / "history.jsonl"
        self.cluster: Final = path / "cluster"

    @property
    def options(self) -> Options:
        """The options of the run."""
        return self._load("run.json", Options)

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults that happened."""
        return self._load("faults.json", tuple[Fault, ...])

    @property
    def errors(self) -> list[Error]:
        """The errors that clients got, without a last record that is incomplete."""
        path = self.path / ERRORS
        lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
        try:
            return [msgspec.json.decode(line, type=Error) for line in lines]
        except msgspec.DecodeError as error:
            raise ConfigError(f"{path} is damaged: {error}") from None

    @property
    def created(self) -> str:
        """What the run has yet to remove from a user's bucket or cluster; empty if nothing."""
        if not (self.path / CREATED).exists():
            return ""
        created = self._load(CREATED, str)
        if not re.search(rf"/{OWN}[0-9a-f]{{16}}\Z", created):  # Nothing else may be removed.
            raise ConfigError(f"{self.path / CREATED} is damaged: it names {created!r}")
        return created

    def will_create(self, parent: str) -> None:
        """Choose a new name below a prefix or directory, and save it as `created`."""
        self.save(CREATED, f"{parent.rstrip('/')}/{OWN}{secrets.token_hex(8)}")

    def has_removed(self) -> None:
        """Forget `created`, because it no longer exists."""
        (self.path / CREATED).unlink()

    @property
    def workspace(self) -> str:
        """The directory in a user's cluster that the clients use; otherwise empty."""
        return self.created if self.options.cluster else ""

    @property
    def is_complete(self) -> bool:
        """Whether the run came to its end, so that it can be judged."""
        return (self.path / "recovery.json").exists()

    @property
    def recovery(self) -> tuple[Finding, ...]:
        """What the cluster did wrong after the faults had ended."""
        return self._load("recovery.json", tuple[Finding, ...])

    @property
    def verdict(self) -> Verdict | None:
        """What was found; None if the run was interrupted."""
        if not (self.path / "verdict.json").exists():
            return None
        return self._load("verdict.json", Verdict)

    def _load(self, name: str, kind: type[T]) -> T:
        path = self.path / name
        try:
            return msgspec.json.decode(path.read_bytes(), type=kind)
        except msgspec.DecodeError as error:
            raise ConfigError(f"{path} is damaged: {error}") from None

    def save(self, name: str, value: Any) -> None:
        """Write one of the JSON files."""
        (self.path / name).write_bytes(msgspec.json.format(msgspec.json.encode(value)) + b"\n")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Mark the run as alive, and remove its cluster afterwards, except for the logs."""
        with (self.path / "running").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                yield
            finally:
                self.clean()

    def clean(self) -> None:
        """End the nodes and keep their logs. Remove everything that only the cluster needs.

        Nodes end with the campaign, but suspended ones can't.

        Raises:
            ConfigError: the run used containers, and no Docker engine answers.
        """
        if self.options.hosts == "containers":
            from nokv_campaign import containers

            containers.remove(self.name)
        elif (self.cluster / "cluster.json").exists():
            folder = ClusterFolder(self.cluster)
            for member in folder.members:
                folder.signal(member.node, signal.SIGKILL)
                folder.wait_gone(member.node)
        self.unmount_disks()
        for log in self.cluster.glob("*/log"):
            (self.path / "logs").mkdir(exist_ok=True)
            log.replace(self.path / "logs" / f"{log.parent.name}.log")
        shutil.rmtree(self.cluster, ignore_errors=True)
        (self.path / "running").unlink(missing_ok=True)

    def unmount_disks(self) -> None:
        """Unmount what a killed container of the campaign has mounted for the nodes."""
        if NEED_DISKS.intersection(self.options.nemesis):
            for node in self.cluster.glob("node-*"):
                unmount(node / "data")


def create(folder: Path, options: Options) -> Run:
    """Create the folder of a new run. Clean up after runs that were killed."""
    for run in all_runs(folder):
        if run.cluster.exists() and not is_locked(run.path / "running"):
            with suppress(ConfigError):  # Without an engine, there are no containers either.
                run.clean()
    stamp = time.strftime("%Y%m%d-%H%M%S")
    run = Run(folder.absolute() / f"{stamp}-{options.workload}-{options.seed}-{os.getpid()}")
    run.path.mkdir(parents=True)
    run.save("run.json", options)
    run.save("faults.json", ())
    return run


def all_runs(folder: Path) -> list[Run]:
    """Return all runs in a folder, the oldest first."""
    return [Run(path.parent) for path in sorted(folder.glob("*/run.json"))]
