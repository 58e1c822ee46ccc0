"""Reading the same files again: a live mount without options, and a mounted snapshot."""

from __future__ import annotations

import asyncio
import json
import os
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.harness import comparison, file_loads
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.processes import metric
from bench.harness.run import Bench
from bench.mounts import programs
from bench.mounts.programs import BY_NAME, EXPIRED_S, Places, drop_pages
from nokv.host.mounts import STATS_XATTR
from nokv.local.folder import ClusterFolder

TITLE: Final = "Reading again, with the caches: the live mount (NoKV) and a mounted snapshot"
SNAPSHOT: Final = "snapshot"
LOCAL: Final = "local disk"
SAMPLES: Final = 1500
"""For `--seconds 1`, as the sizes of `programs`."""
IDLE_S: Final = 2.0
DROPPED: Final = {"epoch", "large-read"}
"""The loads that begin without cached pages, also of the disk caches."""


async def run(bench: Bench) -> list[Line]:
    """Return the lines of the live mount, and those of the snapshot under keys of their own."""
    samples, size_mib, files = (
        bench.scaled(size) for size in (SAMPLES, BY_NAME["large-write"].size, programs.FILES)
    )
    rows = (
        ("epoch", f"second epoch, {samples:,} files of 100 KiB", samples),
        ("grep", "grep -r, again", 1),
        ("git-status", "git status, again", 1),
        ("import", "import numpy, again", 1),
        ("large-read", f"read {size_mib:,} MiB, again", size_mib),
    )
    with ExitStack() as stack:
        path = bench.scratch(stack)
        caching = f"--cache-dir={path / 'cache'}"
        if not (found := programs.places(bench, stack)):
            return []
        found.stores.append(path / "cache")
        file_loads.prepare(bench.scratch(stack), files)
        for top in found.tops.values():
            await file_loads.run("write-100k", top / "data", f"--count={samples}")
            await file_loads.run("large-write", top / "data", f"--count={size_mib}")
            for load in ("git-clone", "install", "import"):  # the import writes bytecode
                await file_loads.run(load, top / "data")
            await asyncio.sleep(EXPIRED_S)  # git reads files again until its index is newer
            await file_loads.run("git-status", top / "data")
        for number in range(file_loads.READERS):  # a snapshot cannot get the readers' directories
            (found.tops[NOKV] / "data" / str(number)).mkdir(exist_ok=True)
        build, cluster = bench.builds[0], ClusterFolder(found.cluster)
        build.nokv("snapshot", "create", "/", "--name", "warm", "--cluster", cluster.addresses)
        mount = build.mounted(cluster.addresses, path / SNAPSHOT, "--snapshot=warm", caching)
        found.tops[SNAPSHOT] = stack.enter_context(mount)
        before = _reads(cluster)
        await asyncio.sleep(IDLE_S)
        idle = (_reads(cluster) - before) / IDLE_S
        lines = [line for row in rows for line in await _measure(bench, found, cluster, *row)]
    times = [line for line in lines if line.unit == "s"]
    comparison.show("warm", TITLE, bench.facts, times)
    for line in lines:
        if line not in times:
            print(line.label, *(f"| {one} {max(line.values[one]):.0f}" for one in line.values))
    print(f"Without any load, the nodes answer {idle:.1f} reads a second for their own work.")
    return times + [_of_snapshot(line, bench.facts["filesystem"]) for line in times]


def _of_snapshot(line: Line, local: str) -> Line:
    """Return a line for the goals, in which the snapshot takes the place of the live mount."""
    values = line.values | {NOKV: line.values[SNAPSHOT], LOCAL: line.values[local]}
    return Line(f"{SNAPSHOT}-{line.key}", line.label, line.unit, values)


async def _measure(
    bench: Bench, found: Places, cluster: ClusterFolder, load: str, label: str, size: int
) -> list[Line]:
    """Return the time of a load, and what it costs the object store and the cluster."""
    seconds = Line(load, label, "s")
    gets = Line(f"{load}-gets", f"{label}: most GETs in a turn", "")
    reads = Line(f"{load}-reads", f"{label}: most reads at the cluster in a turn", "")
    options = [f"--count={size}", f"--processes={file_loads.READERS if load == 'epoch' else 1}"]
    used_s = dict.fromkeys(found.tops, 0.0)
    for turn, column in in_turns(found.tops, bench.repeats):
        top, is_counted = found.tops[column], column in {NOKV, SNAPSHOT}
        if load in DROPPED:
            drop_pages([top / "data", *found.stores])
            used_s[column] = time.monotonic()
        await asyncio.sleep(used_s[column] + EXPIRED_S - time.monotonic())
        before = (_gets(top), _reads(cluster)) if is_counted else (0, 0)
        seconds.add(turn, column, (await file_loads.run(load, top / "data", *options))[1])
        if is_counted:
            gets.add(turn, column, _gets(top) - before[0])
            reads.add(turn, column, _reads(cluster) - before[1])
        used_s[column] = time.monotonic()
    print(label, *(f"| {one} {seconds.median(one):.3f} s" for one in found.tops), flush=True)
    return [seconds, gets, reads]


def _gets(mount: Path) -> int:
    """Return the requests that a mount has sent to the object store."""
    return int(json.loads(os.getxattr(mount, STATS_XATTR))["store_attempts"])


def _reads(cluster: ClusterFolder) -> int:
    """Return the reads that all nodes have answered."""
    return metric(cluster, "nokv_reads_total")
