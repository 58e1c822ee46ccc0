"""The console: the first page of a huge directory, previews of huge files, and a large diff."""

from __future__ import annotations

import asyncio
import html
import re
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import aiohttp

import nokv
from bench.harness.report import Row
from bench.harness.run import SYNC, Bench
from nokv.client import AsyncClient

LOADS: Final = 21
"""Loads of a directory's page in each turn."""


async def _fill(fs: AsyncClient, path: str, count: int) -> None:
    await fs.mkdir(path)
    for first in range(0, count, 4096):
        await fs.bulk_create(path, [f"{n:08}" for n in range(first, min(count, first + 4096))])


async def _prepare(fs: AsyncClient, files: int, changes: int) -> None:
    await _fill(fs, "/small", 100)
    await _fill(fs, "/large", files)
    block = b"step 1 loss 0.5\n" * (4 << 20)
    await fs.write_bytes("/block", block)
    await fs.create("/huge.log")
    for offset in range(0, 10 << 30, len(block)):  # it has no holes, and shares its objects
        await fs.copy_range("/block", "/huge.log", target_offset=offset)
    await fs.write_bytes("/short.log", block[:1000])
    await fs.workspaces.create("/repo")
    copy = (await fs.runs.start("/repo", "large")).copy
    await fs.publish(f"{copy}/new", {f"{n}.py": b"x = %d\n" % n for n in range(changes)})


def _read_bytes(pid: int) -> int:
    """Return what a process has read from files, which includes the objects of a local store."""
    return int(Path(f"/proc/{pid}/io").read_text().split()[1])


async def run(bench: Bench) -> None:
    files, changes = max(100, bench.scaled(1_000_000)), max(100, bench.scaled(10_000))
    rows = small, large, ratio, preview, first, second = [
        Row("first page of 100 files", "ms", SYNC, 1),
        Row(f"first page of {files:,} files", "ms", SYNC, 1),
        Row("their ratio", "times", SYNC, 1, goal="at most 2"),
        Row("read for the preview of 10 GiB", "MiB", SYNC, 1, goal="at most 4"),
        Row(f"first page of a diff of {changes:,} new files", "ms", SYNC, 1),
        Row("its next page", "ms", SYNC, 1),
    ]
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 1)
        async with nokv.connect(cluster.addresses) as fs:
            await _prepare(fs, files, changes)
        words = "-m", "nokv", "console", "--listen", "127.0.0.1:0", "--cluster", cluster.addresses
        console = await asyncio.create_subprocess_exec(
            sys.executable, *words, stdout=subprocess.PIPE
        )
        try:
            assert console.stdout is not None
            base, _, key = (await console.stdout.readline()).decode().strip().rpartition("/")
            cookies = aiohttp.CookieJar(unsafe=True)  # also for an IP address
            async with aiohttp.ClientSession(
                base, cookie_jar=cookies, raise_for_status=True
            ) as web:

                async def load(url: str) -> tuple[float, str]:
                    began = time.perf_counter()
                    text = await (await web.get(url)).text()
                    return (time.perf_counter() - began) * 1000, text

                await load(f"/{key}")
                await load("/files?path=/short.log")  # the console imports its modules
                before = _read_bytes(console.pid)
                await load("/files?path=/huge.log")
                preview.values.append((_read_bytes(console.pid) - before) / 2**20)
                for _ in range(bench.repeats):
                    for row, path in ((small, "/small"), (large, "/large")):
                        times = [(await load(f"/files?path={path}"))[0] for _ in range(LOADS)]
                        row.values.append(statistics.median(times))
                    ratio.values.append(large.values[-1] / small.values[-1])
                    took, text = await load("/review?copy=large")
                    (link,) = re.findall(r'href="([^"]*)">Next<', text)
                    first.values.append(took)
                    second.values.append((await load(html.unescape(link)))[0])
        finally:
            console.terminate()
            await console.wait()
    bench.show("console", "The console", rows)
