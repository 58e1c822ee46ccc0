"""Calls of a filesystem as a binding makes them, on a cluster inside the test's process."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any

from tests.unit.client.loopback import Cluster, client

from nokv.client import AsyncClient
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Entry, Who

ROOT = Who(0, 0, 1)
USER = Who(1000, 1000, 0)

Test = Callable[[Cluster, AsyncClient, LiveFilesystem], Awaitable[None]]


def run(test: Test, **how: Any) -> None:
    async def main() -> None:
        async with client(1) as (cluster, fs):
            operations = LiveFilesystem(fs, **how)
            await test(cluster, fs, operations)
            await operations.close()

    asyncio.run(main())


async def write(
    fs: LiveFilesystem, handle: int, offset: int, data: bytes, *, append: bool = False
) -> None:
    """WRITE, as the direct binding does it."""
    if append or not fs.write_at_once(handle, offset, data, clear_set_id=False):
        written = await fs.write(handle, offset, data, append=append, clear_set_id=False)
        assert written == len(data)


async def make(
    fs: LiveFilesystem, name: bytes, data: bytes = b"", flags: int = os.O_RDWR, who: Who = ROOT
) -> tuple[Entry, int]:
    """Create a file with unpublished contents, and return it with its handle."""
    entry, opened = await fs.create(who, 1, name, 0o644, 0, flags)
    if data:
        await write(fs, opened.handle, 0, data)
    return entry, opened.handle


async def close(fs: LiveFilesystem, handle: int) -> None:
    """close(2) of the last descriptor, as the direct binding does it."""
    try:
        if not fs.flush_at_once(handle):
            await fs.flush(handle, 0)
    finally:
        if not fs.release_at_once(handle):
            await fs.release(handle, 0)


async def names(fs: LiveFilesystem, node: int = 1, cookie: int = 0) -> list[bytes]:
    handle = (await fs.opendir(ROOT, node)).handle
    found = [one.name for one in await fs.readdir(handle, cookie, plus=False)]
    await fs.releasedir(handle)
    return found
