"""The processes of a cluster, and the processor time, memory and syncs that they use."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from nokv.local.cluster import probe
from nokv.local.folder import ClusterFolder
from nokv.testing.cluster import LocalCluster


def shard_pids(cluster: LocalCluster) -> list[int]:
    """Return the process of the first shard of each running node."""
    return [int(status["pid"]) for node in cluster.nodes if (status := cluster.status(node))]


def node_pids(cluster: LocalCluster) -> list[list[int]]:
    """Return supervisor, shards and worker of each node: they are one process group."""
    groups: dict[int, list[int]] = {os.getpgid(pid): [] for pid in shard_pids(cluster)}
    for path in Path("/proc").iterdir():
        with contextlib.suppress(ProcessLookupError, ValueError):
            groups.get(os.getpgid(int(path.name)), []).append(int(path.name))
    return list(groups.values())


def cpu_s(pids: Sequence[int]) -> float:
    """Return the processor time of processes so far."""
    # These are the clocks of clock_getcpuclockid(3). /proc/PID/stat counts in steps of 10 ms.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def main_thread_s(pid: int) -> float:
    """Return the processor time of a process's first thread so far."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def with_descendants(pid: int) -> list[int]:
    """Return a process and all processes below it."""
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parent = int((path / "stat").read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(path.name))
    found = [pid]
    for one in found:
        found += children.get(one, ())
    return found


def memory_mib(pids: Sequence[int], kind: str) -> float:
    """Return the processes' memory of one kind (proc(5): smaps_rollup)."""
    kib = 0
    for pid in pids:
        rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
        found = re.search(rf"^{kind}:\s+(\d+) kB", rollup, re.MULTILINE)
        assert found is not None
        kib += int(found[1])
    return kib / 1024


def anonymous_mib(pid: int) -> float:
    """Return a process's memory without mapped files, cheaply; 0 after it has exited."""
    found = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1024 if found else 0.0


def state_file(cluster: LocalCluster) -> Path:
    """Return the largest database file of the nodes."""
    return max(cluster.folder.path.rglob("data.mdb"), key=lambda path: path.stat().st_size)


def metric(cluster: ClusterFolder, name: str) -> int:
    """Return the sum of a metric over all nodes."""
    pages = [probe(member.http_address, "/metrics", 30)[1].decode() for member in cluster.members]
    lines = [line for page in pages for line in page.splitlines()]
    counts = [int(line.split()[1]) for line in lines if line.startswith(f"{name} ")]
    assert len(counts) == len(pages)
    return sum(counts)


async def count_syncs(cluster: LocalCluster, work: Callable[[], Awaitable[object]]) -> str:
    """Return the nodes' sync calls during a work. strace counts them, and slows the nodes down."""
    names = ("fdatasync", "fsync", "msync")
    command = ["strace", "-f", "-q", "-c", "-e", f"trace={','.join(names)}"]
    command += [f"--attach={pid}" for pid in shard_pids(cluster)]
    with tempfile.NamedTemporaryFile("r") as out:
        try:
            process = await asyncio.create_subprocess_exec(*command, "-o", out.name)
        except FileNotFoundError:
            return "no strace"
        await asyncio.sleep(0.5)
        await work()
        process.terminate()
        await process.wait()
        # The columns are % time, seconds, usecs/call, calls, [errors] and name.
        rows = [line.split() for line in out]
    return ", ".join(f"{row[3]} {row[-1]}" for row in rows if row and row[-1] in names) or "none"
