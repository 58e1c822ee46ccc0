"""Shuffled reads in a mounted snapshot that has more files than the mount can remember.

A new mount without a disk cache lists all names, as a data loader does, and reads some at random.
Only the SMALL_FILES among which it chooses have contents, which are on MinIO. They are spread
over the others. It reads too few of them for the mount to fetch whole directories.
"""

from __future__ import annotations

import json
import os
import random
import time
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from typing import Final

import nokv
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.processes import anonymous_mib, metric
from bench.harness.run import Bench, store_on
from bench.scale.commands import SAMPLE_BYTES
from nokv.client import AsyncClient
from nokv.host.mounts import STATS_XATTR
from nokv.local.folder import ClusterFolder

FILES: Final = 1_300_000
"""For `--seconds 1`."""
SMALL_FILES: Final = 10_000
SMALL: Final = f"{SMALL_FILES:,} files"
READS: Final = 500
TURNS: Final = 3
"""For each of `--repeats`."""
LAYOUTS: Final = {"dataset": 1300, "dataset-flat": FILES}
"""The files in each directory."""


async def _create(fs: AsyncClient, local: Path, count: int, per_directory: int) -> list[str]:
    """Create a tree and its snapshot, both named like `local`. Return the files with contents."""
    top, step, samples = f"/{local.name}", count // SMALL_FILES, []
    for number in range(0, count, step):
        samples.append(f"{number // per_directory}/{number:07}.jpg")
        (local / samples[-1]).parent.mkdir(parents=True, exist_ok=True)
        (local / samples[-1]).write_bytes(os.urandom(SAMPLE_BYTES))
    await fs.publish_tree(local, top)
    others = (number for number in range(count) if number % step)
    for (directory, _), numbers in groupby(others, lambda n: (n // per_directory, n // 1000)):
        await fs.mkdir(f"{top}/{directory}", exist_ok=True)
        await fs.bulk_create(f"{top}/{directory}", [f"{one:07}.jpg" for one in numbers])
    await fs.snapshots.create(top, local.name)
    return samples


def _read(top: Path, local: Path, names: list[str], cluster: ClusterFolder) -> list[float]:
    """Return the milliseconds and requests for each sample, and the mount's peak memory."""
    pid = json.loads(os.getxattr(top, STATS_XATTR))["process"]
    peak_mib = max(anonymous_mib(pid) for _ in os.walk(top))
    before, start_s = metric(cluster, "nokv_reads_total"), time.perf_counter()
    contents = [(top / name).read_bytes() for name in names]
    took_s, between = time.perf_counter() - start_s, metric(cluster, "nokv_reads_total")
    time.sleep(took_s)
    idle = metric(cluster, "nokv_reads_total") - between  # the reads of the node's own worker
    assert contents == [(local / name).read_bytes() for name in names]
    requests = between - before - idle
    return [1000 * took_s / READS, requests / READS, max(peak_mib, anonymous_mib(pid))]


async def run(bench: Bench, row: str) -> list[Line]:
    """Measure one layout, in turns with a small set."""
    counts = {NOKV: max(SMALL_FILES, bench.scaled(FILES)), SMALL: SMALL_FILES}
    units = {"": "ms a sample", "-requests": "metadata requests a sample", "-memory": "MiB"}
    lines = [Line(row + end, f"{row}, {counts[NOKV]:,} files", unit) for end, unit in units.items()]
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 1, store=store_on(bench.minio(stack)))
        folder, samples = bench.scratch(stack), {}
        trees = {NOKV: folder / "large", SMALL: folder / "small"}
        async with nokv.connect(cluster.addresses) as fs:
            for column, local in trees.items():
                samples[column] = await _create(fs, local, counts[column], LAYOUTS[row])
        for turn, column in in_turns(trees, TURNS * bench.repeats, warm_up=0):
            local, names = trees[column], random.Random(turn).sample(samples[column], READS)
            place, option = folder / f"{local.name}-{turn}", f"--snapshot={local.name}"
            with bench.builds[0].mounted(cluster.addresses, place, option, "--cache-dir=") as top:
                for line, value in zip(
                    lines, _read(top, local, names, cluster.folder), strict=True
                ):
                    line.add(turn, column, value)
    return lines
