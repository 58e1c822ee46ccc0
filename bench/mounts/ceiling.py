"""The most that one mount can deliver on a machine with many cores, beside JuiceFS.

Processor times show that on any machine: NoKV's serving thread cannot be divided, but the threads
of JuiceFS can. Each turn reads published files through a new mount with an empty disk cache. The
kernel keeps the pages of that cache, but not those of the mount.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import shutil
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import nokv
from bench.harness import loaders
from bench.harness.builds import NOKV, Build
from bench.harness.comparison import Line, in_turns
from bench.harness.processes import cpu_s, main_thread_s, with_descendants
from bench.harness.report import number, print_table, save_json
from bench.harness.run import Bench, can_mount
from bench.peers import juicefs
from bench.peers.juicefs import JUICEFS
from nokv.client.datasets.dataset_files import DatasetFiles
from nokv.host import mounts
from nokv.objects.cache.files_eviction import FREE_SHARE

MIB: Final = 1 << 20
READERS: Final = 4
EPOCH_S: Final = 120.0
"""Without a limit, the pool would wait for ever for a loader that has died."""
SETTLE_S: Final = 0.3
"""The wait for work that a mount does after the last read, such as writes to its cache."""

MOUNTS: Final = {
    "snapshot": ("--snapshot={}",),
    "readers": ("--snapshot={}", f"--readers={READERS}"),
    "live": ("--cache-metadata",),
}
PLACES: Final = (*MOUNTS, "dataset")
EPOCHS: Final = {"first": "first", "second": "second", "forgotten": "names forgotten"}
FIGURES: Final = {
    "thread": "serving thread",
    "process": "serving process",
    "all": "all processes",
    "clock": "clock",
}


class Load(NamedTuple):
    """Files, and the processes that read them. `files` is for `--seconds 1`."""

    folder: str
    files: int
    file_bytes: int
    loaders: int


LOADS: Final = {
    "samples": Load("samples", 5000, 110_000, 8),
    "samples-32": Load("samples", 5000, 110_000, 32),
    "photos": Load("photos", 1000, 500_000, 8),
    "large": Load("large", 16, 48 * MIB, 8),
}


class Source(NamedTuple):
    """A system during one turn."""

    read: Callable[[list[str]], int]
    mount: Path | None = None
    pid: int = 0
    """The serving process of a mount."""

    def used_s(self) -> dict[str, float]:
        """Return the processor times so far. Without a mount, the loaders do all the work."""
        if self.mount is None:
            return {"all": cpu_s([one.pid for one in multiprocessing.active_children() if one.pid])}
        every = cpu_s(with_descendants(self.pid))
        return {"thread": main_thread_s(self.pid), "process": cpu_s([self.pid]), "all": every}


class _Systems:
    """A volume of each build and of JuiceFS, on one MinIO."""

    def __init__(self, bench: Bench, stack: ExitStack) -> None:
        server, self._path = bench.minio(stack), bench.scratch(stack)
        self._bench = bench
        self._clusters: dict[Build, str] = {}
        self._places: dict[str, tuple[Build, str]] = {}
        self._stored: set[str] = set()
        for index, build in enumerate(bench.builds):
            cluster = build.cluster(self._path / f"nokv-{index}", 1, server.endpoint)
            self._clusters[build] = stack.enter_context(cluster).addresses
            for place in filter(bench.wants, ("snapshot", "live") if index else PLACES):
                self._places[build.name + place if index else place] = build, place
        self.names = [*self._places]
        if bench.wants("juicefs") and (program := juicefs.find(bench.facts)):
            unsynced = bench.scratch(stack, synced=False)  # only reads are measured
            metadata = stack.enter_context(juicefs.redis(unsynced / "redis"))
            self._juicefs = juicefs.Volume(program, metadata, server)
            self.names.append(JUICEFS)

    def store(self, load: Load, names: list[str]) -> None:
        """Put the files into each volume, unless an earlier load has."""
        if load.folder in self._stored:
            return
        self._stored.add(load.folder)
        local = self._path / load.folder
        for name in names:
            (local / name).parent.mkdir(parents=True, exist_ok=True)
            (local / name).write_bytes(os.urandom(load.file_bytes))
        for build, addresses in self._clusters.items():
            build.nokv("publish", local, f"/{load.folder}", "--cluster", addresses)
            build.nokv("snapshot", "create", "/", "--name", load.folder, "--cluster", addresses)
        if JUICEFS in self.names:
            with self.opened(JUICEFS, load) as source, ThreadPoolExecutor(16) as pool:
                assert source.mount is not None
                files: dict[str, str] = {}
                shutil.copytree(local, source.mount / load.folder, copy_function=files.__setitem__)
                list(pool.map(shutil.copyfile, files, files.values()))
        shutil.rmtree(local)
        os.sync()

    @contextmanager
    def opened(self, system: str, load: Load) -> Iterator[Source]:
        """Yield a new mount or dataset with an empty disk cache."""
        with ExitStack() as stack:
            folder = self._bench.scratch(stack)
            disk, n_bytes = (
                shutil.disk_usage(folder),
                self._bench.scaled(load.files) * load.file_bytes,
            )
            if disk.free - n_bytes < disk.total // FREE_SHARE:
                raise RuntimeError("the caches leave a tenth of the disk free: change --directory")
            if system == JUICEFS:
                top = stack.enter_context(self._juicefs.mounted(folder, "--backup-meta=0"))
                pid = self._juicefs.pid
            else:
                build, place = self._places[system]
                addresses, cache = self._clusters[build], folder / "cache"
                if place not in MOUNTS:
                    fs = stack.enter_context(nokv.connect_sync(addresses, cache_dir=cache))
                    files = DatasetFiles(fs, fs.snapshots.get(load.folder), f"/{load.folder}", "*")
                    yield Source(partial(loaders.from_dataset, fs, files))
                    return
                options = [one.format(load.folder) for one in MOUNTS[place]]
                mount = build.mounted(addresses, folder / "mount", f"--cache-dir={cache}", *options)
                top = stack.enter_context(mount)
                pid = int(os.getxattr(top, mounts.PROCESS_XATTR))
            yield Source(partial(loaders.from_mount, str(top / load.folder)), top, pid)


async def run(bench: Bench) -> list[Line]:
    """Measure the chosen loads. Each line compares one figure of one system with JuiceFS."""
    if not can_mount():
        return []
    if os.geteuid():
        print("names forgotten: NOT MEASURED: only root can make the kernel forget them")
    lines: list[Line] = []
    with ExitStack() as stack:
        systems = _Systems(bench, stack)
        for name in LOADS:
            if name in (bench.works or LOADS):
                lines += _report(bench, name, _measure(bench, systems, LOADS[name]))
    save_json("ceiling", {"machine": bench.facts, "lines": [asdict(line) for line in lines]})
    return lines


Turns = dict[tuple[str, str], dict[str, list[float]]]
"""Microseconds for each file, or each MiB of large files: by epoch and system, then by figure."""


def _measure(bench: Bench, systems: _Systems, load: Load) -> Turns:
    names = [f"class-{n % 50}/{n}.jpg" for n in range(bench.scaled(load.files))]
    systems.store(load, names)
    units = len(names) * max(1, load.file_bytes // MIB)
    found: Turns = {(epoch, system): {} for epoch in EPOCHS for system in systems.names}
    context = multiprocessing.get_context("spawn")
    started = context.Barrier(load.loaders + 1)
    with context.Pool(load.loaders, started.wait) as pool:
        started.wait(EPOCH_S)
        for turn, system in in_turns(systems.names, bench.repeats, warm_up=0):
            with systems.opened(system, load) as source:
                for epoch in EPOCHS:
                    if epoch == "forgotten" and (source.mount is None or os.geteuid()):
                        continue
                    order = random.Random(f"{turn} {epoch}").sample(names, len(names))
                    shares = [order[first :: load.loaders] for first in range(load.loaders)]
                    before, start_s = source.used_s(), time.perf_counter()
                    if epoch == "forgotten":  # as in each epoch over more than 100,000 files
                        subprocess.run(["mount", "-io", "remount", str(source.mount)], check=True)
                    read = pool.map_async(source.read, shares).get(EPOCH_S * max(1, bench.seconds))
                    assert sum(read) == len(names) * load.file_bytes
                    used = {"clock": time.perf_counter() - start_s}
                    time.sleep(SETTLE_S)
                    used |= {key: now - before[key] for key, now in source.used_s().items()}
                    for figure in ("all", "clock") if system == JUICEFS else used:
                        turns = found[epoch, system].setdefault(figure, [])
                        turns.append(1e6 * used[figure] / units)
    return found


def _report(bench: Bench, name: str, found: Turns) -> list[Line]:
    """Print the table of a load, and return its lines."""
    load, lines, rows = LOADS[name], [], []
    for (epoch, system), figures in found.items():
        cells, peer = dict.fromkeys(FIGURES, ""), found.get((epoch, JUICEFS))
        for figure, turns in figures.items():
            cells[figure] = number(statistics.median(turns))
            if system != JUICEFS:
                label = f"{name}, {system}, {EPOCHS[epoch]}: {FIGURES[figure]}"
                line = Line(f"{name}-{system}-{epoch}-{figure}", label, "µs", {NOKV: turns})
                lines.append(line)
                if peer:
                    line.values[JUICEFS] = peer["clock" if figure == "clock" else "all"]
                    cells[figure] += f" = {line.ratio_text(JUICEFS)}"
        if figures:
            rows.append([EPOCHS[epoch], system, *cells.values()])
    title = (
        f"{load.loaders} loaders, {bench.scaled(load.files):,} files of {load.file_bytes:,} bytes:"
        f" µs for each {'MiB' if load.file_bytes > MIB else 'file'} = share of JuiceFS"
    )
    print_table(title, bench.facts, ["epoch", "system", *FIGURES.values()], rows)
    return lines
