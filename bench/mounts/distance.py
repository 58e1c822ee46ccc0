"""A job's first reads, and its writes, on a simulated distant bucket, beside JuiceFS.

Each turn gets a new mount with an empty cache. The data reach NoKV by `nokv publish`, so that its
small files lie in packs. A read counts its GETs, and a write also its PUTs.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import asdict
from pathlib import Path
from typing import Final, NamedTuple

from bench.fleet import shared_cache
from bench.harness import job_loads as job
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns
from bench.harness.distance import DELAY_MS, DELAYS, TAIL_MS, Distant
from bench.harness.report import number, print_table, save_json
from bench.harness.run import Bench, can_mount
from bench.peers import juicefs
from bench.peers.juicefs import JUICEFS

TITLE: Final = "A new mount on a simulated distant bucket"
NO_TAIL: Final = "NoKV, no tail"
NEEDED: Final = "files read"
LONG_DELAY_MS: Final = 500
"""With this delay, the requests in flight limit a load before two cores do."""


class Read(NamedTuple):
    """A load that reads its data from the mount. `size` is for `--seconds 1`."""

    label: str
    data: job.Data
    run: Callable[[Path, int], object]
    size: int = 1


class Write(NamedTuple):
    """A load that writes into a new directory of the mount. Its data are local."""

    label: str
    data: job.Data | None
    run: Callable[[Path, Path, int], None]
    size: int


LOADS: Final[dict[str, Read | Write]] = {
    "in-order": Read("{} samples in order", job.samples, job.in_order, 300),
    "shuffled": Read("{:,} shuffled samples, 8 readers", job.samples, job.epoch, 1000),
    "shared": Read("{:,} shuffled samples, warm shared caches", job.samples, job.epoch, 1000),
    "large-epoch": Read(
        f"epoch of {{}} MiB with --memory {job.SMALL_MEMORY_MIB}MiB",
        *(job.more_samples, job.epoch, 10 * job.SMALL_MEMORY_MIB),
    ),
    "random": Read("{} random files, one in a hundred", job.thumbnails, job.at_random, 200),
    "loaders": Read(
        f"{{:,}} random files, {job.LOADERS} loaders, {LONG_DELAY_MS} ms a request",
        *(job.thumbnails, job.many_loaders, 5 * job.LOADERS),
    ),
    "import": Read("import numpy", job.packages, job.import_numpy),
    "stream": Read("stream {} MiB", job.model, job.stream, 512),
    "slow-tail": Read("stream {} MiB, 1 s for every hundredth request", job.model, job.stream, 512),
    "safetensors": Read("safetensors, {} MiB", job.model, job.tensors, 512),
    "windows": Read("{} mapped windows", job.model, job.windows, 200),
    "shards": Read("8 shards of {} MiB at once", job.shards, job.epoch, 64),
    "parquet": Read("parquet, 2 of 12 columns", job.table, job.two_columns),
    "checkpoint": Write("checkpoint, {} MiB", None, job.checkpoint, 512),
    "cp": Write("cp -r, {} sources", job.sources, job.copy, 150),
    "log": Write("{} log lines", None, job.log, 100),
    "sqlite": Write("{} sqlite transactions", None, job.database, 30),
}


class Figures(NamedTuple):
    """The lines of a load."""

    seconds: Line
    requests: Line
    mib: Line

    def rows(self) -> Iterator[list[str]]:
        """Yield a row of the table for each system."""
        for index, column in enumerate(self.mib.values):
            is_peer = column != NOKV and {NOKV, column} <= self.seconds.values.keys()
            yield [
                "" if index else self.seconds.label,
                column,
                *(number(line.median(column)) if column in line.values else "" for line in self),
                self.seconds.ratio_text(column) if is_peer else "",
            ]


class _Volumes:
    """A volume of each build and of JuiceFS, behind one proxy."""

    def __init__(self, bench: Bench, stack: ExitStack) -> None:
        server, self._path = bench.minio(stack), bench.scratch(stack)
        self._bench, self._clusters = bench, {}
        self.far = Distant(stack, self._path, server.endpoint)
        for index, build in enumerate(bench.builds if bench.wants("plain") else ()):
            cluster = build.cluster(self._path / f"nokv-{index}", 3, self.far.endpoint)
            self._clusters[build.name] = build, stack.enter_context(cluster).addresses
        self.columns = [*self._clusters]
        if bench.wants("juicefs") and (program := juicefs.find(bench.facts)):
            metadata = stack.enter_context(juicefs.redis(self._path / "redis"))
            self._juicefs = juicefs.Volume(program, metadata, server, self.far.endpoint)
            self.columns.append(JUICEFS)

    @contextmanager
    def mounted(self, column: str, *options: str) -> Iterator[Path]:
        """Mount a volume anew during a block. The options are for NoKV."""
        folder = Path(tempfile.mkdtemp(dir=self._path))
        if column == JUICEFS:
            mount = self._juicefs.mounted(folder, "--backup-meta=0")
        else:
            build, addresses = self._clusters[NOKV if column == NO_TAIL else column]
            mount = build.mounted(addresses, folder / "mount", *options)
        with mount as top:
            yield top
        shutil.rmtree(folder)

    @contextmanager
    def warm_caches(self) -> Iterator[None]:
        """Let new mounts find the samples in shared caches."""
        folder, (build, addresses) = (
            self.prepare(LOADS["shared"], self.columns),
            self._clusters[NOKV],
        )
        with shared_cache.using(self._path / "shared", addresses):
            build.nokv("warm", f"/{folder.name}", "--cluster", addresses)
            yield

    def prepare(self, load: Read | Write, columns: Sequence[str]) -> Path:
        """Return the local folder of a load's data. For a read, the volumes get it too."""
        folder = self._path / load.data.__name__ if load.data else self._path
        if load.data and not folder.exists():
            folder.mkdir()
            load.data(folder, self._bench.scaled)
            for column in columns if isinstance(load, Read) else ():
                self._store(column, folder)
        return folder

    def _store(self, column: str, folder: Path) -> None:
        if column != JUICEFS:
            build, addresses = self._clusters[column]
            build.nokv("publish", folder, f"/{folder.name}", "--cluster", addresses)
            return
        with self.mounted(column) as top, ThreadPoolExecutor(16) as pool:
            files: dict[str, str] = {}
            shutil.copytree(folder, top / folder.name, copy_function=files.__setitem__)
            list(pool.map(shutil.copy2, files, files.values()))


async def run(bench: Bench) -> list[Line]:
    """Measure the chosen loads."""
    if not can_mount():
        return []
    with ExitStack() as stack:
        volumes = _Volumes(bench, stack)
        found = []
        for name in (one for one in LOADS if one in (bench.works or LOADS)):
            is_shared = name == "shared" and NOKV in volumes.columns
            with volumes.warm_caches() if is_shared else nullcontext():
                found.append(_measure(bench, volumes, name))
    columns = ["what", "system", "s", "requests", "MiB", f"time of {NOKV} / system"]
    rows = [row for one in found for row in one.rows()]
    print_table(f"{TITLE}: {DELAYS}", bench.facts, columns, rows)
    lines = [line for one in found for line in one]
    save_json("distance", {"machine": bench.facts, "lines": [asdict(line) for line in lines]})
    compared = [one.seconds for one in found if JUICEFS in one.seconds.values]
    bench.chart("distance", TITLE, "Shorter is better. 30 ms a request.", compared, [JUICEFS])
    return lines


def _measure(bench: Bench, volumes: _Volumes, name: str) -> Figures:
    load, far = LOADS[name], volumes.far
    size = bench.scaled(load.size)
    label = load.label.format(size)
    found = Figures(
        Line(name, label, "s"),
        Line(f"{name}-requests", label, "requests"),
        Line(f"{name}-bytes", label, "MiB"),
    )
    # JuiceFS would need minutes to store the 20,000 files, and no goal compares them with it.
    columns = [one for one in volumes.columns if (load.data, one) != (job.thumbnails, JUICEFS)]
    folder = volumes.prepare(load, columns)
    right = load.run(folder, size) if isinstance(load, Read) else None
    columns += [NO_TAIL] * (name == "slow-tail" and NOKV in columns)
    options = [f"--memory={job.SMALL_MEMORY_MIB}MiB"] * (name == "large-epoch")
    for turn, column in in_turns(columns, bench.repeats, warm_up=0):
        os.sync()
        with volumes.mounted(column, *options) as top:
            far.set_tail(0 if column == NO_TAIL else 1000 if name == "slow-tail" else TAIL_MS)
            far.set_delay(LONG_DELAY_MS if name == "loaders" else DELAY_MS)
            before, start_s = far.counts(), time.perf_counter()
            if isinstance(load, Read):
                assert load.run(top / folder.name, size) == right, f"{column} read other bytes"
            else:
                load.run(folder, Path(tempfile.mkdtemp(dir=top)), size)
            found.seconds.add(turn, column, time.perf_counter() - start_s)
            far.set_delay(DELAY_MS)
        # Counted after the mount has ended, so that reads ahead which were in flight count too.
        used = {key: value - before[key] for key, value in far.counts().items()}
        writes = isinstance(load, Write)
        found.requests.add(turn, column, used["gets"] + used["puts"] * writes)
        found.mib.add(turn, column, (used["down"] + used["up"] * writes) / job.MIB)
    if name in {"random", "large-epoch"}:
        read = job.shuffled(folder)[: size if name == "random" else None]
        needed_mib = sum(path.stat().st_size for path in read) / job.MIB
        found.mib.values[NEEDED] = [needed_mib] * bench.repeats
    print(label, *(f"| {one} {found.seconds.median(one):.2f} s" for one in columns), flush=True)
    return found
