"""Small files that clients read, write, and replace if nobody else did."""

from __future__ import annotations

from functools import partial
from typing import Final

from nokv.errors import GenerationMismatch
from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Step, Workload

KEYS: Final = ("a", "b", "c", "d", "e")


class Registers(Workload):
    """Reads, writes and conditional writes of a file are linearizable."""

    top = "/registers"
    needs_store = False

    def __init__(self) -> None:
        self._seen: dict[tuple[str, str], tuple[int, str]] = {}
        """(client, key) -> the generation and value that the client saw last."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(self.top), exist_ok=True)
        for key in KEYS:
            await self._write(client, key, client.new_value())

    async def step(self, client: Client) -> None:
        key = client.rng.choice(KEYS)
        kind = client.rng.choice(["read", "read", "write", "cas"])
        value = client.new_value()
        if kind == "write":
            await self._write(client, key, value)
        elif kind == "cas" and (client.name, key) in self._seen:
            generation, old = self._seen.pop((client.name, key))
            await self._write(client, key, value, old, generation)
        else:
            await self._read(client, key)

    def last_steps(self, client: Client) -> list[Step]:
        key = client.rng.choice(KEYS)

        async def replace() -> None:
            generation, old = self._seen[client.name, key]
            await self._write(client, key, client.new_value(), old, generation)

        return [
            lambda: self._write(client, key, client.new_value()),
            partial(self._read, client, key),
            replace,
        ]

    async def finish(self, client: Client) -> None:
        for key in KEYS:
            await self._read(client, key)

    async def _read(self, client: Client, key: str) -> None:
        async def read() -> tuple[int, str]:
            async with client.fs.open(client.path(f"/registers/{key}")) as file:
                return file.attr.generation, (await file.read()).decode()

        seen = await client.do("read", None, read(), key=key, shown=lambda found: found[1])
        if seen is not None:
            self._seen[client.name, key] = seen

    async def _write(
        self, client: Client, key: str, value: str, old: str = "", generation: int | None = None
    ) -> None:
        path = client.path(f"/registers/{key}")
        info = await client.do(
            "write" if generation is None else "cas",
            value if generation is None else [old, value],
            client.fs.write_bytes(path, value.encode(), if_generation=generation),
            key=key,
            missed=GenerationMismatch,
        )
        if info is not None:
            self._seen[client.name, key] = info.generation, value
