"""Clients create files in a directory that all of them watch.

Each batch of a watch is recorded with the cursors before and after it. It must have exactly the
changes between them that were acknowledged to any writer, or reported by any watch.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from operator import itemgetter
from pathlib import Path
from typing import Final

from nokv.client.watch import Watch
from nokv_campaign import histories
from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Finding, Workload, was_read

TOP: Final = "/watches"
BATCHES: Final = "batches"
ACKNOWLEDGED: Final = "acknowledged"
RESUMING: Final = 0.1
"""The share of steps that close the watch, and continue at its cursor with a new one."""
LIMITS: Final = (1, 3, 1000)
"""Of a batch. The small ones leave the cursor in the middle of what a node has sent."""
TAKE_S: Final = 0.2
LAST_S: Final = 60.0


class Watches(Workload):
    """A watch reports each change once and in order, also if it continues at another node."""

    top = TOP
    needs_store = False

    def __init__(self) -> None:
        self._watches: dict[str, Watch] = {}
        self._cursors: dict[str, int] = {}
        """client -> the cursor after its last batch."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(TOP), exist_ok=True)

    async def step(self, client: Client) -> None:
        limit, resumes = client.rng.choice(LIMITS), client.rng.random() < RESUMING
        await self._create(client)
        if resumes and client.name in self._watches:
            self._watches.pop(client.name).close()
        if client.name in self._cursors:
            await self._take(client, limit, TAKE_S)

    async def finish(self, client: Client) -> None:
        last = await self._create(client)
        while self._cursors.get(client.name, last) < last:
            if not await self._take(client, max(LIMITS), LAST_S):
                client.errors.append("a watch did not report the last change")
                break

    async def _create(self, client: Client) -> int:
        """Create a file and return its version, or 0. A client watches from its first one on."""
        path = client.path(f"{TOP}/{client.new_value()}")
        made = await client.do("write", "created", client.fs.create(path), key=path)
        if made is None:
            return 0
        client.note("write", json.dumps([made.version, path]), key=ACKNOWLEDGED)
        self._cursors.setdefault(client.name, made.version - 1)
        return made.version

    async def _take(self, client: Client, limit: int, timeout_s: float) -> bool:
        """Record the next batch, and return whether it has a change."""
        since = self._cursors[client.name]
        if client.name not in self._watches:
            top = client.path(TOP)
            self._watches[client.name] = client.fs.watch(top, since=since, bookmark_s=1.0)
        watch = self._watches[client.name]

        async def take() -> tuple[int, int, list[tuple[int, str]]]:
            changes = await watch.take(limit, timeout_s)
            until = self._cursors[client.name] = max(since, watch.cursor or 0)
            return since, until, [(one.cursor, str(one.path)) for one in changes]

        batch = await client.do("read", None, take(), key=BATCHES, shown=json.dumps)
        return bool(batch and batch[2])

    @classmethod
    def check(cls, history: Path) -> list[Finding]:
        parts = histories.read(history, "kv").parts
        batches = [one for one in parts.get(BATCHES, ()) if one.known]
        if broken := [one for one in batches if not one.result.startswith("[")]:
            return [Finding("A watch failed.", (broken[0],))]
        known = [json.loads(one.argument[1]) for one in parts.get(ACKNOWLEDGED, ())]
        known += [change for one in batches for change in json.loads(one.result)[2]]
        # Each file has one version, and a file whose creation was refused has none.
        versions = {path: version for version, path in reversed(known) if parts.get(path)}
        changes = sorted([version, path] for path, version in versions.items())
        for one in batches:
            *cursors, reported = json.loads(one.result)
            first, end = (bisect_right(changes, at, key=itemgetter(0)) for at in cursors)
            if reported != changes[first:end]:
                text = f"Between the cursors {cursors}, a watch reported {reported}"
                return [Finding(f"{text} instead of {changes[first:end]}.", (one,))]
        return []

    @classmethod
    def is_void(cls, history: Path) -> bool:
        return not was_read(history, BATCHES)
