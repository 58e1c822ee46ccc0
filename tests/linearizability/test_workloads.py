"""Each workload holds on a healthy cluster, and finds a planted bug of the layer that it watches.

A planted bug replaces one function by name.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import nokv.client.fs
from nokv.client.files.locks import AsyncLock
from nokv.client.fs import AsyncClient
from nokv.client.watch import Watch
from nokv.local.cluster import LocalCluster
from nokv.local.folder import NodePorts, create
from nokv.local.ports import free_ports
from nokv.types.commands import PublishMode
from nokv_campaign import runs
from nokv_campaign.campaign import play
from nokv_campaign.clients import Clients, start_mounts
from nokv_campaign.cluster import SETTINGS
from nokv_campaign.record import Client, Recorder
from nokv_campaign.runs import Options
from nokv_campaign.workloads import WORKLOADS
from nokv_campaign.workloads.workload import Finding, check

pytestmark = pytest.mark.cluster

STEPS = 10
MORE = 40
ON_MOUNTS = 150
LONGER = {"sqlite": 1000, "paths": 3000}
CHANGES = 40


def work(name: str, addresses: str, path: Path, steps: int, secret: str = "") -> list[Finding]:
    """Let a client do so many steps beside the others, and return what the checker finds."""
    recorder = Recorder(path)
    workload = WORKLOADS[name]()

    async def step(client: Client) -> None:
        for _ in range(steps):
            await workload.step(client)

    asyncio.run(play(workload, addresses, recorder, 7, step, secret=secret))
    recorder.close()
    return workload.check(path)


# ---------------------------------------------------------------- planted bugs


def ignore_the_condition(*_: object, **__: object) -> PublishMode:
    return PublishMode.REPLACE


@asynccontextmanager
async def pin_nothing(self: AsyncClient, *_: object) -> AsyncIterator[AsyncClient]:
    yield self


async def link_and_unlink(self: AsyncClient, source: str, target: str, **_: object) -> None:
    await self.link(source, target)
    await self.unlink(source)


def read_the_present(self: AsyncClient, *_: object) -> AsyncClient:
    return self


async def wait_for_nothing(*_: object) -> None:
    """Believe that the lock was granted."""


async def continue_too_late(
    self: Watch, *arguments: Any, open_at: Callable[..., Any] = Watch._open_at
) -> None:
    self._received += 1
    await open_at(self, *arguments)


BUGS: dict[str, tuple[Any, str, Callable[..., Any]]] = {
    "registers": (nokv.client.fs, "_publish_mode", ignore_the_condition),
    "publish": (AsyncClient, "pinned", pin_nothing),
    "bank": (AsyncClient, "rename", link_and_unlink),
    "snapshots": (AsyncClient, "at", read_the_present),
    "watches": (Watch, "_open_at", continue_too_late),
    "locks": (AsyncLock, "_wait", wait_for_nothing),
}


@pytest.mark.planted("campaign", "name")
@pytest.mark.parametrize("name", BUGS)
def test_a_workload_holds_and_finds_its_bug(
    name: str, nokv_cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert work(name, nokv_cluster.addresses, tmp_path / "held", STEPS) == []
    with nokv.connect_sync(nokv_cluster.addresses) as fs:
        fs.remove_tree(WORKLOADS[name].top)
        for snapshot in fs.snapshots.list():
            fs.snapshots.delete(snapshot.name)
    monkeypatch.setattr(*BUGS[name])
    (found,) = work(name, nokv_cluster.addresses, tmp_path / "broken", MORE)
    assert found.operations
    # Equal seeds choose equal operations.
    assert requests(tmp_path / "held")[:STEPS] == requests(tmp_path / "broken")[:STEPS]


def requests(history: Path) -> list[object]:
    """The operations of the first client, without what depends on answers."""
    records = [json.loads(line) for line in history.read_text().splitlines()]
    return [
        (one["f"] == "read", one["key"])
        for one in records
        if one["process"] == 1 and one["type"] == "invoke"
    ]


# ---------------------------------------------------------------- in processes of their own

IN_MOUNT = {
    "locks": """
from nokv_fuse.files.file import File

async def publish_mapped(self):
    pass

File.publish_mapped = publish_mapped
""",
    "sqlite": """
from nokv.types.locks import ReturnLock
from nokv_fuse.files import cached_locks

# A mount returns its cached lock without the locks of its programs.
cached_locks.ReturnLock = lambda view, inode, owner, held=(): ReturnLock(view, inode, owner)
""",
    "paths: names": """
from nokv_fuse.live.kernel_entries import Entries

# The kernel keeps the names of files for a second.
Entries._name_s = lambda self, attr: None
""",
    "paths: moves": """
from nokv_fuse.metadata.moves import Moves

# A command does not depend on the path that its call has used.
Moves.guard = lambda self, nodes, check, command: command(())
""",
    "paths: own changes": """
from nokv_fuse.metadata.directory_cache import DirectoryCache

# A mount keeps the attributes of a file that it has changed.
DirectoryCache.drop_inode = lambda self, at, inode: None
""",
    "appends": """
from nokv_fuse.files.contents import Contents

Contents.append = lambda self, data, now_ns: self.write(self.size, data, now_ns)
""",
    "opens": """
from msgspec.structs import replace
from nokv_fuse.metadata.delegations import Delegations

polled = Delegations.polled
Delegations.polled = lambda self, reply, ns: polled(self, replace(reply, directories=()), ns)
""",
}
"""An unlock publishes nothing; a mount appends where it believes the end to be; it acknowledges a
recall and keeps its memory."""


def work_on_mounts(name: str, address: str, folder: Path) -> list[Finding]:
    """Let processes work on two mounts, and return what the checker finds."""
    run = runs.create(folder, Options(name, (), 1.0, 7))
    recorder = Recorder(run.history)

    caches = "--cache-metadata" in WORKLOADS[name].mount_options

    def has_enough() -> bool:
        lines = [one for one in run.history.read_text().splitlines() if '"ok"' in one]
        if not caches:
            return len(lines) >= LONGER.get(name, ON_MOUNTS)
        changes = sum('"write"' in one and '"note"' not in one for one in lines)
        return changes >= CHANGES and not WORKLOADS[name].is_void(run.history)

    async def wait(_: Client) -> None:
        while not has_enough():  # noqa: ASYNC110  of processes
            await asyncio.sleep(0.05)

    with ExitStack() as stack:
        stack.callback(recorder.close)
        clients = Clients(run, address, recorder, start_mounts(run, address, recorder, stack))
        stack.callback(clients.close)
        assert asyncio.run(clients.play(wait)) == []
    for log in run.cluster.glob("client-*/log"):
        assert log.read_text() == ""
    return check(run.history, name)


@pytest.mark.fuse
@pytest.mark.planted("campaign", "bug")
@pytest.mark.parametrize("bug", IN_MOUNT)
def test_a_workload_on_mounts_holds_and_finds_its_bug(
    bug: str, address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = bug.partition(":")[0]
    assert work_on_mounts(name, address, tmp_path / "held") == []
    with nokv.connect_sync(address) as fs:
        for snapshot in fs.snapshots.list():
            fs.snapshots.delete(snapshot.name)
        fs.remove_tree(f"/{name}")
    (tmp_path / "sitecustomize.py").write_text(IN_MOUNT[bug])
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    # A mount with a bug may fail a last step for ever, but the history has to show the bug.
    monkeypatch.setattr("nokv_campaign.clients.LAST_S", 0.0)
    (found,) = work_on_mounts(name, address, tmp_path / "broken")
    assert found.operations


CAMPAIGN = """
import signal, sys, time
from pathlib import Path
from nokv_campaign import runs
from nokv_campaign.clients import Clients
from nokv_campaign.mounts import Mount
from nokv_campaign.record import Recorder

run = runs.create(Path(sys.argv[1]), runs.Options("registers", (), 1.0, 7))
mount = Mount(run.cluster / "mount-1", sys.argv[2])
mount.start()
clients = Clients(run, sys.argv[2], Recorder(run.history), [mount])
clients.start(1)
while '"invoke"' not in run.history.read_text():
    time.sleep(0.05)
clients.pause(1)
mount.signal(signal.SIGSTOP)
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.mark.more
@pytest.mark.fuse
def test_clients_and_mounts_end_with_a_killed_campaign(address: str, tmp_path: Path) -> None:
    """Also those that are suspended."""

    def left() -> list[str]:
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                found.append((process / "cmdline").read_bytes().decode(errors="replace"))
        return [one for one in found if f"{tmp_path}/runs/" in one]

    command = [sys.executable, "-c", CAMPAIGN, str(tmp_path / "runs"), address]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe) as campaign:
        assert campaign.stdout is not None
        assert campaign.stdout.readline() == b"ready\n"
        assert len(left()) >= 2
        campaign.kill()
    end_s = time.monotonic() + 30
    while left():
        assert time.monotonic() < end_s, left()
        time.sleep(0.05)


IN_NODE = {
    "collector": """
import nokv.server.worker.garbage_collector as collector

collector.gaps = lambda ranges, first, end: iter([(first, end - 1)] if first < end else [])
""",
    "merges: last step": """
from msgspec.structs import replace
from nokv.state.ops.merging import merge

run = merge.run_steps
merge.run_steps = lambda ctx, at, op, *more: run(ctx, at, replace(op, steps=op.steps[:-1]), *more)
""",
    "tokens: scope": """
from nokv.state.tree.token_cover import Cover

Cover.may_write = lambda self, view: True
""",
    "tokens: revocation": """
from nokv.server.net import token_auth

token_auth.CONFIRM_S, token_auth.TRUST_S = 300, 600
""",
}
"""The collector forgets which uploads were published; a merge leaves out its last step; a token may
write wherever it may read; a node confirms its tokens too rarely."""


@pytest.mark.allow_logs("was revoked")
@pytest.mark.planted("campaign", "bug")
@pytest.mark.parametrize(
    ("bug", "steps", "shown"),
    [
        ("collector", MORE, "missing"),
        ("merges: last step", STEPS, "incomplete|wrong bytes|beside"),
        ("tokens: scope", 1, "forbidden|could"),
        ("tokens: revocation", 1, "revoked|could"),
    ],
)
def test_a_bug_in_a_node_is_found(bug: str, steps: int, shown: str, tmp_path: Path) -> None:
    name = bug.partition(":")[0]
    (tmp_path / "sitecustomize.py").write_text(IN_NODE[bug])
    settings = {"worker.interval_ms": 50, "worker.grace_ms": 500, "worker.sweep_interval_ms": 100}
    settings["sessions.start_history"] = False
    member = NodePorts(1, *free_ports(3))
    with LocalCluster(create(tmp_path / "cluster", [member], settings=settings)) as cluster:
        cluster.start_node(1, environ={"PYTHONPATH": str(tmp_path)})
        cluster.wait_ready()
        cluster.wait_upgraded()
        secret = cluster.folder.token if WORKLOADS[name].needs_secret else ""
        (found,) = work(name, cluster.addresses, tmp_path / "broken", steps, secret)
    assert any(re.search(shown, str(one.result).lower()) for one in found.operations)


SHARE_TOO_LATE = """
from nokv.client.pieces import write

def choose_too_late(indexes, keys, choose=write._choose):
    ranges, places = choose(indexes, keys)
    return [one._replace(offset=one.offset + 1) for one in ranges], places

write._choose = choose_too_late
"""


@pytest.mark.planted("campaign", "checkpoints")
def test_a_bug_in_the_ranks_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rank reuses a frozen piece from the wrong offset of the earlier step."""
    (tmp_path / "sitecustomize.py").write_text(SHARE_TOO_LATE)
    with LocalCluster.start(1, settings=SETTINGS) as cluster:
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
        (found,) = work("checkpoints", cluster.addresses, tmp_path / "broken", 1)
    assert any("wrong bytes" in str(one.result) for one in found.operations)
