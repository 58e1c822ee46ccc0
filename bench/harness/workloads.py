"""Each workload drives one client for a time and returns a rate or a latency."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from nokv.client.fs import AsyncClient

BULK = 128
STAT_FILES = 10_000

_fresh = itertools.count()


async def keep_busy(
    outstanding: int, seconds: float, one: Callable[[], Awaitable[object]]
) -> float:
    """Call `one` from so many loops for a time; return calls a second."""
    end = time.perf_counter() + seconds
    start = time.perf_counter()
    count = 0

    async def loop() -> None:
        nonlocal count
        while time.perf_counter() < end:
            await one()
            count += 1

    await asyncio.gather(*(loop() for _ in range(outstanding)))
    return count / (time.perf_counter() - start)


async def each[T](items: Iterable[T], one: Callable[[T], Awaitable[object]]) -> None:
    """Call `one` for every item, 16 at once."""
    left = iter(items)

    async def loop() -> None:
        for item in left:
            await one(item)

    await asyncio.gather(*(loop() for _ in range(16)))


async def bulk_sequential(fs: AsyncClient, seconds: float) -> float:
    """Creates a second: ascending names in one directory, 128 a request, 4 requests in flight."""
    directory = f"/bulk-{os.getpid()}-{next(_fresh)}"
    await fs.mkdir(directory)
    numbers = itertools.count()

    async def one() -> None:
        first = next(numbers) * BULK
        await fs.bulk_create(directory, [b"%012d" % n for n in range(first, first + BULK)])

    return await keep_busy(4, seconds, one) * BULK


async def fill(fs: AsyncClient, directory: str, files: int) -> None:
    """Make a directory of so many empty files, 1,000 to a subdirectory."""
    await fs.mkdir(directory)
    names = [b"file-%04d" % number for number in range(1000)]
    for number in range(max(1, files // 1000)):
        below = f"{directory}/dir-{number:04d}"
        await fs.mkdir(below)
        await fs.bulk_create(below, names[:files])


async def single_creates(fs: AsyncClient, seconds: float) -> float:
    """Creates a second, one a request, 64 outstanding."""
    directory = f"/single-{os.getpid()}-{next(_fresh)}"
    await fs.mkdir(directory)
    numbers = itertools.count()
    return await keep_busy(64, seconds, lambda: fs.create(f"{directory}/{next(numbers):012d}"))


async def serial_ms(seconds: float, one: Callable[[int], Awaitable[object]]) -> float:
    """Median milliseconds of calls made one after the other."""
    end = time.perf_counter() + seconds
    costs = []
    for n in itertools.count():
        start = time.perf_counter()
        if start >= end:
            break
        await one(n)
        costs.append(time.perf_counter() - start)
    return statistics.median(costs) * 1e3


async def make_stat_files(fs: AsyncClient) -> str:
    """Make what the stat workloads look at, once."""
    top = f"/stat-{os.getpid()}-{next(_fresh)}"
    await fs.mkdir(top)
    await fs.mkdir(f"{top}/a")
    for first in range(0, STAT_FILES, 1000):
        await fs.bulk_create(f"{top}/a", [b"%06d" % n for n in range(first, first + 1000)])
    return f"{top}/a"


async def stats(fs: AsyncClient, directory: str, outstanding: int, seconds: float) -> float:
    """Stats by path a second."""
    rng = random.Random(2)
    return await keep_busy(
        outstanding, seconds, lambda: fs.stat(f"{directory}/{rng.randrange(STAT_FILES):06d}")
    )


async def longest_write_s(
    fs: AsyncClient, prefix: str, work: asyncio.Future[Any], pause_s: float
) -> float:
    """Create files whose paths begin with `prefix` until `work` ends. Return the longest create."""
    longest_s = 0.0
    while not work.done():
        begun_s = time.perf_counter()
        await fs.create(f"{prefix}{begun_s}")
        longest_s = max(longest_s, time.perf_counter() - begun_s)
        await asyncio.wait([work], timeout=pause_s)
    await work
    return longest_s
