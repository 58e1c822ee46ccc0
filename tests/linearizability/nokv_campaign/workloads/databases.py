"""SQLite databases that clients use in bursts, so that mounts cache and recall their locks."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from nokv.errors import LockHeld
from nokv_campaign.record import MOUNT, Client, DoorOutcomeUnknown
from nokv_campaign.workloads.files import call
from nokv_campaign.workloads.workload import Step, Workload

FOLDER: Final = "sqlite"
NAMES: Final = tuple(f"db-{number}" for number in range(8))
"""They are many, because a second machine ends the caching for 5 s."""
BURST: Final = 4
"""The most transactions of one connection."""
HOLD_S: Final = (0.0, 0.0, 0.0, 0.02, 0.8)
"""Between the read and the write of a transaction. The longest outlasts a cached lock."""
BUSY_S: Final = 3.0


class Databases(Workload):
    """SQLite on mounts with cached locks loses no transaction, and reads the last one."""

    top = f"/{FOLDER}"

    mounts = 2

    mount_options = ("--cache-locks",)

    expected = frozenset({"LockHeld", "SQLITE_BUSY"})

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(self.top), exist_ok=True)
        with closing(sqlite3.connect(":memory:")) as db:
            db.execute("create table counter as select 0 as n")
            for name in NAMES:
                work = client.fs.write_bytes(client.path(f"{self.top}/{name}"), db.serialize())
                await client.do("write", 0, work, key=name)

    async def step(self, client: Client) -> None:
        name = client.rng.choice(NAMES)
        holds_s = client.rng.choices(HOLD_S, k=client.rng.randint(1, BURST))
        await self._use(client, name, holds_s)

    def last_steps(self, client: Client) -> list[Step]:
        """Change each database, so that `finish` meets no lock or journal of a killed mount."""
        names = client.rng.sample(NAMES, len(NAMES))
        return [partial(self._use, client, name, [0.0]) for name in names]

    async def finish(self, client: Client) -> None:
        for name in NAMES:
            await client.do("read", None, self._read(client, name), key=name, shown=int)

    async def _use(self, client: Client, name: str, holds_s: list[float]) -> None:
        if client.mount is None:
            await client.do("read", None, self._read(client, name), key=name, shown=int)
            await asyncio.sleep(max(holds_s))
            return
        with client.attempt(f"begin {name}"):
            db = await _call(partial(_connect, client.mount / FOLDER / name))
            try:
                for hold_s in holds_s:
                    if not await self._count(client, db, name, hold_s):
                        break
            finally:
                await _call(db.close)

    async def _count(
        self, client: Client, db: sqlite3.Connection, name: str, hold_s: float
    ) -> bool:
        """Add one in a transaction, and return whether that has certainly succeeded."""
        await _call(lambda: db.execute("begin immediate"))
        number = await client.do("read", None, _call(lambda: _number(db)), key=name, shown=int)
        if number is None:
            return False
        await asyncio.sleep(hold_s)
        update = "update counter set n = ?", [number + 1]
        work = _call(lambda: db.execute(*update).execute("commit"))
        return await client.do("cas", [number, number + 1], work, key=name) is not None

    async def _read(self, client: Client, name: str) -> int:
        """Read a database with the SDK, under a lock that keeps all writers out."""
        fs, path = client.fs, client.path(f"{self.top}/{name}")
        async with fs.lock(path, span=(0, 0), shared=True, timeout_s=BUSY_S) as lock:
            if await fs.exists(f"{path}-journal"):
                raise LockHeld("the next program on a mount rolls a transaction back")
            data = await fs.read_bytes(path)
            lock.check()
        with closing(sqlite3.connect(":memory:")) as db:
            db.deserialize(data)
            return _number(db)


def _connect(path: Path) -> sqlite3.Connection:
    return sqlite3.connect(path, BUSY_S, isolation_level=None, check_same_thread=False)


def _number(db: sqlite3.Connection) -> int:
    return int(db.execute("select n from counter").fetchall()[0][0])


async def _call[T](work: Callable[[], T]) -> T:
    try:
        return await call(work)
    except sqlite3.DatabaseError as error:  # it reports EIO as corruption too
        raise DoorOutcomeUnknown(MOUNT, error.sqlite_errorname, str(error)) from error
