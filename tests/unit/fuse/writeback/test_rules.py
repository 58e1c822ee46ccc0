"""Each promise of write-back in one scene, and the rule without which the scene fails."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, NamedTuple

import pytest
from tests.unit.client.loopback import Cluster, Fault, client
from tests.unit.fuse.bindings.test_request_costs import Kernel
from tests.unit.fuse.calls import ROOT
from tests.unit.fuse.writeback.programs import Program, committed, delegation, mounted
from tests.unit.fuse.writeback.test_random import run_seeds
from tests.unit.rules import Rule

from nokv.client import AsyncClient
from nokv.errors import Delegated, ObjectStoreDenied
from nokv.host.mounts import PATH_XATTR
from nokv.types.commands import Replay
from nokv.types.limits import CHUNK_BYTES, EXTENTS_PER_CHUNK_MAX
from nokv.types.locks import LockKind
from nokv.types.reads import BodyMap
from nokv.wire.rpc import Query, QueryReply
from nokv_fuse.bindings import calls
from nokv_fuse.files.file import File
from nokv_fuse.files.memory import Memory
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.kernel.protocol import Opcode
from nokv_fuse.values import Changes, Lock
from nokv_fuse.writeback import batch, commit_journal, overlay, upload
from nokv_fuse.writeback.batch import Batch
from nokv_fuse.writeback.commit_journal import Journal
from nokv_fuse.writeback.files import OverlayFiles
from nokv_fuse.writeback.filesystem import WriteBackFilesystem
from nokv_fuse.writeback.names import OverlayNames
from nokv_fuse.writeback.overlay import Overlay
from nokv_fuse.writeback.reads import OverlayReads

pytestmark = pytest.mark.allow_logs(
    "session .* has ended", "were lost", "nothing was lost", "locks of .* have ended"
)

LONG_S = 600.0
PATIENCE_S = 15.0
DATA = Random(1).randbytes(50_000)
LOCK = Lock(LockKind.FLOCK, 7)


class Scene(NamedTuple):
    """A workspace `/w` with a file `old`, its mount, and another client."""

    cluster: Cluster
    p: Program
    other: AsyncClient
    patch: pytest.MonkeyPatch

    def names(self) -> set[str]:
        return set(committed(self.cluster, "/w")) - {"", "old"}

    def batches(self) -> list[Replay]:
        return [one.op for one in self.cluster.commands if isinstance(one.op, Replay)]

    @property
    def state(self) -> Any:
        return delegation(self.cluster, "/w")

    async def end_session(self) -> None:
        """Let the session end in the cluster, and the client notice it."""
        core = self.p.live.requests.core
        session = core.session_now
        self.cluster.expire(session.id)
        session._lapsed = True

    async def held_back(self, change: Awaitable[object]) -> asyncio.Future[object]:
        """Start a change of the other client, and return when the cluster has refused it."""
        task = asyncio.ensure_future(change)
        while self.cluster.results[-1].code != Delegated.code:
            await self.other.stat("/")
        return task


def scene(**how: Any) -> Callable[[Callable[[Scene], Awaitable[None]]], Callable[[], None]]:
    """Make a test in which no batch is sealed, and no delegation returned, by the clock."""

    def make(test: Callable[[Scene], Awaitable[None]]) -> Callable[[], None]:
        async def main(patch: pytest.MonkeyPatch) -> None:
            async with client(1) as (cluster, other), cluster.connect() as fs:
                await other.workspaces.create("/w")
                await other.write_bytes("/w/old", DATA)
                options = {name: value() for name, value in how.items()}
                async with mounted(fs, "/w", **options) as program:
                    try:
                        async with asyncio.timeout(PATIENCE_S):
                            await test(Scene(cluster, program, other, patch))
                    except (OSError, KeyError) as error:
                        raise AssertionError from error

        def run() -> None:
            with pytest.MonkeyPatch.context() as patch:
                for name in ("SEAL_S", "IDLE_S", "POLL_S", "QUIET_S"):
                    patch.setattr(commit_journal, name, LONG_S)
                asyncio.run(main(patch))

        return run

    return make


async def fails(code: int, call: Awaitable[object]) -> None:
    with pytest.raises(OSError) as caught:  # noqa: PT011
        await call
    assert caught.value.errno == code


async def is_waiting(task: asyncio.Future[Any], s: Scene) -> bool:
    """Return whether a task is still running after several round trips to the cluster."""
    for _ in range(10):
        await s.other.stat("/")
    return not task.done()


# ---------------------------------------------------------------- batches


@scene()
async def test_many_files_cost_one_commit_and_one_object(s: Scene) -> None:
    objects = len(s.cluster.store.inner.names)
    await s.p.mkdir("d")
    for n in range(50):
        await s.p.put(f"d/{n}", DATA[: n * 1000])
        await s.p.set(f"d/{n}", Changes(mode=0o600))
    assert not s.names()
    await s.p.sync()
    assert [len(one.steps) for one in s.batches()] == [1 + 1 + 50]
    assert len(s.cluster.store.inner.names) == objects + 1
    for n in range(50):
        assert await s.other.read_bytes(f"/w/d/{n}") == DATA[: n * 1000]


@scene()
async def test_a_batch_has_the_bytes_of_open_files(s: Scene) -> None:
    s.patch.setattr(batch, "STEPS_MAX", 2)
    handle = await s.p.create("new")
    await s.p.write(handle, 0, b"contents")
    await s.p.rename("new", "old")
    await s.p.journal._until(lambda: s.p.journal.batches_total)
    assert await s.other.read_bytes("/w/old") == b"contents"


@scene()
async def test_later_changes_do_not_enter_a_sealed_batch(s: Scene) -> None:
    s.patch.setattr(batch, "STEPS_MAX", 2)
    first, second = s.cluster.store.hold("put"), s.cluster.store.hold("put", 2)
    handle = await s.p.create("a")
    await s.p.write(handle, 0, DATA)
    await s.p.mkdir("b")
    await first.reached.wait()
    await s.p.mkdir("c")
    await s.p.write(handle, 0, DATA[::-1])
    await second.reached.wait()
    assert not s.names()
    first.release()
    await s.p.journal._until(lambda: s.p.journal.batches_total)
    assert (s.names(), await s.other.read_bytes("/w/a")) == ({"a", "b"}, DATA)
    assert await s.p.read(handle) == DATA[::-1]
    second.release()


@scene()
async def test_a_file_over_several_chunks(s: Scene) -> None:
    for name, handle in (("new", await s.p.create("new")), ("old", await s.p.open("old"))):
        for offset in (2 * CHUNK_BYTES - 100, 7):
            await s.p.write(handle, offset, DATA)
        await s.p.fs.fsync(handle)
        for offset in (2 * CHUNK_BYTES - 100, 7):
            assert await s.other.read(f"/w/{name}", offset, len(DATA)) == DATA


@scene()
async def test_a_crowded_chunk_is_compacted(s: Scene) -> None:
    s.patch.setattr(upload, "compact_later", lambda *_: None)
    handle, expected = await s.p.open("old"), bytearray(DATA)
    for offset in range(0, 2 * EXTENTS_PER_CHUNK_MAX, 2):
        await s.p.write(handle, offset, b"x")
        expected[offset] = ord("x")
    await s.p.sync()
    assert await s.other.read_bytes("/w/old") == expected


@scene()
async def test_a_read_that_a_batch_crosses(s: Scene) -> None:
    handle, node = await s.p.open("old", os.O_WRONLY), s.cluster.nodes[0]
    await s.p.write(handle, 0, b"1")
    await s.p.sync()
    await s.p.write(handle, 1, b"2")
    handle_request, replies = node.handle, asyncio.Queue[Any]()

    def delay(call: Any, body: Any) -> None:
        if isinstance(body, Query) and isinstance(body.read, BodyMap):
            node.handle = handle_request
            replies.put_nowait((call, QueryReply(*s.cluster.machine.read(body.caller, body.read))))
        else:
            handle_request(call, body)

    node.handle = delay
    reading = asyncio.ensure_future(s.p.read(handle))
    call, reply = await replies.get()
    await s.p.sync()
    call.answer(reply)
    assert await reading == b"12" + DATA[2:]


@scene()
async def test_a_removed_file_remains_readable(s: Scene) -> None:
    handle = await s.p.open("old")
    await s.p.write(handle, 0, b"1")
    await s.p.sync()
    await s.p.write(handle, 1, b"2")
    await s.p.unlink("old")
    await s.p.sync()
    assert await s.p.read(handle) == b"12" + DATA[2:]


@scene()
async def test_a_tree_is_read_ahead_of_its_removal(s: Scene) -> None:
    for path in ("a/b/c", "a/d", "e"):
        await s.other.mkdir(f"/w/{path}", parents=True)
    await s.p.unlink("old")
    assert await s.p.listdir("") == ["a", "e"]
    await s.p.journal._loader._ahead
    reads = s.cluster.reads
    for path in ("a/b/c", "a/b", "a/d", "a", "e"):
        assert not await s.p.listdir(path)
        await s.p.rmdir(path)
    assert s.cluster.reads == reads


# ---------------------------------------------------------------- barriers


@scene()
async def test_barriers(s: Scene) -> None:
    fs, handle = s.p.fs, await s.p.open("old")
    barriers = (
        lambda: fs.fsync(handle),
        lambda: fs.fsyncdir(0),
        lambda: fs.lock(handle, LOCK, wait=False),
        lambda: fs.unlock(handle, LOCK),
        lambda: s.p.setxattr("old", b"user.a", b"b"),
        lambda: fs.getxattr(ROOT, 1, PATH_XATTR.encode()),
    )
    for number, barrier in enumerate(barriers):
        await s.p.put(str(number))
        assert str(number) not in s.names()
        await barrier()
        assert str(number) in s.names()
    assert not s.state.is_held


@scene()
async def test_a_lock_of_a_new_file_excludes_other_machines(s: Scene) -> None:
    await s.p.fs.lock(await s.p.create("new"), LOCK, wait=False)
    async with mounted(s.other, "/w", write_back=False) as second:
        await fails(errno.EAGAIN, second.fs.lock(await second.open("new"), LOCK, wait=False))


@scene()
async def test_unlocking_a_removed_file_commits(s: Scene) -> None:
    handle = await s.p.create("lock")
    await s.p.fs.lock(handle, LOCK, wait=False)
    await s.p.put("a")
    await s.p.unlink("lock")
    await s.p.fs.unlock(handle, LOCK)
    assert s.names() == {"a"}


@scene()
async def test_the_end_commits_and_returns(s: Scene) -> None:
    await s.p.put("a")
    await s.p.fs.close()
    assert (s.names(), s.state.is_held, s.state.is_incomplete) == ({"a"}, False, False)


@scene()
async def test_a_change_outside_follows_the_journal(s: Scene) -> None:
    await s.other.workspaces.create("/w/nested")
    nested = await s.p.find("nested")
    await s.p.put("a")
    handle = (await s.p.fs.create(ROOT, nested, b"done", 0o644, 0, os.O_WRONLY))[1].handle
    assert "a" in s.names()
    await s.p.put("b")
    await s.p.write(handle, 0, b"b is there")
    await s.p.close(handle)
    assert "b" in s.names()


@scene()
async def test_a_nested_view_below_a_renamed_directory(s: Scene) -> None:
    await s.other.mkdir("/w/d")
    await s.other.workspaces.create("/w/d/nested")
    nested = await s.p.find("d/nested")
    await s.p.rename("d", "e")
    await s.p.fs.opendir(ROOT, nested)


@scene()
async def test_no_change_is_journaled_during_a_direct_one(s: Scene) -> None:
    s.patch.setattr(commit_journal, "PATIENCE_S", LONG_S)
    await s.p.put("a")
    await s.p.sync()
    s.cluster.faults.append(Fault.HOLD)
    s.cluster.arrived.clear()
    direct = asyncio.ensure_future(s.p.mkfifo("x"))
    await s.cluster.arrived.wait()
    journaled = asyncio.ensure_future(s.p.fs.mkdir(ROOT, 1, b"x", 0o755, 0))
    is_held_back = await is_waiting(journaled, s)
    s.cluster.release()
    await direct
    assert is_held_back
    await fails(errno.EEXIST, journaled)


@scene()
async def test_requests_of_the_kernel(s: Scene) -> None:
    kernel = Kernel(s.cluster, s.p.fs)
    directory = await kernel.mkdir(1, b"d")
    await kernel.close(*await kernel.create(directory, b"first"))
    kernel.costs()
    node, handle = await kernel.create(directory, b"f")
    await kernel.capability(node)
    await kernel.write(node, handle, 0, DATA)
    await kernel.setattr(node, 1)
    await kernel.close(node, handle)
    await kernel.send(Opcode.RENAME, directory, 1, rest=b"f\0g\0")
    await kernel.send(Opcode.UNLINK, directory, rest=b"first\0")
    assert {cost.partition(": ")[2] for cost in kernel.costs()} == {"at once"}
    await kernel.send(Opcode.FSYNCDIR, 1, 0, 0)
    assert s.names() == {"d", "g"}
    node, handle = await kernel.create(1, b"log")
    await kernel.send(Opcode.WRITE, node, handle, 0, 1, 0, 0, os.O_APPEND | os.O_SYNC, rest=b"x")
    assert "log" in s.names()


# ---------------------------------------------------------------- other clients


@scene()
async def test_a_change_from_elsewhere_recalls(s: Scene) -> None:
    await s.p.put("a")
    assert await s.other.read_bytes("/w/old") == DATA
    change = await s.held_back(s.other.mkdir("/w/b"))
    await s.p.sync()
    assert s.p.journal.recalls_total == 1
    await change
    assert await s.p.listdir("") == ["a", "b", "old"]
    handle = await s.p.create("c")
    await s.p.write(handle, 0, b"at once")
    assert (await s.other.read_bytes("/w/c"), s.state.is_held) == (b"at once", False)


@scene()
async def test_an_idle_mount_notices_a_recall(s: Scene) -> None:
    s.patch.setattr(commit_journal, "POLL_S", 0.01)
    await s.p.put("a")
    await s.p.sync()
    await s.other.mkdir("/w/b")
    await s.p.put("c")
    assert s.names() == {"a", "b", "c"}


@scene()
async def test_an_idle_mount_commits_and_returns(s: Scene) -> None:
    s.patch.setattr(commit_journal, "SEAL_S", 0.0)
    s.patch.setattr(commit_journal, "IDLE_S", 0.01)
    await s.p.put("a")
    await s.p.journal._until(lambda: s.p.journal._task is None)
    assert (s.names(), s.state.is_held) == ({"a"}, False)


def slow_kernel() -> Notifications:
    async def drop_end(*_: object) -> None:
        for _ in range(5):  # the timer of an append's publish comes first
            await asyncio.sleep(0)

    return Notifications(drop_end=lambda *args: asyncio.ensure_future(drop_end(*args)))


@scene(kernel=slow_kernel)
async def test_a_hard_write_waits_for_a_publish_that_has_begun(s: Scene) -> None:
    handle = await s.p.open("old")
    await s.p.read(handle)
    s.p.journal._leave(LONG_S)
    gate = s.cluster.store.hold("put")
    appending = asyncio.ensure_future(s.p.write(handle, 0, DATA, append=True))
    await gate.reached.wait()
    is_held_back = await is_waiting(appending, s)
    gate.release()
    await appending
    assert is_held_back


@scene()
async def test_attributes_through_the_handle_of_replaced_contents(s: Scene) -> None:
    node = await s.p.find("old")
    await s.p.open("old", os.O_RDONLY)
    await s.other.write_bytes("/w/old", DATA[::-1])
    assert await s.p.find("old") != node
    await s.p.set("old", Changes(mtime_ns=1))
    await s.p.fs.setattr(ROOT, node, Changes(mode=0o600), None)
    await s.p.set("old", Changes(mtime_ns=2))
    await s.p.sync()
    assert (await s.other.stat("/w/old")).mode == 0o100600


@scene()
async def test_a_request_whose_overlay_ends_before_its_read(s: Scene) -> None:
    await s.other.mkdir("/w/d")
    await s.p.put("a")
    directory = await s.p.find("d")
    await s.p.sync()
    looking = asyncio.ensure_future(s.p.fs.lookup(ROOT, directory, b"absent"))
    await asyncio.sleep(0)
    await s.p.journal._evict()
    await fails(errno.ENOENT, looking)


@scene()
async def test_what_others_did_between_two_delegations(s: Scene) -> None:
    handle = await s.p.open("old", os.O_WRONLY | os.O_APPEND)
    await s.p.write(handle, 0, b"1", append=True)
    await s.p.journal.give_back()
    await s.other.append("/w/old", b"2")
    await s.other.mkdir("/w/d")
    await s.p.write(handle, 0, b"3", append=True)
    await fails(errno.EEXIST, s.p.mkdir("d"))
    await s.p.sync()
    assert await s.other.read_bytes("/w/old") == DATA + b"123"


@scene()
async def test_a_name_that_the_kernel_had_before_the_delegation(s: Scene) -> None:
    s.p.live.table.cache.used_ns = int(LONG_S * 1e9)
    for _ in range(3):
        node = await s.p.find("old")
    await s.other.rename("/w/old", "/w/older")
    await s.other.write_bytes("/w/old", b"new")
    await s.other.rename("/w/older", "/w/oldest")
    await s.p.mkdir("d")
    await s.p.attr(node)
    await fails(errno.ESTALE, s.p.fs.open(ROOT, node, os.O_RDONLY))


@scene()
async def test_a_directory_that_moved_before_the_delegation(s: Scene) -> None:
    s.p.live.table.cache.used_ns = int(LONG_S * 1e9)
    await s.other.mkdir("/w/tmp/sub", parents=True)
    node = await s.p.find("tmp")
    await s.other.rename("/w/tmp", "/w/final")
    await fails(errno.ESTALE, s.p.fs.rmdir(ROOT, node, b"sub"))
    assert await s.other.is_dir("/w/final/sub")


@scene(delegates=lambda: True)
async def test_the_metadata_cache_does_not_fill_the_overlay(s: Scene) -> None:
    """Its listings lack the attributes of directories, and of files with several names."""
    await s.other.mkdir("/w/a/b", parents=True)
    await s.other.link("/w/old", "/w/a/b/link")
    cached = s.p.live.requests
    for _ in range(4):
        await s.p.get("a/b/link")
        while cached._tasks:
            await asyncio.wait(cached._tasks)
    assert cached.hits
    await s.p.mkdir("d")
    for path in ("a", "a/b", "a/b/link", "old"):
        assert await s.p.stat(path) == await s.other.stat(f"/w/{path}")
    await fails(errno.ENOTEMPTY, s.p.rmdir("a/b"))


# ---------------------------------------------------------------- losses


@scene()
async def test_a_refused_batch_stops_the_view(s: Scene) -> None:
    s.patch.setattr(batch, "STEPS_MAX", 2)
    handle = await s.p.open("old")
    s.cluster.store.fail("put", error=ObjectStoreDenied)
    gate = s.cluster.store.hold("put")
    await s.p.put("lost", DATA)
    for name in "abcd":
        await s.p.put(name)
    gate.release()
    await fails(errno.EIO, s.p.sync())
    for call in (s.p.stat("old"), s.p.mkdir("e"), s.p.read(handle), s.p.close(handle)):
        await fails(errno.EIO, call)
    await s.p.fs.close()
    assert (s.names(), s.state.is_held, s.state.is_incomplete) == (set(), False, True)
    assert (s.p.live.table.shared.losses, s.p.live.memory.written_bytes) == (1, 0)


@scene()
async def test_a_full_quota_loses_nothing(s: Scene) -> None:
    await s.other.set_quota("/", entries=12, size_bytes=4 * len(DATA))
    for name in "abc":
        await s.p.put(name, DATA)
    handle = await s.p.create("d")
    await fails(errno.EDQUOT, s.p.write(handle, 0, b"x"))
    await fails(errno.EDQUOT, s.p.fs.setattr(ROOT, await s.p.find("d"), Changes(size=1), handle))
    free = 12 - (await s.other.quota("/")).entries
    for number in range(free):
        await s.p.mkdir(str(number))
    await fails(errno.EDQUOT, s.p.mkdir("e"))
    await s.p.sync()
    assert not s.state.is_incomplete


@scene()
async def test_the_quota_above_another_name(s: Scene) -> None:
    await s.other.mkdir("/w/q")
    await s.other.set_quota("/w/q", size_bytes=1000)
    for name in ("kept", "removed"):
        handle = await s.p.create(name)
        await s.p.link(name, f"q/{name}")
        if name == "removed":
            await s.p.unlink(name)
        await fails(errno.EDQUOT, s.p.write(handle, 0, DATA))
    await s.p.sync()


@scene()
async def test_a_new_session_goes_on(s: Scene) -> None:
    s.patch.setattr(batch, "STEPS_MAX", 2)
    gate = s.cluster.store.hold("put", after=True)
    await s.p.put("a", DATA)
    await s.p.put("b", DATA)
    await gate.reached.wait()
    await s.end_session()
    gate.release()
    await s.p.sync()
    assert [await s.other.read_bytes(f"/w/{name}") for name in "ab"] == [DATA, DATA]
    assert (s.state.is_held, s.state.is_incomplete) == (True, False)


@scene()
async def test_a_batch_whose_answer_ended_with_its_session(s: Scene) -> None:
    handle = await s.p.create("a")
    await s.p.write(handle, 0, DATA)
    send = upload.BatchUpload.send

    async def unanswered(*args: Any) -> Any:
        s.patch.setattr(upload.BatchUpload, "send", send)
        await send(*args)
        await s.end_session()
        args[0].session.check()

    s.patch.setattr(upload.BatchUpload, "send", unanswered)
    await s.p.sync()
    assert [one.number for one in s.batches()] == [1, 1]
    assert await s.p.read(handle) == await s.other.read_bytes("/w/a") == DATA


@scene()
async def test_a_revoked_delegation(s: Scene) -> None:
    await s.p.put("a")
    await s.end_session()
    await s.other.mkdir("/w/b")
    await fails(errno.EIO, s.p.stat("a"))
    assert (s.names(), s.state.is_incomplete) == ({"b"}, True)


@scene()
async def test_a_revocation_without_unsent_changes(s: Scene) -> None:
    await s.p.put("a")
    await s.p.sync()
    await s.end_session()
    await s.other.unlink("/w/a")
    await fails(errno.ENOENT, s.p.stat("a"))
    await s.p.put("b")
    await s.p.sync()
    assert s.names() == {"b"}


@scene()
async def test_changes_end_with_their_lock(s: Scene) -> None:
    handle = await s.p.open("old")
    await s.p.fs.lock(handle, LOCK, wait=False)
    await s.p.write(handle, 0, b"too late")
    s.cluster.expire(s.p.live.requests.core.session_now.id)
    async with s.other.lock("/w/old"):
        await s.end_session()
        await fails(errno.EIO, s.p.sync())
    assert await s.other.read_bytes("/w/old") == DATA


@scene()
async def test_changes_continue_with_their_lock(s: Scene) -> None:
    handle = await s.p.open("old")
    await s.p.fs.lock(handle, LOCK, wait=False)
    await s.p.write(handle, 0, b"in ")
    await s.end_session()
    await s.p.write(handle, 3, b"time")
    await s.p.sync()
    assert (await s.other.read_bytes("/w/old")).startswith(b"in time")


# ---------------------------------------------------------------- limits


@scene(memory=lambda: Memory(4 * len(DATA)))
async def test_writes_wait_for_memory(s: Scene) -> None:
    gate, handle = s.cluster.store.hold("put"), await s.p.create("a")
    for number in range(3):
        await s.p.write(handle, number * len(DATA), DATA)
    writing = asyncio.ensure_future(s.p.write(handle, 0, DATA))
    waits = await is_waiting(writing, s)
    gate.release()
    assert (waits, s.p.journal.unsent_bytes) == (True, 3 * len(DATA))
    await writing


@scene()
async def test_changes_wait_for_the_queue(s: Scene) -> None:
    s.patch.setattr(batch, "STEPS_MAX", 1)
    await s.p.mkdir("first")
    await s.p.sync()
    s.cluster.faults.append(Fault.HOLD)
    for number in range(commit_journal.QUEUED_MAX):
        await s.p.mkdir(str(number))
    making = asyncio.ensure_future(s.p.mkdir("last"))
    waits = await is_waiting(making, s)
    s.cluster.release()
    assert waits
    await making


@scene(memory=lambda: Memory(100 * 4 * commit_journal.ITEM_BYTES))
async def test_only_committed_names_are_evicted(s: Scene) -> None:
    names = sorted(map(str, range(300)))
    for name in names:
        await s.p.put(name)
        assert s.p.journal.overlay.size <= 110
    assert await s.p.listdir("") == [*names, "old"]


def random_programs() -> None:
    try:
        run_seeds(range(8))
    except OSError as error:
        raise AssertionError from error


J = Journal
RULES = {
    "the result of a batch recalls": Rule(
        J._commit, "if done.is_wanted:", "if False:", test_a_change_from_elsewhere_recalls
    ),
    "quiet after a recall": Rule(
        J._recalled, "_leave(QUIET_S)", "_leave(0.0)", test_a_change_from_elsewhere_recalls
    ),
    "a direct write is published": Rule(
        WriteBackFilesystem._change_directly,
        "await file.publish()",
        "None",
        test_a_change_from_elsewhere_recalls,
    ),
    "an idle mount returns": Rule(
        J._commit_all, "+ IDLE_S", "+ 1e9", test_an_idle_mount_commits_and_returns
    ),
    "an idle mount asks": Rule(
        J._pause, "self._recalled()", "pass", test_an_idle_mount_notices_a_recall
    ),
    "the overlay ends with the delegation": Rule(
        J._run, "self._drop()", "pass", test_what_others_did_between_two_delegations
    ),
    "an open file may be behind": Rule(
        OverlayReads._is_current, "is_behind or ", "", test_what_others_did_between_two_delegations
    ),
    "the kernel's names may be old": Rule(
        OverlayFiles.open,
        "self.check_path(overlay, found)",
        "pass",
        test_a_name_that_the_kernel_had_before_the_delegation,
    ),
    "times of new inodes": Rule(batch.new_inode, "attr.ctime_ns)", "0)", random_programs),
    "batches keep their order": Rule(
        J._seal, "append(sealed)", "appendleft(sealed)", random_programs
    ),
    "a batch has the bytes": Rule(
        Batch.seal,
        "in self.written.items()",
        "in ()",
        test_a_batch_has_the_bytes_of_open_files,
    ),
    "a sealed batch is closed": Rule(
        Batch.seal,
        "contents.seal()",
        "contents.dirty",
        test_later_changes_do_not_enter_a_sealed_batch,
    ),
    "crowded chunks": Rule(
        upload.BatchUpload.send,
        "result.code != ResultTooLarge.code",
        "True",
        test_a_crowded_chunk_is_compacted,
    ),
    "a crossed map": Rule(
        File.read_map, "and self._shared.journal", "and False", test_a_read_that_a_batch_crosses
    ),
    "the map before the last name": Rule(
        OverlayNames._keep_readable,
        "if file and",
        "if False and",
        test_a_removed_file_remains_readable,
    ),
    "permissions": Rule(overlay.need, "if caller.uid and", "if False and", random_programs),
    "quotas": Rule(Overlay._charge, "raise NeedsCluster", "pass", test_a_full_quota_loses_nothing),
    "a direct change reports its publish": Rule(
        WriteBackFilesystem._change_directly, "raise error", "pass", test_a_full_quota_loses_nothing
    ),
    "direct changes drain": Rule(J.paused, "await self.drain()", "pass", test_barriers),
    "direct changes are forgotten": Rule(
        J.paused, "await self._forget(changed)", "pass", random_programs
    ),
    "direct changes exclude others": Rule(
        J.changeable,
        " or self._direct_changes:",
        ":",
        test_no_change_is_journaled_during_a_direct_one,
    ),
    "changes outside drain": Rule(
        WriteBackFilesystem._change,
        "await self.journal.drain()",
        "pass",
        test_a_change_outside_follows_the_journal,
    ),
    "publishes drain": Rule(
        File.publish,
        "await shared.journal.drain(synced=True)",
        "pass",
        test_a_change_outside_follows_the_journal,
    ),
    "paths of nested views": Rule(
        J.drain_moves, "await self.drain()", "pass", test_a_nested_view_below_a_renamed_directory
    ),
    "locks drain": Rule(
        WriteBackFilesystem.lock,
        "await self.journal.drain()",
        "pass",
        test_a_lock_of_a_new_file_excludes_other_machines,
    ),
    "a drain waits": Rule(J.drain, ">= last", ">= 0", test_barriers),
    "synced appends": Rule(
        calls._write, "if append and", "if False and", test_requests_of_the_kernel
    ),
    "the end waits": Rule(
        J.close, "await self.give_back()", "pass", test_the_end_commits_and_returns
    ),
    "a loss stops the view": Rule(
        J.check, "is not None", "is False", test_a_refused_batch_stops_the_view
    ),
    "a loss is marked": Rule(
        J._return, "self.failure is not None", "False", test_a_refused_batch_stops_the_view
    ),
    "no answers without a session": Rule(
        J.readable, "not self._session.valid", "False", test_a_revoked_delegation
    ),
    "a new session resumes": Rule(
        J._commit,
        "except SessionExpired:\n                pass",
        "except SessionExpired:\n                raise",
        test_a_new_session_goes_on,
    ),
    "a repeated batch has no values": Rule(
        J._attributes, "not done.values", "False", test_a_batch_whose_answer_ended_with_its_session
    ),
    "lost locks": Rule(
        J._commit, "await self._need_locks()", "pass", test_changes_end_with_their_lock
    ),
    "memory": Rule(J.changeable, "(n_bytes and", "(False and", test_writes_wait_for_memory),
    "queue": Rule(J.changeable, ">= QUEUED_MAX", "< 0", test_changes_wait_for_the_queue),
    "eviction": Rule(
        J.changeable, "> self._size_max", "< 0", test_only_committed_names_are_evicted
    ),
}


@pytest.mark.planted("write-back mount", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    RULES[rule].check_is_needed()
