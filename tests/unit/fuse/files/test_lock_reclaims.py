"""A program keeps its locks and its writes beyond the session, unless it was overtaken."""

from __future__ import annotations

import asyncio
import errno

import pytest
from tests.unit.client.loopback import Cluster, cluster
from tests.unit.fuse.calls import ROOT, make, write
from tests.unit.fuse.files.test_cluster_locks import FLOCK, SHARED, WHOLE, open_, queued, run

from nokv.errors import LockHeld, NotReady, ResultTooLarge
from nokv.types.locks import ReclaimLocks, SetLock, Unlock
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Changes

pytestmark = pytest.mark.allow_logs(
    "session .* has ended", "the locks of .* have ended", "changes of .* were lost"
)

EIO = f"Errno {errno.EIO}"


def lapse(cluster: Cluster, fs: LiveFilesystem, *, expires: bool = True) -> None:
    """End the session of a mount. A new leader keeps it for a while: `expires` is then False."""
    session = fs.requests.core.session_now
    session._lapsed = True
    if expires:
        cluster.expire(session.id)


def refuse_reclaims(cluster: Cluster) -> asyncio.Event:
    """Let reclaims wait, and return an event that the first one sets."""
    asked = asyncio.Event()

    def refuse(command):
        if not isinstance(command.op, ReclaimLocks):
            return None
        asked.set()
        return NotReady("the cluster is away")

    cluster.refuse = refuse
    return asked


@pytest.mark.parametrize("expires", [False, True])
@pytest.mark.parametrize("caches_locks", [False, True])
@pytest.mark.parametrize("lock", [WHOLE, FLOCK], ids=["record", "flock"])
def test_a_holder_continues(lock, *, caches_locks: bool, expires: bool) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, holder = await make(here, b"f")
        other = await open_(there, b"f")
        for _ in range(3):  # so that a record lock is cached
            await here.lock(holder, lock, wait=False)
            await here.unlock(holder, lock)
        await here.lock(holder, lock, wait=False)
        for offset in range(3):
            await write(here, holder, offset, b"x")
            lapse(cluster, here, expires=expires)
        await here.fsync(holder)
        with pytest.raises(LockHeld):
            await there.lock(other, lock, wait=False)
        await here.unlock(holder, lock)
        await there.lock(other, lock, wait=False)
        assert await there.read(other, 0, 9) == b"xxx"

    run(test, caches_locks=caches_locks)


def test_an_idle_holder_reclaims_without_a_call() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, _: LiveFilesystem) -> None:
        await here.lock((await make(here, b"f"))[1], FLOCK, wait=False)
        asked = refuse_reclaims(cluster)
        lapse(cluster, here)
        await here.mkdir(ROOT, 1, b"d", 0o755, 0)
        await asked.wait()

    run(test)


def test_an_upload_continues_in_the_next_session() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, holder = await make(here, b"f")
        await here.lock(holder, FLOCK, wait=False)
        await write(here, holder, 0, b"x" * 99_000)
        gate = cluster.store.hold("put")
        syncing = asyncio.create_task(here.fsync(holder))
        await gate.reached.wait()
        lapse(cluster, here)
        gate.release()
        await syncing
        assert await there.read(await open_(there, b"f"), 0, 100_000) == b"x" * 99_000

    run(test)


def test_a_change_without_a_lock_fences_the_holder() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        entry, holder = await make(here, b"f", b"old")
        await here.lock(holder, FLOCK, wait=False)
        await write(here, holder, 0, b"late")
        cluster.expire(here.requests.core.session_now.id)
        other = await open_(there, b"f")
        await write(there, other, 0, b"new")
        await there.fsync(other)
        await here.getattr(ROOT, entry.node, None)  # the mount now knows the new generation
        with pytest.raises(OSError, match=EIO):
            await here.fsync(holder)
        assert await there.read(await open_(there, b"f"), 0, 9) == b"new"

    run(test)


@pytest.mark.parametrize("expires", [False, True])
def test_a_wait_for_a_lock_continues(*, expires: bool) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, holder = await make(there, b"f")
        await there.lock(holder, WHOLE, wait=False)
        waiting = asyncio.create_task(here.lock(await open_(here, b"f"), WHOLE, wait=True))
        await queued(here)
        lapse(cluster, here, expires=expires)
        await here.mkdir(ROOT, 1, b"d", 0o755, 0)
        await there.unlock(holder, WHOLE)
        await waiting
        assert await there.test_lock(holder, SHARED) is not None

    run(test)


@pytest.mark.parametrize("kind", [SetLock, Unlock])
def test_a_command_that_crosses_the_lapse_leaves_no_lock(kind: type) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        def lapse_once(command) -> None:
            if isinstance(command.op, kind):
                cluster.refuse = lambda _: None
                lapse(cluster, here, expires=False)

        _, holder = await make(here, b"f")
        cluster.refuse = lapse_once
        await here.lock(holder, FLOCK, wait=False)
        await here.unlock(holder, FLOCK)
        await there.lock(await open_(there, b"f"), FLOCK, wait=False)

    run(test)


def test_a_lock_that_waits_for_a_reclaim_can_be_interrupted() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, _: LiveFilesystem) -> None:
        _, holder = await make(here, b"f")
        await here.lock(holder, FLOCK, wait=False)
        refuse_reclaims(cluster)
        lapse(cluster, here)
        asking = asyncio.create_task(here.lock(holder, WHOLE, wait=True))
        await queued(here)
        here.interrupt(asking)
        with pytest.raises(InterruptedError):
            await asking
        cluster.refuse = lambda _: None
        await here.fsync(holder)

    run(test)


@pytest.mark.parametrize("asks_again", [False, True])
def test_an_abandoned_request_releases_only_its_own_lock(*, asks_again: bool) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, holder = await make(here, b"f")
        other, sent = await open_(there, b"f"), asyncio.Event()
        cluster.refuse = lambda _: sent.set() or NotReady("the cluster is away")
        calls = [asyncio.create_task(here.lock(holder, FLOCK, wait=True))]
        await sent.wait()
        assert here.abandon(calls[0])
        if asks_again:
            calls.append(asyncio.create_task(here.lock(holder, FLOCK, wait=True)))
            await queued(here)
        cluster.refuse = lambda _: None
        await asyncio.gather(*calls)
        assert (await there.test_lock(other, FLOCK) is not None) == asks_again

    run(test)


def test_a_holder_cannot_abandon_a_request() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, _: LiveFilesystem) -> None:
        (_, holder), sent = await make(here, b"f"), asyncio.Event()
        await here.lock(holder, SHARED, wait=False)
        cluster.refuse = lambda _: sent.set() or NotReady("the cluster is away")
        upgrade = asyncio.create_task(here.lock(holder, SHARED._replace(write=True), wait=True))
        await sent.wait()
        assert not here.abandon(upgrade)
        cluster.refuse = lambda _: None
        await upgrade

    run(test)


def test_an_overtaken_mapping_is_not_stored_through_another_handle() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        await make(here, b"f")
        holder, other = await open_(here, b"f"), await open_(there, b"f")
        await here.lock(holder, FLOCK, wait=False)
        refuse_reclaims(cluster)
        lapse(cluster, here)
        await there.lock(other, FLOCK, wait=False)
        await write(there, other, 0, b"new")
        await there.fsync(other)
        cluster.refuse = lambda _: None
        with pytest.raises(OSError, match=EIO):
            await here.fsync(holder)
        later = await open_(here, b"f")
        with pytest.raises(OSError, match=EIO):
            await here.write(later, 0, b"old", append=False, clear_set_id=False, mapped=True)
        with pytest.raises(OSError, match=EIO):
            await here.fsync(later)
        assert await there.read(await open_(there, b"f"), 0, 9) == b"new"

    run(test)


def test_locks_are_lost_and_released_after_the_deadline() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, holder = await make(here, b"f")
        await here.lock(holder, FLOCK, wait=False)
        refuse_reclaims(cluster)
        lapse(cluster, here, expires=False)
        options, here.requests.options = (
            here.requests.options,
            here.requests.options._replace(deadline_s=0.05),
        )
        with pytest.raises(OSError, match=EIO):
            await here.fsync(holder)
        cluster.refuse, here.requests.options = lambda _: None, options
        await there.lock(await open_(there, b"f"), FLOCK, wait=True)

    run(test)


@pytest.mark.parametrize("is_overtaken", [False, True])
@pytest.mark.parametrize("was_written", [False, True])
def test_the_log_of_sqlite_follows_its_shared_memory(*, was_written, is_overtaken) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        (_, log), (_, memory) = await make(here, b"db-wal"), await make(here, b"db-shm")
        await here.lock(memory, WHOLE, wait=False)
        if was_written:
            await write(here, log, 0, b"x")
        cluster.expire(here.requests.core.session_now.id)
        if is_overtaken:
            await there.lock(await open_(there, b"db-shm"), WHOLE, wait=False)
        lapse(cluster, here)
        try:
            await write(here, log, 0, b"late")
            await here.fsync(log)
        except OSError:
            assert is_overtaken
        stored = await there.read(await open_(there, b"db-wal"), 0, 9)
        assert stored == (b"" if is_overtaken else b"late")

    run(test)


@pytest.mark.parametrize("is_own", [False, True])
def test_only_another_machine_fences_by_a_removal(*, is_own: bool) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, holder = await make(here, b"f")
        await here.lock(holder, FLOCK, wait=False)
        cluster.expire(here.requests.core.session_now.id)
        if not is_own:
            await there.unlink(ROOT, 1, b"f")
        lapse(cluster, here)
        if is_own:
            await here.unlink(ROOT, 1, b"f")
            await here.unlock(holder, FLOCK)
        else:
            with pytest.raises(OSError, match=EIO):
                await here.unlock(holder, FLOCK)

    run(test)


def test_released_nodes_end_the_locks_with_the_session() -> None:
    async def main() -> None:
        async with cluster(1, state_format=30) as running, running.connect() as client:
            fs = LiveFilesystem(client)
            _, holder = await make(fs, b"f")
            await fs.lock(holder, FLOCK, wait=False)
            lapse(running, fs)
            with pytest.raises(OSError, match=EIO):
                await fs.fsync(holder)
            await fs.close()

    asyncio.run(main())


def test_a_database_follows_its_shared_memory() -> None:
    """A checkpoint has only a read lock on the database."""

    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        (_, database), (_, memory) = await make(here, b"db"), await make(here, b"db-shm")
        await here.lock(database, SHARED, wait=False)
        await here.lock(memory, WHOLE, wait=False)
        cluster.expire(here.requests.core.session_now.id)
        other = await open_(there, b"db")
        await there.lock(other, SHARED, wait=False)
        await there.lock(await open_(there, b"db-shm"), WHOLE, wait=False)
        lapse(cluster, here)
        with pytest.raises(OSError, match=EIO):
            await write(here, database, 0, b"old page")
        await there.lock(other, WHOLE, wait=True)

    run(test)


@pytest.mark.parametrize("change", ["truncate", "grow"])
def test_an_overtaken_holder_cannot_resize_its_log(change: str) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        (entry, log), (_, memory) = await make(here, b"db-wal"), await make(here, b"db-shm")
        await here.lock(memory, WHOLE, wait=False)
        cluster.expire(here.requests.core.session_now.id)
        await there.lock(await open_(there, b"db-shm"), WHOLE, wait=False)
        lapse(cluster, here)
        changes = {
            "truncate": lambda: here.setattr(ROOT, entry.node, Changes(size=0), log),
            "grow": lambda: here.fallocate(log, 0, 0, 10),
        }
        with pytest.raises(OSError, match=EIO):
            await changes[change]()

    run(test)


def test_another_descriptor_of_an_overtaken_holder_needs_a_new_lock() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, holder = await make(here, b"f")
        second, other = await open_(here, b"f"), await open_(there, b"f")
        await here.lock(holder, FLOCK, wait=False)
        cluster.expire(here.requests.core.session_now.id)
        await there.lock(other, FLOCK, wait=False)
        await there.unlock(other, FLOCK)
        lapse(cluster, here)
        with pytest.raises(OSError, match=EIO):
            await write(here, second, 0, b"late")
        await here.lock(second, WHOLE, wait=False)
        await write(here, second, 0, b"in turn")
        await here.fsync(second)

    run(test)


def test_an_idle_cached_lock_is_returned_after_the_lapse() -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, there: LiveFilesystem) -> None:
        _, handle = await make(here, b"f")
        for _ in range(3):
            await here.lock(handle, WHOLE, wait=False)
            await here.unlock(handle, WHOLE)
        assert here.locking.cached.files
        lapse(cluster, here, expires=False)
        await there.lock(await open_(there, b"f"), WHOLE, wait=False)

    run(test, caches_locks=True)


def test_a_reclaim_waits_until_the_token_has_room_for_a_session(monkeypatch) -> None:
    async def test(cluster: Cluster, here: LiveFilesystem, _: LiveFilesystem) -> None:
        async def refuse_once(*_: object) -> None:
            monkeypatch.undo()
            raise ResultTooLarge

        _, holder = await make(here, b"f")
        await here.lock(holder, FLOCK, wait=False)
        monkeypatch.setattr(here.requests.core, "_open_session", refuse_once)
        lapse(cluster, here, expires=False)
        await here.mkdir(ROOT, 1, b"d", 0o755, 0)
        await here.fsync(holder)

    run(test)
