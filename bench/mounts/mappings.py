"""Shared mappings: one writer beside the build of `--against`, and many mounts in one file.

Only this checkout fills the rows, because 0.5.0 loses some. A further mount checks all bytes.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack
from subprocess import PIPE, Popen
from typing import Final

import numpy as np

from bench.harness import comparison
from bench.harness.builds import NOKV, ROOT
from bench.harness.comparison import Line, in_turns
from bench.harness.file_loads import MIB
from bench.harness.mapped_loads import ROW_BYTES, row_values
from bench.harness.run import Bench, can_mount
from bench.mounts.defaults import Column

TITLE: Final = "Shared mappings on default mounts of three durable nodes"
MOUNTS: Final = (1, 8)
TABLE_BYTES: Final = 64 * MIB
"""Sizes are for `--seconds 1`, and grow with it."""
WRITERS: Final = {
    "lmdb": ("LMDB with writemap, {:,} commits", "1/s", 200),
    "sqlite": ("SQLite with mmap_size, {:,} commits", "1/s", 200),
    "fill": ("fill {:,} MiB in order, msync", "MiB/s", 256),
}


def _together(*loads: tuple[object, ...]) -> tuple[int, float]:
    """Begin loads at the same moment. Return their operations, and the seconds of the slowest."""
    os.sync()  # Otherwise the nodes' syncs would wait for the pages of earlier turns.
    with ExitStack() as stack:
        pipes = []
        for load in loads:
            command = [sys.executable, "-m", "bench.harness.mapped_loads", *map(str, load)]
            process = stack.enter_context(Popen(command, cwd=ROOT, stdin=PIPE, stdout=PIPE))
            assert process.stdin is not None
            assert process.stdout is not None
            pipes.append((process.stdin, process.stdout))
        assert all(out.readline() for _, out in pipes), "a load did not start"
        start_s = time.perf_counter()
        for begin, _ in pipes:
            os.write(begin.fileno(), b"\n")
        done = [out.readline() for _, out in pipes]
        seconds = time.perf_counter() - start_s
    assert all(done), f"the load {loads[0][0]} failed"
    return sum(map(int, done)), seconds


def _single_writers(bench: Bench, columns: dict[str, Column]) -> list[Line]:
    lines = []
    with ExitStack() as stack:
        tops = {name: column.mount(bench, stack) for name, column in columns.items()}
        for key, (label, unit, size) in WRITERS.items():
            lines.append(line := Line(key, label.format(bench.scaled(size)), unit))
            for turn, name in in_turns(tops, bench.repeats):
                done, seconds = _together((key, tops[name] / f"{key}-{turn}", bench.scaled(size)))
                line.add(turn, name, done / seconds)
    return lines


def _fill_rows_s(bench: Bench, column: Column, name: str, rows: int, count: int) -> float:
    """Return the time in which new mounts fill alternating rows of a new file."""
    with ExitStack() as stack:
        paths = [column.mount(bench, stack) / name for _ in range(count)]
        with paths[0].open("xb") as file:
            file.truncate(rows * ROW_BYTES)
        _, seconds = _together(*(("rows", path, rank, count) for rank, path in enumerate(paths)))
        found = np.fromfile(column.mount(bench, stack) / name, np.uint8).reshape(rows, ROW_BYTES)
    wrong = np.count_nonzero(found != row_values(rows))
    assert not wrong, f"{wrong:,} bytes are wrong after {count} mounts have filled the rows"
    return seconds


def _shared_rows(bench: Bench, column: Column) -> list[Line]:
    rows = max(1, bench.scaled(TABLE_BYTES) // ROW_BYTES)
    label = f"fill alternating rows of {rows * ROW_BYTES / MIB:.3g} MiB, mounts:"
    lines = {n: Line(f"rows-{n}", f"{label} {n}", "s") for n in bench.mounts or MOUNTS}
    for turn, count in in_turns(lines, bench.repeats, warm_up=0):
        seconds = _fill_rows_s(bench, column, f"rows-{count}-{turn}", rows, count)
        lines[count].add(turn, NOKV, seconds)
        print(lines[count].label, f"| {seconds:.3f} s | all bytes are right", flush=True)
    return [*lines.values()]


async def run(bench: Bench) -> list[Line]:
    """Measure the single writers, and then the mounts that share a file."""
    if not can_mount():
        return []
    with ExitStack() as stack:
        server, columns = bench.minio(stack), dict[str, Column]()
        for number, build in enumerate(bench.builds):
            folder = bench.scratch(stack) / f"nokv-{number}"  # also the name of its bucket
            cluster = stack.enter_context(build.cluster(folder, 3, server.endpoint))
            columns[build.name] = Column(build, cluster.addresses, ())
        lines = [*_single_writers(bench, columns), *_shared_rows(bench, columns[NOKV])]
    comparison.show("mappings", TITLE, bench.facts, lines)
    return lines
