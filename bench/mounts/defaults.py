"""The work that exact names and the default caches can slow down, beside the build of `--against`.

Listing, reading and removing each get a new mount. An earlier one has written the tree,
and has left its delegations.
"""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from bench.harness import comparison, file_loads
from bench.harness.builds import NOKV, Build
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench, can_mount
from bench.mounts.programs import EXPIRED_S, FILES

OFF: Final = "caches off"
WITHOUT_CACHES: Final = ("--no-cache-metadata", "--no-cache-locks", "--cache-dir=")
LARGE_MIB: Final = 256
MOUNTS: Final = 100
"""These two are for `--seconds 1`."""
FILES_EACH: Final = 50

LINES: Final = {
    "ls": "ls -lR",
    "ls-again": "ls -lR, again",
    "grep": "grep -r, cold",
    "large-read": "read a large file, cold",
    "rm": "rm -r",
}


class Column(NamedTuple):
    """A cluster, and how it is mounted."""

    build: Build
    addresses: str
    options: tuple[str, ...]

    def mount(self, bench: Bench, stack: ExitStack) -> Path:
        """Return a new mount, which the stack ends."""
        top = bench.scratch(stack) / "mount"
        return stack.enter_context(self.build.mounted(self.addresses, top, *self.options))


def _columns(bench: Bench, stack: ExitStack) -> dict[str, Column]:
    if not can_mount():
        return {}
    server, columns = bench.minio(stack), dict[str, Column]()
    for build in (*bench.builds, bench.builds[0]._replace(name=OFF)):
        folder = bench.scratch(stack) / f"nokv-{len(columns)}"  # also the name of its bucket
        cluster = stack.enter_context(build.cluster(folder, 3, server.endpoint))
        columns[build.name] = Column(build, cluster.addresses, WITHOUT_CACHES * (build.name == OFF))
    return columns


def _shown(bench: Bench, name: str, title: str, lines: list[Line]) -> list[Line]:
    """Print lines. For the goals, add some in which the mount without caches is this checkout's."""
    lines = [line for line in lines if line.values]
    comparison.show(name, title, bench.facts, lines)
    off = (Line(f"off-{n.key}", n.label, n.unit, n.values | {NOKV: n.values[OFF]}) for n in lines)
    return [*lines, *off]


async def run(bench: Bench) -> list[Line]:
    """List, read and remove a tree."""
    lines = {key: Line(key, label, "s") for key, label in LINES.items()}
    size = f"--count={bench.scaled(LARGE_MIB)}"
    with ExitStack() as stack:
        columns = _columns(bench, stack)
        file_loads.prepare(bench.scratch(stack), bench.scaled(FILES))
        for turn in range(bench.repeats):
            for keys in ("tar", "large-write"), ("ls", "ls-again"), ("grep", "large-read"), ("rm",):
                for name in list(columns)[:: -1 if turn % 2 else 1]:
                    with ExitStack() as mounted:
                        top = columns[name].mount(bench, mounted) / str(turn)
                        for key in keys:
                            await asyncio.sleep(EXPIRED_S * key.endswith("-again"))
                            _, seconds = await file_loads.run(key.removesuffix("-again"), top, size)
                            if key in lines:
                                lines[key].add(turn, name, seconds)
    return _shown(bench, "defaults", "New mounts, with and without caches", [*lines.values()])


def _write(directory: Path, writer: int) -> None:
    for number in range(FILES_EACH):
        (directory / f"{writer}-{number}").write_bytes(bytes(1000))


async def crowd(bench: Bench) -> list[Line]:
    """Let many mounts write into one directory at once."""
    count = bench.scaled(MOUNTS)
    line = Line("crowd", f"{count} mounts write {FILES_EACH} files each", "s")
    with ExitStack() as stack, ThreadPoolExecutor(count) as pool:
        columns = _columns(bench, stack)
        for turn, name in in_turns(columns, bench.repeats, warm_up=0):
            with ExitStack() as mounted:
                tops = [columns[name].mount(bench, mounted) / str(turn) for _ in range(count)]
                tops[0].mkdir()
                start_s = time.perf_counter()
                list(pool.map(_write, tops, range(count)))
                line.add(turn, name, time.perf_counter() - start_s)
    return _shown(bench, "crowd", "Many mounts in one directory", [line])
