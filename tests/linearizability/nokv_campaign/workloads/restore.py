"""Publishes, merges and garbage on two shards, until `disaster.py` destroys all nodes.

Each client also appends to a *ledger* on each shard: it publishes directories with rising numbers.
A restored ledger without a gap shows that the shard has a prefix of its history.
"""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from collections.abc import Awaitable
from pathlib import Path
from typing import Final

from nokv.client.fs import AsyncClient
from nokv.errors import NokvError
from nokv_campaign.record import Client
from nokv_campaign.workloads import merges, publish
from nokv_campaign.workloads.workload import Workload

TOPS: Final = (publish.TOP, merges.TOP)
"""With two shards, one is on each."""
LEDGER: Final = "ledger-"
READ_ENTRIES: Final = 20
"""The newest entries of a ledger are compared. `fsck --deep` verifies the bytes of all."""


class Restore(Workload):
    """A restore has all that was acknowledged ten seconds before, and no part of a change."""

    top = merges.TOP
    needs_cluster = True
    loses_nodes = True
    expected = merges.Merges.expected

    def __init__(self) -> None:
        self._parts = (publish.Publish(), merges.Merges())
        self._numbers = itertools.count()

    async def begin(self, client: Client) -> None:
        for part in self._parts:
            await part.begin(client)

    async def step(self, client: Client) -> None:
        if client.rng.random() < 0.8:
            await client.rng.choice(self._parts).step(client)
            return
        ledger, entry = f"{client.rng.choice(TOPS)}/{LEDGER}{client.name}", next(self._numbers)

        async def append() -> None:
            files = {name: publish.body(name, str(entry)) for name in publish.SIZES}
            await client.fs.mkdir(ledger, exist_ok=True)
            await client.fs.publish(f"{ledger}/{entry}", files)

        await client.do("write", str(entry), append(), key=ledger)

    async def finish(self, client: Client) -> None:
        """Do nothing, because the cluster is gone."""

    @classmethod
    def is_void(cls, history: Path) -> bool:
        return merges.Merges.is_void(history) or not _ledgers(history)


async def read_all(fs: AsyncClient, history: Path) -> dict[str, str | None]:
    """Return the value of each key in a cluster that nobody changes, or what is wrong with it."""
    found = {"published": await _or_error(_published(fs, publish.PATH))}
    for project in merges.PROJECTS:
        found[project] = await _or_error(merges.value_of(fs, merges.REPOSITORY, project))
    for ledger, acknowledged in _ledgers(history).items():
        found[ledger] = await _or_error(_last_entry(fs, ledger, acknowledged))
    return found


async def _or_error(read: Awaitable[str | None]) -> str | None:
    try:
        return await read
    except NokvError as error:
        return f"{type(error).__name__}: {error}"


async def _published(fs: AsyncClient, path: str) -> str:
    return publish.describe({name: await fs.read_bytes(f"{path}/{name}") for name in publish.SIZES})


def _ledgers(history: Path) -> dict[str, set[int]]:
    """Return the acknowledged entries of each ledger."""
    found = defaultdict(set)
    for one in map(json.loads, history.read_text(encoding="utf-8").split("\n")[:-1]):
        if (one["type"], one["f"]) == ("ok", "write") and LEDGER in one["key"]:
            found[one["key"]].add(int(one["value"]))
    return found


async def _last_entry(fs: AsyncClient, ledger: str, acknowledged: set[int]) -> str | None:
    entries = sorted(map(int, await fs.listdir(ledger))) if await fs.exists(ledger) else []
    if not entries:
        return None
    if gaps := [one for one in acknowledged.difference(entries) if one < entries[-1]]:
        return f"{entries[-1]} without {min(gaps)}"
    for entry in entries[-READ_ENTRIES:]:
        if (value := await _published(fs, f"{ledger}/{entry}")) != str(entry):
            return f"{entry} with {value}"
    return str(entries[-1])
