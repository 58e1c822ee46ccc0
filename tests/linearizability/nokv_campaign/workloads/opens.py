"""Files that are opened on mounts with the metadata cache, and changed now and then."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable
from functools import cache, partial
from pathlib import Path
from typing import Final
from zlib import crc32

from nokv.errors import NotFound
from nokv.host.mounts import STATS_XATTR
from nokv_campaign.record import Client
from nokv_campaign.workloads.files import below
from nokv_campaign.workloads.workload import Step, Workload

TOP: Final = "/opens"
GROUPS: Final = tuple(f"group-{number}" for number in range(12))
LEAVES: Final = ("x", "y")
"""The directories in each group. They are many, because a change ends the caching for 5 s."""
ABSENT: Final = "absent"
FIRST: Final = {"inline": "first", "object": "first", "new": ABSENT}
"""The names in each directory, and their values in the snapshot of its group."""
OBJECT_BYTES: Final = range(16_000, 21_001)
"""The sizes of `object`. A mount publishes such a file inline, and then moves it to the store."""

CHANGING: Final = 0.003
"""The share of steps on a mount that change a file."""
CHANGES: Final = {"write": 30, "rename": 15, "unlink": 15, "publish": 20, "rollback": 20}
"""Of a client without a mount, and their weights."""
CHANGE_S: Final = 0.6
"""Between two changes by a client without a mount."""
KEEP_S: Final = 60.0
"""How long the automatic snapshot of a rollback remains."""

COUNTING: Final = 0.02
"""The share of steps on a mount that record its counters."""
COUNTERS: Final = "counters of mount "
READS: Final = ("lookup", "getattr", "open", "readdir", "readdirplus")
HITS_MIN: Final = 0.2
"""Hits for each of these requests of the kernel. With fewer, a run has not tested the cache."""


class Opens(Workload):
    """A mount with the metadata cache opens the present file, and misses no name that exists."""

    top = TOP

    mounts = 2

    mount_options = ("--cache-metadata",)

    # Another client has removed the name, or replaced its directory.
    expected = frozenset({"ENOENT", "ESTALE", "NotFound"})

    def __init__(self) -> None:
        self._writers: dict[str, list[Client]] = {}
        """client -> a process of the history for each file that one command changes."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(TOP), exist_ok=True)
        for group in GROUPS:
            values = _first_values(group)
            top = client.path(f"{TOP}/{group}")
            await client.fs.publish(top, _files(group, values))
            await client.fs.snapshots.create(top, client.snapshot_name(group))
            for path, value in values.items():
                client.note("write", value, key=path)

    async def step(self, client: Client) -> None:
        rng = client.rng
        path = f"{rng.choice(GROUPS)}/{rng.choice(LEAVES)}/{rng.choice(list(FIRST))}"
        chance, kind = rng.random(), rng.random()
        if client.mount is None:
            await self._change(client, path, *rng.choices(list(CHANGES), list(CHANGES.values())))
            await asyncio.sleep(CHANGE_S)
        elif chance < CHANGING:
            await _write_on_mount(client, path, ABSENT if kind < 0.3 else client.new_value())
        elif chance < CHANGING + COUNTING:
            with client.attempt("counters"):
                mount, counters = await below(f"{client.mount}{TOP}", _counters)
                client.note("write", counters, key=f"{COUNTERS}{mount}")
        else:
            await _read_on_mount(client, path, lists=kind < 0.2)

    def last_steps(self, client: Client) -> list[Step]:
        paths = [f"{group}/{LEAVES[0]}/object" for group in GROUPS]
        own = paths[client.number]

        async def change() -> None:
            if client.mount is None:
                for kind in CHANGES:
                    await self._change(client, own, kind)
            else:
                await _write_on_mount(client, own, client.new_value())
                await _write_on_mount(client, own, ABSENT)

        reads = [partial(_read_on_mount, client, path, lists=True) for path in paths]
        return [change, *reads] if client.mount else [change]

    async def finish(self, client: Client) -> None:
        async def read(path: str) -> str:
            try:
                return _value(path, await client.fs.read_bytes(client.path(f"{TOP}/{path}")))
            except NotFound:
                return ABSENT

        for group in GROUPS:
            for path in _first_values(group):
                await client.do("read", None, read(path), key=path, shown=str)

    @classmethod
    def is_void(cls, history: Path) -> bool:
        return hit_share(history) < HITS_MIN

    async def _change(self, client: Client, path: str, kind: str) -> None:
        fs, value, directory = client.fs, client.new_value(), path.rpartition("/")[0]

        async def rename() -> None:
            source = client.path(f"{TOP}/{GROUPS[0]}/{value}")
            await fs.write_bytes(source, _body(path, value))
            await fs.rename(source, client.path(f"{TOP}/{path}"))

        if kind == "write":
            work = fs.write_bytes(client.path(f"{TOP}/{path}"), _body(path, value))
            await client.do("write", value, work, key=path)
        elif kind == "rename":
            await client.do("write", value, rename(), key=path)
        elif kind == "unlink":
            await client.do("write", ABSENT, fs.unlink(client.path(f"{TOP}/{path}")), key=path)
        elif kind == "publish":
            values = {f"{directory}/{name}": value for name in FIRST} | {path: ABSENT}
            files = _files(directory, values)
            published = fs.publish(client.path(f"{TOP}/{directory}"), files, "replace")
            await self._write_all(client, values, published)
        else:
            group = path.partition("/")[0]
            snapshot = client.snapshot_name(group)
            rolled_back = fs.rollback(client.path(f"{TOP}/{group}"), snapshot, keep_s=KEEP_S)
            await self._write_all(client, _first_values(group), rolled_back)

    async def _write_all(
        self, client: Client, values: dict[str, str], work: Awaitable[object]
    ) -> None:
        """Record one command as a write of each file that it changes."""
        writers = self._writers.setdefault(client.name, [])
        while len(writers) < len(values):
            writers.append(client.another_process())
        invoked, started = asyncio.Barrier(len(values)), cache(lambda: asyncio.ensure_future(work))

        async def shared() -> None:
            await invoked.wait()
            await started()

        writes = zip(writers, values.items(), strict=False)
        await asyncio.gather(*(one.do("write", v, shared(), key=key) for one, (key, v) in writes))


async def _write_on_mount(client: Client, path: str, value: str) -> None:
    work = below(f"{client.mount}{TOP}", lambda top: _replace(top, path, value))
    await client.do("write", value, work, key=path)


async def _read_on_mount(client: Client, path: str, *, lists: bool) -> None:
    found = below(f"{client.mount}{TOP}", lambda top: _read(top, path, lists=lists))
    await client.do("read", None, found, key=path, shown=str)


def hit_share(history: Path) -> float:
    """Return the hits of all mounts for each reading request of their kernels."""
    with history.open(encoding="utf-8") as lines:
        records = (json.loads(line) for line in lines if COUNTERS in line)
        last = {one["key"]: one["value"] for one in records}.values()
    return float(sum(hits for hits, _ in last) / max(1, sum(reads for _, reads in last)))


# ---------------------------------------------------------------- contents


def _first_values(group: str) -> dict[str, str]:
    return {f"{group}/{leaf}/{name}": value for leaf in LEAVES for name, value in FIRST.items()}


def _files(directory: str, values: dict[str, str]) -> dict[str, bytes]:
    return {
        path.removeprefix(f"{directory}/"): _body(path, value)
        for path, value in values.items()
        if value != ABSENT
    }


def _body(path: str, value: str) -> bytes:
    line = f"{value} {path}\n".encode()
    size = OBJECT_BYTES[crc32(line) % len(OBJECT_BYTES)]
    return line * (size // len(line) if path.endswith("object") else 1)


def _value(path: str, data: bytes) -> str:
    value = data.partition(b" ")[0].decode(errors="replace")
    return value if data == _body(path, value) else f"{len(data)} wrong bytes of {value[:20]}"


# ---------------------------------------------------------------- system calls


def _read(top: int, path: str, *, lists: bool) -> str:
    directory, name = os.path.split(path)
    if lists:
        fd = os.open(directory, os.O_RDONLY, dir_fd=top)
        try:
            if name not in os.listdir(fd):  # noqa: PTH208  a descriptor
                return ABSENT
        finally:
            os.close(fd)
    try:
        fd = os.open(path, os.O_RDONLY, dir_fd=top)
    except FileNotFoundError:
        return ABSENT
    with open(fd, "rb") as file:
        return _value(path, file.read())


def _replace(top: int, path: str, value: str) -> None:
    """Change a name in one step. Programs of this mount would see a write before the others."""
    if value == ABSENT:
        os.unlink(path, dir_fd=top)
        return
    new = f"{path}.{value}"
    with open(os.open(new, os.O_WRONLY | os.O_CREAT, 0o644, dir_fd=top), "wb") as file:
        file.write(_body(path, value))
    os.rename(new, path, src_dir_fd=top, dst_dir_fd=top)


def _counters(top: int) -> tuple[float, tuple[int, int]]:
    """Return when the mount started, its hits, and the reading requests of its kernel."""
    stats = json.loads(os.getxattr(f"/proc/self/fd/{top}/..", STATS_XATTR))
    reads = sum(sum(one["counts"]) for name, one in stats["operations"].items() if name in READS)
    return stats["started_s"], (stats["metadata_hits"], reads)
