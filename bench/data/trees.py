"""Publishes and reads of trees on MinIO, compared with PUTs and GETs of the same bytes."""

from __future__ import annotations

import asyncio
import os
import shutil
import statistics
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import obstore
import obstore.store

from bench.harness.report import Row
from nokv.client.fs import AsyncClient
from nokv.types.limits import BLOCK_BYTES

TITLE = "Trees on MinIO, compared with obstore alone"
PARALLEL = 16
"""Requests in flight, as in a client."""

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class Tree(NamedTuple):
    """Files of one size in one directory."""

    label: str
    files: int
    size_bytes: int


TREES = (Tree("300 files of 100 KiB", 300, 100 * 1024), Tree("one file of 200 MiB", 1, 200 << 20))


class Block(NamedTuple):
    """The size of one plain request."""

    name: str
    path: Path
    offset: int
    length: int


class Meter:
    """Measures the time of an operation, and the processor time of each process meanwhile."""

    def __init__(self, pids: Mapping[str, int]) -> None:
        self._pids = pids
        self._processor_ms: dict[str, list[dict[str, float]]] = {}

    async def seconds(self, name: str, work: Awaitable[object]) -> float:
        """Return how long `work` takes."""
        before, start_s = self._now_ms(), time.perf_counter()
        await work
        took_s = time.perf_counter() - start_s
        spent = {who: ms - before[who] for who, ms in self._now_ms().items()}
        self._processor_ms.setdefault(name, []).append(spent)
        return took_s

    def _now_ms(self) -> dict[str, float]:
        """Return the processor time of each process so far."""
        found = {"client": time.process_time() * 1000}
        for who, pid in self._pids.items():
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            found[who] = (int(fields[11]) + int(fields[12])) * 1000 / TICKS_PER_S
        return found

    def told(self, *names: str) -> str:
        """Return the median processor time of operations, for a note below the table."""
        parts = []
        for name in names:
            turns = self._processor_ms[name]
            medians = {who: statistics.median(turn[who] for turn in turns) for who in turns[0]}
            shares = ", ".join(f"{who} {ms:.0f}" for who, ms in medians.items())
            parts.append(f"{name} {sum(medians.values()):.0f} ms ({shares})")
        return "processor time: " + "; ".join(parts)


async def rows(
    fs: AsyncClient,
    raw: obstore.store.S3Store,
    directory: Path,
    repeats: int,
    pids: Mapping[str, int],
) -> list[Row]:
    """Measure PUT, publish, GET and read in turns."""
    found = []
    for tree in TREES:
        publish = Row(f"publish / PUT, {tree.label}", "ratio", "the store's", 1, goal="0.9")
        read = Row(f"read / GET, {tree.label}", "ratio", "-", 1, goal="0.9")
        meter = Meter(pids)
        local = directory / tree.label
        local.mkdir()
        for number in range(tree.files):
            (local / str(number)).write_bytes(os.urandom(tree.size_bytes))
        for turn in range(repeats):
            top = f"/{tree.files}-{turn}"
            blocks = [
                Block(
                    f"{top}/{number}/{offset}",
                    local / str(number),
                    offset,
                    min(BLOCK_BYTES, tree.size_bytes - offset),
                )
                for number in range(tree.files)
                for offset in range(0, tree.size_bytes, BLOCK_BYTES)
            ]
            put_s = await meter.seconds("PUT", _each(blocks, lambda block: _put(raw, block)))
            publish_s = await meter.seconds("publish", fs.publish_tree(local, top))
            publish.values.append(put_s / publish_s)
            get_s = await meter.seconds("GET", _each(blocks, lambda block: _get(raw, block)))
            read.values.append(get_s / await meter.seconds("read", _read(fs, top, tree)))
        shutil.rmtree(local)
        publish.why, read.why = meter.told("PUT", "publish"), meter.told("GET", "read")
        found += [publish, read]
    return found


async def _each[T](items: Sequence[T], one: Callable[[T], Awaitable[object]]) -> None:
    waiting = iter(items)

    async def worker() -> None:
        for item in waiting:
            await one(item)

    await asyncio.gather(*(worker() for _ in range(PARALLEL)))


async def _put(raw: obstore.store.S3Store, block: Block) -> None:
    with block.path.open("rb") as file:
        file.seek(block.offset)
        await obstore.put_async(raw, block.name, file.read(block.length), use_multipart=False)


async def _get(raw: obstore.store.S3Store, block: Block) -> bytes:
    return bytes(await (await obstore.get_async(raw, block.name)).bytes_async())


async def _read(fs: AsyncClient, top: str, tree: Tree) -> None:
    """Read small files whole, and stream a large one."""
    if tree.files > 1:
        async for _ in fs.read_many([f"{top}/{number}" for number in range(tree.files)]):
            pass
        return
    async with fs.open(f"{top}/0") as file:
        async for _ in file.chunks():
            pass
