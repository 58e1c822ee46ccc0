"""What a mount reads ahead, and the memory that reads and writes share."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Awaitable, Callable

import pytest
from tests.unit.client.loopback import Cluster, client
from tests.unit.fuse.calls import ROOT, close, make, write

from nokv.client import AsyncClient, ClientConfig
from nokv.errors import ObjectStoreDenied
from nokv.objects.transfer import hedging
from nokv.types.limits import BLOCK_BYTES, SUM_BYTES
from nokv_fuse.files import memory
from nokv_fuse.files.memory import Memory
from nokv_fuse.live.filesystem import LiveFilesystem

pytestmark = pytest.mark.more

MIB = 1 << 20
Test = Callable[[Cluster, AsyncClient, LiveFilesystem], Awaitable[None]]


@pytest.fixture(autouse=True)
def _near_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the load of this machine from changing the requests."""
    monkeypatch.setattr(memory, "DISTANT_S", 1e6)
    monkeypatch.setattr(hedging, "CREDIT_MAX", 0)


def run(test: Test, memory_bytes: int = 256 * MIB) -> None:
    async def main() -> None:
        config = ClientConfig(deadline_s=20.0, cache_bytes=0)
        async with client(1, config=config) as (cluster, fs):
            operations = LiveFilesystem(fs, memory=Memory(memory_bytes))
            await test(cluster, fs, operations)
            await operations.close()
            assert (operations.memory.written_bytes, operations.memory.block_bytes) == (0, 0)

    asyncio.run(main())


def record(cluster: Cluster) -> list[int]:
    """Return the lengths of all objects and parts that are read from now on."""
    lengths: list[int] = []
    get = cluster.store.inner.get

    async def recorded(name: str, offset: int = 0, length: int | None = None) -> bytes:
        data = await get(name, offset, length)
        lengths.append(len(data))
        return data

    cluster.store.inner.get = recorded  # type: ignore[method-assign]
    return lengths


async def opened(client: AsyncClient, fs: LiveFilesystem, data: bytes) -> int:
    """Publish a file and open it for reading."""
    await client.write_bytes("/f", data)
    entry = await fs.lookup(ROOT, 1, b"f")
    return (await fs.open(ROOT, entry.node, os.O_RDONLY)).handle


def test_a_sequential_reader_gets_whole_blocks_ahead() -> None:
    data = random.Random(1).randbytes(30 * MIB + 100)

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, data)
        lengths = record(cluster)
        found = bytearray()
        while part := await fs.read(handle, len(found), MIB):
            found += part
            if len(found) == 4 * MIB:  # twice the run
                assert fs.memory.ahead_bytes >= BLOCK_BYTES
        assert found == data
        assert sum(lengths) == len(data)
        assert len(lengths) <= 3 + len(data) // BLOCK_BYTES
        await close(fs, handle)

    run(test)


def test_a_run_goes_on_behind_bytes_that_the_kernel_has() -> None:
    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, bytes(48 * MIB))
        for number in [12, *range(12)]:
            await fs.read(handle, number * MIB, MIB)
        before = fs.memory.ahead_bytes
        for number in (13, 14):
            await fs.read(handle, number * MIB, MIB)
        assert fs.memory.ahead_bytes > before
        await close(fs, handle)

    run(test)


def test_tensors_are_read_ahead_if_each_copy_touches_its_end_first() -> None:
    """A layer has four tensors of 4 MiB, which are read in the order 3, 1, 4, 2.

    A fault at a tensor's end gets a MiB on each side, and the kernel then fills the gap.
    """
    layer = [7, 8, 11, 12, 9, 10, 3, 4, 1, 2, 13, 15, 16, 14, 5, 6]

    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, bytes(112 * MIB))
        for number in [0, *(first + one for first in (0, 16, 32) for one in layer)]:
            await fs.read(handle, number * MIB, MIB)
        assert fs.memory.ahead_bytes >= 48 * MIB
        await close(fs, handle)

    run(test)


def test_random_reads_fetch_one_sub_block() -> None:
    data, rng = random.Random(2).randbytes(32 * MIB), random.Random(3)

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, data)
        lengths = record(cluster)
        places = [rng.randrange(len(data) // 4096) * 4096 for _ in range(100)]
        for offset in places:
            assert await fs.read(handle, offset, 4096) == data[offset : offset + 4096]
        assert lengths == [SUM_BYTES] * len({offset // SUM_BYTES for offset in places})
        await close(fs, handle)

    run(test)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("piece", [MIB, SUM_BYTES // 2])
def test_processes_that_map_one_file_read_each_byte_once(piece: int) -> None:
    """The kernel reads around each page fault, except for the pages that it has.

    Its requests are smaller if its read-ahead could not be raised, and with pyfuse3.
    """
    data, rng = random.Random(4).randbytes(48 * MIB), random.Random(5)

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, data)
        lengths = record(cluster)
        missing = set(range(len(data) // piece))

        async def process() -> None:
            while missing:
                fault = rng.choice(sorted(missing))
                pieces = sorted(missing & set(range(fault - 2, fault + 2)))
                missing.difference_update(pieces)
                reads = (fs.read(handle, number * piece, piece) for number in pieces)
                for number, part in zip(pieces, await asyncio.gather(*reads), strict=True):
                    assert part == data[number * piece : (number + 1) * piece]

        await asyncio.gather(*(process() for _ in range(8)))
        assert sum(lengths) == len(data)
        await close(fs, handle)

    run(test)


def test_a_new_generation_drops_what_was_read_ahead() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        handle = await opened(client, fs, b"a" * 12 * MIB)
        for offset in range(0, 4 * MIB, MIB):
            await fs.read(handle, offset, MIB)
        assert fs.memory.ahead_bytes
        await client.patch("/f", 0, b"b" * 12 * MIB)
        await fs.lookup(ROOT, 1, b"f")
        assert await fs.read(handle, 8 * MIB, MIB) == b"b" * MIB
        await close(fs, handle)

    run(test)


def test_an_error_ahead_concerns_only_who_reads_there() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, bytes(12 * MIB))
        cluster.store.fail("get", 3, times=1, error=ObjectStoreDenied)
        for offset in range(0, 4 * MIB, MIB):
            await fs.read(handle, offset, MIB)
        failed = 0
        for offset in range(4 * MIB, 12 * MIB, MIB):
            try:
                await fs.read(handle, offset, MIB)
            except OSError:
                failed += 1
                assert await fs.read(handle, offset, MIB) == bytes(MIB)
        assert failed == 1
        await close(fs, handle)

    run(test)


@pytest.mark.long
@pytest.mark.parametrize("memory_bytes", [MIB, 16 * MIB])
def test_many_files_share_the_memory(memory_bytes: int) -> None:
    size, piece = 2 * MIB, 128 * 1024

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        handle = await opened(client, fs, bytes(8 * MIB))
        most = 0

        async def work(number: int) -> None:
            nonlocal most
            _, own = await make(fs, b"%d" % number)
            for offset in range(0, size, piece):
                await write(fs, own, offset, b"%07d." % number * (piece // 8))
                await fs.read(handle, (number * piece + offset) % (8 * MIB), piece)
                most = max(most, fs.memory.written_bytes + fs.memory.block_bytes)
            await close(fs, own)
            assert await client.read_bytes(f"/{number}") == b"%07d." % number * (size // 8)

        await asyncio.gather(*(work(number) for number in range(50)))
        assert most <= memory_bytes
        await close(fs, handle)

    run(test, memory_bytes)


def test_the_requests_of_one_page_fault_run_together_and_begin_no_run() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, bytes(4 * MIB))
        lengths, gates = record(cluster), [cluster.store.hold("get", n) for n in (1, 2)]
        reads = asyncio.gather(*(fs.read(handle, n * SUM_BYTES + 4096, SUM_BYTES) for n in (1, 2)))
        await gates[1].reached.wait()
        for gate in gates:
            gate.release()
        await reads
        assert (sum(lengths), fs.memory.ahead_bytes) == (3 * SUM_BYTES, 0)
        await close(fs, handle)

    run(test)


def test_a_page_fault_across_two_objects_begins_no_run() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, bytes(8 * MIB))
        lengths = record(cluster)
        for offset in (BLOCK_BYTES - SUM_BYTES, BLOCK_BYTES - SUM_BYTES + MIB):
            await fs.read(handle, offset, MIB)
        assert (sum(lengths), fs.memory.ahead_bytes) == (2 * MIB, 0)
        await close(fs, handle)

    run(test)


def test_a_shared_library_is_fetched_after_its_header() -> None:
    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, b"\x7fELF".ljust(MIB))
        await fs.read(handle, 0, 4096)
        assert fs.memory.ahead_bytes == MIB - SUM_BYTES
        await close(fs, handle)

    run(test)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("memory_mib", "widened"), [(256, [4]), (3, [])])
def test_a_random_fault_at_a_distance_gets_its_half_first_and_in_pieces(
    monkeypatch: pytest.MonkeyPatch, memory_mib: int, widened: list[int]
) -> None:
    monkeypatch.setattr(memory, "DISTANT_S", 0)
    data, fault = random.Random(6).randbytes(BLOCK_BYTES), 2 * MIB + 4096

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        handle = await opened(client, fs, data * 4)
        for number in range(4, 8):
            await fs.read(handle, number * MIB, SUM_BYTES)
        lengths = record(cluster)
        halves = await asyncio.gather(*(fs.read(handle, at, MIB) for at in (fault - MIB, fault)))
        assert b"".join(halves) == data[fault - MIB : fault + MIB]
        await asyncio.gather(*(block.data for block in fs.memory._blocks))
        assert [length // SUM_BYTES for length in lengths] == [2, 2, 1, 4, *widened]
        await close(fs, handle)

    run(test, memory_mib * MIB)
