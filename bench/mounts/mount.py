"""A mount beside the client's same commits and reads, and beside the local filesystem.

Each work runs in turns in all three places, with the same number of callers. `mount / client` is
the median of the turns' ratios. The CPU time shows which process a call's time belongs to.
"""

from __future__ import annotations

import asyncio
import compileall
import itertools
import os
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

import nokv
from bench.harness import file_loads
from bench.harness.file_loads import LISTED, MIB, turns
from bench.harness.processes import cpu_s, node_pids
from bench.harness.report import Row, print_table, save
from bench.harness.run import Bench, can_mount, store_on
from nokv.client.fs import AsyncClient
from nokv.host import mounts

TITLE: Final = "A mount, the same commits and reads through the client, and a local filesystem"

Call = Callable[[AsyncClient, str, float], Awaitable[float]]
"""Does a work of `bench.harness.file_loads` through the client."""


class Work(NamedTuple):
    """A line of the table."""

    name: str
    label: str
    unit: str
    client: Call | None
    """The same commits and reads; None: compare with the local filesystem only."""
    many: bool = True
    """Whether to measure it with four programs, too."""
    cold: bool = False
    """Whether mount and client use each other's files, of which they know nothing."""
    absent: bool = False
    """Whether to use the mount with `--absent-ttl`."""


# ---------------------------------------------------------------- the same through the client
# The kernel looks a name up before it changes it.


async def _create(fs: AsyncClient, top: str, seconds: float) -> float:
    for number in turns(seconds):
        path = f"{top}/{number}"
        await fs.exists(path)
        await fs.create(path)
    return number + 1


async def _create_unasked(fs: AsyncClient, top: str, seconds: float) -> float:
    return len([await fs.create(f"{top}/{number}") for number in turns(seconds)])


async def _mkdir(fs: AsyncClient, top: str, seconds: float) -> float:
    for number in turns(seconds):
        path = f"{top}/d{number}"
        await fs.exists(path)
        await fs.mkdir(path)
    return number + 1


async def _rename(fs: AsyncClient, top: str, seconds: float) -> float:
    names = f"{top}/0", f"{top}/renamed"
    for number in turns(seconds):
        await fs.exists(names[1 - number % 2])
        await fs.rename(names[number % 2], names[1 - number % 2])
    if number % 2 == 0:
        await fs.rename(names[1], names[0])
    return number + 1


async def _stat(fs: AsyncClient, top: str, seconds: float) -> float:
    return len([await fs.stat(f"{top}/0") for _ in turns(seconds)])


async def _unlink(fs: AsyncClient, top: str, seconds: float) -> float:
    for number in turns(seconds):
        path = f"{top}/{number}"
        if not await fs.exists(path):  # all are removed
            return number
        await fs.unlink(path)
    return number + 1


def _write(size_bytes: int) -> Call:
    data = os.urandom(size_bytes)

    async def write(fs: AsyncClient, top: str, seconds: float) -> float:
        """Create and publish, because a program's open(2) and close(2) are two commits."""
        for number in turns(seconds):
            path = f"{top}/{size_bytes}-{number}"
            await fs.exists(path)
            await fs.create(path)
            await fs.write_bytes(path, data)
        return number + 1

    return write


def _read(size_bytes: int) -> Call:
    async def read(fs: AsyncClient, top: str, seconds: float) -> float:
        count = 0
        with suppress(FileNotFoundError):  # all were read
            for number in turns(seconds):
                assert len(await fs.read_bytes(f"{top}/{size_bytes}-{number}")) == size_bytes
                count += 1
        return count

    return read


async def _large_write(fs: AsyncClient, top: str, size_mib: float) -> float:
    data = os.urandom(MIB)

    async def pieces() -> AsyncIterator[bytes]:
        for _ in range(int(size_mib)):
            yield data

    await fs.write_bytes(f"{top}/large", pieces())
    return size_mib


async def _large_read(fs: AsyncClient, top: str, size_mib: float) -> float:
    async with fs.open(f"{top}/large") as file:
        assert sum([len(data) async for data in file.chunks()]) == int(size_mib) * MIB
    return size_mib


def _list(*, attrs: bool) -> Call:
    async def listed(fs: AsyncClient, _: str, __: float) -> float:
        found = [one.name async for one in fs.scandir("/many", attrs=attrs)]
        assert len(found) == LISTED
        return LISTED

    return listed


async def _clone(fs: AsyncClient, top: str, _: float) -> float:
    await fs.clone("/many", f"{top}/copy")
    return 1


WORK: Final = (
    Work("crossing", "a call that the mount answers alone", "1/s", None),
    Work("create", "create and close", "1/s", _create),
    Work("create-absent", "the same with --absent-ttl", "1/s", _create_unasked, absent=True),
    Work("stat", "stat again within a second", "1/s", _stat),
    Work("rename", "rename", "1/s", _rename),
    Work("unlink", "unlink", "1/s", _unlink, cold=True),
    Work("mkdir", "mkdir", "1/s", _mkdir),
    Work("write-4k", "new file of 4 KiB", "1/s", _write(4096)),
    Work("read-4k", "cold read of 4 KiB", "1/s", _read(4096), cold=True),
    Work("write-100k", "new file of 100 KiB", "1/s", _write(100 * 1024)),
    Work("read-100k", "cold read of 100 KiB", "1/s", _read(100 * 1024), cold=True),
    Work("large-write", "one large file written, with fsync", "MiB/s", _large_write),
    Work("large-read", "the same file read cold", "MiB/s", _large_read, cold=True),
    Work("list-first", "first of 100,000 entries", "s", None, many=False),
    Work("list-names", "names of 100,000 entries", "1/s", _list(attrs=False), many=False),
    Work("list-attributes", "the same with attributes", "1/s", _list(attrs=True), many=False),
    Work("clone", "copy of that directory", "s", _clone, many=False),
)


# ---------------------------------------------------------------- measuring


class Places(NamedTuple):
    """Where the works run, each with a directory `many`."""

    fs: AsyncClient
    mount: Path
    """Where the whole namespace is mounted."""
    absent: Path
    """The same with `--absent-ttl`."""
    local: Path
    """A directory of the local filesystem."""
    processes: dict[str, list[int]]
    """Ids of the processes that work for the mount, by name."""


class Measured(NamedTuple):
    """A line of the table."""

    work: Work
    callers: int
    local: Row
    client: Row
    mount: Row
    cpu_us: dict[str, list[float]]
    """CPU time of each process for an operation or MiB through the mount."""

    def cells(self) -> list[str]:
        """Return the cells of the line."""
        rates = [row.median for row in (self.local, self.client, self.mount)]
        shown = ["" if rate is None else f"{rate:,.{0 if rate >= 10 else 2}f}" for rate in rates]
        pairs = list(zip(self.mount.values, self.client.values, strict=False))
        shares = [two / one if self.work.unit == "s" else one / two for one, two in pairs]
        share = f"{statistics.median(shares):.2f}" if shares else ""
        cpu = [f"{statistics.median(spent):,.0f}" for spent in self.cpu_us.values()]
        return [self.work.label, str(self.callers), self.work.unit, *shown, share, *cpu]


async def run(bench: Bench) -> None:
    """Measure the chosen works."""
    if not can_mount():
        return
    if not (works := [work for work in WORK if not bench.works or work.name in bench.works]):
        return
    # `nokv clone` starts as after an installation, which compiles all modules.
    compileall.compile_dir(Path(nokv.__file__).parent, quiet=1)
    with ExitStack() as stack:
        server, path = bench.minio(stack), bench.scratch(stack)
        cluster = bench.cluster(stack, 3, store=store_on(server))
        tops = [
            stack.enter_context(bench.builds[0].mounted(cluster.addresses, path / name, *options))
            for name, options in (("mount", ()), ("absent", ("--absent-ttl", "60")))
        ]
        processes = {
            "mount": [int(os.getxattr(top, mounts.PROCESS_XATTR)) for top in tops],
            "nodes": list(itertools.chain(*node_pids(cluster))),
            "store": [server.pid],
        }
        async with nokv.connect(cluster.addresses) as fs:
            places = Places(fs, tops[0], tops[1], bench.scratch(stack), processes)
            size_mib = min(512, int(170 * bench.seconds))
            found = await measure(places, works, bench.seconds, size_mib, bench.repeats)
    columns = ["what", "at once", "unit", "local", "client", "mount", "mount / client"]
    columns += [f"CPU us, {name}" for name in processes]
    print_table(TITLE, bench.facts, columns, (one.cells() for one in found))
    save("mount", bench.facts, [row for one in found for row in (one.local, one.client, one.mount)])


async def _make_many(places: Places) -> None:
    """Make the directory `many` in the cluster and on the local filesystem."""
    await places.fs.mkdir("/many")
    (places.local / "many").mkdir()
    for first in range(0, LISTED, 1000):
        names = [f"{number:06d}" for number in range(first, first + 1000)]
        await places.fs.bulk_create("/many", names)
        for name in names:
            (places.local / "many" / name).touch()


async def measure(
    places: Places, works: Sequence[Work], seconds: float, size_mib: int, repeats: int
) -> list[Measured]:
    """Measure works with one and with four callers, `size_mib` for a large file."""
    if not all(work.many for work in works):
        await _make_many(places)
    found = []
    for callers in (1, 4):
        lines = [_line(places, work, callers) for work in works if callers == 1 or work.many]
        for turn in range(repeats):
            for one in lines:
                amount = size_mib // callers if one.work.unit == "MiB/s" else seconds
                await _measure(places, one, f"{callers}-{turn}", amount)
                rates = (row.values[-1:] for row in (one.local, one.client, one.mount))
                print(one.mount.name, *(f"{rate:,.1f}" for found in rates for rate in found))
        found += lines
    return sorted(found, key=lambda one: works.index(one.work))


def _line(places: Places, work: Work, callers: int) -> Measured:
    name = f"{work.label}, {callers} at once"
    local = Row(f"{name}: local", work.unit, "no", 0)
    client, mount = (Row(f"{name}: {place}", work.unit, "yes", 3) for place in ("client", "mount"))
    return Measured(work, callers, local, client, mount, {name: [] for name in places.processes})


async def _measure(places: Places, one: Measured, turn: str, amount: float) -> None:
    work, callers = one.work, one.callers
    turn += "-absent" * work.absent
    clients, mounts = f"client-{turn}", f"mount-{turn}"
    if work.cold:
        clients, mounts = mounts, clients
    if work.name != "crossing":
        _, rate = await _program(work.name, places.local / f"local-{turn}", callers, amount)
        one.local.values.append(_value(work, rate))
        # The nodes' syncs would wait for all that this run left in the page cache.
        await asyncio.to_thread(os.sync)
    if work.client is not None:
        rate = await _through_client(places.fs, work.client, clients, callers, amount)
        one.client.values.append(_value(work, rate))
        await asyncio.to_thread(os.sync)
    before = {name: cpu_s(pids) for name, pids in places.processes.items()}
    top = places.absent if work.absent else places.mount
    done, rate = await _program(work.name, top / mounts, callers, amount)
    one.mount.values.append(_value(work, rate))
    for name, pids in places.processes.items():
        one.cpu_us[name].append((cpu_s(pids) - before[name]) / done * 1e6)


def _value(work: Work, rate: float) -> float:
    """Return a rate in the unit of a work."""
    return 1 / rate if work.unit == "s" else rate


async def _program(work: str, directory: Path, callers: int, amount: float) -> tuple[float, float]:
    """Return operations, and operations a second."""
    limit = f"--count={int(amount)}" if work.startswith("large-") else f"--seconds={amount}"
    done, seconds = await file_loads.run(work, directory, f"--processes={callers}", limit)
    return done, done / seconds


async def _through_client(
    fs: AsyncClient, call: Call, directory: str, callers: int, amount: float
) -> float:
    tops = [f"/{directory}/{number}" for number in range(callers)]
    for top in tops:
        await fs.mkdir(top, parents=True, exist_ok=True)
    start_s = time.perf_counter()
    done = sum(await asyncio.gather(*(call(fs, top, amount) for top in tops)))
    return done / (time.perf_counter() - start_s)
