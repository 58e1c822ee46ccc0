"""Failed syncs under the other files of a node: the next attempt ends with a whole, durable one."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from nokv.backup.create import FileSink
from nokv.errors import DataDirectoryError, ObjectStoreError
from nokv.objects.stores.local import LocalStore
from nokv.server.datadir import IDENTITY_FILE, lock, write_durably
from nokv_campaign.powercut.disk import PowerCutDisk, why_unusable
from nokv_replication import DiskFailed, GroupConfig, Identity, Skip, StartRefused
from nokv_replication.storage import skipped_entries
from nokv_replication.storage.disk import OsDisk
from nokv_replication.storage.log import Log
from nokv_replication.storage.logtool import open_read_only

pytestmark = [
    pytest.mark.fuse,
    pytest.mark.skipif(bool(why_unusable()), reason=why_unusable() or "usable"),
]

WHOLE = b"content " * 1000
NODE = Identity("c", 1, 11)
CONFIG = GroupConfig(segment_bytes=64 << 10)
SKIPS = (Skip(7, 1, 99),)

FAILURES = (DataDirectoryError, DiskFailed, ObjectStoreError, OSError)


def write_log(folder: Path) -> None:
    disk = OsDisk(folder)
    Log.create(disk, CONFIG, NODE, Random(1))
    log = Log.open(disk, CONFIG, NODE, Random(2))
    while log.last_index < 3:
        log.append(WHOLE, log.last_index + 1, 1)
    log.sync()
    log.close()


def read_log(folder: Path) -> bytes | None:
    try:
        log, _ = open_read_only(OsDisk(folder), NODE)
    except StartRefused:
        return None
    entries = [log.entry(index) for index in range(1, log.last_index + 1)]
    log.close()
    assert entries in ([], [WHOLE] * 3)
    return entries[0] if entries else None


def write_identity(folder: Path) -> None:
    """Initialise, or start a node where that is done."""
    if (folder / IDENTITY_FILE).exists():
        os.close(lock(folder))
    else:
        write_durably(folder / IDENTITY_FILE, WHOLE)


def write_skips(folder: Path) -> None:
    skipped_entries.store(OsDisk(folder), "c", SKIPS)


def read_skips(folder: Path) -> bytes | None:
    found = skipped_entries.load(OsDisk(folder), "c")
    assert found in ((), SKIPS)
    return WHOLE if found else None


def write_body(folder: Path) -> None:
    async def run() -> None:
        store = LocalStore(folder)
        try:
            await store.put("blocks/a/b", WHOLE)
        finally:
            await store.close()

    asyncio.run(run())


def write_backup(folder: Path) -> None:
    async def run() -> None:
        sink = FileSink(folder / "backup")
        try:
            await sink.write(WHOLE)
            await sink.finish()
        except BaseException:
            await sink.abort()
            raise

    asyncio.run(run())


def reader(name: str) -> Callable[[Path], bytes | None]:
    def read(folder: Path) -> bytes | None:
        return (folder / name).read_bytes() if (folder / name).exists() else None

    return read


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[PowerCutDisk]:
    (tmp_path / "mount").mkdir()
    (tmp_path / "backing").mkdir()
    with PowerCutDisk(tmp_path / "mount", tmp_path / "backing") as made:
        yield made


@pytest.mark.parametrize(
    ("write", "read"),
    [
        pytest.param(write_log, read_log, id="log"),
        pytest.param(write_skips, read_skips, id="skips"),
        pytest.param(write_identity, reader(IDENTITY_FILE), id="identity"),
        pytest.param(write_body, reader("blocks/a/b"), id="body"),
        pytest.param(write_backup, reader("backup"), id="backup"),
    ],
)
def test_what_follows_a_failed_sync_is_durable(
    disk: PowerCutDisk,
    write: Callable[[Path], None],
    read: Callable[[Path], bytes | None],
) -> None:
    failures = 0
    while True:
        folder = disk.mountpoint / str(failures)
        folder.mkdir()
        parent = os.open(disk.mountpoint, os.O_RDONLY)
        os.fsync(parent)
        os.close(parent)
        disk.fail_sync(len(disk.syncs()) + failures)
        try:
            write(folder)
        except FAILURES:
            failures += 1
        else:
            break
        assert read(folder) in (None, WHOLE), disk.syncs()[-1]
        write(folder)
        disk.cut(None)
        assert read(folder) == WHOLE, f"sync {failures}, {disk.syncs()[-1]}"
    assert failures >= 2, "of the file and of its name"
