"""Garbage: replaced and removed files, sparse packs, ended snapshots, and dead clients' uploads."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from nokv.errors import NotFound, UploadFailed
from nokv.testing.evidence import compare_bucket
from nokv.testing.harness import Harness
from nokv.types.formats import REPACK_FORMAT
from nokv.types.space import HoldsReply, ListHolds, Range, is_sparse
from nokv.types.values import StoredObject
from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Step, Workload

NAMES: Final = ("a", "b", "c", "d")
KEPT: Final = "kept"
"""Written once, so that its objects grow old."""
BYTES: Final = 20_000
"""Larger than what the metadata may contain, so each body is an object."""
READ_PAUSES_S: Final = (0.0, 0.0, 0.0, 4.0)
"""How long clients keep a file open, at most. Some need it for longer than the collector waits."""
STEPS: Final = {"read": 40, "write": 35, "tree": 10, "thin": 5, "snapshot": 8, "die": 2}
EXACT: Final = "exactly the objects that files need"
COLLECT_S: Final = 60.0
"""After the faults, all garbage must be gone within this time."""
MISSING_S: Final = 5.0
"""An object that is missing for so long was lost."""

DYING: Final = """
import asyncio, sys
import nokv

async def body():
    for _ in range(3):
        yield bytes(4 << 20)
    print("uploaded", flush=True)
    await asyncio.to_thread(sys.stdin.read)  # until the campaign kills it, or ends

async def main():
    config = nokv.ClientConfig(deadline_s=10.0, store_deadline_s=10.0, session_ttl_s=5.0)
    async with nokv.connect(sys.argv[1], config=config) as fs:
        await fs.write_bytes("/collector/never", body())

asyncio.run(main())
"""


def _upload_and_die(cluster: str) -> str:
    """Start a client that uploads a file, and kill it before the file gets its name.

    Return its output. Raises UploadFailed if it has ended by itself.
    """
    pipe = subprocess.PIPE
    command = (sys.executable, "-c", DYING, cluster)
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        process.kill()
        if not line:
            raise UploadFailed(process.communicate()[1][-200:])
    return line.strip()


async def _die(cluster: str) -> str:
    return await asyncio.to_thread(_upload_and_die, cluster)


class Collector(Workload):
    """Every object that a file needs exists, and at the end there are no others."""

    top = "/collector"
    needs_cluster = True

    def __init__(self, die: Callable[[str], Awaitable[str]] = _die) -> None:
        self._die = die
        """Lets a client of the cluster die in the middle of an upload, and returns its output."""
        self._dying = False
        self._survivors: list[str] = []
        """The files whose neighbours in a pack were removed."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(self.top, exist_ok=True)
        client.note("write", EXACT, key="objects")
        for name in (*NAMES, KEPT):
            await self._write(client, name)

    async def step(self, client: Client) -> None:
        (kind,) = client.rng.choices(list(STEPS), list(STEPS.values()))
        name = client.rng.choice((*NAMES, *self._survivors[-1:]))
        other = client.rng.choice((KEPT, *NAMES, *self._survivors[-3:]))
        if kind == "write":
            await self._write(client, name)
        elif kind == "tree":
            await self._remove_tree(client)
        elif kind == "thin":
            await self._thin_pack(client)
        elif kind == "snapshot":
            await self._snapshot(client)
        elif kind == "die" and not self._dying:
            self._dying = True
            key = client.new_value()
            await client.do("write", "upload", self._die(client.cluster), key=key, shown=str)
            self._dying = False
        else:
            await self._read(client, other, client.rng.choice(READ_PAUSES_S) * client.rng.random())

    def last_steps(self, client: Client) -> list[Step]:
        name = client.rng.choice(NAMES)
        return [
            partial(self._write, client, name),
            partial(self._read, client, name),
            partial(self._remove_tree, client),
            partial(self._snapshot, client),
        ]

    async def finish(self, client: Client) -> None:
        for name in (*NAMES, KEPT):
            await self._read(client, name)
        await client.do("read", None, _compare_space(client), key="objects", shown=str)
        for name in self._survivors:
            await self._read(client, name)

    async def _write(self, client: Client, name: str) -> None:
        value = client.new_value()
        body = value.encode().ljust(BYTES)
        work = client.fs.write_bytes(f"/collector/{name}", body)
        await client.do("write", value, work, key=name)

    async def _read(self, client: Client, name: str, pause_s: float = 0.0) -> None:
        """Read a file that may have been replaced, and its old objects dropped, since `open`."""

        async def read() -> str:
            async with client.fs.open(f"/collector/{name}") as file:
                await asyncio.sleep(pause_s)
                return (await file.read()).decode().rstrip()

        await client.do("read", None, read(), key=name, shown=str)

    async def _snapshot(self, client: Client) -> None:
        work = client.fs.snapshots.create("/collector", client.new_value(), ttl_s=1.0)
        await client.do("write", "snapshot", work, key=client.new_value())

    async def _thin_pack(self, client: Client) -> None:
        """Publish a pack and remove most of it, so that the worker rewrites it."""
        value, kept = client.new_value(), client.rng.choice(NAMES)
        path, survivor = f"/collector/{value}", f"{value}/{kept}"
        files = dict.fromkeys(NAMES, bytes(BYTES)) | {kept: value.encode().ljust(BYTES)}
        if await client.do("write", value, client.fs.publish(path, files), key=survivor):
            self._survivors.append(survivor)
            for other in (f"{path}/{name}" for name in NAMES if name != kept):
                await client.do("write", "nothing", client.fs.unlink(other), key=other)

    async def _remove_tree(self, client: Client) -> None:
        path = f"/collector/{client.new_value()}"
        files = {name: bytes(BYTES) for name in NAMES}
        await client.do("write", "tree", client.fs.publish(path, files), key=path)
        work = client.fs.remove_tree(path)
        await client.do("write", "nothing", work, key=path, missed=NotFound)


async def _compare_space(client: Client) -> str:
    """Wait until no pack is mostly dead, then return `compare_objects`."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + COLLECT_S
    while await client.fs.core.speaks(REPACK_FORMAT) and await _has_sparse_pack(client):
        if loop.time() > end_s:
            return "a mostly dead pack remains"
        await asyncio.sleep(0.5)
    return await compare_objects(client)


async def _has_sparse_pack(client: Client) -> bool:
    async for core in client.fs.core.shards.every():
        live, after, more = defaultdict[StoredObject, list[Range]](list), b"", True
        while more:
            page = await core.read(ListHolds(after), HoldsReply)
            after, more = page.after, page.more
            for row in page.rows:
                if row.use.is_live and row.object.length == len(NAMES) * BYTES:
                    live[row.object] += row.ranges
        if any(is_sparse(pack, ranges) for pack, ranges in live.items()):
            return True
    return False


async def compare_objects(client: Client) -> str:
    """Wait for the collector, and return how the stored objects differ from the needed ones.

    The collector deletes objects before their records, so some are missing for a moment.
    """
    loop = asyncio.get_running_loop()
    end_s = loop.time() + COLLECT_S
    missing: set[str] = set()
    since_s = 0.0
    inner = Harness(client.fs.core)
    store = await inner.core.object_store()
    while True:
        found = await compare_bucket(inner, store, tries=1)
        now_s = loop.time()
        missing &= set(found.missing)
        if not missing:
            missing, since_s = set(found.missing), now_s
        extra = len(found.orphans) + found.queued
        if missing and (now_s - since_s > MISSING_S or now_s > end_s):
            return f"missing: {', '.join(sorted(missing)[:5])}"
        if not missing and not extra:
            return EXACT
        if now_s > end_s:
            return f"{extra} objects more than files need"
        await asyncio.sleep(0.2)
