"""Locks: clients take turns, and count in files under a lock, through the client and on mounts."""

from __future__ import annotations

import asyncio
import fcntl
import os
from functools import partial
from typing import Final

from nokv.client.files.locks import AsyncLock
from nokv.errors import GenerationMismatch
from nokv_campaign.record import Client
from nokv_campaign.workloads.files import call
from nokv_campaign.workloads.workload import Step, Workload

FOLDER: Final = "locks"
TURN: Final = "turn"
COUNTERS: Final = ("flock", "record")
"""Files with a number. Each is protected by the kind of lock that it is named after."""
WAIT_S: Final = 3.0
HOLD_S: Final = 0.05


class Locks(Workload):
    """Two clients never hold a lock at once, and no update under a lock is lost."""

    top = f"/{FOLDER}"

    mounts = 2

    expected = frozenset({"LockHeld"})

    def __init__(self) -> None:
        self._fds: dict[str, int] = {}
        """Counters that this client has open on its mount."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(self.top), exist_ok=True)
        await client.fs.create(client.path(f"/{FOLDER}/{TURN}"))
        for name in COUNTERS:
            work = client.fs.write_bytes(client.path(f"/{FOLDER}/{name}"), b"0")
            await client.do("write", 0, work, key=name)

    async def step(self, client: Client) -> None:
        name = client.rng.choice((TURN, *COUNTERS))
        hold_s = client.rng.uniform(0.0, HOLD_S)
        with client.attempt(f"lock {name}"):
            if name == TURN:
                await self._take_turn(client, hold_s)
            elif client.mount is None:
                await self._count(client, name, hold_s)
            else:
                await self._count_in_mount(client, name, hold_s, syncs=client.rng.random() < 0.2)

    def last_steps(self, client: Client) -> list[Step]:
        async def close(name: str) -> None:
            if name in self._fds:
                await call(partial(os.close, self._fds.pop(name)))

        async def count(name: str) -> None:
            if client.mount is None:
                await self._count(client, name, 0.0)
                return
            await close(name)
            await self._count_in_mount(client, name, 0.0, syncs=True)
            await close(name)

        return [partial(self._take_turn, client, 0.0), *(partial(count, one) for one in COUNTERS)]

    async def finish(self, client: Client) -> None:
        for name in COUNTERS:
            work = client.fs.read_bytes(client.path(f"/{FOLDER}/{name}"))
            await client.do("read", None, work, key=name, shown=int)

    async def _take_turn(self, client: Client, hold_s: float) -> None:
        """Write down who has the lock. It must be the same client as long as the lock is held."""
        value = client.new_value()
        lock = client.fs.lock(client.path(f"/{FOLDER}/{TURN}"), timeout_s=WAIT_S)

        async def acquire() -> AsyncLock:
            await lock.acquire()
            return lock

        async def check() -> str:
            lock.check()
            return value

        if await client.do("write", value, acquire(), key=TURN) is None:
            return
        await asyncio.sleep(hold_s)
        await client.do("read", None, check(), key=TURN, shown=str)
        await lock.release()

    async def _count(self, client: Client, name: str, hold_s: float) -> None:
        """Count under a lock of the client. The generation refuses an owner that has lost it."""
        path = client.path(f"/{FOLDER}/{name}")
        span = None if name == "flock" else (0, 0)
        async with client.fs.lock(path, span=span, timeout_s=WAIT_S):
            async with client.fs.open(path) as file:
                number, generation = int(await file.read()), file.attr.generation
            await asyncio.sleep(hold_s)
            body = str(number + 1).encode()
            work = client.fs.write_bytes(path, body, if_generation=generation)
            change = [number, number + 1]
            await client.do("cas", change, work, key=name, missed=GenerationMismatch)

    async def _count_in_mount(
        self, client: Client, name: str, hold_s: float, *, syncs: bool
    ) -> None:
        """Count under a lock of the kernel. The mount refuses an owner that has lost it."""
        assert client.mount is not None
        path = client.mount / FOLDER / name
        lock = fcntl.flock if name == "flock" else fcntl.lockf
        fd = self._fds.pop(name, None)
        if fd is None:
            fd = await call(lambda: os.open(path, os.O_RDWR))

        def count() -> int:
            lock(fd, fcntl.LOCK_EX)
            return int(os.pread(fd, 20, 0))

        def write(number: int) -> int:
            os.pwrite(fd, str(number).encode(), 0)
            if syncs:
                os.fsync(fd)
            lock(fd, fcntl.LOCK_UN)
            return number

        try:
            number = await call(count)
            await asyncio.sleep(hold_s)
            work = call(lambda: write(number + 1))
            if await client.do("cas", [number, number + 1], work, key=name):
                self._fds[name] = fd
        finally:
            if name not in self._fds:
                await call(lambda: os.close(fd))
