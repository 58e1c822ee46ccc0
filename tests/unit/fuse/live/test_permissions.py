"""Which rights a caller has, and when they are checked."""

from __future__ import annotations

import os

import pytest
from tests.unit.client.loopback import Cluster
from tests.unit.fuse.calls import ROOT, USER, close, make, run, write

from nokv.client import AsyncClient
from nokv.errors import (
    PermissionDenied,
)
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Who


def test_permission_counts_when_a_file_is_opened() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.chmod("/", 0o777)
        entry, opened = await fs.create(USER, 1, b"f", 0o444, 0, os.O_RDWR)
        await write(fs, opened.handle, 0, b"object")
        await close(fs, opened.handle)
        assert await client.read_bytes("/f") == b"object"
        with pytest.raises(PermissionDenied):
            await fs.open(USER, entry.node, os.O_WRONLY)

    run(test)


def test_the_groups_of_the_caller_count(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.mkdir("/shared", mode=0o2770)
        await client.chown("/shared", gid=77)
        directory = await fs.lookup(ROOT, 1, b"shared")
        made = await fs.mkdir(USER, directory.node, b"d", 0o755, 0)
        assert (made.attr.uid, made.attr.gid) == (1000, 77)
        with pytest.raises(PermissionDenied):
            await fs.mkdir(Who(1001, 1001, 0), directory.node, b"e", 0o755, 0)

    monkeypatch.setattr(
        "nokv_fuse.kernel.callers.groups", lambda who: (77,) if who.uid == 1000 else ()
    )
    run(test)


def test_a_write_clears_the_set_id_bits() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, handle = await make(fs, b"f", b"a")
        await close(fs, handle)
        await client.chmod("/f", 0o6755)
        handle = (await fs.open(ROOT, entry.node, os.O_WRONLY)).handle
        await fs.write(handle, 0, b"b", append=False, clear_set_id=True)
        assert (await fs.getattr(ROOT, entry.node, None)).attr.mode & 0o7777 == 0o755
        await close(fs, handle)
        assert (await client.stat("/f")).mode & 0o7777 == 0o755

    run(test)
