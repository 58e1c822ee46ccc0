"""Mounts answer hits in the disk cache without a task."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.calls import ROOT, write
from tests.unit.fuse.snapshot.test_filesystem import find, mounted
from tests.unit.objects.cache.in_memory import keep_in_memory

from nokv_fuse.live.filesystem import LiveFilesystem

FILES = {f"{size}": random.Random(size).randbytes(size) for size in (5000, 110_000, 600_000)}


def test_a_cached_file_is_read_at_once_until_it_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with client(1, cache_dir=tmp_path) as (_, fs):
            await fs.publish("/a", FILES)
            await fs.warm("/a")
            snapshot, live = await mounted(fs), LiveFilesystem(fs)
            for name, data in FILES.items():
                node = await find(snapshot, name.encode())
                opened = await live.open(ROOT, await find(live, b"a", name.encode()), os.O_RDWR)
                for offset, size in (0, 1 << 20), (0, 4096), (4096, 1 << 19), (len(data) - 1, 9):
                    wanted = data[offset : offset + size]
                    assert snapshot.read_at_once(node, offset, size) == wanted
                    assert live.read_at_once(opened.handle, offset, size) == wanted
                await write(live, opened.handle, 0, b"new")
                assert live.read_at_once(opened.handle, 0, 9) is None
                await live.fsync(opened.handle)
                assert live.read_at_once(opened.handle, 0, 9) in (None, b"new" + data[3:9])
            await snapshot.close()
            await live.close()

    keep_in_memory(monkeypatch)
    asyncio.run(main())
