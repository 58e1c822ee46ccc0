"""The end of the workload `restore`: two drills beside the busy cluster, and then its loss.

The history shows each restored value as a read that lasted for the ten seconds before the loss, or
before the drill. So the checker of registers decides whether it is new enough.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final, NamedTuple

import nokv
from nokv.admin.restore import Choices
from nokv.client.fs import AsyncClient
from nokv.errors import DeadlineExceeded, NokvError, ObjectMissing
from nokv.local.cluster import LocalCluster
from nokv.local.folder import ClusterFolder, NodePorts
from nokv.local.ports import free_ports, release_ports
from nokv.local.restoring import restore_first
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import BLOCKS_PREFIX
from nokv.server.datadir import read_identity
from nokv_campaign.clients import PATIENT
from nokv_campaign.cluster import POLL_S, SETTINGS, Cluster
from nokv_campaign.record import Client
from nokv_campaign.runs import Fault
from nokv_campaign.workloads.restore import TOPS, read_all
from nokv_campaign.workloads.workload import Finding

LOSS_S: Final = 10.0
"""A restore may lack the changes of so many seconds."""
REFUSED_S: Final = 8.0
COLLECT_S: Final = 120.0
EXIT_DAMAGED: Final = 4
BAIT_BYTES: Final = 123_457
"""No other object has this size."""


class _Failed(Exception):
    """A step could not be done."""


class _Copy(NamedTuple):
    """A restored cluster of one node."""

    folder: ClusterFolder
    fs: AsyncClient
    cluster_id: str
    values: dict[str, str | None]


class Disaster:
    """Runs after all other faults, while the clients still work."""

    def __init__(self, nodes: Cluster, client: Client) -> None:
        self.faults: Final[list[Fault]] = []
        self.findings: Final[list[Finding]] = []
        self._nodes = nodes
        self._fs = client.fs
        self._recorder = client.recorder
        self._original = nodes.local.folder
        self._reads: list[tuple[float, float, dict[str, str | None]]] = []
        """The values of each copy, and between which times they must have been current."""

    async def run(self) -> None:
        """Destroy the cluster and its clients, and add the restored values to the history."""
        for name in self._original.environment:  # The copies have no TLS.
            os.environ.pop(name, None)
        try:
            if "upgrade" in self._nodes.run.options.nemesis:
                await _nokv(self._original, "backup", "continuous", "on")
            await _nokv(self._original, "backup", "status", "--wait")
            await self._drill()
            await self._lose_all()
        except (NokvError, _Failed) as error:
            text = f"Drill or restore failed: {error}"
            self.findings.append(Finding(text))
        self._nodes.clients.close()
        self._record()

    async def _drill(self) -> None:
        """Restore twice, while the original collects what the copies do not need."""
        begun_s = self._recorder.now_s()
        async with self._restored("drill-1") as first:
            for top in TOPS:
                await first.fs.write_bytes(f"{top}/drill", bytes(20_000))
            async with self._restored("drill-2") as second:
                await self._fsck(second.folder)
            again = await read_all(first.fs, self._recorder.path)
            if changed := {key: again[key] for key, _ in first.values.items() - again.items()}:
                self.findings.append(Finding(f"The files of a drill have changed: {changed}"))
            await self._fsck(first.folder)
        gone = (f"--gone={one.cluster_id}" for one in (first, second))
        await _nokv(self._original, "backup", "release", *gone)
        await self._fsck(self._original)
        self._note("drill", "two copies", begun_s)

    async def _lose_all(self) -> None:
        gone = _cluster_id(self._original)
        begun_s = await self._await_deletion()
        nodes, lost_s = self._nodes, self._recorder.now_s()
        await asyncio.gather(*(asyncio.to_thread(nodes.kill, node) for node in nodes.nodes))
        nodes.clients.close()
        for node in nodes.nodes:
            self._original.wait_gone(node)
            if node in nodes.disks:
                nodes.disks.pop(node).close()
            for data in self._original.node_path(node).glob("*/"):
                shutil.rmtree(data)
        nodes.accept_uploads()
        async with AsyncExitStack() as stack:
            try:
                copy = await stack.enter_async_context(self._restored("restored", lost_s))
            finally:
                self._note("loss", "all nodes", begun_s)
            await self._fsck(copy.folder)
            await _nokv(copy.folder, "volume", "adopt", f"--gone={gone}")
            for top in TOPS:
                await copy.fs.write_bytes(f"{top}/after", bytes(20_000))
            await _nokv(copy.folder, "gc", "run")
            await self._fsck(copy.folder)

    async def _await_deletion(self) -> float:
        """Return just after the collector has deleted an object that a snapshot had kept.

        Uploads fail for longer than the grace period at first, so a collector
        that does not wait for the bucket deletes it too early. Return when that began.
        """
        fs, store = self._fs, await self._fs.core.object_store()
        folder = f"{TOPS[self._nodes.run.options.seed % 2]}/bait"
        await fs.mkdir(folder)
        kept = await self._store_file(store, folder, BAIT_BYTES)
        await fs.snapshots.create(folder, "bait")
        await fs.unlink(f"{folder}/file")
        # Once a later file is collected, only the snapshot keeps the first one.
        free = await self._store_file(store, folder, BAIT_BYTES + 1)
        await asyncio.sleep(1)  # so that the history retains it no shorter than the first one
        await fs.unlink(f"{folder}/file")
        if await _vanishes(fs, folder, free, COLLECT_S):
            begun_s = self._recorder.now_s()
            self._nodes.refuse_uploads()
            await fs.snapshots.delete("bait")
            if await _vanishes(fs, folder, kept, REFUSED_S):
                return begun_s
            self._nodes.accept_uploads()
            if await _vanishes(fs, folder, kept, COLLECT_S):
                return begun_s
        raise DeadlineExceeded(f"garbage was not collected within {COLLECT_S:g} s")

    async def _store_file(self, store: ObjectStore, folder: str, size: int) -> str:
        """Write a file, and return the name of its object."""
        await self._fs.write_bytes(f"{folder}/file", os.urandom(size))
        page = await store.list(BLOCKS_PREFIX)
        while not (found := [one.name for one in page.objects if one.length == size]):
            assert page.more
            page = await store.list(BLOCKS_PREFIX, page.after)
        return found[0]

    @asynccontextmanager
    async def _restored(self, name: str, lost_s: float = 0.0) -> AsyncIterator[_Copy]:
        """Run a copy of the bucket's latest state during a block."""
        path, ports = self._original.path / name, free_ports(3)
        since_s = (lost_s or self._recorder.now_s()) - LOSS_S
        member, store = NodePorts(1, *ports), self._original.store
        # The second drill must name its cluster, because the first one has changed files.
        source = "bucket:latest" if lost_s else f"bucket:latest/{_cluster_id(self._original)}"
        await restore_first(path, member, store, source, SETTINGS, Choices())
        until_s, folder = self._recorder.now_s(), ClusterFolder(path)
        folder.log_path(1).symlink_to(path / "log")  # where the run collects logs
        with LocalCluster(folder) as cluster:
            cluster.start_node(1)
            await asyncio.to_thread(cluster.wait_ready)
            async with nokv.connect(folder.addresses, config=PATIENT) as fs:
                values = await read_all(fs, self._recorder.path)
                self._reads.append((max(0, since_s), until_s, values))
                if await fs.exists(f"{TOPS[0]}/drill"):
                    self.findings.append(Finding(f"{name} was restored from a drill."))
                yield _Copy(folder, fs, _cluster_id(folder), values)
        release_ports(ports)

    async def _fsck(self, folder: ClusterFolder) -> None:
        """Report all damage except leaked objects: the uploads of lost sessions leak."""
        output = await _nokv(folder, "fsck", "--deep", "--json", accepted=EXIT_DAMAGED)
        for one in json.loads(output)["findings"]:
            if one["kind"] != "leaked":
                text = f"{one['kind']}: {one['what']}: {one['detail']}"
                self.findings.append(Finding(f"fsck of {folder.path.name} found {text}"))

    def _note(self, name: str, harmed: str, begun_s: float) -> None:
        self.faults.append(Fault(name, harmed, round(begun_s, 3), round(self._recorder.now_s(), 3)))

    def _record(self) -> None:
        """Insert the reads of the copies into the history, which no client writes any more."""
        recorder = self._recorder
        for since_s, until_s, values in self._reads:
            for key, value in values.items():
                process = recorder.new_process()
                for kind, shown, at_s in ("invoke", None, since_s), ("ok", value, until_s):
                    recorder.add(
                        process, kind, "read", shown, key=key, time=int(at_s * 1e9), note=True
                    )
        lines = recorder.path.read_bytes().splitlines(keepends=True)
        lines.sort(key=lambda one: json.loads(one)["time"])
        recorder.path.write_bytes(b"".join(lines))


def _cluster_id(folder: ClusterFolder) -> str:
    return read_identity(folder.first_path / "data").cluster.cluster


async def _vanishes(fs: AsyncClient, folder: str, name: str, timeout_s: float) -> bool:
    """Return whether an object is deleted in time."""
    store = await fs.core.object_store()
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            with suppress(ObjectMissing):
                while await store.head(name):
                    await fs.utime(folder)  # cluster time passes only with entries
                    await asyncio.sleep(POLL_S)
            return True
    return False


async def _nokv(folder: ClusterFolder, *arguments: str, accepted: int = 0) -> bytes:
    """Run an operator's command, and return its output. Another exit code raises an error."""
    command = [sys.executable, "-m", "nokv", *arguments, f"--config={folder.first_path}/node.toml"]
    pipe, environ = asyncio.subprocess.PIPE, os.environ | folder.environment
    process = await asyncio.create_subprocess_exec(*command, env=environ, stdout=pipe, stderr=pipe)
    output, errors = await process.communicate()
    if process.returncode not in (0, accepted):
        text = (output + errors).decode(errors="replace")[-2000:]
        raise _Failed(f"nokv {' '.join(arguments)} in {folder.path.name}: {text}")
    return output
