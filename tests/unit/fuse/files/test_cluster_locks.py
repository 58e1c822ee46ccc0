"""Locks of two mounts of one cluster, and the end of their session."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import struct
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import pytest
from tests.unit.client.loopback import Cluster, client
from tests.unit.fuse.calls import ROOT, make, write

from nokv.errors import LockHeld, NokvError, NotReady
from nokv.types.commands import Command
from nokv.types.copies import CopyRange
from nokv.types.locks import CancelLock, LockKind, ReclaimLocks, SetLock
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.files.file import File
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.kernel.protocol import HEADER, Opcode
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.read_write import FALLOC_FL_ZERO_RANGE
from nokv_fuse.values import Changes, Lock

WHOLE = Lock(LockKind.RECORD, 7)
SHARED = WHOLE._replace(write=False)
FLOCK = Lock(LockKind.FLOCK, 8)

Test = Callable[[Cluster, LiveFilesystem, LiveFilesystem], Awaitable[None]]


def run(test: Test, **how: Any) -> None:
    async def main() -> None:
        async with client(1) as (cluster, one), cluster.connect() as other:
            mounts = LiveFilesystem(one, **how), LiveFilesystem(other)
            await test(cluster, *mounts)
            for fs in mounts:
                await fs.close()

    asyncio.run(main())


async def open_(fs: LiveFilesystem, name: bytes) -> int:
    entry = await fs.lookup(ROOT, 1, name)
    return (await fs.open(ROOT, entry.node, os.O_RDWR)).handle


async def queued(fs: LiveFilesystem) -> None:
    """Return when a request waits for a lock."""
    while not fs.locking._waiting:  # noqa: ASYNC110
        await asyncio.sleep(0)


def session_of(cluster: Cluster) -> int:
    """Return the session that has set the last lock."""
    return next(one.session for one in reversed(cluster.commands) if isinstance(one.op, SetLock))


@pytest.mark.parametrize("lock", [WHOLE, FLOCK], ids=["record", "flock"])
def test_a_lock_keeps_the_other_mount_out(lock: Lock) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, one = await make(here, b"f")
        other = await open_(there, b"f")
        await here.lock(one, lock._replace(pid=5), wait=False)
        with pytest.raises(LockHeld):
            await there.lock(other, lock, wait=False)
        assert await there.test_lock(other, lock._replace(write=False)) == lock
        assert await here.test_lock(one, lock) is None
        waiting = asyncio.ensure_future(there.lock(other, lock, wait=True))
        cluster.arrived.clear()
        await cluster.arrived.wait()
        assert not waiting.done()
        if lock is WHOLE:
            await here.flush(one, lock.owner)
        else:
            await here.release(one, lock.owner)
        await waiting
        assert await there.test_lock(other, lock) is None

    run(test)


def test_flock_without_waiting_lets_another_mount_finish_its_close() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, one = await make(here, b"f")
        other = await open_(there, b"f")
        await here.lock(one, FLOCK, wait=False)
        await here.flush(one, FLOCK.owner)  # close(2) returns after this
        cluster.arrived.clear()
        trying = asyncio.ensure_future(there.lock(other, FLOCK, wait=False))
        await cluster.arrived.wait()
        await here.release(one, FLOCK.owner)
        await trying
        assert await here.test_lock(await open_(here, b"f"), FLOCK) is not None

    run(test)


def test_two_mounts_count_together_under_a_lock() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        del cluster
        _, handle = await make(here, b"f", b"0")
        await here.fsync(handle)

        async def count(fs: LiveFilesystem, handle: int) -> None:
            for _ in range(20):
                await fs.lock(handle, WHOLE, wait=True)
                number = int(await fs.read(handle, 0, 9))
                await write(fs, handle, 0, b"%d" % (number + 1))
                await fs.unlock(handle, WHOLE)

        await asyncio.gather(count(here, handle), count(there, await open_(there, b"f")))
        await here.lock(handle, SHARED, wait=True)
        assert await here.read(handle, 0, 9) == b"40"

    run(test)


@pytest.mark.parametrize("ends", ["unlock", "shared"])
def test_the_end_of_an_exclusive_lock_publishes_what_the_kernel_has(ends: str) -> None:
    """Bytes written through a mapping arrive only when the kernel has to drop its pages."""
    mapped: list[tuple[LiveFilesystem, int]] = []

    def drop(_: int) -> asyncio.Future[None]:
        fs, handle = mapped[0]
        return asyncio.ensure_future(write(fs, handle, 0, b"mapped"))

    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        del cluster
        _, handle = await make(here, b"f")
        mapped.append((here, handle))
        other = await open_(there, b"f")
        await here.lock(handle, WHOLE, wait=False)
        if ends == "unlock":
            await here.unlock(handle, WHOLE)
        else:
            await here.lock(handle, SHARED, wait=False)
        await there.lock(other, SHARED, wait=False)
        assert await there.read(other, 0, 9) == b"mapped"

    run(test, kernel=Notifications(invalidate=drop))


def test_a_lock_is_granted_when_the_kernel_has_no_older_pages() -> None:
    asked, dropped = asyncio.Event(), list[asyncio.Future[None]]()

    def drop(_: int) -> asyncio.Future[None]:
        dropped.append(asyncio.get_running_loop().create_future())
        asked.set()
        return dropped[-1]

    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        del cluster
        _, handle = await make(here, b"f", b"old")
        await here.fsync(handle)
        other = await open_(there, b"f")
        await write(there, other, 0, b"new")
        await there.fsync(other)
        locking = asyncio.create_task(here.lock(handle, WHOLE, wait=False))
        await asked.wait()
        assert await here.read(handle, 0, 9) == b"new"
        assert not locking.done()
        dropped[0].set_result(None)
        await locking

    run(test, kernel=Notifications(invalidate=drop))


def test_a_lock_costs_one_read_and_shows_changes_also_in_a_locked_range() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        entry, handle = await make(here, b"f", b"0")
        await here.fsync(handle)
        other = (await there.lookup(ROOT, 1, b"f")).node
        for uid, lock in enumerate((SHARED._replace(end=9), WHOLE._replace(end=9), SHARED, WHOLE)):
            await there.setattr(ROOT, other, Changes(uid=uid), None)
            before = cluster.reads
            await here.lock(handle, lock, wait=False)
            assert (await here.getattr(ROOT, entry.node, None)).attr.uid == uid
            assert cluster.reads - before == 1

    run(test, valid_s=1000)


@pytest.mark.parametrize("lock", [WHOLE, FLOCK], ids=["record", "flock"])
def test_a_waiter_learns_that_the_owner_has_deleted_the_file(lock: Lock) -> None:
    attributes: list[int] = []
    names = mock.AsyncMock()

    async def test(_: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        entry, waiter = await make(here, b"f")
        await there.lock(await open_(there, b"f"), lock, wait=False)
        waiting = asyncio.create_task(here.lock(waiter, lock, wait=True))
        await queued(here)
        await there.unlink(ROOT, 1, b"f")
        await waiting
        assert attributes == [entry.node]
        names.assert_awaited_once_with([(1, b"f")])
        assert (await here.getattr(ROOT, entry.node, None)).attr.nlink == 0

    run(
        test,
        valid_s=1000,
        kernel=Notifications(forget_attributes=attributes.append, forget_names=names),
    )


def test_an_interrupted_wait_leaves_the_queue() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, one = await make(here, b"f")
        other = await open_(there, b"f")
        await here.lock(one, WHOLE, wait=False)
        waiting = asyncio.create_task(there.lock(other, WHOLE, wait=True))
        await queued(there)
        there.interrupt(waiting)
        with pytest.raises(InterruptedError):
            await waiting
        assert isinstance(cluster.commands[-1].op, CancelLock)
        await here.unlock(one, WHOLE)
        await here.lock(one, WHOLE, wait=False)

    run(test)


def test_the_end_of_a_mount_does_not_wait_for_a_lock() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        del cluster
        _, one = await make(here, b"f")
        other = await open_(there, b"f")
        await here.lock(one, WHOLE, wait=False)
        replies: list[int] = []
        binding = Binding(there, lambda _, __, code: replies.append(code) is None)
        body = struct.pack("<QQQQIIII", other, 1, 0, 2**63 - 1, fcntl.F_WRLCK, 5, 0, 0)
        size = HEADER.size + len(body)
        header = HEADER.pack(size, Opcode.SETLKW, 2, 1, 0, 0, 5, 0, 0)
        binding.receive(memoryview(header + body))
        await queued(there)
        await binding.finish()
        assert replies == [errno.EINTR]

    run(test)


@pytest.mark.allow_logs(
    "session .* has ended", "the locks of .* have ended", "changes of .* were lost"
)
@pytest.mark.parametrize("noticed", [False, True])
def test_after_its_session_a_lock_holder_changes_nothing(noticed: bool) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        entry, holder = await make(here, b"f", b"before")
        writer, reader = await open_(here, b"f"), await open_(here, b"f")
        await here.lock(holder, WHOLE, wait=False)
        await write(here, writer, 0, b"unpublished")
        cluster.expire(session_of(cluster))
        other = await open_(there, b"f")
        await there.lock(other, WHOLE, wait=False)
        if noticed:
            await here.mkdir(ROOT, 1, b"d", 0o755, 0)
        for handle in (holder, writer):
            for _ in range(2):
                with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
                    await here.fsync(handle)
            with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
                await write(here, handle, 0, b"late")
            with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
                await here.setattr(ROOT, entry.node, Changes(size=0), handle)
            await here.release(handle, 0)
        assert await here.read(reader, 0, 20) == b"before"
        assert await there.read(other, 0, 20) == b"before"
        await there.flush(other, WHOLE.owner)
        again = await open_(here, b"f")
        await here.lock(again, WHOLE, wait=True)

    run(test)


@pytest.mark.allow_logs("session .* has ended", "the locks of .* have ended")
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_a_copy_under_a_lock_is_repeated_only_with_the_lock(is_overtaken: bool) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, source = await make(here, b"f", b"new")
        _, target = await make(here, b"g", b"old")
        await here.lock(target, WHOLE, wait=False)
        session = session_of(cluster)

        def refuse(command: Command) -> NokvError | None:
            if isinstance(command.op, CopyRange) and cluster.session(session).alive:
                cluster.expire(session)
                return NotReady("the session ends before the next attempt")
            return NotReady("later") if isinstance(command.op, ReclaimLocks) else None

        cluster.refuse = refuse
        copying = asyncio.create_task(here.copy_file_range(source, 0, target, 0, 3))
        while cluster.session(session).alive:
            await there.statfs(ROOT, 1)
        if is_overtaken:
            await there.lock(await open_(there, b"g"), WHOLE, wait=False)
        cluster.refuse = lambda _: None
        await asyncio.wait({copying})
        assert isinstance(copying.exception(), OSError) == is_overtaken
        assert await here.read(await open_(here, b"g"), 0, 9) == (
            b"old" if is_overtaken else b"new"
        )

    run(test)


def test_shared_memory_of_sqlite_is_locked_by_one_mount_at_a_time() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        del cluster
        one = (await make(here, b"db-shm"))[1], await open_(here, b"db-shm")
        other = await open_(there, b"db-shm")
        byte = Lock(LockKind.RECORD, 1, 120, 121, write=False)
        await here.lock(one[0], byte, wait=False)
        await here.lock(one[1], byte._replace(owner=2), wait=False)
        with pytest.raises(LockHeld):
            await here.lock(one[1], byte._replace(owner=2, write=True), wait=False)
        with pytest.raises(LockHeld):
            await there.lock(other, byte._replace(start=125, end=126), wait=False)
        found = await there.test_lock(other, byte)
        assert found is not None
        waiting = asyncio.create_task(
            here.lock(one[1], byte._replace(owner=2, write=True), wait=True)
        )
        await queued(here)
        await here.flush(one[0], 1)
        await waiting
        await write(here, one[0], 0, b"index")
        await here.unlock(one[1], byte._replace(owner=2))
        await there.lock(other, byte, wait=False)
        assert await there.read(other, 0, 9) == b"index"

    run(test)


@pytest.mark.allow_logs("session .* has ended", "the locks of .* have ended")
@pytest.mark.parametrize("change", ["write", "truncate", "grow", "clear", "copy"])
def test_a_change_fails_if_its_lock_is_lost_while_it_waits(change: str, monkeypatch) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, source = await make(here, b"source", b"other")
        entry, holder = await make(here, b"f", b"before")
        reader = await open_(here, b"f")
        await here.lock(holder, WHOLE, wait=False)
        session = session_of(cluster)

        async def lose_lock(*_: object, **__: object) -> None:
            monkeypatch.undo()
            cluster.expire(session)
            await there.lock(await open_(there, b"f"), WHOLE, wait=False)
            await here.mkdir(ROOT, 1, b"d", 0o755, 0)
            assert await here.read(reader, 4, 20) == b"re"  # the file notices its loss

        for wait in ("_room", "must_publish"):
            monkeypatch.setattr(File, wait, lose_lock)
        changes = {
            "write": lambda: write(here, holder, 0, b"late"),
            "truncate": lambda: here.setattr(ROOT, entry.node, Changes(size=0), holder),
            "grow": lambda: here.fallocate(holder, 0, 0, 10),
            "clear": lambda: here.fallocate(holder, FALLOC_FL_ZERO_RANGE, 0, 2),
            "copy": lambda: here.copy_file_range(source, 0, holder, 0, 5),
        }
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await changes[change]()
        await here.release(holder, WHOLE.owner)
        assert await there.read(await open_(there, b"f"), 0, 20) == b"before"

    run(test)


@pytest.mark.allow_logs("session .* has ended", "the locks of .* have ended")
@pytest.mark.parametrize("call", ["unlock", "close", "read"])
def test_a_reader_learns_that_it_has_lost_its_lock(call: str, monkeypatch) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, holder = await make(here, b"f", b"before")
        await here.lock(holder, SHARED, wait=False)

        async def lose_lock(*_: object) -> bytes:
            cluster.expire(session_of(cluster))
            await there.lock(await open_(there, b"f"), WHOLE, wait=False)
            await here.mkdir(ROOT, 1, b"d", 0o755, 0)
            return b"change"

        calls = {
            "unlock": lambda: here.unlock(holder, SHARED),
            "close": lambda: here.flush(holder, SHARED.owner),
            "read": lambda: here.read(holder, 0, 6),
        }
        if call == "read":
            monkeypatch.setattr(File, "read", lose_lock)
        else:
            await lose_lock()
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await calls[call]()

    run(test)


@pytest.mark.allow_logs(
    "session .* has ended", "the locks of .* have ended", "changes of .* were lost"
)
def test_the_log_of_sqlite_is_protected_by_the_locks_of_its_shared_memory() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, log = await make(here, b"db-wal", b"old")
        _, memory = await make(here, b"db-shm")
        await here.lock(memory, WHOLE, wait=False)
        await here.fsync(log)
        await write(here, log, 0, b"late")
        cluster.expire(session_of(cluster))
        other = await open_(there, b"db-wal")
        await there.lock(await open_(there, b"db-shm"), WHOLE, wait=False)
        await write(there, other, 0, b"new")
        await there.fsync(other)
        for _ in range(2):
            with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
                await here.fsync(log)
        assert await there.read(other, 0, 9) == b"new"

    run(test)


def test_locks_of_a_file_without_a_name() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        del cluster, there
        _, handle = await make(here, b"f")
        await here.lock(handle, WHOLE, wait=False)
        await here.unlink(ROOT, 1, b"f")
        with pytest.raises(LockHeld):
            await here.lock(handle, SHARED._replace(owner=1), wait=False)
        await here.unlock(handle, WHOLE)
        await here.lock(handle, SHARED._replace(owner=1), wait=False)

    run(test)
