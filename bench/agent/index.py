"""Questions about fields: the first index, the changes since, and the answer itself."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec

import nokv
from bench.harness.report import Row
from nokv.agent import Verbs
from nokv.agent.index import index as asking

FILES: Final = 50_000
PER_DIRECTORY: Final = 1000
CHANGED: Final = 1000
ASKED: Final = 20
"""Questions of one repeat, of which the median counts."""


def document(number: int, rng: random.Random) -> bytes:
    """Return the JSON of one run, with eight fields."""
    return msgspec.json.encode(
        {
            "id": number,
            "loss": rng.random(),
            "accuracy": rng.random(),
            "status": rng.choice(["done", "failed"]),
            "group": f"g{number % 20}",
            "rare": number % 1000 == 7,
            "lr": rng.choice([0.1, 0.01]),
            "seed": rng.randint(0, 99),
        }
    )


async def rows(addresses: str, folder: Path, repeats: int) -> list[Row]:
    """Build the index, change files and ask, `repeats` times."""
    built = Row("first index of 50,000 JSON files with 8 fields", "s", "-", 1, goal="10")
    best = Row("best 5 of 50,000 files, nothing changed", "ms", "-", 1, goal="5")
    some = Row("best 5 of those with status = 'done'", "ms", "-", 1)
    replaced = Row("the same question after 1,000 files were replaced", "ms", "-", 1, goal="150")
    renamed = Row("after 1,000 files were renamed", "ms", "-", 1, goal="50")
    grouped = Row("count and average of all, by 20 groups", "ms", "-", 1)
    rng = random.Random(5)
    asking.PATIENCE_S = 600.0  # type: ignore[misc]
    async with nokv.connect(addresses) as fs:
        await fs.mkdir("/files")
        paths = []
        for first in range(0, FILES, PER_DIRECTORY):
            directory = f"/files/{first // PER_DIRECTORY:03}"
            numbers = range(first, first + PER_DIRECTORY)
            await fs.publish(directory, {f"{n:06}.json": document(n, rng) for n in numbers})
            paths += [f"{directory}/{n:06}.json" for n in numbers]
        verbs = Verbs(fs)

        async def ask(where: str = "") -> None:
            answer = await verbs.find("/files", where, sort="loss", show="lr", limit=5)
            assert len(answer.rows) == 5

        for repeat in range(repeats):
            os.environ["XDG_CACHE_HOME"] = str(folder / str(repeat))
            built.values.append(await _took_s(ask))
            best.values.append(await _median_ms(ask))
            some.values.append(await _median_ms(lambda: ask("status = 'done'")))
            group = lambda: verbs.aggregate("/files", "count, avg(loss)", by="group")  # noqa: E731
            grouped.values.append(await _median_ms(group))
            changed = rng.sample(paths, CHANGED)
            await _many(fs.write_bytes(path, document(0, rng)) for path in changed)
            replaced.values.append(1000 * await _took_s(ask))
            await _many(fs.rename(path, f"{path}.json") for path in changed)
            renamed.values.append(1000 * await _took_s(ask))
            await _many(fs.rename(f"{path}.json", path) for path in changed)
    return [built, best, some, grouped, replaced, renamed]


async def _many(changes: Iterable[Awaitable[object]]) -> None:
    await asyncio.gather(*changes)


async def _took_s(ask: Callable[[], Awaitable[object]]) -> float:
    start_s = time.perf_counter()
    await ask()
    return time.perf_counter() - start_s


async def _median_ms(ask: Callable[[], Awaitable[object]]) -> float:
    return 1000 * sorted([await _took_s(ask) for _ in range(ASKED)])[ASKED // 2]
