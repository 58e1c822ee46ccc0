"""Mappings on several mounts lose no byte that only one of them has changed."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.calls import ROOT

from nokv.errors import NoSpace
from nokv.types.commands import Publish
from nokv_fuse.files import page_bases
from nokv_fuse.files.page_merge import merged
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import PAGE_BYTES, Changes

PAGES = 6


class Machine:
    """A mount with the kernel's pages of one mapped file. WRITEs can lag behind their pages."""

    def __init__(self, client) -> None:
        self.fs = LiveFilesystem(client, kernel=Notifications(invalidate=self._invalidate))
        self.pages: dict[int, bytearray] = {}
        self.dirty: set[int] = set()
        self.queued: dict[int, bytes] = {}
        self.locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.drops: list[asyncio.Task] = []

    async def open(self) -> None:
        self.node = (await self.fs.lookup(ROOT, 1, b"f")).node
        self.handle = (await self.fs.open(ROOT, self.node, os.O_RDWR)).handle

    def _invalidate(self, _: int) -> asyncio.Future[None]:
        self.drops.append(asyncio.create_task(self._drop()))
        return self.drops[-1]

    async def _drop(self) -> None:
        for page in range(PAGES):
            await asyncio.sleep(0)
            async with self.locks[page]:
                if page in self.dirty:
                    await self.queue(page)
                    await self.send(page)
                self.pages.pop(page, None)

    async def queue(self, page: int) -> None:
        await self.send(page)
        self.dirty.discard(page)
        self.queued[page] = bytes(self.pages[page])

    async def send(self, page: int) -> None:
        if (data := self.queued.pop(page, None)) is not None:
            how = {"append": False, "clear_set_id": False, "mapped": True}
            await self.fs.write(self.handle, page * PAGE_BYTES, data, **how)

    async def store(self, offset: int, data: bytes) -> None:
        """Change bytes of one page through the mapping."""
        page, at = divmod(offset, PAGE_BYTES)
        async with self.locks[page]:
            if page not in self.pages:
                await self.send(page)
                read = await self.fs.read(self.handle, page * PAGE_BYTES, PAGE_BYTES)
                self.pages[page] = bytearray(read)
            self.pages[page][at : at + len(data)] = data
            self.dirty.add(page)

    async def pwrite(self, offset: int, data: bytes) -> None:
        page, at = divmod(offset, PAGE_BYTES)
        async with self.locks[page]:
            await self.send(page)
            if page in self.pages:
                self.pages[page][at : at + len(data)] = data
            await self.fs.write(self.handle, offset, data, append=False, clear_set_id=False)

    async def write_back(self, page: int, *, waits: bool) -> None:
        async with self.locks[page]:
            if page in self.dirty:
                await self.queue(page)
            if waits:
                await self.send(page)

    async def msync(self) -> None:
        for page in range(PAGES):
            await self.write_back(page, waits=True)
        await self.fs.fsync(self.handle)


def run(test, count: int = 2, first: bytes = bytes(PAGES * PAGE_BYTES)) -> bytes:
    """Run a test with some machines, and return the stored file."""

    async def main() -> bytes:
        async with client(1) as (cluster, sdk), AsyncExitStack() as stack:
            await sdk.write_bytes("/f", first)
            clients = [await stack.enter_async_context(cluster.connect()) for _ in range(count)]
            machines = [Machine(one) for one in clients]
            for one in machines:
                await one.open()
            await test(cluster, *machines)
            for one in machines:
                await asyncio.gather(*one.drops)
                await one.fs.release(one.handle, 0)
                await one.fs.close()
                assert one.fs.memory.written_bytes == 0
            return await sdk.read_bytes("/f")

    return asyncio.run(main())


def test_a_byte_is_ours_if_we_have_changed_or_written_it() -> None:
    ours, base, theirs = (one.ljust(PAGE_BYTES) for one in (b"OoO..", b".....", b".T.TT"))
    assert merged(ours, base, theirs, 0b01000) == b"OoO.T".ljust(PAGE_BYTES)


@pytest.mark.parametrize("is_far", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_random_writers_keep_their_bytes(seed: int, monkeypatch, *, is_far: bool) -> None:
    """Few values, so that bytes often return to an earlier one."""
    if is_far:
        monkeypatch.setattr(page_bases, "FAR_PAGE", 2)
        monkeypatch.setattr("nokv_fuse.files.file.FAR_PAGE", 2)
    wanted = bytearray(PAGES * PAGE_BYTES)

    async def work(rank: int, machine: Machine) -> None:
        rng = random.Random(seed * 3 + rank)
        for _ in range(80):
            page, chance = rng.randrange(PAGES), rng.random()
            offset, data = (
                page * PAGE_BYTES + 3 * rng.randrange(2) + rank,
                bytes([rng.randrange(3)]),
            )
            if chance < 0.65:
                wanted[offset] = data[0]
                await (machine.store if chance < 0.5 else machine.pwrite)(offset, data)
            elif chance < 0.8:
                await machine.write_back(page, waits=chance < 0.7)
            elif chance < 0.87:
                machine.fs.table.files[machine.node].start_publish()
            elif chance < 0.95:
                await machine.fs.table.files[machine.node].renew()
            else:
                await machine.msync()
        await machine.msync()

    async def test(_, *machines: Machine) -> None:
        await asyncio.gather(*(work(*one) for one in enumerate(machines)))

    stored = run(test, 3)
    assert [n for n, byte in enumerate(wanted) if stored[n] != byte] == []


@pytest.mark.allow_logs("changes of .* were lost")
def test_a_value_after_a_failed_publish_is_not_torn() -> None:
    async def test(cluster, machine: Machine, other: Machine) -> None:
        await machine.store(0, b"AB")
        cluster.refuse = lambda one: NoSpace() if isinstance(one.op, Publish) else None
        with pytest.raises(OSError):  # noqa: PT011
            await machine.msync()
        cluster.refuse = lambda _: None
        await other.store(9, b"x")
        await other.msync()
        await machine.store(0, b"AZ")
        await machine.msync()

    assert run(test)[:10] == b"AZ" + bytes(7) + b"x"


def test_a_single_writer_fetches_no_base_and_keeps_no_copy() -> None:
    async def test(cluster, machine: Machine) -> None:
        await machine.store(0, b"a")
        before = len(cluster.commands)
        cluster.store.fail("get")
        for value in b"bcd":
            await machine.store(1, bytes([value]))
            await machine.msync()
        assert sum(isinstance(one.op, Publish) for one in cluster.commands[before:]) == 3
        assert machine.fs.memory.copies.n_bytes == 0
        assert machine.drops == []
        machine.pages.clear()
        with pytest.raises(OSError):  # noqa: PT011 - the failure was still waiting
            await cluster.store.get("none")

    assert run(test, 1)[:2] == b"ad"


async def forget_base(machine: Machine) -> None:
    """Leave a dirty page 0 whose base is only a hash."""
    await machine.store(0, b"a")
    await machine.write_back(0, waits=True)
    file = machine.fs.table.files[machine.node]
    file._keep_readable_soon = lambda: None
    await file.publish()
    machine.fs.memory.copies.shrink(0)
    await machine.store(1, b"b")


def test_a_page_without_a_base_is_stored_if_nobody_else_has_changed_it() -> None:
    async def test(_, one: Machine, other: Machine) -> None:
        await forget_base(one)
        await other.pwrite(PAGE_BYTES, b"c")
        await other.msync()
        await one.msync()

    assert run(test).replace(b"\0", b"") == b"abc"


@pytest.mark.allow_logs("changes of .* were lost")
def test_a_conflict_without_a_base_is_an_error() -> None:
    async def test(_, one: Machine, other: Machine) -> None:
        await forget_base(one)
        await other.pwrite(2, b"c")
        await other.msync()
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await one.msync()

    assert run(test)[:3] == b"a\0c"


def test_writers_of_different_pages_store_their_bytes_once() -> None:
    async def test(cluster, one: Machine, other: Machine) -> None:
        for page in range(PAGES):
            await (one if page else other).store(page * PAGE_BYTES, b"x")
        await other.msync()
        before = len(cluster.commands)
        for page in range(PAGES):
            await one.write_back(page, waits=True)
        await one.fs.flush(one.handle, 0)
        sent = [one.op for one in cluster.commands[before:] if isinstance(one.op, Publish)]
        assert len(sent) == 2
        assert sent[0].upload == sent[1].upload != 0

    assert run(test).count(b"x") == PAGES


def test_a_truncation_does_not_wait_for_dirty_pages() -> None:
    """The kernel holds back the WRITEs of mappings until it has the reply."""

    async def test(_, one: Machine, other: Machine) -> None:
        await one.store(0, b"a")
        await other.store(1, b"b")
        await other.msync()
        async with one.locks[0]:
            await one.fs.setattr(ROOT, one.node, Changes(size=9 * PAGE_BYTES), one.handle)
        await one.msync()

    assert run(test)[:2] == b"ab"


@pytest.mark.allow_logs("changes of .* were lost")
@pytest.mark.parametrize("is_noticed", [False, True])
def test_a_page_does_not_undo_the_truncation_of_another_machine(*, is_noticed: bool) -> None:
    async def test(_, one: Machine, other: Machine) -> None:
        await one.store(2 * PAGE_BYTES, b"a")
        await one.write_back(2, waits=True)
        await other.fs.setattr(ROOT, other.node, Changes(size=10), other.handle)
        if is_noticed:
            await one.fs.table.files[one.node].fetch_attributes()
        with pytest.raises(OSError, match="truncated") as raised:
            await one.msync()
        assert raised.value.errno == errno.EIO

    assert run(test) == bytes(10)


def test_a_last_page_that_another_machine_extends_gets_a_new_base() -> None:
    async def test(_, one: Machine, other: Machine) -> None:
        await one.store(0, b"a")
        await one.write_back(0, waits=True)
        await other.pwrite(4, b"1111")
        await other.msync()
        await one.fs.table.files[one.node].fetch_attributes()
        await asyncio.gather(*one.drops)
        await one.store(1, b"a")
        await other.pwrite(4, b"2222")
        await other.msync()
        await one.msync()

    assert run(test, first=b"....") == b"aa..2222"
