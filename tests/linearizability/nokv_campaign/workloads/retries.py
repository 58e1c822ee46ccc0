"""Clients replace many files, and the events show how often each command was applied.

The files are stored in the metadata, and large attributes make the log grow quickly. So a node that
was away often needs a state image of some megabytes.
"""

from __future__ import annotations

import json
import os
from collections import Counter
from functools import partial
from typing import Final

from nokv.paging import Pages
from nokv.types.events import EventKind
from nokv.types.limits import INLINE_BYTES_MAX
from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Workload

FILES: Final = 2048
BALLAST: Final = bytes(60_000)
EVENTS: Final = "events"
ONCE: Final = "one for each write"


class Retries(Workload):
    """An acknowledged write is applied exactly once, and one without an answer at most once."""

    top = "/retries"
    needs_store = False

    def __init__(self) -> None:
        self._cursor = 0
        """Before the first write. An older cluster no longer has all of its events."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(self.top), exist_ok=True)
        self._cursor = (await client.fs.stat(client.path(self.top))).version
        client.note("write", ONCE, key=EVENTS)

    async def step(self, client: Client) -> None:
        name, value = str(client.rng.randrange(FILES)), client.new_value()
        body = value.encode().ljust(INLINE_BYTES_MAX)
        work = client.fs.write_bytes(client.path(f"{self.top}/{name}"), body)
        await client.do("write", value, work, key=name)
        if client.rng.random() < 0.5:
            with client.attempt("setxattr"):
                await client.fs.setxattr(client.path(self.top), "user.ballast", BALLAST)

    async def finish(self, client: Client) -> None:
        for name in client.recorder.written():
            work = self._compare_events(client) if name == EVENTS else self._read(client, name)
            await client.do("read", None, work, key=name, shown=str)

    async def _read(self, client: Client, name: str) -> str:
        return (await client.fs.read_bytes(client.path(f"{self.top}/{name}"))).decode().rstrip()

    async def _compare_events(self, client: Client) -> str:
        """Return ONCE, or how the events differ from the writes in the history."""
        applied, commands = Counter[str](), set()
        read = partial(client.fs.read_events, path=client.path(self.top))
        async for page in Pages(read, self._cursor, lambda page: page.cursor):
            for event in page.events:
                if event.kind == EventKind.PUBLISH:
                    if (event.session, event.seq) in commands:
                        return f"two for command {event.seq} of session {event.session:x}"
                    commands.add((event.session, event.seq))
                    applied[os.fsdecode(event.name)] += 1
        records = map(json.loads, client.recorder.path.read_bytes().splitlines())
        writes = Counter((one["key"], one["type"]) for one in records if one["f"] == "write")
        for name in map(str, range(FILES)):
            least, most = writes[name, "ok"], writes[name, "invoke"] - writes[name, "fail"]
            if not least <= applied[name] <= most:
                return f"{applied[name]} for {least} to {most} writes of file {name}"
        return ONCE
