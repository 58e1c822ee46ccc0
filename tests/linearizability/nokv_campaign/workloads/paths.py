"""The steps of pipelines on mounts without options: stat, and directories that move.

Each path is a register, whose value is the size of its file. For the files that all clients change,
it is their mtime: during a truncation, the kernel shows no larger size than the one before it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from nokv.errors import NotFound
from nokv_campaign.record import Client
from nokv_campaign.workloads.files import below
from nokv_campaign.workloads.workload import Step, Workload

TOP: Final = "/paths"
ABSENT: Final = "absent"
SHARED: Final = tuple(f"shared-{number}/result" for number in range(4))
"""All clients change these files. Each has its own directory, so that no page of a scan answers."""
ROUNDS: Final = 8
"""Changes in one job. The mount makes the first half, so that it keeps the job's delegations."""
PAUSE_S: Final = 0.2
"""Between two steps of a client without a mount."""


class Paths(Workload):
    """On a mount, stat shows each closed file, and a change finds nothing at an outdated path."""

    top = TOP

    mounts = 2

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(TOP), exist_ok=True)
        for path in SHARED:
            await client.fs.mkdir(client.path(f"{TOP}/{path.partition('/')[0]}"))
            await client.fs.create(client.path(f"{TOP}/{path}"))
            work = client.fs.utime(client.path(f"{TOP}/{path}"), mtime_ns=0)
            await client.do("write", 0, work, key=path)

    async def step(self, client: Client) -> None:
        await self._change(client, [client.rng.random() < 0.5 for _ in range(ROUNDS)])

    def last_steps(self, client: Client) -> list[Step]:
        return [partial(self._change, client, [True, False] * (ROUNDS // 2))]

    async def finish(self, client: Client) -> None:
        for path in SHARED:
            await client.do("read", None, _stored(client, path), key=path, shown=_same)

    async def _change(self, client: Client, appends: list[bool]) -> None:
        path, ns = client.rng.choice(SHARED), client.rng.randrange(1 << 30)
        if client.mount is None:
            work = client.fs.utime(client.path(f"{TOP}/{path}"), mtime_ns=ns)
            await client.do("write", ns, work, key=path)
            await asyncio.sleep(PAUSE_S)
            return
        await client.do("write", ns, _on_mount(client, _touch, path, ns), key=path)
        job = f"{client.name}/{client.new_value()}"
        errors = len(client.errors)
        with client.attempt(f"job {job}"):  # After an error, nobody uses this job again.
            await _run_job(client, job, appends)
        if len(client.errors) > errors:
            await asyncio.sleep(PAUSE_S)


async def _run_job(client: Client, job: str, appends: list[bool]) -> None:
    """In each round, append to a file or move its directory. The SDK is the other machine."""
    fs, rng, size = client.fs, client.rng, 0
    here, gone = f"{job}/tmp", f"{job}/final"
    await _on_mount(client, os.makedirs, here)
    await _on_mount(client, os.mknod, f"{here}/result")
    for number, is_append in enumerate(appends):
        is_own = number < ROUNDS // 2 or rng.random() < 0.3
        if is_append:
            size += 1
            if is_own:
                await _on_mount(client, _append, f"{here}/result")
            else:
                await fs.append(client.path(f"{TOP}/{here}/result"), b"x")
        else:
            if is_own:
                await _on_mount(client, _move, here, gone.rpartition("/")[2])
            else:
                await _move_elsewhere(client, here, gone)
            here, gone = gone, here
        path, outdated = f"{here}/result", f"{gone}/result"
        client.note("write", size, key=path)
        client.note("write", ABSENT, key=outdated)
        if await _on_mount(client, _finds, outdated, rng.choice(_HARMFUL)):
            client.note("read", "a file that was changed", key=outdated)
        await client.do("read", None, _stored(client, path), key=path, shown=_same)
        for one in (outdated, path, path, rng.choice(SHARED)):
            await client.do("read", None, _shown(client, one), key=one, shown=_same)


async def _move_elsewhere(client: Client, old: str, new: str) -> None:
    """Return once a move is visible. Its answer waits until the mount's kernel asks again."""
    old, new = client.path(f"{TOP}/{old}"), client.path(f"{TOP}/{new}")
    moving = asyncio.create_task(client.fs.rename(old, new))
    try:
        while not await client.fs.exists(new):
            if moving.done():
                moving.result()
                return
    finally:
        moving.cancel()
        await asyncio.gather(moving, return_exceptions=True)


def _same(value: object) -> object:
    return value


async def _stored(client: Client, path: str) -> int | str:
    try:
        attr = await client.fs.stat(client.path(f"{TOP}/{path}"))
    except NotFound:
        return ABSENT
    return attr.mtime_ns if path in SHARED else attr.size


def _shown(client: Client, path: str) -> Awaitable[object]:
    return _on_mount(client, _stat, path, "st_mtime_ns" if path in SHARED else "st_size")


# ---------------------------------------------------------------- system calls


def _on_mount(
    client: Client, work: Callable[..., object], path: str, *more: object
) -> Awaitable[object]:
    return below(
        f"{client.mount}{TOP}", lambda top: work(Path(f"/proc/self/fd/{top}/{path}"), *more)
    )


def _stat(path: Path, field: str) -> object:
    try:
        return getattr(path.stat(), field)
    except FileNotFoundError:
        return ABSENT


def _finds(path: Path, change: Callable[[Path], object]) -> bool:
    try:
        change(path)
    except FileNotFoundError:
        return False
    return True


def _touch(path: Path, ns: int) -> None:
    os.utime(path, ns=(ns, ns))


def _append(path: Path) -> None:
    with path.open("ab") as file:
        file.write(b"x")


def _move(path: Path, name: str = "moved") -> None:
    path.rename(path.with_name(name))


_HARMFUL: Final[tuple[Callable[[Path], object], ...]] = (
    os.unlink,
    os.utime,
    _move,
    lambda path: os.truncate(path, 0),
    lambda path: os.link(path, f"{path}-link"),
    lambda path: path.with_name("new").mkdir(),
    lambda path: path.with_name("new").symlink_to("result"),
)
