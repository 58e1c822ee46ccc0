"""A deep tree costs each command work in proportion to its depth, not to the square of it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from tests.unit.client.loopback import client

from nokv.client import AsyncClient
from nokv.errors import NameTooLong
from nokv.state.store.txn import Txn

DEPTH = 150
DEEP = "d/" * DEPTH

WORK: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "create": lambda fs: fs.publish("/p", {f"{DEEP}f": b"1"}),
    "replace": lambda fs: fs.publish("/p", {f"{DEEP}f": b"1"}, "replace"),
    "merge": lambda fs: fs.publish("/p", {f"{DEEP}f": b"1"}, "merge"),
}


@pytest.mark.parametrize("name", WORK)
def test_a_publish_reads_each_level_a_few_times(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    reads: Counter[int] = Counter()
    get = Txn.get

    def counted(txn: Txn, *arguments: Any) -> Any:
        reads[txn.counters.version] += 1
        return get(txn, *arguments)

    monkeypatch.setattr(Txn, "get", counted)

    async def main() -> None:
        async with client() as (_, fs):
            await WORK[name](fs)
            assert DEPTH < max(reads.values()) < 20 * DEPTH
            assert await fs.read(f"/p/{DEEP}f") == b"1"
            assert (await fs.usage("/p")).entries == DEPTH + 1

    asyncio.run(main())


def test_a_publish_reaches_as_deep_as_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("nokv.state.context", "nokv.client.files.publish"):
        monkeypatch.setattr(f"{module}.DEPTH_MAX", 3)

    async def main() -> None:
        async with client() as (_, fs):
            await fs.publish("/p", {"d/d/f": b"1"})
            assert await fs.read("/p/d/d/f") == b"1"
            with pytest.raises(NameTooLong):
                await fs.publish("/q", {"d/d/d/f": b"1"}, "replace")

    asyncio.run(main())
