"""Open files when the session of their mount ends: a cut network, a paused machine."""

from __future__ import annotations

import asyncio
import errno
import os
import random

import pytest
from tests.unit.client.loopback import Cluster, Fault
from tests.unit.fuse.calls import ROOT, make, run, write

from nokv.client import AsyncClient
from nokv.errors import ObjectMissing, Stale
from nokv.types.commands import Atomic, Publish
from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.live.filesystem import LiveFilesystem

pytestmark = pytest.mark.allow_logs("session .* has ended")

DATA = random.Random(1).randbytes(50_000)


def test_a_read_continues_in_the_next_session() -> None:
    """Its objects may be gone by then, because nothing kept them any more."""

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        _, handle = await make(fs, b"f", DATA)
        await fs.fsync(handle)
        gate = cluster.store.hold("get")
        cluster.store.fail("get", error=ObjectMissing)
        reading = asyncio.ensure_future(fs.read(handle, 0, 99_000))
        await gate.reached.wait()
        cluster.expire(await client.session_id())
        await client.mkdir("/d")  # which opens the next one
        gate.release()
        assert await reading == DATA

    run(test)


def test_an_upload_is_repeated_in_the_next_session() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        _, handle = await make(fs, b"f", DATA)
        gate = cluster.store.hold("put")
        syncing = asyncio.ensure_future(fs.fsync(handle))
        await gate.reached.wait()
        cluster.expire(await client.session_id())
        await client.mkdir("/d")
        gate.release()
        await syncing
        assert await client.read_bytes("/f") == DATA

    run(test)


def test_a_read_waits_for_the_store() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del client
        _, handle = await make(fs, b"f", DATA)
        await fs.fsync(handle)
        cluster.store.fail("get", times=3)
        assert await fs.read(handle, 0, 99_000) == DATA

    run(test)


@pytest.mark.allow_logs("f is damaged")
def test_a_damaged_object_is_counted() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del client
        _, handle = await make(fs, b"f", DATA * 100)
        await fs.fsync(handle)
        cluster.store.fail("get", error=ObjectMissing)
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await fs.read(handle, 0, 9)
        assert Metrics().stats(fs).damaged_reads == 1

    run(test)


def test_a_read_gives_up_although_an_attempt_hangs() -> None:
    """So does the one with which the kernel repeats it."""

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        await client.write_bytes("/f", DATA * 100)
        node = (await fs.lookup(ROOT, 1, b"f")).node
        handle = (await fs.open(ROOT, node, os.O_RDONLY)).handle
        await fs.read(handle, 1 << 20, 9)  # opens the store
        cluster.store.fail("get")
        gate = cluster.store.hold("get", 2)
        for _ in range(2):
            with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
                await fs.read(handle, 0, 9)
        gate.release()

    run(test, wait_s=0.3)


def test_what_the_old_session_has_published_is_not_published_again() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        _, handle = await make(fs, b"log", flags=os.O_WRONLY | os.O_APPEND)
        session = await client.session_id()
        cluster.faults = [Fault.CUT_AFTER]
        cluster.arrived.clear()
        await write(fs, handle, 0, b"line\n", append=True)
        syncing = asyncio.ensure_future(fs.fsync(handle))
        await cluster.arrived.wait()
        cluster.expire(session)
        await syncing
        await client.mkdir("/d")
        assert await client.read_bytes("/log") == b"line\n"
        sent = [one for one in cluster.commands if isinstance(one.op, Publish | Atomic)]
        assert len(sent) == 2
        assert sent[0] == sent[1]

    run(test)


def test_a_file_without_a_name_outlives_its_session_as_long_as_its_objects() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        _, handle = await make(fs, b"f", DATA * 100)
        await fs.fsync(handle)
        assert await fs.read(handle, 0, 9) == DATA[:9]
        await fs.unlink(ROOT, 1, b"f")
        assert await fs.read(handle, 0, 9) == DATA[:9]
        cluster.expire(await client.session_id())
        await client.mkdir("/d")
        assert await fs.read(handle, 20 * len(DATA), 9) == DATA[:9]
        cluster.store.fail("get", times=1000, error=ObjectMissing)  # collected, so gone for good
        with pytest.raises(Stale):
            await fs.read(handle, 40 * len(DATA), 9)

    run(test)


def test_the_link_of_a_temporary_file_is_repeated_in_the_next_session() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entry, opened = await fs.create_unnamed(ROOT, 1, 0o644, 0, os.O_RDWR)
        await write(fs, opened.handle, 0, DATA)
        gate = cluster.store.hold("put")
        linking = asyncio.ensure_future(fs.link(ROOT, entry.node, 1, b"f"))
        await gate.reached.wait()
        cluster.expire(await client.session_id())
        gate.release()
        await linking
        assert await client.read_bytes("/f") == DATA

    run(test)
