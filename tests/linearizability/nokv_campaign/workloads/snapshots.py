"""Snapshots and clones of a directory, while clients write to it and to the clones."""

from __future__ import annotations

from functools import partial
from typing import Final

from nokv.client.reads import ReadHandle
from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Step, Workload

FILES: Final = ("a", "b", "c")
SIZES: Final = {"a": 20_000}
"""This file is an object, so a snapshot or clone must keep it from the collector."""
LIVE: Final = "/snapshots/live"
CLONES: Final = "/snapshots/clones"
MOST: Final = 6
"""Snapshots of each client."""
ALL_MOST: Final = 500
"""Of all clients, including killed ones, so that a long run stays below the limits of a volume."""


class Snapshots(Workload):
    """A snapshot never changes, and a clone and its source never affect each other."""

    top = "/snapshots"

    def __init__(self) -> None:
        self._made: dict[str, list[str]] = {}
        """client -> its snapshots, each with a clone of the same name."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(LIVE), parents=True)
        await client.fs.mkdir(client.path(CLONES))
        for name in FILES:
            await self._write(client, name)

    async def step(self, client: Client) -> None:
        kind = client.rng.choice(["write", "write", "read", "snapshot", "compare", "compare"])
        name = client.rng.choice(FILES)
        place = client.rng.random()
        made = self._made.setdefault(client.name, [])
        if kind == "write":
            await self._write(client, name)
        elif kind == "snapshot" and len(made) < MOST:
            with client.attempt("list the snapshots"):
                if len(await client.fs.snapshots.list(client.path(LIVE))) < ALL_MOST:
                    await self._snapshot(client, name, made)
        elif kind == "compare" and made:
            await self._compare(client, made[int(place * len(made))])
        else:
            work = client.fs.read_text(client.path(f"{LIVE}/{name}"))
            await client.do("read", None, work, key=name, shown=str.rstrip)

    def last_steps(self, client: Client) -> list[Step]:
        async def snapshot() -> None:
            made: list[str] = []
            await self._snapshot(client, FILES[0], made)
            for one in made:
                await self._compare(client, one)

        return [partial(self._write, client, FILES[0]), snapshot]

    async def finish(self, client: Client) -> None:
        for key in client.recorder.written():
            if key.startswith(client.path(CLONES)):
                await self._compare(client, key.rpartition("/")[2])

    async def _write(self, client: Client, name: str) -> None:
        value = client.new_value()
        body = value.encode().ljust(SIZES.get(name, 0))
        work = client.fs.write_bytes(client.path(f"{LIVE}/{name}"), body)
        await client.do("write", value, work, key=name)

    async def _snapshot(self, client: Client, name: str, made: list[str]) -> None:
        """Make a snapshot and a clone of it, and write to the clone."""
        snapshot = client.snapshot_name(client.new_value())
        clone = client.path(f"{CLONES}/{snapshot}")

        async def make() -> dict[str, str]:
            await client.fs.snapshots.create(client.path(LIVE), snapshot)
            return await _contents(client.fs.at(snapshot), client.path(LIVE))

        # It shows a value that the file had in the meantime.
        shown = await client.do("read", None, make(), key=name, shown=lambda found: found[name])
        if shown is None:
            return
        client.note("write", _text(shown), key=f"snapshot {snapshot}")

        async def change() -> str:
            await client.fs.clone(client.path(LIVE), clone, at=snapshot)
            await client.fs.write_bytes(f"{clone}/{name}", snapshot.encode())
            return _text(shown | {name: snapshot})

        if await client.do("write", _text(shown | {name: snapshot}), change(), key=clone):
            made.append(snapshot)

    async def _compare(self, client: Client, snapshot: str) -> None:
        """Read a snapshot and its clone again."""
        clone = client.path(f"{CLONES}/{snapshot}")
        again = _contents(client.fs.at(snapshot), client.path(LIVE))
        await client.do("read", None, again, key=f"snapshot {snapshot}", shown=_text)
        await client.do("read", None, _contents(client.fs, clone), key=clone, shown=_text)


async def _contents(fs: ReadHandle, path: str) -> dict[str, str]:
    return {name: (await fs.read_text(f"{path}/{name}")).rstrip() for name in FILES}


def _text(contents: dict[str, str]) -> str:
    return " ".join(f"{name}={value}" for name, value in contents.items())
