"""Files and locks that several tasks or threads use at once, or that a signal interrupts."""

from __future__ import annotations

import asyncio
import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.unit.client.loopback import client, served

import nokv
from nokv.client.files.file_objects import AsyncWriter
from nokv.errors import InvalidArgument, Unavailable
from nokv.types.limits import BLOCK_BYTES

LINES = [b"%03d" % number * 40_000 + b"\n" for number in range(100)]
"""They fill three blocks."""


def test_tasks_write_and_read_whole_lines() -> None:
    async def test() -> None:
        async with client(1) as (_, fs):
            file = await fs.open("/f", "wb")
            await asyncio.gather(*map(file.write, LINES), file.close())
            assert await fs.read("/f") == b"".join(LINES)
            async with fs.open("/f") as reader:
                assert await asyncio.gather(*(reader.readline() for _ in LINES)) == LINES

    asyncio.run(test())


@pytest.mark.parametrize("turns", range(1, 6))
def test_a_cancelled_write_leaves_what_tell_shows(turns: int) -> None:
    async def test() -> None:
        data = b"".join(LINES)
        async with client(1) as (_, fs):
            async with fs.open("/f", "wb") as file:
                writing = asyncio.create_task(file.write(data))
                for _ in range(turns):
                    await asyncio.sleep(0)
                writing.cancel()
                await asyncio.wait([writing])
                await file.write(data[file.tell() :])
            assert await fs.read("/f") == data

    asyncio.run(test())


def test_threads_write_whole_lines(tmp_path: Path) -> None:
    with served(tmp_path) as address, nokv.connect_sync(address) as fs:
        with fs.open("/f", "wb") as file, ThreadPoolExecutor(8) as threads:
            list(threads.map(file.write, LINES * 2))
        assert sorted(fs.read("/f").splitlines(keepends=True)) == sorted(LINES * 2)


@pytest.mark.parametrize("taken", [0, 5])
def test_an_interrupted_write_loses_no_earlier_one(tmp_path: Path, monkeypatch, taken: int) -> None:
    class Signal(BaseException):
        pass

    async def interrupted(file: AsyncWriter, data: bytes) -> int:
        monkeypatch.undo()
        await file.write(data[:taken])
        raise Signal

    with served(tmp_path) as address, nokv.connect_sync(address) as fs:
        with fs.open("/f", "w") as file:
            file.write("written before")
            monkeypatch.setattr(AsyncWriter, "write", interrupted)
            with pytest.raises(Signal):
                file.write("x" * BLOCK_BYTES)
        assert fs.read("/f") == b"written before" + b"x" * BLOCK_BYTES
        assert file.info.size == file.buffer.tell()


def test_a_lost_lock_is_acquired_again_and_ends_with_its_client(monkeypatch) -> None:
    monkeypatch.setattr("nokv.client.files.locks.LOOK_S", 0.01)

    async def test() -> None:
        async with client(1) as (running, _):
            async with running.connect() as fs:
                await fs.create("/f")
                await (lock := fs.lock("/f")).acquire()
                await fs.create("/new")
                await fs.rename("/new", "/f")
                await lock._following
                assert not lock.held
                await lock.acquire()
                assert lock.held
            assert lock._following.done()

    asyncio.run(test())


@pytest.mark.parametrize("size", [10_000, 2 * BLOCK_BYTES])
def test_a_buffer_that_changes_gives_a_readable_file(size: int) -> None:
    async def test() -> None:
        weights = bytearray(b"w" * size)
        async with client(1) as (_, fs):
            saving = asyncio.create_task(fs.publish("/d", {"a": weights, "b": memoryview(weights)}))
            while not saving.done():
                weights[0] = weights[-1] = (weights[0] + 1) % 256
                await asyncio.sleep(0)
            for name, info in saving.result().files.items():
                assert hashlib.sha256(await fs.read(f"/d/{name}")).hexdigest() == info.sha256

    asyncio.run(test())


def test_close_ends_the_call_of_another_thread(tmp_path: Path) -> None:
    begun = threading.Event()

    async def endless():
        begun.set()
        yield await asyncio.Future()

    with served(tmp_path) as address, ThreadPoolExecutor(1) as threads:
        with nokv.connect_sync(address) as fs:
            writing = threads.submit(fs.write_bytes, "/f", endless())
            begun.wait()
        assert isinstance(writing.exception(30), Unavailable)


def test_a_watch_is_behind_by_what_was_not_taken() -> None:
    async def test() -> None:
        async with client(1) as (_, fs):
            cursor = (await fs.mkdir("/d")).version
            for name in "abc":
                await fs.create(f"/d/{name}")
            async with fs.watch("/d", since=cursor) as watch:
                behind = [(await anext(watch), watch.behind)[1] for _ in range(3)]
            assert behind == [2, 1, 0]

    asyncio.run(test())


def test_a_lock_has_one_holder() -> None:
    async def test() -> None:
        async with client(1) as (_, fs):
            await fs.create("/f")
            lock = fs.lock("/f")
            found = await asyncio.gather(lock.acquire(), lock.acquire(), return_exceptions=True)
            assert [type(one) for one in found] == [type(None), InvalidArgument]
            await lock.release()
            async with fs.lock("/f", timeout_s=0) as other:
                assert other.held

    asyncio.run(test())
