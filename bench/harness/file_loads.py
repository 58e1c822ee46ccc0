"""Loads that programs put on a directory of any filesystem.

    python -m bench.harness.file_loads LOAD DIRECTORY [--processes 1]
        [--seconds S | --count N] [--settle]

prints the operations (or MiB) of all processes together, and the seconds of the slowest process.
Each process has a directory of its own. Many loads use the files of an earlier one. SOURCES names
the directory that `prepare` filled.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from importlib.metadata import version
from multiprocessing import get_context
from pathlib import Path
from typing import Final

from nokv.host.mounts import PROCESS_XATTR

MIB: Final = 1 << 20
SAMPLE_BYTES: Final = 100 << 10
READERS: Final = 4
"""Processes of `epoch`."""
LISTED: Final = 100_000
"""Entries of the directory `many`."""
SOURCES: Final = os.environ.get("SOURCES", "")
PIP: Final = (sys.executable, "-Em", "pip", "--quiet", "--disable-pip-version-check")
NUMPY: Final = f"numpy=={version('numpy')}"

Load = Callable[[str, Iterable[int]], int]
"""Works in a directory, once for each number if it can repeat, and returns its operations."""


def turns(seconds: float) -> Iterator[int]:
    """Count from 0 until the time is over."""
    end, number = time.perf_counter() + seconds, 0
    while time.perf_counter() < end:
        yield number
        number += 1


def _create(top: str, numbers: Iterable[int]) -> int:
    for number in numbers:
        os.close(os.open(f"{top}/{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))
    return number + 1


def _mkdir(top: str, numbers: Iterable[int]) -> int:
    for number in numbers:
        Path(f"{top}/d{number}").mkdir()
    return number + 1


def _rename(top: str, numbers: Iterable[int]) -> int:
    names = f"{top}/0", f"{top}/renamed"
    for number in numbers:
        os.rename(names[number % 2], names[1 - number % 2])  # noqa: PTH104 - the call alone
    if number % 2 == 0:
        os.rename(names[1], names[0])  # noqa: PTH104
    return number + 1


def _stat(top: str, numbers: Iterable[int]) -> int:
    return sum(1 for _ in numbers if os.stat(f"{top}/0"))  # noqa: PTH116 - the call alone


def _unlink(top: str, numbers: Iterable[int]) -> int:
    count = 0
    with suppress(FileNotFoundError):  # all are removed
        for number in numbers:
            os.unlink(f"{top}/{number}")  # noqa: PTH108 - the call alone
            count += 1
    return count


def _crossing(top: str, numbers: Iterable[int]) -> int:
    """Call the mount's process, which answers without asking anything else."""
    return sum(1 for _ in numbers if os.getxattr(top, PROCESS_XATTR))


def _write(size_bytes: int) -> Load:
    data = os.urandom(size_bytes - 16)

    def write(top: str, numbers: Iterable[int]) -> int:
        for number in numbers:
            with open(f"{top}/{size_bytes}-{number}", "xb", buffering=0) as file:
                file.write(os.urandom(16) + data)  # No two files are equal.
        return number + 1

    return write


def _read(size_bytes: int) -> Load:
    def read(top: str, numbers: Iterable[int]) -> int:
        count = 0
        with suppress(FileNotFoundError):  # all were read
            for number in numbers:
                with open(f"{top}/{size_bytes}-{number}", "rb", buffering=0) as file:
                    assert len(file.read(size_bytes)) == size_bytes
                count += 1
        return count

    return read


def _epoch(top: str, numbers: Iterable[int]) -> int:
    """Read this process's share of the samples that process 0 wrote, in random order."""
    own = list(numbers)[int(Path(top).name) :: READERS]
    random.shuffle(own)
    assert _read(SAMPLE_BYTES)(str(Path(top).with_name("0")), own) == len(own)
    return len(own)


def _large_write(top: str, numbers: Iterable[int]) -> int:
    data = os.urandom(MIB)
    with open(f"{top}/large", "wb", buffering=0) as file:
        file.writelines(data for _ in numbers)
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file.tell() // MIB


def _large_read(top: str, numbers: Iterable[int]) -> int:
    out, found = bytearray(MIB), 0
    with open(f"{top}/large", "rb", buffering=0) as file:
        while n_bytes := file.readinto(out):
            found += n_bytes
    assert found == len(list(numbers)) * MIB
    return found // MIB


def _list(kind: str) -> Load:
    def listed(top: str, _: Iterable[int]) -> int:
        with os.scandir(Path(top).parents[1] / "many") as found:
            if kind == "first":
                next(found)
                return 1
            count = sum(1 for one in found if kind == "names" or one.stat().st_size == 0)
        assert count == LISTED
        return count

    return listed


def _clone(top: str, numbers: Iterable[int]) -> int:
    """Copy `many`: as a clone on a mount, file by file elsewhere."""
    command = [sys.executable, "-m", "nokv", "clone"]
    try:
        os.getxattr(top, PROCESS_XATTR)
    except OSError:
        command = ["cp", "-r"]
    return _run(*command, "../../many", "copy")(top, numbers)


def _sqlite(top: str, numbers: Iterable[int]) -> int:
    """Commit one row at a time, with the default journal and syncs."""
    with closing(sqlite3.connect(f"{top}/rows.db", isolation_level=None)) as database:
        database.execute("CREATE TABLE rows (number INTEGER PRIMARY KEY, data BLOB)")
        for number in numbers:
            database.execute("INSERT INTO rows VALUES (?, randomblob(100))", (number,))
    return number + 1


def _run(*command: str) -> Load:
    def run(top: str, _: Iterable[int]) -> int:
        subprocess.run(command, cwd=top, check=True, stdout=subprocess.DEVNULL)
        return 1

    return run


LOADS: Final[dict[str, Load]] = {
    "crossing": _crossing,
    "create": _create,
    "create-absent": _create,
    "stat": _stat,
    "rename": _rename,
    "unlink": _unlink,
    "mkdir": _mkdir,
    "write-4k": _write(4096),
    "read-4k": _read(4096),
    "write-100k": _write(SAMPLE_BYTES),
    "read-100k": _read(SAMPLE_BYTES),
    "epoch": _epoch,
    "large-write": _large_write,
    "large-read": _large_read,
    "list-first": _list("first"),
    "list-names": _list("names"),
    "list-attributes": _list("attributes"),
    "clone": _clone,
    "tar": _run("tar", "-xf", f"{SOURCES}/tree.tar"),
    "ls": _run("ls", "-lR", "tree"),
    "rm": _run("rm", "-r", "tree"),
    "git-clone": _run("git", "clone", "-q", "--no-local", f"{SOURCES}/tree", "tree"),
    "git-status": _run("git", "-C", "tree", "status", "--short"),
    "grep": _run("grep", "-rc", "import", "tree"),
    "install": _run("tar", "-xf", f"{SOURCES}/numpy.tar"),
    # --target would unpack elsewhere first. Without --ignore-installed, pip removes our own numpy.
    "pip": _run(
        *(*PIP, "install", "--prefix=.", "--ignore-installed", "--no-warn-script-location"),
        *("--root-user-action=ignore", "--no-index", f"--find-links={SOURCES}/wheels", NUMPY),
    ),
    "sqlite": _sqlite,
    # -S leaves out the installed numpy, and -E an environment that forbids bytecode files.
    "import": _run(sys.executable, "-SE", "-c", "import numpy.random, numpy.linalg"),
}


def prepare(sources: Path, files: int) -> None:
    """Make a git repository and an archive of real source files, and an archive of numpy."""
    library, packages = (Path(sysconfig.get_path(name)) for name in ("stdlib", "platlib"))
    found = (
        (path, sources / "tree" / path.relative_to(top.parent))
        for top in (library, packages / "numpy", packages / "mypy")
        for path in sorted(top.rglob("*.py"))
        if not {"site-packages", "test", "tests"} & set(path.relative_to(top).parts)
    )
    chosen = list(itertools.islice(found, files))
    assert len(chosen) == files, f"there are only {len(chosen)} source files"
    for path, copy in chosen:
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    numpy = [path.name for path in (packages / "numpy", packages / "numpy.libs") if path.exists()]
    unwanted = [f"--exclude={name}" for name in ("tests", "__pycache__", "*.pyi")]
    git = ["git", "-C", "tree", "-c", "user.name=bench", "-c", "user.email=bench@localhost"]
    for command in (
        ["tar", "-cf", "tree.tar", "tree"],
        ["tar", "-cf", "numpy.tar", *unwanted, "--hard-dereference", "-C", str(packages), *numpy],
        [*git, "init", "-q"],
        [*git, "add", "-A"],
        [*git, "commit", "-qm", "tree"],
        [*git, "gc", "-q"],
    ):
        subprocess.run(command, cwd=sources, check=True)
    os.environ["SOURCES"] = str(sources)


def fetch_wheel(sources: Path) -> None:
    """Download the wheel of the installed version of numpy, for the load `pip`."""
    wanted = ["--only-binary=:all:", "--no-deps", NUMPY]
    subprocess.run([*PIP, "download", f"--dest={sources / 'wheels'}", *wanted], check=True)


async def run(load: str, directory: Path, *options: str) -> tuple[int, float]:
    """Run a load in new processes, and return its operations and seconds."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "bench.harness.file_loads",
        load,
        directory,
        *options,
        stdout=subprocess.PIPE,
    )
    out, _ = await process.communicate()
    assert process.returncode == 0, f"{load} failed in {directory}"
    done, seconds = out.split()
    return int(done), float(seconds)


def _settle(top: str) -> None:
    """Sync a new file and its directory, so that work which a filesystem postponed counts too."""
    for path, flags in (f"{top}/settled-{os.getpid()}", os.O_CREAT | os.O_WRONLY), (top, 0):
        descriptor = os.open(path, flags)
        os.fsync(descriptor)
        os.close(descriptor)


def main() -> None:
    """Run one load in several processes."""
    parser = argparse.ArgumentParser(prog="python -m bench.harness.file_loads", description=__doc__)
    parser.add_argument("load", choices=LOADS)
    parser.add_argument("directory")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--count", type=int, help="operations or MiB of each process")
    parser.add_argument("--settle", action="store_true", help="end with a sync")
    given = parser.parse_args()
    context = get_context("fork")
    ready, results = context.Barrier(given.processes), context.SimpleQueue()

    def work(top: str) -> None:
        ready.wait()
        start_s = time.perf_counter()
        done = LOADS[given.load](top, range(given.count) if given.count else turns(given.seconds))
        if given.settle:
            _settle(top)
        results.put((done, time.perf_counter() - start_s))

    tops = [f"{given.directory}/{number}" for number in range(given.processes)]
    for top in tops:
        Path(top).mkdir(parents=True, exist_ok=True)
    running = [context.Process(target=work, args=(top,)) for top in tops]
    for process in running:
        process.start()
    for process in running:
        process.join()
        assert process.exitcode == 0, f"{given.load} failed"
    done, seconds = zip(*(results.get() for _ in running), strict=True)
    print(sum(done), max(seconds))


if __name__ == "__main__":
    main()
