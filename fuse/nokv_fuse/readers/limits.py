"""How many readers fit the limits of a mount: its `--memory`, its affinity and its cgroups."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.errors import UsageError

READERS_MAX: Final = 64
AUTOMATIC_MAX: Final = 8
"""One server cannot keep more of them busy."""
CORES_MIN: Final = 4
"""With fewer, readers would take more from the programs than they give."""

SHARE: Final = 4
"""All readers together get up to 1 / SHARE of `--memory`."""
SHARE_BYTES_MIN, SHARE_BYTES_MAX = 16 << 20, 64 << 20
"""The part of one reader: half for its GETs, and half for its writes to the disk cache."""

SERVER_BYTES, READER_BYTES = 150 << 20, 80 << 20
"""The memory that each process needs beyond `--memory`."""


def check_count(count: int, memory_bytes: int) -> None:
    """Raise UsageError if a mount with this `--memory` cannot have so many readers."""
    if count > READERS_MAX:
        message = f"--readers must be at most {READERS_MAX}, got {count}"
        raise UsageError(message, hint="name fewer readers")
    if (needed := count * SHARE * SHARE_BYTES_MIN) > memory_bytes:
        message = f"--readers {count} needs --memory {needed >> 20}MiB or more"
        raise UsageError(message, hint="raise --memory, or name fewer readers")


def share_bytes(count: int, memory_bytes: int) -> int:
    """Return the part of `--memory` that each of so many readers gets."""
    return min(memory_bytes // SHARE // count, SHARE_BYTES_MAX)


def automatic_count(memory_bytes: int, root: Path = Path("/")) -> int:
    """Return how many readers start under load. Half of each limit remains for the programs."""
    cores = len(os.sched_getaffinity(0))
    limit_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for group in _cgroups(root):
        for names in ("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"):
            with suppress(OSError, ValueError):  # no such file, or "max"
                words = b" ".join((group / name).read_bytes() for name in names).split()
                quota, period = map(int, words)
                cores = min(cores, quota // period) if quota > 0 else cores
        for name in "memory.max", "memory.high", "memory.limit_in_bytes":
            with suppress(OSError, ValueError):
                limit_bytes = min(limit_bytes, int((group / name).read_bytes()))
    fitting = (limit_bytes // 2 - memory_bytes - SERVER_BYTES) // READER_BYTES
    count = min(cores // 2, fitting, memory_bytes // SHARE // SHARE_BYTES_MIN, AUTOMATIC_MAX)
    return max(count, 0) if cores >= CORES_MIN else 0


def _cgroups(root: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups and their ancestors, in both versions."""
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_bytes().splitlines():
            _, controllers, path = os.fsdecode(line).split(":", 2)
            own = Path(path.lstrip("/"))
            for one in own, *own.parents:
                yield root / "sys/fs/cgroup" / controllers / one
