"""The cost of history: for creates and overwrites, and for a shard with many workspaces."""

from __future__ import annotations

import time
from contextlib import ExitStack
from itertools import cycle

import nokv
from bench.cluster.gc import settled
from bench.harness import workloads
from bench.harness.report import Row
from bench.harness.run import NO_SYNC, SYNC, Bench
from nokv.client.fs import AsyncClient
from nokv.client.versions import moments
from nokv.types.moments import HOURS

FILES = 20_000
WORKSPACES = 1000
BODY = bytes(100)
MINUTE_S = 0.5
"""The length of a minute, and of an hour, while pauses are measured."""


async def run(bench: Bench) -> None:
    """Creates and overwrites with and without history, and the longest pause of a shard."""
    bench.show("history", "History", [*await _rates(bench), *await _pauses(bench)])


async def _rates(bench: Bench) -> list[Row]:
    """Each overwrite is the first one since a kept state, so it has to retain the old file."""
    paths = [f"/file-{n}" for n in range(bench.scaled(FILES))]
    rows = {
        (name, is_on): Row(f"{name}, history {'on' if is_on else 'off'}", "1/s", SYNC, 3)
        for name in ("creates", "overwrites")
        for is_on in (False, True)
    }
    for turn in range(bench.repeats):
        for is_on in (False, True) if turn % 2 else (True, False):
            with ExitStack() as stack:
                cluster = bench.cluster(stack, 3)
                async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
                    await moments.set_history(fs.core, is_on=is_on)
                    await _write(fs, paths)
                    if is_on:
                        await moments.record_now(fs.core)
                    rows["overwrites", is_on].values.append(await _write(fs, paths))
                    creates = await workloads.single_creates(fs, 3 * bench.seconds)
                    rows["creates", is_on].values.append(creates)
    found = []
    for name in ("creates", "overwrites"):
        on, off = rows[name, True], rows[name, False]
        ratio = Row(f"{name}, on / off", "ratio", "", 3, goal="0.9")
        ratio.values = [a / b for a, b in zip(on.values, off.values, strict=True)]
        found += [off, on, ratio]
    return found


async def _write(fs: AsyncClient, paths: list[str]) -> float:
    started_s = time.perf_counter()
    await workloads.each(paths, lambda path: fs.write_bytes(path, BODY))
    return len(paths) / (time.perf_counter() - started_s)


async def _pauses(bench: Bench) -> list[Row]:
    count = bench.scaled(WORKSPACES)
    title = f"slowest overwrite in {count:,} workspaces, history"
    off, on = Row(f"{title} off", "ms", NO_SYNC, 1), Row(f"{title} on", "ms", NO_SYNC, 1, goal="50")
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 1, synced=False)
        async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
            paths = [f"/workspace-{n}" for n in range(count)]
            await workloads.each(paths, fs.workspaces.create)
            for row in [off, on] * bench.repeats:
                await moments.set_history(
                    fs.core, is_on=row is on, minute_s=MINUTE_S, hour_s=MINUTE_S
                )
                await settled(fs)
                row.values.append(await _slowest_ms(fs, paths, bench.seconds))
    return [off, on]


async def _slowest_ms(fs: AsyncClient, paths: list[str], share: float) -> float:
    """Write serially until states also expire. A pause of the shard delays one of the writes."""
    now_s, turns, slowest_s = time.perf_counter, cycle(paths), 0.0
    end_s = now_s() + 1.5 * HOURS * MINUTE_S * share
    while (started_s := now_s()) < end_s:
        await fs.write_bytes(f"{next(turns)}/file", BODY)
        slowest_s = max(slowest_s, now_s() - started_s)
    return slowest_s * 1e3
