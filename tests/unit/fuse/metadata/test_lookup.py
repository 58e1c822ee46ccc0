"""Programs that ask for the attributes of many names cost the cluster pages, not entries."""

from __future__ import annotations

import os

import pytest
from tests.unit.client.loopback import Cluster
from tests.unit.fuse import calls
from tests.unit.fuse.calls import ROOT, close, write
from tests.unit.fuse.live.test_open_create import USER, read, run

from nokv.client import AsyncClient
from nokv.errors import NotFound, Stale
from nokv.types.formats import STATE_FORMAT
from nokv.types.reads import ReadDir
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata import cache, moves
from nokv_fuse.values import Changes, Who

FILES = 600
UNSEEN = Who(0, 0, 0)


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


def test_a_scan_repeats_names_removes_them_and_enters_a_directory_without_reads() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        directory = await prepare(other, fs)
        await other.mkdir("/e")
        await other.write_bytes("/e/f", b"")
        second, before = (await fs.lookup(ROOT, 1, b"e")).node, cluster.reads
        for name in (b"%04d" % number for number in range(100)):
            entry = await fs.lookup(ROOT, directory, name)
            again = fs.lookup_at_once(ROOT, directory, name)
            assert again == entry or name < b"0020"
            await fs.unlink(ROOT, directory, name)
        assert cluster.reads - before < 20
        with pytest.raises(NotFound):
            await fs.lookup(ROOT, directory, name)
        listed = await fs.readdir((await fs.opendir(ROOT, second)).handle, 2, plus=True)
        assert [one.entry and one.entry.name_s for one in listed] == [0.0]
        assert fs.lookup_at_once(USER, second, b"f") is None
        assert fs.lookup_at_once(ROOT, second, b"f") is not None

    run(test)


@pytest.mark.parametrize("has_predicate", [True, False])
@pytest.mark.parametrize("call", ["unlink", "truncate", "link", "setxattr"])
def test_a_change_checks_the_path_that_a_page_has_answered(
    call: str, has_predicate: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_predicate:
        monkeypatch.setattr(moves, "LEADS_TO_FORMAT", STATE_FORMAT + 1)
        monkeypatch.delattr(moves, "LeadsTo")

    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        directory = await prepare(other, fs)
        for number in range(30):
            await fs.lookup(UNSEEN, directory, b"%04d" % number)
        await other.rename("/d", "/moved")
        who, before = UNSEEN, await other.stat("/moved/0030")
        node = (await fs.lookup(who, directory, b"0030")).node
        assert not fs.nodes.get(directory).is_displaced
        with pytest.raises(Stale):
            await {
                "unlink": lambda: fs.unlink(who, directory, b"0030"),
                "truncate": lambda: fs.setattr(who, node, Changes(size=1), None),
                "link": lambda: fs.link(who, node, 1, b"link"),
                "setxattr": lambda: fs.setxattr(who, node, b"user.a", b"", 0),
            }[call]()
        assert await other.stat("/moved/0030") == before

    run(test)


def test_a_new_version_makes_the_kernel_drop_the_attributes_of_older_replies() -> None:
    forgotten: list[int] = []

    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        for data in b"old", b"new":
            await other.write_bytes("/f", data)
            nodes = {(await fs.lookup(ROOT, 1, b"f")).node for _ in range(3)}
        assert forgotten == list(nodes)

    calls.run(test, kernel=Notifications(forget_attributes=forgotten.append))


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
