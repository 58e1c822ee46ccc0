"""Reading and writing files through `LiveFilesystem`, on a cluster inside the test's process."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import shutil
import struct
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.unit.client.loopback import Cluster, Fault
from tests.unit.fuse.calls import ROOT, USER, close, make, names, run, write

from nokv.client import AsyncClient
from nokv.errors import (
    FileTooLarge,
    Immutable,
    NoAttribute,
    NotFound,
    NotSupported,
    ObjectStoreDenied,
    QuotaExceeded,
    Stale,
)
from nokv.objects.interface import Data
from nokv.types.commands import TIME_NOW, Atomic, Publish, PublishMode, SetAttr
from nokv.types.limits import EXTENTS_PER_CHUNK_MAX, FILE_BYTES_MAX
from nokv.types.locks import LockKind
from nokv.types.values import At, ChunkMap, Extent, InodeFlag
from nokv_fuse.files import file as files
from nokv_fuse.files import publishing
from nokv_fuse.files.memory import Memory
from nokv_fuse.files.read_ahead import BodyReader
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.read_write import FALLOC_FL_KEEP_SIZE as KEEP_SIZE
from nokv_fuse.live.read_write import FALLOC_FL_PUNCH_HOLE as PUNCH_HOLE
from nokv_fuse.live.read_write import FALLOC_FL_ZERO_RANGE as ZERO_RANGE
from nokv_fuse.metadata import nodes
from nokv_fuse.values import FOPEN_DIRECT_IO, Changes, Entry, Lock


def test_close_does_not_change_the_ctime_that_a_program_saw() -> None:
    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"f", b"one")

        async def ctimes() -> set[int]:
            listing = (await fs.opendir(ROOT, 1)).handle
            *_, listed = await fs.readdir(listing, 0, plus=True)
            await fs.releasedir(listing)
            found = await fs.getattr(ROOT, entry.node, None), await fs.lookup(ROOT, 1, b"f")
            return {one.attr.ctime_ns for one in (*found, listed.entry)}

        seen_ns = (await fs.getattr(ROOT, entry.node, None)).attr.ctime_ns
        await close(fs, handle)
        assert await ctimes() == {seen_ns}
        handle = (await fs.open(ROOT, entry.node, os.O_RDONLY)).handle
        assert await ctimes() == {seen_ns}
        await close(fs, handle)
        await client.chmod("/f", 0o600)
        assert await ctimes() == {(await client.stat("/f")).ctime_ns} != {seen_ns}

    run(test)


def test_a_file_from_its_creation_to_its_removal() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        directory = await fs.mkdir(ROOT, 1, b"d", 0o777, 0o022)
        assert directory.attr.mode & 0o777 == 0o755
        entry, opened = await fs.create(ROOT, directory.node, b"f", 0o666, 0o022, os.O_RDWR)
        await write(fs, opened.handle, 0, b"hello")
        assert (await fs.getattr(ROOT, entry.node, None)).attr.size == 5
        assert await fs.read(opened.handle, 1, 10) == b"ello"
        await close(fs, opened.handle)
        assert await client.read_bytes("/d/f") == b"hello"
        await fs.setattr(ROOT, entry.node, Changes(size=2, mode=0o600), None)
        assert (await fs.setattr(USER, entry.node, Changes(), None)).attr.size == 2
        await fs.rename(ROOT, directory.node, b"f", 1, b"g", 0)
        assert await client.read_bytes("/g") == b"he"
        link = await fs.symlink(ROOT, 1, b"l", b"g")
        assert await fs.readlink(ROOT, link.node) == b"g"
        assert await names(fs) == [b".", b"..", b"d", b"g", b"l"]
        await fs.unlink(ROOT, 1, b"g")
        await fs.rmdir(ROOT, 1, b"d")
        with pytest.raises(NotFound):
            await fs.lookup(ROOT, 1, b"g")

    run(test)


def test_every_handle_sees_unpublished_writes() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, writer = await make(fs, b"f", b"hello")
        reader = (await fs.open(ROOT, entry.node, os.O_RDONLY)).handle
        assert await fs.read(reader, 0, 9) == b"hello"
        assert (await fs.lookup(ROOT, 1, b"f")).attr.size == 5
        assert await client.read_bytes("/f") == b""
        await fs.fsync(writer)
        assert await client.read_bytes("/f") == b"hello"

    run(test)


def test_an_open_file_follows_what_other_nodes_publish() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.write_bytes("/log", b"one\n")
        entry = await fs.lookup(ROOT, 1, b"log")
        handle = (await fs.open(ROOT, entry.node, os.O_RDONLY)).handle
        assert await fs.read(handle, 0, 99) == b"one\n"
        await client.append("/log", b"two\n")
        assert (await fs.getattr(ROOT, entry.node, handle)).attr.size == 8
        assert await fs.read(handle, 4, 99) == b"two\n"

    run(test)


def test_the_kernel_drops_pages_that_another_node_has_changed() -> None:
    dropped: list[int] = []

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, handle = await make(fs, b"f", b"0123456789" * 1000)
        await fs.fsync(handle)
        await fs.getattr(ROOT, entry.node, None)
        await write(fs, handle, 0, b"mine")
        await fs.fsync(handle)
        await fs.read(handle, 0, 10)
        assert dropped == []
        await client.patch("/f", 5, b"theirs")
        await write(fs, handle, 0, b"mine")
        await fs.fsync(handle)
        assert dropped == [entry.node]
        await client.patch("/f", 5, b"theirs")
        await fs.getattr(ROOT, entry.node, None)
        assert dropped == [entry.node] * 2
        assert await fs.read(handle, 0, 12) == b"mine4theirs1"

    def drop(node: int) -> asyncio.Future[None]:
        dropped.append(node)
        done = asyncio.get_running_loop().create_future()
        done.set_result(None)
        return done

    run(test, kernel=Notifications(invalidate=drop), valid_s=0.0)


def test_the_kernel_drops_the_end_of_a_file_before_it_knows_that_it_grew() -> None:
    """It has filled its last page with zeros, which programs would read as a part of the file."""
    dropped: list[tuple[int, int, int, bytes]] = []

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, handle = await make(fs, b"log", bytes(5000))
        await write(fs, handle, 0, b"here", append=True)
        assert not dropped
        await fs.read(handle, 0, 8192)
        await write(fs, handle, 5004, b"more")  # this changes the kernel's page too
        await fs.getattr(ROOT, entry.node, None)
        assert not dropped
        await fs.fsync(handle)
        for _ in range(2):
            await write(fs, handle, 0, b"here", append=True)
            assert dropped == [(entry.node, 4096, 0, b"")]
        await fs.fsync(handle)
        for ask in (lambda: fs.getattr(ROOT, entry.node, None), lambda: fs.lookup(ROOT, 1, b"log")):
            size = len(await fs.read(handle, 0, 8192))
            await client.append("/log", b"there")
            dropped.clear()
            assert (await ask()).attr.size == size + 5
            await ask()
            assert dropped == [(entry.node, 4096, size + 4, b"e")]

    async def drop(*what: Any) -> None:
        dropped.append(what)

    run(
        test,
        kernel=Notifications(drop_end=lambda *what: asyncio.ensure_future(drop(*what))),
        valid_s=0.0,
    )


@pytest.mark.parametrize("call", ["open", "lock"])
def test_the_kernel_gets_the_size_of_a_grown_file_although_the_store_is_slow(call, monkeypatch):
    sizes = []

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"log", b"one")
        await fs.fsync(handle)
        await fs.read(handle, 0, 4096)
        await client.append("/log", bytes(100_000))
        gate = cluster.store.hold("get")
        with monkeypatch.context() as patch:
            patch.setattr(files, "LAST_BYTE_S", 0.01)
            assert (await fs.getattr(ROOT, entry.node, None)).attr.size == 100_003
        assert not sizes
        gate.release()
        if call == "open":
            await fs.open(ROOT, entry.node, os.O_RDONLY)
        else:
            await fs.lock(handle, Lock(LockKind.FLOCK, 7), wait=False)
        assert sizes == [100_003]

    async def drop(_node, _page, last, byte):
        sizes.extend([last + 1] if byte else [])

    kernel = Notifications(drop_end=lambda *what: asyncio.ensure_future(drop(*what)))
    run(test, kernel=kernel, valid_s=0.0)


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY])
def test_an_open_during_a_publish_sees_what_another_machine_has_stored(flags, monkeypatch):
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"log", b"one")
        await fs.fsync(handle)
        await client.append("/log", b"two")
        gate, renew = cluster.store.hold("put"), files.File.renew
        await write(fs, handle, 0, bytes(100_000), append=True)
        await gate.reached.wait()

        async def release_and_renew(file):
            gate.release()
            return await renew(file)

        monkeypatch.setattr(files.File, "renew", release_and_renew)
        await fs.open(ROOT, entry.node, flags)
        size = (await fs.getattr(ROOT, entry.node, None)).attr.size
        gate.release()
        assert size == 100_006

    run(test, valid_s=0.0)


def test_a_read_includes_what_the_kernel_learns_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, handle = await make(fs, b"log", b"one")
        await fs.fsync(handle)
        read = BodyReader.read

        async def slow(self: BodyReader, offset: int, length: int) -> Data:
            monkeypatch.undo()
            data = await read(self, offset, length)
            await client.append("/log", b"two")
            assert (await fs.getattr(ROOT, entry.node, None)).attr.size == 6
            return data

        monkeypatch.setattr(BodyReader, "read", slow)
        assert await fs.read(handle, 0, 4096) == b"onetwo"

    run(test, valid_s=0.0)


def test_writes_are_published_without_a_close(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        await make(fs, b"f", b"hello")
        while not any(isinstance(one.op, Publish) for one in cluster.commands):
            cluster.arrived.clear()
            await cluster.arrived.wait()
        assert await client.read_bytes("/f") == b"hello"

    monkeypatch.setattr(files, "PUBLISH_S", 0.01)
    run(test)


LOST = pytest.mark.allow_logs("changes of .* were lost")


async def make_limited(
    client: AsyncClient, fs: LiveFilesystem, size_bytes: int
) -> tuple[Entry, int]:
    """Create `/d/f` in a directory with a quota, and return it with its handle."""
    await client.mkdir("/d")
    await client.set_quota("/d", size_bytes=size_bytes)
    directory = await fs.lookup(ROOT, 1, b"d")
    entry, opened = await fs.create(ROOT, directory.node, b"f", 0o644, 0, os.O_RDWR)
    return entry, opened.handle


@LOST
@pytest.mark.parametrize("append", [False, True])
def test_a_full_quota_refuses_only_what_does_not_fit(*, append: bool) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        _, handle = await make_limited(client, fs, 50)
        accepted, offset = b"", 0
        for number in range(8):
            data = bytes([65 + number]) * (11 if number == 4 else 10)
            try:
                await fs.write(handle, offset, data, append=append, clear_set_id=False)
            except QuotaExceeded:
                continue
            accepted += data
            offset += len(data)
        assert len(accepted) == 50
        await client.set_quota("/d", size_bytes=100)
        await fs.write(handle, offset, b"more", append=append, clear_set_id=False)
        await fs.fsync(handle)
        assert await client.read_bytes("/d/f") == accepted + b"more"

    run(test)


@LOST
def test_fsync_reports_what_was_lost_although_a_write_did(monkeypatch) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        _, handle = await make(fs, b"f", b"accepted")
        await client.set_quota("/", size_bytes=5)
        while not fs.table.handles[handle].error:  # noqa: ASYNC110 - until the publish has failed
            await asyncio.sleep(0.01)
        await client.set_quota("/")
        for _ in range(2):  # the kernel may turn the first error into a short write
            with pytest.raises(QuotaExceeded):
                await write(fs, handle, 8, b"next")
        await write(fs, handle, 8, b"next")
        with pytest.raises(QuotaExceeded):
            await fs.fsync(handle)
        await fs.fsync(handle)
        assert await client.read_bytes("/f") == bytes(8) + b"next"

    monkeypatch.setattr(files, "PUBLISH_S", 0.05)
    run(test)


@LOST
@pytest.mark.parametrize("how", ["rename", "link"])
def test_a_file_with_lost_changes_gets_no_new_name(how: str) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, handle = await make(fs, b"new", b"accepted")

        async def name(to: bytes) -> None:
            if how == "link":
                await fs.link(ROOT, entry.node, 1, to)
            else:
                await fs.rename(ROOT, 1, b"new", 1, to, 0)

        await client.set_quota("/", size_bytes=5)
        with pytest.raises(QuotaExceeded):
            await name(b"good")
        assert not await client.exists("/good")
        with pytest.raises(QuotaExceeded):
            await fs.fsync(handle)
        await write(fs, handle, 0, b"ok")
        await name(b"good")
        assert await client.read_bytes("/good") == b"ok"

    run(test)


@LOST
def test_a_rename_fails_right_after_a_failed_close(monkeypatch) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.write_bytes("/good", b"good")
        _, handle = await make(fs, b"new", b"accepted")
        await client.set_quota("/", size_bytes=5)
        with pytest.raises(QuotaExceeded):
            await fs.flush(handle, 0)
        await fs.release(handle, 0)
        with pytest.raises(QuotaExceeded):
            await fs.rename(ROOT, 1, b"new", 1, b"good", 0)
        assert await client.read_bytes("/good") == b"good"
        await fs.rename(ROOT, 1, b"new", 1, b"failed", 0)

    monkeypatch.setattr("nokv_fuse.files.open_files.IGNORED_S", 3600)
    run(test)


@LOST
def test_every_open_handle_reports_a_refused_publish_once() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, first = await make_limited(client, fs, 10)
        other = (await fs.open(ROOT, entry.node, os.O_RDWR)).handle
        with pytest.raises(QuotaExceeded):
            await write(fs, first, 0, b"more than ten bytes")
        with pytest.raises(QuotaExceeded):
            await fs.fsync(other)
        for handle in (first, other):
            await fs.fsync(handle)
        assert (await fs.getattr(ROOT, entry.node, None)).attr.size == 0
        await write(fs, other, 0, b"fits")
        await close(fs, other)
        assert await client.read_bytes("/d/f") == b"fits"

    run(test)


@pytest.mark.parametrize("ahead_s", [-5, 0, 5])
def test_times_have_the_order_of_the_changes(ahead_s: int) -> None:
    """`make` compares them, also if the clock of the machine differs from that of the cluster."""

    async def test(_: Cluster, __: AsyncClient, fs: LiveFilesystem) -> None:
        fs.requests.clock.wall_ns = lambda: time.time_ns() + ahead_s * 10**9
        source, handle = await make(fs, b"source")  # has the time of its CREATE
        await close(fs, handle)
        target, handle = await make(fs, b"target", b"written")
        await close(fs, handle)
        before, after = [(await fs.getattr(ROOT, one.node, None)).attr for one in (source, target)]
        touched = await fs.setattr(ROOT, source.node, Changes(mtime_ns=TIME_NOW), None)
        assert before.mtime_ns < after.mtime_ns < touched.attr.mtime_ns

    run(test)


def test_times_and_modes_travel_with_the_contents() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"f", b"hello")
        sent = len(cluster.commands)
        await fs.setattr(ROOT, entry.node, Changes(uid=5, gid=6), None)
        await fs.setattr(ROOT, entry.node, Changes(mode=0o640), None)
        shown = await fs.setattr(ROOT, entry.node, Changes(atime_ns=7, mtime_ns=8), None)
        assert (shown.attr.uid, shown.attr.mode, shown.attr.mtime_ns) == (5, 0o100640, 8)
        await close(fs, handle)
        assert [type(one.op) for one in cluster.commands[sent:]] == [Atomic]
        attr = await client.stat("/f")
        assert (attr.uid, attr.gid, attr.mode, attr.atime_ns, attr.mtime_ns) == (
            5,
            6,
            0o100640,
            7,
            8,
        )

    run(test)


def test_the_mode_of_a_new_file_counts_before_its_publish() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, handle = await make(fs, b"f", flags=os.O_RDONLY)
        await fs.setattr(ROOT, entry.node, Changes(mode=0o666), None)
        other = (await fs.open(USER, entry.node, os.O_RDWR)).handle
        await fs.setattr(ROOT, entry.node, Changes(mode=0o600), None)
        for one in (other, handle):
            await close(fs, one)
        assert (await client.stat("/f")).mode & 0o777 == 0o600

    run(test)


def test_an_acl_replaces_an_unpublished_mode() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, handle = await make(fs, b"f", b"a")
        await fs.setattr(ROOT, entry.node, Changes(mode=0o600), None)
        entries = ((1, 6, -1), (4, 4, -1), (0x20, 4, -1))
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in entries)
        with pytest.raises(NoAttribute):
            await fs.getxattr(ROOT, entry.node, b"system.posix_acl_access")
        await fs.setxattr(ROOT, entry.node, b"system.posix_acl_access", acl, 0)
        await close(fs, handle)
        assert (await client.stat("/f")).mode & 0o777 == 0o644

    run(test)


def test_acls_are_asked_for_only_where_there_are_some() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entries = ((1, 6, -1), (2, 7, 5), (4, 4, -1), (0x10, 7, -1), (0x20, 4, -1))
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in entries)
        await client.write_bytes("/f", b"")
        entry = await fs.lookup(ROOT, 1, b"f")
        reads = cluster.reads
        with pytest.raises(NoAttribute):
            await fs.getxattr(ROOT, entry.node, b"system.posix_acl_access")
        with pytest.raises(NotSupported):
            await fs.getxattr(ROOT, entry.node, b"security.selinux")
        assert cluster.reads == reads
        await fs.setxattr(ROOT, entry.node, b"system.posix_acl_access", acl, 0)
        assert await fs.getxattr(ROOT, entry.node, b"system.posix_acl_access") == acl
        assert await fs.listxattr(ROOT, entry.node) == (b"system.posix_acl_access",)
        await fs.removexattr(ROOT, entry.node, b"system.posix_acl_access")
        with pytest.raises(NoAttribute):
            await fs.getxattr(ROOT, entry.node, b"system.posix_acl_access")

    run(test)


def test_chmod_of_a_published_file_takes_effect_at_once() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"f", b"hello")
        await fs.fsync(handle)
        await write(fs, handle, 0, b"J")
        await fs.setattr(ROOT, entry.node, Changes(mode=0o600), None)
        assert isinstance(cluster.commands[-1].op, SetAttr)
        assert (await client.stat("/f")).mode & 0o777 == 0o600
        assert await client.read_bytes("/f") == b"hello"
        await close(fs, handle)
        assert await client.read_bytes("/f") == b"Jello"

    run(test)


def test_appends_of_several_nodes_do_not_overlap() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, handle = await make(fs, b"log", flags=os.O_WRONLY | os.O_APPEND)
        for number in range(20):
            await write(fs, handle, 0, b"here %d\n" % number, append=True)
            await client.append("/log", b"there %d\n" % number)
        await close(fs, handle)
        lines = (await client.read_bytes("/log")).splitlines()
        for place in (b"here", b"there"):
            mine = [line for line in lines if line.startswith(place)]
            assert mine == [b"%s %d" % (place, number) for number in range(20)]
        opened = await fs.open(ROOT, entry.node, os.O_WRONLY | os.O_APPEND)
        assert opened.flags == FOPEN_DIRECT_IO

    run(test)


def test_appended_lines_that_were_read_stay_where_they_are() -> None:
    """A program that follows a log reads each line once, also if two nodes append."""

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        _, handle = await make(fs, b"log")
        for number in range(5):
            await write(fs, handle, 0, b"here %d\n" % number, append=True)
            seen = await fs.read(handle, 0, 999)
            assert bytes(seen).endswith(b"here %d\n" % number)
            await client.append("/log", b"there %d\n" % number)
            await fs.fsync(handle)
            assert bytes(await fs.read(handle, 0, 999)).startswith(seen)
        await close(fs, handle)

    run(test)


def test_the_first_append_is_sent_at_once_and_the_next_ones_together(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        _, handle = await make(fs, b"log", flags=os.O_WRONLY | os.O_APPEND)
        await write(fs, handle, 0, b"one", append=True)
        while not any(isinstance(one.op, Publish) for one in cluster.commands):
            cluster.arrived.clear()
            await cluster.arrived.wait()
        assert await client.read_bytes("/log") == b"one"
        for _ in range(20):
            await write(fs, handle, 0, b", more", append=True)
        await close(fs, handle)
        assert sum(isinstance(one.op, Publish) for one in cluster.commands) == 2
        assert await client.read_bytes("/log") == b"one" + b", more" * 20

    monkeypatch.setattr(files, "APPEND_S", 1000.0)
    run(test)


def test_a_truncation_spares_later_appends_of_other_nodes() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.write_bytes("/log", b"yesterday")
        entry = await fs.lookup(ROOT, 1, b"log")
        handle = (await fs.open(ROOT, entry.node, os.O_WRONLY | os.O_TRUNC)).handle
        await client.append("/log", b"theirs")
        await close(fs, handle)
        assert await client.read_bytes("/log") == b"theirs"

    run(test)


@LOST
def test_a_truncation_of_an_immutable_file_is_refused() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.write_bytes("/f", b"a")
        await client.set_flags("/f", 1)
        entry = await fs.lookup(ROOT, 1, b"f")
        with pytest.raises(Immutable):
            await fs.open(ROOT, entry.node, os.O_WRONLY | os.O_TRUNC)
        assert not fs.table.files

    run(test)


def test_a_large_file_needs_little_memory() -> None:
    size, piece = 8 * 1024 * 1024, 256 * 1024

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        _, handle = await make(fs, b"f")
        rng = random.Random(1)
        data = rng.randbytes(size)
        for offset in range(0, size, piece):
            await write(fs, handle, offset, data[offset : offset + piece])
            assert fs.memory.written_bytes <= 1024 * 1024
        await close(fs, handle)
        assert fs.memory.written_bytes == 0
        assert await client.read_bytes("/f") == data
        uploads = {one.op.upload for one in cluster.commands if isinstance(one.op, Publish)}
        assert len(uploads) >= 8

    run(test, memory=Memory(1024 * 1024))


def test_an_unlinked_open_file_lives_on() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"f", b"x" * 10_000)
        await fs.fsync(handle)
        await write(fs, handle, 5, b"unpublished")
        await fs.unlink(ROOT, 1, b"f")
        expected = b"xxxxxunpublished" + b"x" * (10_000 - 16)
        attr = (await fs.getattr(ROOT, entry.node, handle)).attr
        assert (attr.nlink, attr.size) == (0, 10_000)
        assert await fs.read(handle, 0, 20_000) == expected
        other = (await fs.open(ROOT, entry.node, os.O_RDWR)).handle
        await write(fs, other, 0, b"more", append=True)
        await fs.setattr(ROOT, entry.node, Changes(size=10_002), other)
        await fs.fsync(handle)
        assert await fs.read(handle, 9_998, 99) == b"xxmo"
        sent = len(cluster.commands)
        await close(fs, handle)
        await close(fs, other)
        assert len(cluster.commands) == sent
        assert not await client.exists("/f")

    run(test)


def test_a_file_that_is_unlinked_during_its_upload_lives_on() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del client
        _, handle = await make(fs, b"f", b"x" * 50_000)
        gate = cluster.store.hold("put")
        syncing = asyncio.ensure_future(fs.fsync(handle))
        await gate.reached.wait()
        await write(fs, handle, 49_999, b"yz")
        await fs.unlink(ROOT, 1, b"f")
        gate.release()
        await syncing
        await write(fs, handle, 0, b"a")
        assert await fs.read(handle, 0, 99_000) == b"a" + b"x" * 49_998 + b"yz"

    run(test)


def test_a_full_disk_refuses_writes_to_an_unlinked_file(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster, client
        entry, handle = await make(fs, b"f", b"before")
        await fs.unlink(ROOT, 1, b"f")
        await fs.getattr(ROOT, entry.node, handle)
        with monkeypatch.context() as patch:
            patch.setattr("os.pwrite", full)
            with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
                await write(fs, handle, 3, b"refused")
        assert await fs.read(handle, 0, 20) == b"before"

    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "no space")

    run(test)


def test_a_replaced_open_file_lives_on() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        _, old = await make(fs, b"f", b"old")
        await fs.fsync(old)
        _, new = await make(fs, b"g", b"new")
        await close(fs, new)
        await fs.rename(ROOT, 1, b"g", 1, b"f", 0)
        assert await fs.read(old, 0, 9) == b"old"
        await write(fs, old, 3, b"er")
        await fs.fsync(old)
        assert await fs.read(old, 0, 9) == b"older"
        assert await client.read_bytes("/f") == b"new"

    run(test)


@pytest.mark.allow_logs("session .* has ended")
def test_open_files_continue_in_the_next_session() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        data = random.Random(1).randbytes(10_000)
        _, handle = await make(fs, b"f", data)
        await fs.fsync(handle)
        assert await fs.read(handle, 0, 5) == data[:5]
        await write(fs, handle, 0, data[5000:])
        session = await client.session_id()
        cluster.expire(session)
        await fs.fsync(handle)
        assert await client.session_id() != session
        assert await fs.read(handle, 0, 10_000) == data[5000:] * 2

    run(test)


@pytest.mark.parametrize("trashed", ["/d", "/d/f"])
@LOST
def test_a_writer_learns_that_its_file_came_back_without_its_writes(trashed: str) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.publish("/d", {"f": b"old"})
        directory = await fs.lookup(ROOT, 1, b"d")
        file = await fs.lookup(ROOT, directory.node, b"f")
        handle = (await fs.open(ROOT, file.node, os.O_WRONLY)).handle
        entry = await client.trash.put(trashed)
        await write(fs, handle, 0, b"new")
        await fs.table.get(handle)[1].publish()
        await client.trash.restore(entry)
        with pytest.raises(Stale):
            await fs.fsync(handle)
        with pytest.raises(Stale):
            await fs.flush(handle, 0)

    run(test)


def test_sizes_beyond_the_limit_are_refused() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster, client
        entry, handle = await make(fs, b"f")
        with pytest.raises(FileTooLarge):
            await write(fs, handle, FILE_BYTES_MAX, b"a")
        with pytest.raises(FileTooLarge):
            await fs.setattr(ROOT, entry.node, Changes(size=FILE_BYTES_MAX + 1), handle)

    run(test)


@LOST
def test_a_store_that_fails_is_an_input_output_error() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del client
        _, handle = await make(fs, b"f", b"x" * 50_000)
        cluster.store.fail("put", error=ObjectStoreDenied)
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await fs.fsync(handle)

    run(test)


def test_a_sync_of_a_few_pages_does_not_wait_for_the_store() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        _, handle = await make(fs, b"journal", b"x" * 10_000)
        gate = cluster.store.hold("put")
        await fs.fsync(handle)
        assert await client.read_bytes("/journal") == b"x" * 10_000
        gate.release()

    run(test)


def test_the_kernel_forgets_old_files_and_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    """So the mount does not need more and more memory. Open files remain."""
    monkeypatch.setattr(nodes, "KNOWN_MAX", 20)
    monkeypatch.setattr(nodes, "BATCH", 5)
    known: dict[bytes, int] = {}
    dropped: list[bytes] = []

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster

        await client.mkdir("/d")
        await client.bulk_create("/", [f"{number:03}" for number in range(100)])
        known[b"d"] = (await fs.lookup(ROOT, 1, b"d")).node
        _, handle = await make(fs, b"open", b"data")
        for number in range(100):
            name = b"%03d" % number
            known[name] = (await fs.lookup(ROOT, 1, name)).node
            while dropped:
                fs.forget(known.pop(dropped.pop()), 1)
            assert len(known) <= 25
        assert b"d" not in known
        assert await fs.read(handle, 0, 9) == b"data"
        assert (await fs.getattr(ROOT, known[b"099"], None)).attr.size == 0

    run(
        test,
        kernel=Notifications(
            forget_files=lambda files: dropped.extend(one.name[1] for one in files)
        ),
    )


def test_a_copy_of_a_range_moves_no_data() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        data = random.Random(1).randbytes(20_000)
        _, source = await make(fs, b"f", data)
        _, target = await make(fs, b"g", b"start")
        assert await fs.copy_file_range(source, 1000, target, 5, 50_000) == 19_000
        assert await fs.read(target, 0, 50_000) == b"start" + data[1000:]
        assert sum(isinstance(one.op, Publish) for one in cluster.commands) == 2
        assert await client.read_bytes("/g") == b"start" + data[1000:]

    run(test)


def test_the_kernel_copies_an_open_file_that_was_removed() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.write_bytes("/f", b"old")
        source = (await fs.open(ROOT, (await fs.lookup(ROOT, 1, b"f")).node, os.O_RDONLY)).handle
        _, target = await make(fs, b"g")
        await client.remove("/f")
        with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):
            await fs.copy_file_range(source, 0, target, 0, 9)
        assert await fs.read(source, 0, 9) == b"old"

    run(test)


def test_fallocate_lets_the_file_grow() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        _, handle = await make(fs, b"f", b"a")
        await fs.fallocate(handle, 1, 0, 9)
        assert await fs.read(handle, 0, 9) == b"a"
        await fs.fallocate(handle, 0, 2, 3)
        await fs.fallocate(handle, 0, 0, 1)
        assert await fs.read(handle, 0, 9) == b"a\0\0\0\0"
        with pytest.raises(NotSupported):
            await fs.fallocate(handle, 8, 0, 1)
        await client.set_quota("/", size_bytes=50_000)
        with pytest.raises(OSError, match="quota exceeded"):
            await fs.fallocate(handle, 0, 0, 60_000)

    run(test)


def test_holes_are_made_and_found() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        _, handle = await make(fs, b"f", b"x" * 20_000)
        await write(fs, handle, 5, b"y")
        await fs.fallocate(handle, PUNCH_HOLE | KEEP_SIZE, 4000, 9000)
        await fs.fallocate(handle, PUNCH_HOLE | KEEP_SIZE, 19_000, 9000)
        await fs.fallocate(handle, PUNCH_HOLE | KEEP_SIZE, 50_000, 9000)
        expected = b"x" * 5 + b"y" + b"x" * 3994 + bytes(9000) + b"x" * 6000 + bytes(1000)
        assert await fs.read(handle, 0, 50_000) == await client.read_bytes("/f") == expected
        places = [(0, 0, 4000), (4000, 13_000, 4000), (13_500, 13_500, 19_000)]
        for offset, data, hole in places:
            assert await fs.lseek(handle, offset, os.SEEK_DATA) == data
            assert await fs.lseek(handle, offset, os.SEEK_HOLE) == hole
        for offset in (19_000, 20_000):
            with pytest.raises(OSError, match="No such device or address"):
                await fs.lseek(handle, offset, os.SEEK_DATA)
        await fs.fallocate(handle, ZERO_RANGE, 13_000, 8000)
        assert await fs.read(handle, 0, 50_000) == expected[:13_000] + bytes(8000)
        await fs.fallocate(handle, ZERO_RANGE | KEEP_SIZE, 0, 50_000)
        assert await client.read_bytes("/f") == bytes(21_000)
        await fs.unlink(ROOT, 1, b"f")
        with pytest.raises(NotSupported):
            await fs.fallocate(handle, PUNCH_HOLE | KEEP_SIZE, 0, 1)
        assert await fs.lseek(handle, 5, os.SEEK_HOLE) == 21_000

    run(test)


def test_a_hole_in_a_full_chunk() -> None:
    """Its map has to get smaller first."""

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        pieces = {10 * i: b"%04d" % i for i in range(EXTENTS_PER_CHUNK_MAX)}
        extents = tuple(Extent(at, len(data), data=data) for at, data in pieces.items())
        chunk, size = ChunkMap(0, (), extents), 10 * EXTENTS_PER_CHUNK_MAX
        op = Publish(At(), b"f", PublishMode.CREATE, 0o644, size, 0, (chunk,))
        await client.core.propose(op, (), 20.0)
        handle = (await fs.open(ROOT, (await fs.lookup(ROOT, 1, b"f")).node, os.O_RDWR)).handle
        await fs.fallocate(handle, PUNCH_HOLE | KEEP_SIZE, 11, 2)
        expected = bytearray(b"".join(data.ljust(10, b"\0") for data in pieces.values()))
        expected[11:13] = bytes(2)
        assert await client.read_bytes("/f") == expected

    run(test)


def test_requests_wait_for_the_cluster_and_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        _, handle = await make(fs, b"f", b"x" * 10_000)
        cluster.store.fail("put", times=2)
        leader, cluster.leader = cluster.leader, None
        waiting = [asyncio.ensure_future(fs.fsync(handle))]
        waiting.append(asyncio.ensure_future(fs.mkdir(ROOT, 1, b"d", 0o755, 0)))
        cluster.nodes[0].reads.clear()
        await fs.getattr(ROOT, 1, None)
        assert not any(one.done() for one in waiting)
        cluster.leader = leader
        await asyncio.gather(*waiting)
        assert await client.read_bytes("/f") == b"x" * 10_000
        assert await client.exists("/d")

    monkeypatch.setattr(publishing, "AGAIN_S", 0.01)
    run(test)


def test_requests_fail_after_the_wait() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del client
        cluster.leader = None
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await fs.mkdir(ROOT, 1, b"d", 0o755, 0)

    run(test, wait_s=0.3)


@pytest.mark.parametrize("flag", [InodeFlag.IMMUTABLE, InodeFlag.APPEND])
def test_a_write_fails_at_once_if_the_open_file_has_got_a_flag(flag: InodeFlag) -> None:
    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"f", b"old")
        await fs.set_flags(ROOT, entry.node, flag)
        with pytest.raises(Immutable):
            await write(fs, handle, 0, b"bad")
        await client.set_flags("/f", 0)
        await write(fs, handle, 3, b"new")
        await close(fs, handle)
        assert await client.read_bytes("/f") == b"oldnew"

    run(test)


def test_df_counts_a_directory_that_was_rolled_back() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        await client.publish("/d", {"f": bytes(8192)})
        await client.snapshots.create("/d", "s")
        await client.rollback("/d", "s")
        cluster.reap()
        space = await fs.statfs(ROOT, 1)
        assert (space.blocks - space.free, space.files - space.files_free) == (2, 2)

    run(test)


def test_df_offers_no_more_than_the_disk_of_a_local_store(tmp_path: Path) -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        volume = replace(client.volume, kind="local", bucket=str(tmp_path))
        with mock.patch.object(type(client.core), "volume", volume):
            space = await fs.statfs(ROOT, 1)
        assert 0 < space.available * space.block_bytes <= shutil.disk_usage(tmp_path).total

    run(test)


def test_df_shows_the_quota_of_a_directory() -> None:
    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await client.mkdir("/d")
        await client.write_bytes("/d/f", b"x" * 4096)
        await client.set_quota("/d", size_bytes=40_960, entries=7)
        entry = await fs.lookup(ROOT, 1, b"d")
        assert await fs.statfs(ROOT, entry.node) == (10, 9, 9, 7, 6, 4096)
        below = await fs.lookup(ROOT, entry.node, b"f")
        assert await fs.statfs(ROOT, below.node) == (10, 9, 9, 7, 6, 4096)
        assert (await fs.statfs(ROOT, 1)).blocks > 10

    run(test)


STEPS = ["write", "write", "append", "truncate", "read", "fsync", "open", "close", "stat"]


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("seed", range(5))
def test_random_programs_read_what_they_wrote(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Several handles of two files, compared with plain bytes.

    Publishes happen at random moments, and writes wait for memory. Answers get lost, and the object
    store fails.
    """

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        rng = random.Random(seed)
        expected = [b"", b""]
        nodes, handles = [], []
        for name in (b"0", b"1"):
            entry, handle = await make(fs, name)
            nodes.append(entry.node)
            handles.append([handle])
        for _ in range(250):
            if rng.random() < 0.1:
                cluster.faults = [rng.choice((Fault.CUT_AFTER, Fault.REFUSE))]
                cluster.store.fail("put")
            which = rng.randrange(2)
            node, own, data = nodes[which], handles[which], expected[which]
            handle, offset = rng.choice(own), rng.randrange(12_000)
            new = rng.randbytes(rng.choice((1, 50, 3000, 6000)))
            match rng.choice(
                ("write", "write", "append", "truncate", "read", "fsync", "open", "close", "stat")
            ):
                case "write":
                    await write(fs, handle, offset, new)
                    data = data[:offset].ljust(offset, b"\0") + new + data[offset + len(new) :]
                case "append":
                    await write(fs, handle, 0, new, append=True)
                    data += new
                case "truncate":
                    await fs.setattr(ROOT, node, Changes(size=offset), rng.choice((None, handle)))
                    data = data[:offset].ljust(offset, b"\0")
                case "read":
                    assert (
                        await fs.read(handle, offset, len(new)) == data[offset : offset + len(new)]
                    )
                case "fsync":
                    await fs.fsync(handle)
                    assert await client.read_bytes(f"/{which}") == data
                case "open":
                    own.append((await fs.open(ROOT, node, os.O_RDWR)).handle)
                case "close" if len(own) > 1:
                    own.remove(handle)
                    await close(fs, handle)
                case "stat":
                    assert (await fs.getattr(ROOT, node, None)).attr.size == len(data)
            expected[which] = data
        for which in range(2):
            assert await fs.read(handles[which][0], 0, 1 << 20) == expected[which]
            for handle in handles[which]:
                await close(fs, handle)
            assert await client.read_bytes(f"/{which}") == expected[which]

    monkeypatch.setattr(files, "PUBLISH_S", 0.001)
    monkeypatch.setattr(publishing, "AGAIN_S", 0.001)
    run(test, memory=Memory(20_000))


@pytest.mark.parametrize("seed", range(2))
def test_programs_that_run_at_the_same_time(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each program owns a region of a file, and appends to a log that another mount appends to."""
    programs, region = 5, 4000

    async def test(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        entry, first = await make(fs, b"f")
        log, _ = await make(fs, b"log")
        lines: list[bytes] = []

        async def program(number: int) -> None:
            rng = random.Random(f"{seed} {number}")
            start, expected = number * region, bytearray(region)
            handle = (await fs.open(ROOT, entry.node, os.O_RDWR)).handle
            writer = (await fs.open(ROOT, log.node, os.O_WRONLY | os.O_APPEND)).handle
            for step in range(60):
                offset = rng.randrange(region)
                new = rng.randbytes(rng.choice((1, 100, 2000)))[: region - offset]
                match rng.choice(("write", "write", "read", "fsync", "reopen", "append")):
                    case "write":
                        await write(fs, handle, start + offset, new)
                        expected[offset : offset + len(new)] = new
                    case "read":
                        found = await fs.read(handle, start, region)
                        assert found == expected[: len(found)]
                        assert not any(expected[len(found) :])
                    case "fsync":
                        await fs.fsync(handle)
                    case "reopen":
                        await close(fs, handle)
                        handle = (await fs.open(ROOT, entry.node, os.O_RDWR)).handle
                    case "append":
                        line = b"%d %d %s\n" % (number, step, b"x" * rng.randrange(3000))
                        await write(fs, writer, 0, line, append=True)
                        lines.append(line)
            await close(fs, handle)
            await close(fs, writer)
            found = (await client.read_bytes("/f"))[start : start + region]
            assert found.ljust(region, b"\0") == expected

        async def elsewhere() -> None:
            for step in range(40):
                line = b"elsewhere %d\n" % step
                await client.append("/log", line)
                lines.append(line)

        await asyncio.gather(elsewhere(), *map(program, range(programs)))
        await close(fs, first)
        found = (await client.read_bytes("/log")).splitlines(keepends=True)
        assert sorted(found) == sorted(lines)
        for name in {line.split()[0] for line in lines}:
            assert [one for one in found if one.split()[0] == name] == [
                one for one in lines if one.split()[0] == name
            ]

    monkeypatch.setattr(files, "PUBLISH_S", 0.001)
    run(test, memory=Memory(10_000))


@pytest.mark.parametrize("size", [0, 2])
def test_a_truncation_of_own_bytes_spares_what_others_store_later(size: int) -> None:
    async def test(_: Cluster, fs: AsyncClient, mount: LiveFilesystem) -> None:
        entry, handle = await make(mount, b"f", b"draft")
        await mount.setattr(ROOT, entry.node, Changes(size=size), handle)
        await fs.append("/f", b"..stored")
        await close(mount, handle)
        assert await fs.read_bytes("/f") == b"dr"[:size] + b"..stored"[size:]

    run(test)


def test_a_read_waits_for_an_earlier_write_of_its_bytes() -> None:
    async def test(_: Cluster, __: AsyncClient, mount: LiveFilesystem) -> None:
        _, handle = await make(mount, b"f", b"old old")
        await mount.fsync(handle)
        await mount.read(handle, 0, 7)
        is_waiting, has_room = asyncio.Event(), asyncio.Event()

        async def wait_for_room(*_: object, **__: object) -> None:
            is_waiting.set()
            await has_room.wait()

        with mock.patch.object(files.File, "_room", wait_for_room):
            writing = mount.write(handle, 0, b"new", append=False, clear_set_id=False)
            writing = asyncio.create_task(writing)
            await is_waiting.wait()
        assert mount.read_at_once(handle, 0, 7) is None
        reading = asyncio.create_task(mount.read(handle, 0, 7))
        assert await mount.read(handle, 3, 4) == b" old"
        has_room.set()
        assert await asyncio.gather(writing, reading) == [3, b"new old"]

    run(test)


@pytest.mark.allow_logs("changes of .* were lost")
@pytest.mark.parametrize("later", ["write", "truncate", "unlink"])
def test_a_change_that_has_timed_out_never_follows_a_later_one(later: str) -> None:
    async def test(cluster: Cluster, fs: AsyncClient, mount: LiveFilesystem) -> None:
        entry, handle = await make(mount, b"f", b"first")
        await mount.fsync(handle)
        await write(mount, handle, 0, b"failed")
        stream, is_free = fs.core.session_now.stream, asyncio.Event()
        deliver = stream._deliver

        async def deliver_late(*batch: Any) -> None:
            await is_free.wait()
            deliver(*batch)

        def delay(*batch: Any) -> None:
            stream._deliver = deliver
            fs.core.spawn(deliver_late(*batch))

        stream._deliver, patient = delay, mount.requests.options
        mount.requests.options = patient._replace(deadline_s=0.2)
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await mount.fsync(handle)
        count = len(cluster.commands)
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):  # noqa: PT012
            if later == "unlink":
                await mount.unlink(ROOT, 1, b"f")
            elif later == "truncate":
                await mount.setattr(ROOT, entry.node, Changes(size=0), handle)
            else:
                await write(mount, handle, 0, b"second")
                await mount.fsync(handle)
        assert len(cluster.commands) == count
        is_free.set()
        mount.requests.options = patient
        _, other = await make(mount, b"g", b"works")
        await close(mount, other)
        assert await fs.read_bytes("/f") == b"failed"

    run(test)
