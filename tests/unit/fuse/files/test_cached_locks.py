"""Cached locks save commands, and other clients notice only a delay."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import pytest
from tests import waiting
from tests.unit.client.loopback import Cluster, Fault, cluster
from tests.unit.fuse.calls import make, write
from tests.unit.fuse.files.test_cluster_locks import FLOCK, SHARED, WHOLE, open_, queued

from nokv.client import AsyncClient
from nokv.client.cluster import command_stream, lock_waits
from nokv.errors import LockDeadlock, LockHeld, NotReady
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import CACHED_RANGES_MAX
from nokv.types.locks import CACHE_QUIET_S, CacheLock, ReclaimLocks, ReturnLock, SetLock
from nokv_fuse.files import cached_locks, cluster_locks, handles
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Lock

OTHER = WHOLE._replace(owner=9)

until = partial(waiting.async_until, pause_s=0)


@pytest.fixture(autouse=True)
def _no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A holder acts only in `Scene.renew`, so it is paused otherwise."""
    monkeypatch.setattr(cached_locks, "RENEW_S", 3600)
    monkeypatch.setattr(handles, "OFTEN_S", 3600)
    monkeypatch.setattr(lock_waits, "RECALL_S", 0)
    monkeypatch.setattr(lock_waits, "STALLED_PAUSE_S", 0.01)


@pytest.fixture(params=["polls", "released"])
def _any_client(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "released":
        monkeypatch.setattr(cluster_locks, "CACHED_LOCKS_FORMAT", STATE_FORMAT + 1)


@dataclass
class Scene:
    """Two mounts, each with a handle of one file."""

    cluster: Cluster
    sdk: AsyncClient
    here: LiveFilesystem
    one: int
    there: LiveFilesystem
    other: int

    def sent(self) -> list[type]:
        """Return the kinds of commands since the last call."""
        commands, self.cluster.commands = self.cluster.commands, []
        return [type(one.op) for one in commands]

    def renew(self) -> None:
        """End one interval of the first mount."""
        for cached in self.here.locking.cached.files.values():
            cached.due.set()

    async def meet(self, request: Awaitable[object]) -> asyncio.Future[object]:
        """Start a request, and return when it has met a cached lock."""
        task = asyncio.ensure_future(request)
        await until(lambda: self.cluster.proposals.locks._wanted or task.done())
        assert not task.done()
        return task


async def use(fs: LiveFilesystem, handle: int, lock: Lock) -> None:
    for _ in range(3):
        await fs.lock(handle, lock, wait=False)
        await fs.unlock(handle, lock)


def run(
    test: Callable[[Scene], Awaitable[None]], lock: Lock = WHOLE, state_format: int = STATE_FORMAT
) -> None:
    """Run a test after the first mount has often set and released a lock."""

    async def main() -> None:
        async with (
            cluster(1, state_format=state_format) as nodes,
            nodes.connect() as fs,
            nodes.connect() as sdk,
        ):
            here, there = (LiveFilesystem(one, caches_locks=True) for one in (fs, sdk))
            _, one = await make(here, b"f")
            scene = Scene(nodes, sdk, here, one, there, await open_(there, b"f"))
            await use(here, one, lock)
            scene.sent()
            await test(scene)
            await here.close()
            await there.close()

    asyncio.run(main())


def test_the_third_lock_is_cached_unless_another_machine_locks_too() -> None:
    history, often_s = handles.LockHistory(), handles.OFTEN_S
    assert [history.note(0, write=one) for one in (True, False, False)] == [None, None, True]
    assert [history.note(2 * often_s, write=False) for _ in range(3)] == [None, None, False]
    history.refused(2 * often_s)
    assert history.note(2 * often_s + 1, write=True) is None
    assert history.note(2 * often_s + CACHE_QUIET_S, write=True)


def test_locks_cost_no_command_and_exclude_each_other() -> None:
    async def test(s: Scene) -> None:
        await use(s.here, s.one, SHARED)
        await s.here.lock(s.one, WHOLE, wait=True)
        with pytest.raises(LockHeld):
            await s.here.lock(s.one, OTHER, wait=False)
        assert await s.here.test_lock(s.one, OTHER) == WHOLE
        assert s.sent() == []
        await write(s.here, s.one, 0, b"stored")
        await s.here.unlock(s.one, WHOLE)
        assert await s.sdk.read_bytes("/f") == b"stored"
        await s.here.release(s.one, 0)
        assert s.sent()[-1] is ReturnLock

    run(test)


@pytest.mark.parametrize("how", [(FLOCK, STATE_FORMAT), (WHOLE, 25)])
def test_flocks_and_older_formats_have_no_cache(how: tuple[Lock, int]) -> None:
    async def test(s: Scene) -> None:
        await s.there.lock(s.other, how[0], wait=False)
        assert not s.here.locking.cached.files

    run(test, *how)


def test_an_unused_lock_is_returned() -> None:
    async def test(s: Scene) -> None:
        s.renew()
        await until(lambda: s.cluster.commands)
        s.renew()
        await until(lambda: not s.here.locking.cached.files)
        assert s.sent() == [CacheLock, ReturnLock]

    run(test)


@pytest.mark.usefixtures("_any_client")
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("call", ["set", "test", "sdk"])
def test_only_the_lock_of_a_program_refuses(call: str, is_held: bool) -> None:
    async def is_refused(s: Scene) -> bool:
        if call == "test":
            return await s.there.test_lock(s.other, SHARED) == WHOLE
        try:
            if call == "set":
                await s.there.lock(s.other, SHARED, wait=False)
            else:
                await s.sdk.lock("/f", span=(0, 1), timeout_s=0).acquire()
        except LockHeld:
            return True
        return False

    async def test(s: Scene) -> None:
        if is_held:
            await s.here.lock(s.one, WHOLE, wait=False)
        asking = await s.meet(is_refused(s))
        await s.sdk.mkdir("/passes")
        s.renew()
        assert await asking == is_held

    run(test)


@pytest.mark.usefixtures("_any_client")
@pytest.mark.allow_logs("session .* has ended", "the locks of .* have ended")
@pytest.mark.parametrize("is_held", [False, True])
def test_the_end_of_the_session_fails_only_a_program_with_a_lock(is_held: bool) -> None:
    async def test(s: Scene) -> None:
        if is_held:
            await s.here.lock(s.one, WHOLE, wait=False)
        asking = await s.meet(s.there.lock(s.other, WHOLE, wait=False))
        session = s.here.requests.core.session_now
        s.cluster.refuse = lambda one: NotReady("later") if type(one.op) is ReclaimLocks else None
        session._lapsed = True
        s.cluster.expire(session.id)
        await asking
        s.cluster.refuse = lambda _: None
        with pytest.raises(OSError) as raised:  # noqa: PT011
            await s.here.lock(s.one, WHOLE, wait=False)
        assert raised.value.errno == (errno.EIO if is_held else errno.EAGAIN)

    run(test)


def test_the_wait_can_be_interrupted() -> None:
    async def test(s: Scene) -> None:
        for call in s.there.lock(s.other, WHOLE, wait=False), s.there.test_lock(s.other, WHOLE):
            asking = asyncio.create_task(call)
            while not asking.done():
                s.there.interrupt(asking)
                await asyncio.sleep(0)
            assert isinstance(asking.exception(), InterruptedError)
        assert not s.sdk.core.session_now.stream.open_count

    run(test)


def test_a_renewal_that_was_lost_still_learns_of_the_recall(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(s: Scene) -> None:
        asking = await s.meet(s.there.test_lock(s.other, WHOLE))
        monkeypatch.setattr(command_stream, "ATTEMPT_S", 0.2)
        s.cluster.faults.append(Fault.DROP_BEFORE)
        s.renew()
        assert await asking is None

    run(test)


def test_a_reader_that_writes_keeps_its_locks_under_a_stronger_one() -> None:
    async def test(s: Scene) -> None:
        locks = [SHARED._replace(end=1), WHOLE._replace(start=1)]
        for lock in locks:
            await s.here.lock(s.one, lock, wait=False)
        assert s.sent() == [ReturnLock, CacheLock]
        s.here.locking.cached.end_soon()
        assert [
            await s.there.test_lock(s.other, one._replace(write=True)) for one in locks
        ] == locks

    run(test, SHARED)


def test_two_readers_that_want_to_write_do_not_wait_for_each_other() -> None:
    async def test(s: Scene) -> None:
        await use(s.there, s.other, SHARED)
        both = (s.here, s.one), (s.there, s.other)
        assert all(fs.locking.cached.files for fs, _ in both)
        for fs, handle in both:
            await fs.lock(handle, SHARED._replace(end=1), wait=False)
        locks = (fs.lock(handle, WHOLE._replace(start=1), wait=False) for fs, handle in both)
        outcomes = await asyncio.gather(*locks, return_exceptions=True)
        assert set(map(type, outcomes)) == {type(None), LockHeld}

    run(test, SHARED)


@pytest.mark.usefixtures("_any_client")
def test_a_cached_lock_hides_no_deadlock() -> None:
    async def test(s: Scene) -> None:
        _, second = await make(s.there, b"g")
        await s.there.lock(second, WHOLE, wait=True)
        await s.here.lock(s.one, WHOLE, wait=True)
        waiting = asyncio.create_task(s.here.lock(await open_(s.here, b"g"), WHOLE, wait=True))
        await queued(s.here)
        with pytest.raises(LockDeadlock):
            await s.there.lock(s.other, WHOLE, wait=True)
        await s.there.unlock(second, WHOLE)
        await waiting

    run(test)


def test_programs_of_one_mount_wait_in_the_cluster() -> None:
    async def test(s: Scene) -> None:
        await s.here.lock(s.one, WHOLE, wait=True)
        waiting = asyncio.create_task(s.here.lock(s.one, OTHER, wait=True))
        await queued(s.here)
        assert s.sent() == [ReturnLock, SetLock]
        await s.here.unlock(s.one, WHOLE)
        await waiting

    run(test)


@pytest.mark.parametrize("fault", [Fault.DROP_BEFORE, Fault.DROP_AFTER, Fault.REFUSE])
def test_many_ranges_reach_the_cluster(fault: Fault, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(s: Scene) -> None:
        monkeypatch.setattr(command_stream, "ATTEMPT_S", 0.2)
        s.cluster.faults.append(fault)
        locks = [WHOLE._replace(start=2 * n, end=2 * n + 1) for n in range(CACHED_RANGES_MAX + 1)]
        for lock in locks:
            await s.here.lock(s.one, lock, wait=False)
        assert [await s.there.test_lock(s.other, lock) for lock in locks] == locks

    run(test)


def test_a_removed_file_keeps_its_locks() -> None:
    async def test(s: Scene) -> None:
        await s.sdk.unlink("/f")
        await s.here.lock(s.one, WHOLE, wait=False)
        s.renew()
        await until(lambda: not s.here.locking.cached.files)
        assert await s.here.test_lock(s.one, OTHER) == WHOLE
        await s.here.unlock(s.one, WHOLE)
        await use(s.here, s.one, OTHER)

    run(test)
