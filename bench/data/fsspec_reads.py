"""Reads through fsspec, compared with the same reads through the SDK."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from typing import Final

import fsspec

import nokv
from bench.harness.report import Row

FILES: Final = 2000
FILE_BYTES: Final = 16 * 1024


async def rows(addresses: str, repeats: int) -> list[Row]:
    """Read the files of a published directory in turns, each time without a cache."""
    read = Row("2,000 files of 16 KiB, read_many of the SDK", "1/s", "-", 1)
    cat = Row("the same with cat of fsspec", "1/s", "-", 1)
    share = Row("fsspec / SDK", "ratio", "", 1, goal="0.8")
    async with nokv.connect(addresses) as fs:
        await fs.publish("/cat", {f"{n:05}": os.urandom(FILE_BYTES) for n in range(FILES)})
    paths = [f"/cat/{n:05}" for n in range(FILES)]
    for _ in range(repeats):
        read.values.append(FILES / await asyncio.to_thread(_read_s, addresses, paths))
        cat.values.append(FILES / await asyncio.to_thread(_cat_s, addresses, paths))
        share.values.append(cat.values[-1] / read.values[-1])
    return [read, cat, share]


def _read_s(addresses: str, paths: Sequence[str]) -> float:
    async def run() -> float:
        async with nokv.connect(addresses) as fs:
            await fs.stat("/")
            start_s = time.perf_counter()
            found = {path: data async for path, data in fs.read_many(paths)}
            took_s = time.perf_counter() - start_s
            assert len(found) == FILES
            return took_s

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # as fsspec has it
        return runner.run(run())


def _cat_s(addresses: str, paths: Sequence[str]) -> float:
    fs = fsspec.filesystem("nokv", cluster=addresses, skip_instance_cache=True)
    fs.info("/")
    start_s = time.perf_counter()
    found = fs.cat(list(paths))
    took_s = time.perf_counter() - start_s
    assert len(found) == FILES
    fs.close()
    return took_s
