"""`grep` of the agents' verbs, compared with RE2 and with plain GETs."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from typing import Final

import nokv
from bench.harness.report import Row
from nokv.agent import Verbs
from nokv.agent.text.regex_search import compile_pattern

FILES: Final = 2000
FILE_BYTES: Final = 16 * 1024
LINES: Final = 600_000
PATTERN: Final = "(error|fail|out of memory)"

Get = Callable[[int], Awaitable[object]]
"""Gets one object of FILE_BYTES from the store, by its number."""


async def rows(addresses: str, get: Get, repeats: int) -> list[Row]:
    """Search a log that the client has in memory, and small files that it has not."""
    alone = Row("RE2 on a log of 30 MB", "MB/s", "-", 0)
    cached = Row("grep in the same log, cached by the client", "MB/s", "-", 1)
    share = Row("grep / RE2", "ratio", "", 1, goal="0.7")
    raw = Row("raw GET of 16 KiB, concurrency 16", "1/s", "-", 0)
    cold = Row("grep in files of 16 KiB, not cached", "1/s", "-", 1)
    cold_share = Row("grep / GET", "ratio", "", 1, goal="0.6")
    log = b"".join(b"2026-12-24 10:00 step %8d loss 0.1234 of training\n" % n for n in range(LINES))
    async with nokv.connect(addresses) as fs:
        await fs.write_bytes("/log", log)
        await fs.publish("/small", {f"{n:05}": text() for n in range(FILES)})
    pattern = compile_pattern(PATTERN)
    for _ in range(repeats):
        start_s = time.perf_counter()
        assert pattern.search(log) is None
        alone.values.append(len(log) / 1e6 / (time.perf_counter() - start_s))
        async with nokv.connect(addresses) as fs:
            await _grep_s(fs, "/log")
            cached.values.append(len(log) / 1e6 / await _grep_s(fs, "/log"))
        raw.values.append(FILES / await _gets_s(get))
        async with nokv.connect(addresses) as fs:
            await fs.stat("/")
            cold.values.append(FILES / await _grep_s(fs, "/small"))
    share.values = [a / b for a, b in zip(cached.values, alone.values, strict=True)]
    cold_share.values = [a / b for a, b in zip(cold.values, raw.values, strict=True)]
    return [alone, cached, share, raw, cold, cold_share]


def text() -> bytes:
    """Return FILE_BYTES of lines."""
    return b"\n".join(os.urandom(31).hex().encode() for _ in range(FILE_BYTES // 63)) + b"\n" * 4


async def _grep_s(fs: nokv.AsyncClient, path: str) -> float:
    start_s = time.perf_counter()
    found = await Verbs(fs).grep(PATTERN, path)
    took_s = time.perf_counter() - start_s
    assert not found.rows
    assert not found.note
    return took_s


async def _gets_s(get: Get) -> float:
    left = iter(range(FILES))
    start_s = time.perf_counter()

    async def loop() -> None:
        for number in left:
            await get(number)

    await asyncio.gather(*(loop() for _ in range(16)))
    return time.perf_counter() - start_s
