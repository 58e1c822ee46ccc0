"""The steps of pipelines on mounts without options: stat, and directories that move.

Each path is a register, whose value is the size of its file. For the files that all clients change,
it is their mtime: during a truncation, the kernel shows no larger size than the one before it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.errors import NokvError, NotFound
from nokv_campaign.record import Client
from nokv_campaign.workloads.files import below
from nokv_campaign.workloads.workload import Workload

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
        await client.fs.mkdir(TOP, exist_ok=True)
        for path in SHARED:
            await client.fs.mkdir(f"{TOP}/{path.partition('/')[0]}")
            await client.fs.create(f"{TOP}/{path}")
            await client.do("write", 0, client.fs.utime(f"{TOP}/{path}", mtime_ns=0), key=path)

    async def step(self, client: Client) -> None:
        path, ns = client.rng.choice(SHARED), client.rng.randrange(1 << 30)
        if client.mount is None:
            await client.do("write", ns, client.fs.utime(f"{TOP}/{path}", mtime_ns=ns), key=path)
            await asyncio.sleep(PAUSE_S)
            return
        await client.do("write", ns, _on_mount(client, _touch, path, ns), key=path)
        job = f"{client.name}/{client.new_value()}"
        try:
            await _run_job(client, job)
        except NokvError:  # The outcome is unknown, so nobody uses this job again.
            await asyncio.sleep(PAUSE_S)

    async def finish(self, client: Client) -> None:
        for path in SHARED:
            await client.do("read", None, _stored(client, path), key=path, shown=_same)


async def _run_job(client: Client, job: str) -> None:
    """Change a file, and move its directory. The SDK acts as the other machine."""
    fs, rng, size = client.fs, client.rng, 0
    here, gone = f"{job}/tmp", f"{job}/final"
    await _on_mount(client, os.makedirs, here)
    await _on_mount(client, os.mknod, f"{here}/result")
    for number in range(ROUNDS):
        is_own = number < ROUNDS // 2 or rng.random() < 0.3
        if rng.random() < 0.5:
            size += 1
            if is_own:
                await _on_mount(client, _append, f"{here}/result")
            else:
                await fs.append(f"{TOP}/{here}/result", b"x")
        else:
            if is_own:
                await _on_mount(client, _move, here, gone.rpartition("/")[2])
            else:
                await _move_elsewhere(client, f"{TOP}/{here}", f"{TOP}/{gone}")
            here, gone = gone, here
        path, outdated = f"{here}/result", f"{gone}/result"
        client.note("write", size, key=path)
        client.note("write", ABSENT, key=outdated)
        with suppress(NotFound):
            await _on_mount(client, rng.choice(_HARMFUL), outdated)
            client.note("read", "a file that was changed", key=outdated)
        await client.do("read", None, _stored(client, path), key=path, shown=_same)
        for one in (outdated, path, path, rng.choice(SHARED)):
            await client.do("read", None, _shown(client, one), key=one, shown=_same)


async def _move_elsewhere(client: Client, old: str, new: str) -> None:
    """Return once a move is visible. Its answer waits until the mount's kernel asks again."""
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
        attr = await client.fs.stat(f"{TOP}/{path}")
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
