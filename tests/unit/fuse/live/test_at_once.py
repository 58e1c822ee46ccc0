"""Requests that are answered without waiting, and when they must wait."""

from __future__ import annotations

import os

import pytest
from tests.unit.fuse.calls import ROOT, USER, close, make, run, write

from nokv.errors import AlreadyExists, NotFound, QuotaExceeded
from nokv.types.limits import FILE_BYTES_MAX
from nokv.types.locks import LockKind
from nokv.types.values import InodeFlag
from nokv_fuse.files import quotas
from nokv_fuse.files.memory import Memory
from nokv_fuse.values import Changes, Lock, Who


def test_a_close_waits_only_if_it_has_something_to_do() -> None:
    async def test(_, client, fs) -> None:
        entry, handle = await make(fs, b"f")
        assert fs.flush_at_once(handle)
        await write(fs, handle, 0, b"new")
        reader = (await fs.open(ROOT, entry.node, os.O_RDONLY)).handle
        assert not fs.flush_at_once(handle)
        assert not fs.release_at_once(handle)
        assert fs.read_at_once(reader, 0, 9) is None
        await fs.flush(handle, 0)
        assert fs.release_at_once(handle)
        await fs.lock(reader, Lock(LockKind.RECORD, 7, write=False), wait=False)
        assert not fs.flush_at_once(reader)
        assert not fs.release_at_once(reader)
        await close(fs, reader)
        assert (len(fs.table.handles), await client.read_bytes("/f")) == (0, b"new")

    run(test)


@pytest.mark.allow_logs("were lost")
def test_a_close_reports_a_publish_that_failed_earlier() -> None:
    async def test(_, client, fs) -> None:
        entry, handle = await make(fs, b"f", bytes(100))
        other = (await fs.open(ROOT, entry.node, os.O_RDWR)).handle
        await client.set_quota("/", size_bytes=10)
        for one in (other, handle):
            with pytest.raises(QuotaExceeded):
                await close(fs, one)

    run(test)


@pytest.mark.allow_logs("were lost")
@pytest.mark.parametrize(
    "reason", ["none", "lock", "wal", "unnamed", "flags", "failed", "memory", "quota", "size"]
)
def test_a_write_waits_if_more_than_the_memory_decides(reason: str, monkeypatch) -> None:
    async def test(_, client, fs) -> None:
        await client.set_quota("/", size_bytes=100 if reason == "quota" else 10_000)
        entry, handle = await make(fs, b"f", b"old")
        offset, data = 0, bytes(200)
        match reason:
            case "lock":
                await fs.lock(handle, Lock(LockKind.RECORD, 7), wait=False)
            case "wal":
                await fs.link(ROOT, entry.node, 1, b"f-wal")
                await fs.link(ROOT, entry.node, 1, b"g")
            case "unnamed":
                await client.unlink("/f")
                await fs.fsync(handle)
            case "flags":
                await fs.set_flags(ROOT, entry.node, InodeFlag.IMMUTABLE)
            case "failed":
                await client.set_quota("/", size_bytes=1)
                await fs.table.shared.finish()
            case "memory":
                data = bytes(1000)
            case "size":
                offset = FILE_BYTES_MAX - 1
        is_done = fs.write_at_once(handle, offset, data, clear_set_id=False)
        assert is_done == (reason == "none")
        kept = b"" if reason == "failed" else b"old"
        assert await fs.read(handle, 0, 9999) == (data if is_done else kept)

    monkeypatch.setattr(quotas, "VALID_S", 600)
    monkeypatch.setattr(quotas, "PATIENCE_S", 600)
    run(test, memory=Memory(1000))


def test_attributes_are_set_at_once_only_if_they_travel_with_the_contents() -> None:
    async def test(_, client, fs) -> None:
        entry, handle = await make(fs, b"f", b"new")

        def is_set(who: Who, **changes: int) -> bool:
            return fs.setattr_at_once(who, entry.node, Changes(**changes), handle) is not None

        assert is_set(ROOT, mode=0o600)
        assert not any((is_set(USER, mode=0o666), is_set(ROOT, size=0), is_set(ROOT)))
        await fs.fsync(handle)
        assert not any((is_set(ROOT, mode=0o666), is_set(ROOT, uid=5), is_set(ROOT, mtime_ns=1)))
        await write(fs, handle, 3, b"er")
        assert is_set(ROOT, mtime_ns=2)
        await close(fs, handle)
        assert not is_set(ROOT, mtime_ns=3)
        attr = await client.stat("/f")
        assert (attr.mode, attr.uid, attr.size, attr.mtime_ns) == (0o100600, 0, 5, 2)

    run(test)


def test_a_small_file_is_read_at_once_until_it_changes() -> None:
    async def test(_, client, fs) -> None:
        await client.write_bytes("/f", b"0123456789")
        node = (await fs.lookup(ROOT, 1, b"f")).node
        handle = (await fs.open(ROOT, node, os.O_RDONLY)).handle
        ranges = ((0, 4096), (3, 2), (10, 5), (4096, 5))
        assert [fs.read_at_once(handle, *one) for one in ranges] == [b"0123456789", b"34", b"", b""]
        await client.patch("/f", 0, b"other")
        await fs.lookup(ROOT, 1, b"f")
        assert fs.read_at_once(handle, 0, 99) in (None, b"other56789")
        assert await fs.read(handle, 0, 99) == b"other56789"

    run(test)


def test_each_way_to_make_a_name_ends_its_absence() -> None:
    async def test(_, client, fs) -> None:
        top = (await fs.mkdir(ROOT, 1, b"d", 0o755, 0)).node
        names = (b"create", b"mkdir", b"mknod", b"symlink", b"link", b"named", b"rename", b"taken")
        assert all(0 < fs.known_absent_s(top, name) <= 60 for name in names)
        file, _ = await fs.create(ROOT, top, b"create", 0o644, 0, os.O_RDWR)
        await fs.mkdir(ROOT, top, b"mkdir", 0o755, 0)
        await fs.mknod(ROOT, top, b"mknod", 0o10644, 0, 0)
        await fs.symlink(ROOT, top, b"symlink", b"create")
        await fs.link(ROOT, file.node, top, b"link")
        unnamed, _ = await fs.create_unnamed(ROOT, top, 0o644, 0, os.O_RDWR)
        await fs.link(ROOT, unnamed.node, top, b"named")
        await fs.rename(ROOT, top, b"link", top, b"rename", 0)
        await client.mkdir("/d/taken")
        with pytest.raises(AlreadyExists):
            await fs.mkdir(ROOT, top, b"taken", 0o755, 0)
        assert not any(fs.known_absent_s(top, name) for name in names)
        assert fs.known_absent_s(top, b"other")
        assert not fs.known_absent_s(1, b"other")
        assert not fs.known_absent_s(top, b"x" * 256)
        await fs.unlink(ROOT, top, b"create")
        await client.rename("/d", "/moved")
        with pytest.raises(NotFound):
            await fs.lookup(ROOT, top, b"create")
        assert not fs.known_absent_s(top, b"other")  # only a lookup finds out where it is now

    run(test, absent_s=60.0)
