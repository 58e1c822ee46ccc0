"""Programs that read a mounted snapshot while its processes fail. The first argument names one."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from nokv.host import mounts

M = os.environ.get("M", "")
DRAW = random.Random(1)
PACKED = {f"{n}/sample": DRAW.randbytes(100_000 + 999 * n) for n in range(60)}
"""More than the server caches in memory, so each epoch uses up its prefetched ranges."""
SINGLE = {"a/single": DRAW.randbytes(100_000), "b/single": DRAW.randbytes(300_001)}
LARGE = {"large": DRAW.randbytes(9_000_001)}
FILES = PACKED | SINGLE | LARGE


def stats(is_reached: Callable[[Any], object] = lambda now: not now["waiting"]) -> Any:
    while not is_reached(now := json.loads(os.getxattr(M, mounts.STATS_XATTR))):
        time.sleep(0.01)
    return now


def has_ended(process: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()[0] == b"Z"
    return True


def ready() -> list[int]:
    """Return all readers, once they run."""
    found = stats(lambda now: len(now["readers"]["processes"]) == now["readers"]["limit"])
    return list(found["readers"]["processes"])


def send(processes: Iterable[int], number: int) -> None:
    for one in processes:
        with suppress(ProcessLookupError):
            os.kill(one, number)


def read(name: str, step: int = 1 << 19, flags: int = os.O_DIRECT) -> None:
    """Check a file. With O_DIRECT, the kernel neither caches a reply nor repeats a failed READ."""
    fd = os.open(f"{M}/{name}", os.O_RDONLY | flags)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    parts = [os.pread(fd, step, at) for at in range(0, len(FILES[name]), step)]
    os.close(fd)
    assert b"".join(parts) == FILES[name], name


def read_by_readers(names: Iterable[str], step: int = 1 << 19) -> None:
    """Read epochs until readers take part. The server keeps cold and prefetched files."""
    before = stats()["readers"]["answered"]
    while stats()["readers"]["answered"] == before:
        for name in names:
            read(name, step)


def each_kind(*, is_cached: bool = True) -> None:
    ready()
    for names in (PACKED, SINGLE, LARGE) if is_cached else (PACKED, SINGLE):
        for step in 1 << 19, 33_333:
            read_by_readers(names, step)
    before = stats()["read_bytes"]
    for name in FILES:
        read(name)
    assert stats()["read_bytes"] - before == sum(map(len, FILES.values()))


def uncached() -> None:
    each_kind(is_cached=False)


def with_token() -> None:
    each_kind()
    for one in ready():
        shown = b"".join(
            Path(f"/proc/{one}/{name}").read_bytes() for name in ("cmdline", "environ")
        )
        assert os.environb[b"NOKV_TOKEN"] not in shown


def damaged_cache() -> None:
    each_kind()
    entries = list(Path("/mnt/kept").glob("*/*-*"))
    assert entries
    for entry in entries:
        with entry.open("r+b") as file:
            file.write(b"?" * entry.stat().st_size)
    each_kind()


def fail(kind: str, readers: list[int]) -> None:
    """Cause a fault, and return when it has ended these readers."""
    if kind == "reload":
        assert mounts.reload(M) == ""
    elif kind == "crash":
        os.kill(stats(bool)["process"], signal.SIGKILL)
    else:
        send(readers, signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
    stats(lambda now: all(has_ended(n) and n not in now["readers"]["processes"] for n in readers))


def while_stopped(kind: str) -> None:
    """The fault meets requests that stopped readers have."""
    read_by_readers(PACKED)
    send(readers := ready(), signal.SIGSTOP)
    with ThreadPoolExecutor(len(FILES)) as pool:
        reads = [pool.submit(read, name) for name in FILES]
        stats(lambda now: now["waiting"] >= 8 or now["readers"]["lost"])
        fail(kind, readers)
        for one in reads:
            one.result()
    read_by_readers(PACKED)


def under_load(*kinds: str) -> None:
    """The faults also meet replies that are not reported yet, of files that are closed by now."""
    ended = threading.Event()

    def load(seed: int) -> None:
        draw = random.Random(seed)
        while not ended.is_set():
            read(draw.choice(list(FILES)), flags=draw.choice((0, os.O_DIRECT)))

    with ThreadPoolExecutor(4) as pool:
        loads = [pool.submit(load, seed) for seed in range(4)]
        try:
            for kind in kinds:
                readers, goal = ready(), stats(bool)["readers"]["answered"] + 100
                stats(lambda now, goal=goal: now["readers"]["answered"] > goal or loads[0].done())
                fail(kind, readers)
        finally:
            ended.set()
        for one in loads:
            one.result()


def killed_program() -> None:
    """The readers' late replies meet a request that the server has answered."""
    each_kind()
    before = stats()["readers"]
    send(readers := ready(), signal.SIGSTOP)
    with subprocess.Popen(["dd", f"if={M}/0/sample", "of=/dev/null", "iflag=direct"]) as program:
        stats(lambda now: now["waiting"] or program.poll() is not None)
        program.kill()
    assert stats()["readers"]["answered"] == before["answered"] or stats()["readers"]["lost"]
    send(readers, signal.SIGCONT)
    each_kind()


def come_and_go() -> None:
    assert not stats()["readers"]["processes"]
    read_by_readers(PACKED)
    readers = stats()["readers"]["processes"]
    stats(lambda now: not now["readers"]["processes"] and all(map(has_ended, readers)))


if __name__ == "__main__":
    if sys.argv[1] == "answered":
        print(stats()["readers"]["answered"])
    else:
        globals()[sys.argv[1]](*sys.argv[2:])
        assert stats()["errors"].keys() <= {"ENOENT", "ENODATA"}
