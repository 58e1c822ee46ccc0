"""The rounds in which a mount looks for other machines' changes to its open files."""

from __future__ import annotations

import asyncio
import os

import pytest
from tests.unit.client.loopback import cluster
from tests.unit.fuse.calls import ROOT, close, write

from nokv.errors import LockHeld
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import GENERATIONS_MAX
from nokv.types.locks import LockKind
from nokv.wire.rpc import Consistency
from nokv_fuse.live import open_file_checks
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Lock


class Scene:
    """A reader's mount whose rounds the test runs, and another one."""

    def __init__(self, running, sdk, reader) -> None:
        self.cluster, self.sdk = running, sdk
        self.here, self.there = LiveFilesystem(reader), LiveFilesystem(sdk)

    async def open(self, name: str, fs=None, flags: int = os.O_RDONLY) -> int:
        fs = fs or self.here
        node = (await fs.lookup(ROOT, 1, name.encode())).node
        return (await fs.open(ROOT, node, flags)).handle

    async def add(self, name: str) -> int:
        await self.sdk.write_bytes(f"/{name}", b"old")
        return await self.open(name)

    async def change(self, name: str) -> None:
        handle = await self.open(name, self.there, os.O_WRONLY)
        await write(self.there, handle, 0, b"new")
        await close(self.there, handle)

    async def rounds(self, count: int) -> list:
        """Run rounds, and return their reads."""
        reads, checks = [], self.here.checks
        self.cluster.on_read = lambda _, query: reads.append(query)
        for _ in range(count):
            checks._next_round()
            await asyncio.gather(*checks._shards.values())
        self.cluster.on_read = None
        return reads


def run(test, state_format: int = STATE_FORMAT) -> None:
    async def main() -> None:
        async with (
            cluster(1, state_format=state_format) as running,
            running.connect() as sdk,
            running.connect() as reader,
        ):
            scene = Scene(running, sdk, reader)
            scene.here.table.on_read_open = scene.here.checks.start = lambda: None
            scene.there.table.on_read_open = lambda: None
            await test(scene)
            await scene.here.close()
            await scene.there.close()

    asyncio.run(main())


@pytest.mark.parametrize("state_format", [30, STATE_FORMAT])
def test_a_reader_gets_a_change_in_place(state_format: int) -> None:
    async def test(s: Scene) -> None:
        handles = [await s.add(f"f{number}") for number in range(12)]
        await s.change("f11")
        assert await s.here.read(handles[-1], 0, 9) == b"old"
        await s.rounds(3)
        assert await s.here.read(handles[-1], 0, 9) == b"new"

    run(test, state_format)


@pytest.mark.parametrize(("kind", "reads"), [(None, 0), (LockKind.FLOCK, 0), (LockKind.RECORD, 2)])
def test_a_replaced_file_remains_and_is_fetched_once(kind: LockKind | None, reads: int) -> None:
    async def test(s: Scene) -> None:
        handle = await s.add("f")
        if kind is not None:
            await s.here.lock(handle, Lock(kind, 1, write=False), wait=False)
        await s.sdk.write_bytes("/f", b"new")
        await s.rounds(2)
        assert len(await s.rounds(2)) == reads
        assert await s.here.read(handle, 0, 9) == b"old"

    run(test)


def test_a_reader_with_a_shared_flock_keeps_its_contents_and_its_lock() -> None:
    async def test(s: Scene) -> None:
        shared, exclusive = (Lock(LockKind.FLOCK, 1, write=write) for write in (False, True))
        reader = await s.add("f")
        await s.here.lock(reader, shared, wait=False)
        await s.sdk.write_bytes("/f", b"new")
        assert await s.here.read(await s.open("f"), 0, 9) == b"new"
        assert await s.here.read(reader, 0, 9) == b"old"
        writer = await s.open("f", s.there, os.O_RDWR)
        with pytest.raises(LockHeld):
            await s.there.lock(writer, exclusive, wait=False)
        await s.here.release(reader, shared.owner)
        await s.there.lock(writer, exclusive, wait=False)

    run(test)


def test_a_new_shared_flock_shows_the_replacement() -> None:
    async def test(s: Scene) -> None:
        handle, shared = await s.add("f"), Lock(LockKind.FLOCK, 1, write=False)
        for contents in b"one", b"two":
            await s.here.lock(handle, shared, wait=False)
            await s.here.unlock(handle, shared)
            await s.sdk.write_bytes("/f", contents)
            await s.rounds(2)
            await s.here.lock(handle, shared, wait=False)
            assert await s.here.read(handle, 0, 9) == contents

    run(test)


def test_a_removed_file_remains() -> None:
    async def test(s: Scene) -> None:
        handle = await s.add("f")
        await s.change("f")
        await s.sdk.remove("/f")
        await s.rounds(2)
        assert await s.here.read(handle, 0, 9) == b"old"

    run(test)


def test_a_round_costs_one_read_that_any_node_answers() -> None:
    async def test(s: Scene) -> None:
        handles = [await s.add(f"f{number}") for number in range(GENERATIONS_MAX + 5)]
        assert await s.rounds(1) == []  # most files are closed by the next round
        reads = await s.rounds(2)
        assert [one.consistency for one in reads] == [Consistency.BOUNDED] * 2
        assert len({at for one in reads for at in one.read.files}) == len(handles)
        for handle in handles:
            await close(s.here, handle)
        assert await s.rounds(2) == []

    run(test)


def test_a_quiet_file_is_checked_rarely(monkeypatch) -> None:
    async def test(s: Scene) -> None:
        handle = await s.add("f")
        monkeypatch.setattr(open_file_checks, "QUIET_NS", -(10**19))
        assert len(await s.rounds(open_file_checks.QUIET_ROUNDS + 1)) == 1
        await s.change("f")
        await s.rounds(1)
        assert await s.here.read(handle, 0, 9) == b"new"

    run(test)


@pytest.mark.allow_logs("session .* has ended")
@pytest.mark.parametrize("later", ["change", "lapse"])
@pytest.mark.parametrize("kind", LockKind)
def test_a_replaced_file_remains_under_a_read_lock_whatever_follows(later: str, kind) -> None:
    async def test(s: Scene) -> None:
        handle = await s.add("f")
        await s.here.lock(handle, Lock(kind, 1, write=False), wait=False)
        await s.sdk.write_bytes("/f", b"whole")
        await s.rounds(2)
        if later == "change":
            await s.change("f")
            await s.rounds(2)
        else:
            s.here.requests.core.session_now._lapsed = True
        assert await s.here.read(handle, 0, 9) == b"old"

    run(test)
