"""Time and peak memory of whole commands, at one size and at a tenth of it.

One node stores its objects in a directory. The memory is the command's own, without mapped files.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import nokv
from bench.harness import comparison
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench

TITLE: Final = "commands on many files, one synced node, objects in a directory"
TENTH: Final = "a tenth of the files"
EMPTY_FILES: Final = 10_000_000
SAMPLES: Final = 1_000_000
"""Both counts are for `--seconds 1`."""
SAMPLE_BYTES: Final = 5000
PER_DIRECTORY: Final = 1000

OF_METADATA: Final = {"fsck": "fsck --config={config}", "backup": "backup create --config={config}"}
OF_CONTENTS: Final = {
    "publish": "publish {folder}/tree /tree",
    "fsck-deep": "fsck --deep --config={config}",
    "get": "get -r /tree {folder}/copy",
    "cp": "cp -r /tree /copy",
    "republish": "publish --replace {folder}/tree /tree",
}
ROWS: Final = OF_METADATA | OF_CONTENTS


def _directories(count: int) -> Iterator[tuple[str, list[str]]]:
    for first in range(0, count, PER_DIRECTORY):
        yield str(first), [f"{n}.jpg" for n in range(first, min(count, first + PER_DIRECTORY))]


def _command(words: list[str], addresses: str) -> tuple[float, float]:
    """Run `nokv`, and return its seconds and its peak memory in MiB."""
    command, variables = Path(sys.executable).with_name("nokv"), {"NOKV_CLUSTER": addresses}
    begun_s, peak_kib = time.perf_counter(), 0
    with subprocess.Popen(
        [command, *words], env=os.environ | variables, stdout=subprocess.DEVNULL
    ) as process:
        while process.poll() is None:
            status = Path(f"/proc/{process.pid}/status").read_text()
            if found := re.search(r"RssAnon:\s+(\d+)", status):
                peak_kib = max(peak_kib, int(found[1]))
            time.sleep(0.05)
    assert not process.returncode, f"nokv {words[0]} has failed"
    return time.perf_counter() - begun_s, peak_kib / 1024


def _turn(bench: Bench, rows: list[str], count: int) -> dict[str, tuple[float, float]]:
    with ExitStack() as stack:
        cluster, folder = bench.cluster(stack, 1), bench.scratch(stack)
        if rows[0] in OF_METADATA:
            with nokv.connect_sync(cluster.addresses) as fs:
                for directory, names in _directories(count):
                    fs.mkdir(f"/{directory}")
                    fs.bulk_create(f"/{directory}", names)
        else:
            rows = list(dict.fromkeys(["publish", *rows]))
            for directory, names in _directories(count):
                (folder / "tree" / directory).mkdir(parents=True)
                for name in names:
                    (folder / "tree" / directory / name).write_bytes(os.urandom(SAMPLE_BYTES))
        places = {"folder": folder, "config": next(cluster.folder.path.glob("node-*/node.toml"))}
        return {
            row: _command([word.format(**places) for word in ROWS[row].split()], cluster.addresses)
            for row in rows
        }


async def run(bench: Bench) -> list[Line]:
    """Measure the chosen rows."""
    lines: dict[str, Line] = {}
    for known, size in ((OF_METADATA, EMPTY_FILES), (OF_CONTENTS, SAMPLES)):
        rows = [one for one in known if not bench.works or one in bench.works]
        counts = {TENTH: bench.scaled(size // 10), NOKV: bench.scaled(size)}
        for turn, column in in_turns(counts if rows else (), bench.repeats, warm_up=0):
            for row, figures in _turn(bench, rows, counts[column]).items():
                label = f"{row}, {counts[NOKV]:,} files"
                for key, unit, value in zip(
                    (row, f"{row}-memory"), ("s", "MiB"), figures, strict=True
                ):
                    lines.setdefault(key, Line(key, label, unit)).add(turn, column, value)
    comparison.show("scale", TITLE, bench.facts, list(lines.values()))
    return list(lines.values())
