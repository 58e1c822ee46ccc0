"""Programs that ask for the attributes of many names cost the cluster pages, not entries."""

from __future__ import annotations

import os

import pytest
from tests.unit.client.loopback import Cluster
from tests.unit.fuse.calls import ROOT, close, write
from tests.unit.fuse.live.test_open_create import USER, read, run

from nokv.client import AsyncClient
from nokv.errors import NotFound
from nokv.types.reads import ReadDir
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata import cache
from nokv_fuse.values import Changes, Who

FILES = 600


@pytest.fixture(autouse=True)
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use pages however late the next request comes."""
    monkeypatch.setattr(cache, "PAGE_NS", 1 << 60)


async def prepare(other: AsyncClient, fs: LiveFilesystem) -> int:
    """Create many files in a directory, and return its node."""
    await other.mkdir("/d")
    await other.bulk_create("/d", [b"%04d" % number for number in range(FILES)])
    return (await fs.lookup(ROOT, 1, b"d")).node


@pytest.mark.parametrize("who", [ROOT, USER])
def test_names_in_order_are_read_in_pages(who: Who) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        directory, before = await prepare(other, fs), cluster.reads
        for number in range(FILES):
            entry = await fs.lookup(who, directory, b"%04d" % number)
            assert entry.attr.inode == entry.ino
        assert cluster.reads - before < 30
        assert entry.attr == await other.stat(f"/d/{FILES - 1:04d}")
        with pytest.raises(NotFound):
            await fs.lookup(who, directory, b"9")

    run(test)


def test_attributes_in_order_are_read_in_pages() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        directory = await prepare(other, fs)
        await other.link("/d/0500", "/link")
        nodes = [(await fs.lookup(USER, directory, b"%04d" % n)).node for n in range(FILES)]
        await other.chmod("/d/0100", 0o600)
        await other.rename("/d/0200", "/d/0201")
        del nodes[201]
        expected = [one.attr async for one in other.scandir("/d", attrs=True)]
        before = cluster.reads
        found = [(await fs.getattr(ROOT, node, None)).attr for node in nodes[:499]]
        assert cluster.reads - before < 30
        assert found == expected[:499]
        await fs.unlink(Who(0, USER.gid, USER.pid), 1, b"link")
        assert (await fs.getattr(ROOT, nodes[499], None)).attr.nlink == 1

    run(test)


@pytest.mark.parametrize("renames", [False, True])
def test_a_page_does_not_count_a_name_that_this_mount_has_removed(renames: bool) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        directory = await prepare(other, fs)
        await other.link("/d/0100", "/link")
        await other.write_bytes("/new", b"")
        for number in range(100):
            await fs.lookup(ROOT, directory, b"%04d" % number)
        await (
            fs.rename(ROOT, 1, b"new", 1, b"link", 0) if renames else fs.unlink(ROOT, 1, b"link")
        )
        assert (await fs.lookup(ROOT, directory, b"0100")).attr.nlink == 1

    run(test)


def test_single_names_cost_no_large_pages() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        directory, before = await prepare(other, fs), cluster.reads
        for number in (*range(0, FILES, 7), *range(FILES - 1, 0, -7)):
            await fs.lookup(ROOT, directory, b"%04d" % number)
        pages = [one.read for one in cluster.nodes[0].reads if isinstance(one.read, ReadDir)]
        assert sum(page.limit for page in pages) < 2 * (cluster.reads - before)

    run(test)


def test_a_page_does_not_hide_what_this_mount_changes() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        directory = await prepare(other, fs)
        for number in range(30):
            node = (await fs.lookup(ROOT, directory, b"%04d" % number)).node
        there = Who(0, 0, 99)
        for number, size in ((31, 3), (33, 4)):
            node = (await fs.lookup(there, directory, b"%04d" % number)).node
            handle = (await fs.open(there, node, os.O_WRONLY)).handle
            await write(fs, handle, 0, b"x" * size)
            await close(fs, handle)
            assert (await fs.lookup(ROOT, directory, b"%04d" % number)).attr.size == size
        await fs.setattr(there, (await fs.lookup(there, directory, b"0034")).node, Changes(0), None)
        assert (await fs.lookup(ROOT, directory, b"0034")).attr.mode & 0o777 == 0
        await fs.rename(there, directory, b"0033", directory, b"0035", 0)
        assert (await fs.lookup(ROOT, directory, b"0035")).attr.size == 4
        await fs.unlink(there, directory, b"0036")
        with pytest.raises(NotFound):
            await fs.lookup(ROOT, directory, b"0036")
        assert await read(fs, (await fs.lookup(ROOT, directory, b"0035")).node) == b"xxxx"

    run(test)
