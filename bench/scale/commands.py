"""Time and peak memory of whole commands, on one node.

The objects are in a directory. For imports and exports, one MinIO has both buckets. The memory is
the command's own, without mapped files.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import nokv
from bench.harness import workloads
from bench.harness.processes import anonymous_mib, state_file
from bench.harness.run import Bench, raw_bucket, store_on
from nokv.client.cluster.continuous_backup import flush
from nokv.local.cluster import LocalCluster
from nokv.local.folder import NodePorts, node_toml
from nokv.local.ports import free_ports

Figures = dict[tuple[str, str], float]
"""By the name of a line, and its unit."""

SAMPLE_BYTES: Final = 5000
PER_DIRECTORY: Final = 1000
DROP_CACHES: Final = Path("/proc/sys/vm/drop_caches")

COMMANDS: Final = {
    "fsck": "fsck --config={config}",
    "backup": "backup create --to=file:{folder}/backup --config={config}",
    "restore": "backup restore file:{folder}/backup --config={output}/node.toml",
    "index": "index --wait /tree",
    "publish": "publish {folder}/tree /tree",
    "republish": "publish --replace {folder}/tree /tree",
    "put": "put -rp {folder}/tree /put",
    "put-again": "put -ru {folder}/tree/. /put",
    "fsck-deep": "fsck --deep --config={config}",
    "get": "get -r /tree {output}/copy",
    "warm": "warm /tree --cache-dir={output}",
    "cp": "cp -r /tree /copy",
    "space": "gc status --config={config}",
    "packs": "gc run --wait=3600 --config={config}",
    "export": "export /tree s3://raw/tree",
    "import": "import s3://raw/tree /imported --config={config}",
}

NEEDS: Final = {"restore": "backup", "import": "export", "put-again": "put"}


def with_needed(rows: Sequence[str]) -> list[str]:
    """Return rows, each after the one whose result it needs."""
    return [*dict.fromkeys(one for row in rows for one in (NEEDS.get(row, row), row))]


def state_mib(cluster: LocalCluster) -> float:
    """Return the size of the largest database file of the nodes."""
    return state_file(cluster).stat().st_size / 2**20


def measure(bench: Bench, row: str, cluster: LocalCluster, folder: Path) -> Figures:
    """Run the command of a row, and remove its local output."""
    (output := folder / "output").mkdir()
    (output / "node.toml").write_text(node_toml(NodePorts(1, *free_ports(3)), {}))
    config = cluster.folder.first_path / "node.toml"
    words = [
        one.format(folder=folder, output=output, config=config) for one in COMMANDS[row].split()
    ]
    variables = {"NOKV_CLUSTER": cluster.addresses, "XDG_CACHE_HOME": str(output)}
    if bench.cold:
        os.sync()
        DROP_CACHES.write_text("3")
    begun_s, peak_mib = time.perf_counter(), 0.0
    with subprocess.Popen(
        [sys.executable, "-m", "nokv", *words],
        env=os.environ | variables,
        stdout=subprocess.DEVNULL,
    ) as process:
        while process.poll() is None:
            peak_mib = max(peak_mib, anonymous_mib(process.pid))
            time.sleep(0.05)
    took_s = time.perf_counter() - begun_s
    assert not process.returncode, f"{row} has failed"
    shutil.rmtree(output)
    print(f"{row}: {took_s:.1f} s, {peak_mib:.0f} MiB", flush=True)
    return {(row, "s"): took_s, (f"{row}-memory", "MiB"): peak_mib}


async def _measure_all(
    bench: Bench, rows: Sequence[str], cluster: LocalCluster, folder: Path
) -> Figures:
    figures: Figures = {}
    for row in with_needed(rows):
        async with nokv.connect(cluster.addresses) as fs:
            await flush(fs.core)
        os.sync()
        figures |= measure(bench, row, cluster, folder)
    return figures


async def on_empty_files(bench: Bench, rows: Sequence[str], count: int) -> Figures:
    """Measure commands that read only metadata."""
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 1)
        async with nokv.connect(cluster.addresses) as fs:
            await workloads.fill(fs, "/tree", count)
        return await _measure_all(bench, rows, cluster, bench.scratch(stack))


async def on_samples(bench: Bench, rows: Sequence[str], count: int) -> Figures:
    """Publish files of SAMPLE_BYTES, and measure commands on them."""
    with ExitStack() as stack:
        if "export" in with_needed(rows):
            raw_bucket(server := bench.minio(stack))
            cluster = bench.cluster(stack, 1, store=store_on(server))
        else:
            cluster = bench.cluster(stack, 1)
        folder = bench.scratch(stack)
        for number in range(count):
            directory = folder / "tree" / str(number // PER_DIRECTORY)
            if not number % PER_DIRECTORY:
                directory.mkdir(parents=True)
            (directory / f"{number}.jpg").write_bytes(os.urandom(SAMPLE_BYTES))
        figures = await _measure_all(bench, ["publish"], cluster, folder)
        figures["publish-state", "MiB"] = state_mib(cluster)
        uploads = [one for one in rows if one in {"republish", "put", "put-again"}]
        figures |= await _measure_all(bench, uploads, cluster, folder)
        shutil.rmtree(folder / "tree")
        others = [one for one in rows if (one, "s") not in figures]
        figures |= await _measure_all(bench, others, cluster, folder)
    if "put-again" in rows:
        share = figures["put-again", "s"] / figures["put", "s"]
        figures["put-again-share", "times the first put"] = share
    if "cp" in rows:
        figures["cp-share", "times the publish"] = figures["cp", "s"] / figures["publish", "s"]
    return {key: value for key, value in figures.items() if key[0].startswith(tuple(rows))}
