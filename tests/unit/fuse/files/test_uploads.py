"""Uploads that no program waits for: of the next part of a large file, and of small files."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.unit.client.loopback import Cluster
from tests.unit.fuse.calls import ROOT, close, make, run, write

from nokv.client import AsyncClient
from nokv.errors import ObjectStoreDenied
from nokv.types.commands import Atomic, Publish
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv_fuse.files import inline_files
from nokv_fuse.files.memory import Memory
from nokv_fuse.live.filesystem import LiveFilesystem

BLOCK = random.Random(1).randbytes(BLOCK_BYTES)
SMALL = BLOCK[:10_000]


async def is_in_store(cluster: Cluster, client: AsyncClient, path: str, data: bytes) -> bool:
    client.core.storage.cache.clear()  # it may have the pack
    gets = cluster.store.calls["get"]
    assert await client.read_bytes(path) == data
    return cluster.store.calls["get"] > gets


async def save(fs: LiveFilesystem, name: bytes) -> None:
    await close(fs, (await make(fs, name, SMALL))[1])


@pytest.mark.allow_logs("were lost|session")
@pytest.mark.parametrize("event", ["nothing", "denied", "unlinked", "expired"])
def test_a_late_put_delays_the_next_commit_but_not_the_next_puts(event: str) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        late, second = cluster.store.hold("put"), cluster.store.hold("put", 2, after=True)
        if event == "denied":
            cluster.store.fail("put", error=ObjectStoreDenied)
        entry, handle = await make(fs, b"f", BLOCK)
        fs.table.files[entry.node].start_publish()
        await late.reached.wait()
        await write(fs, handle, BLOCK_BYTES, BLOCK[::-1])
        waiting = asyncio.create_task(write(fs, handle, BLOCK_BYTES, bytes(BLOCK_BYTES // 2)))
        await second.reached.wait()
        second.release()
        assert (await client.stat("/f")).size == 0
        assert fs.memory.written_bytes == 2 * BLOCK_BYTES
        session = await client.core.session(5)
        expected = BLOCK + bytes(BLOCK_BYTES // 2) + BLOCK[::-1][BLOCK_BYTES // 2 :]
        if event == "unlinked":
            await client.unlink("/f")
        elif event == "expired":
            cluster.expire(session.id)
        elif event == "denied":
            waiting.cancel()
        late.release()
        await asyncio.wait([waiting])
        if event == "denied":
            expected = b""
            with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
                await fs.fsync(handle)
        else:
            await fs.fsync(handle)
        assert await fs.read(handle, 0, 3 * BLOCK_BYTES) == expected
        if event != "unlinked":
            assert await client.read_bytes("/f") == expected
        if event == "nothing":
            assert cluster.store.calls["put"] == 3
        while session.uploads.in_flight:  # noqa: ASYNC110 - an open upload stops the collector
            await asyncio.sleep(0)

    run(test, memory=Memory(3 * BLOCK_BYTES))


def test_the_chunks_of_a_publish_are_stored_at_the_same_time() -> None:
    async def test(cluster: Cluster, _: AsyncClient, fs: LiveFilesystem) -> None:
        gates = [cluster.store.hold("put", nth) for nth in (1, 2, 3)]
        handle, start = (await make(fs, b"f"))[1], CHUNK_BYTES - BLOCK_BYTES - 77
        await write(fs, handle, start, BLOCK * 2)
        syncing = asyncio.create_task(fs.fsync(handle))
        await gates[-1].reached.wait()
        for gate in gates:
            gate.release()
        await syncing
        assert await fs.read(handle, start - 1, 3 * BLOCK_BYTES) == b"\0" + BLOCK * 2

    run(test)


def test_a_small_file_is_complete_at_its_close_and_moves_unnoticed() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        gate = cluster.store.hold("put")
        await save(fs, b"f")
        assert not await is_in_store(cluster, client, "/f", SMALL)
        before = await client.stat("/f")
        gate.release()
        await fs.table.shared.finish()
        assert await is_in_store(cluster, client, "/f", SMALL)
        assert await client.stat("/f") == before

    run(test)


def test_a_move_keeps_later_changes() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        gate = cluster.store.hold("put")
        for name in b"removed", b"replaced", b"cut", b"patched", b"renamed", b"again":
            await save(fs, name)
        fs.table.shared.inline.hurry()
        await gate.reached.wait()
        await client.unlink("/removed")
        await client.write_bytes("/replaced", b"new")
        await client.truncate("/cut", 5)
        await client.truncate("/cut", 9)
        await client.rename("/renamed", "/other")
        for name, flags, data in (b"patched", 0, b"new"), (b"again", os.O_TRUNC, SMALL[::-1]):
            node = (await fs.lookup(ROOT, 1, name)).node
            handle = (await fs.open(ROOT, node, os.O_WRONLY | flags)).handle
            await write(fs, handle, 0, data)
            await close(fs, handle)
        gate.release()
        await fs.table.shared.finish()
        assert await client.read_bytes("/replaced") == b"new"
        assert await client.read_bytes("/cut") == SMALL[:5] + bytes(4)
        assert await is_in_store(cluster, client, "/patched", b"new" + SMALL[3:])
        assert await is_in_store(cluster, client, "/other", SMALL)
        assert await is_in_store(cluster, client, "/again", SMALL[::-1])

    run(test)


@pytest.mark.parametrize(("since", "puts"), [(0, 2), (99, 6)])
def test_the_files_of_a_view_share_a_pack(since: int, puts: int, monkeypatch) -> None:
    monkeypatch.setattr(inline_files, "CLOSED_FILES_FORMAT", since)
    monkeypatch.setattr(inline_files, "COLLECT_S", 600)

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        await client.workspaces.create("/w")
        tops, files = {"": 1, "/w": (await fs.lookup(ROOT, 1, b"w")).node}, {}
        for name, data in ("a", SMALL), ("b", bytes(9000)), ("c", SMALL[::-2]):
            for top, node in tops.items():
                _, opened = await fs.create(ROOT, node, name.encode(), 0o644, 0, os.O_WRONLY)
                await write(fs, opened.handle, 0, data)
                await close(fs, opened.handle)
                # Another machine changes each file before the next one is closed.
                await client.patch(f"{top}/{name}", 0, b"new")
                files[f"{top}/{name}"] = b"new" + data[3:]
        await fs.table.shared.finish()
        assert cluster.store.calls["put"] == puts
        assert await is_in_store(cluster, client, "/w/c", files["/w/c"])
        assert {path: await client.read_bytes(path) for path in files} == files

    run(test)


def test_few_files_wait_and_a_failed_move_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inline_files, "FILES_MAX", 1)
    monkeypatch.setattr(inline_files, "COLLECT_S", 0)

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        gate, again = cluster.store.hold("put"), cluster.store.hold("put", 3)
        cluster.store.fail("put", error=ObjectStoreDenied)
        await save(fs, b"first")
        await gate.reached.wait()
        await save(fs, b"second")
        assert await is_in_store(cluster, client, "/second", SMALL)
        with mock.patch.object(inline_files, "AGAIN_S", 0):
            gate.release()
            await again.reached.wait()
        again.release()
        while not await is_in_store(cluster, client, "/first", SMALL):
            pass

    run(test)


@pytest.mark.parametrize("setting", [{"kms_key": "key"}, {"inline_max": 0}])
def test_a_volume_can_keep_small_files_off_the_nodes(setting: dict[str, object]) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        client.core.router.volume = replace(client.core.volume, **setting)
        await save(fs, b"f")
        assert await is_in_store(cluster, client, "/f", SMALL)

    run(test)


@pytest.mark.parametrize("n_bytes", [5, 50_000])
def test_writes_to_several_chunks_become_visible_together(n_bytes: int) -> None:
    """Otherwise a reader could get a header before the data that it names."""

    async def test(cluster, client, fs) -> None:
        entry, handle = await make(fs, b"f")
        for offset in (2 * CHUNK_BYTES, CHUNK_BYTES, 0):
            await write(fs, handle, offset, b"x" * n_bytes)
        ctime_ns, before = (
            (await fs.getattr(ROOT, entry.node, handle)).attr.ctime_ns,
            len(cluster.commands),
        )
        await fs.flush(handle, 0)
        sent = [one.op for one in cluster.commands[before:] if isinstance(one.op, Atomic | Publish)]
        assert len(sent) == 1
        stored = await client.stat("/f")
        assert (stored.size, stored.ctime_ns) == (2 * CHUNK_BYTES + n_bytes, ctime_ns)

    run(test)
