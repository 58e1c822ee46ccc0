"""Many files that are published at once, and replaced under readers."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Final

from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Step, Workload

SIZES: Final = {"meta.json": 40, "a.bin": 3_000, "b/c.bin": 9_000, "b/d.bin": 60_000}
"""The large ones are objects in the store."""
TOP: Final = "/publish"
PATH: Final = f"{TOP}/files"


class Publish(Workload):
    """A reader sees all files of one publish, and the right bytes."""

    top = TOP

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(self.top), exist_ok=True)
        await self._publish(client)

    async def step(self, client: Client) -> None:
        if client.rng.random() < 0.3:
            await self._publish(client)
        else:
            await self._read(client)

    def last_steps(self, client: Client) -> list[Step]:
        return [partial(self._publish, client), partial(self._read, client)]

    async def finish(self, client: Client) -> None:
        await self._read(client)

    async def _publish(self, client: Client) -> None:
        value = client.new_value()
        files = {name: body(name, value) for name in SIZES}
        work = client.fs.publish(client.path(PATH), files, "replace")
        await client.do("write", value, work, key="published")

    async def _read(self, client: Client) -> None:
        async def read() -> str:
            path = client.path(PATH)
            async with client.fs.pinned(client.path(self.top)) as view:
                found = {name: await view.read_bytes(f"{path}/{name}") for name in SIZES}
            return describe(found)

        await client.do("read", None, read(), key="published", shown=str)


def body(name: str, value: str) -> bytes:
    """Return the contents of a file; no part of it occurs in another file or publish."""
    line = f"{value} {name}\n".encode()
    return line * (SIZES[name] // len(line) + 1)


def describe(found: dict[str, bytes]) -> str:
    """Return the value that was published, or what is wrong with the files."""
    values = {
        name: data.partition(b" ")[0].decode(errors="replace") for name, data in found.items()
    }
    damaged = [name for name, data in found.items() if data != body(name, values[name])]
    if damaged:
        return f"wrong bytes in {', '.join(damaged)}"
    counts = Counter(values.values())
    if len(counts) == 1:
        return next(iter(counts))
    return "a mixture: " + ", ".join(f"{count} files of {value}" for value, count in counts.items())
