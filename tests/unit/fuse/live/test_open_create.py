"""How many requests an open costs, and what it returns while other machines change the file."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from itertools import islice

import pytest
from tests.unit.client.loopback import Cluster, client
from tests.unit.client.loopback import cluster as a_cluster
from tests.unit.fuse.calls import ROOT, close, make, write

from nokv.client import AsyncClient
from nokv.errors import NoAttribute, NotFound, PermissionDenied, Stale
from nokv.types.reads import Lookup
from nokv_fuse.files.inline_files import inline_limit
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata import listing, moves
from nokv_fuse.metadata import lookup as opening
from nokv_fuse.metadata.cache import SCAN
from nokv_fuse.values import Changes, Listed, Who

USER = Who(1000, 1000, 7)
OTHER_THREAD = Who(0, 0, 2)

LONG_S = 600.0
"""Longer than a test takes on a busy machine."""

Test = Callable[[Cluster, AsyncClient, LiveFilesystem], Awaitable[None]]


@pytest.fixture(autouse=True)
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use answers however late the next request comes."""
    monkeypatch.setattr(opening, "OPEN_S", LONG_S)
    monkeypatch.setattr(listing, "REST_NS", int(LONG_S * 1e9))


def run(test: Test) -> None:
    """Run a test with a mount that has a session, and a client on another machine."""

    async def main() -> None:
        async with client(1) as (cluster, fs), cluster.connect() as other:
            mount = LiveFilesystem(fs, valid_s=LONG_S)
            _, opened = await mount.create(ROOT, 1, b"first", 0o644, 0, os.O_RDWR)
            await close(mount, opened.handle)
            await test(cluster, other, mount)
            await mount.close()

    asyncio.run(main())


async def some_names(fs: LiveFilesystem, handle: int, cookie: int) -> list[Listed]:
    """READDIRPLUS with a buffer for seven names."""
    return list(islice(await fs.readdir(handle, cookie, plus=True), 7))


async def read(fs: LiveFilesystem, node: int, who: Who = ROOT) -> bytes:
    """OPEN, READ and the requests of close(2)."""
    handle = (await fs.open(who, node, os.O_RDONLY)).handle
    data = await fs.read(handle, 0, 1 << 20)
    await close(fs, handle)
    return data


@pytest.mark.parametrize("who", [ROOT, USER])
@pytest.mark.parametrize("size", [5, 4096, 100_000])
def test_reading_a_file_asks_the_cluster_once(who: Who, size: int) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.mkdir("/d")
        await other.write_bytes("/d/f", b"x" * size)
        directory = (await fs.lookup(who, 1, b"d")).node
        for _ in range(5):
            before = cluster.reads, len(cluster.commands)
            entry = await fs.lookup(who, directory, b"f")
            assert entry.name_s == 0.0
            assert await read(fs, entry.node, who) == b"x" * size
            assert (cluster.reads, len(cluster.commands)) == (before[0] + 1, before[1])

    run(test)


def test_the_largest_inline_file_is_opened_with_one_read() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        data = b"x" * inline_limit(other.core)
        _, handle = await make(fs, b"f", data)
        await fs.fsync(handle)
        await close(fs, handle)
        before = cluster.reads
        assert await read(fs, (await fs.lookup(ROOT, 1, b"f")).node) == data
        assert cluster.reads == before + 1

    run(test)


def test_a_user_opens_a_listed_file_with_one_read() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/f", b"x")
        handle = (await fs.opendir(ROOT, 1)).handle
        nodes = {one.name: one.entry for one in await fs.readdir(handle, 0, plus=True)}
        entry = nodes[b"f"]
        assert entry is not None
        before = cluster.reads
        assert await read(fs, entry.node, USER) == b"x"
        assert cluster.reads == before + 1
        await other.chmod("/f", 0o600)
        with pytest.raises(PermissionDenied):
            await fs.open(USER, entry.node, os.O_RDONLY)

    run(test)


def test_fstat_after_an_open_needs_no_read() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/f", b"x")
        node = (await fs.lookup(OTHER_THREAD, 1, b"f")).node
        await other.append("/f", b"y")
        handle, before = (await fs.open(ROOT, node, os.O_RDONLY)).handle, cluster.reads
        assert (await fs.getattr(ROOT, node, handle)).attr.size == 2
        assert cluster.reads == before
        await fs.link(ROOT, node, 1, b"g")
        assert (await fs.getattr(ROOT, node, handle)).attr.nlink == 2
        await fs.unlink(ROOT, 1, b"f")
        assert (await fs.getattr(ROOT, node, handle)).attr.nlink == 1
        await close(fs, handle)

    run(test)


def test_nodes_of_the_released_format_are_asked_as_before() -> None:
    async def main() -> None:
        async with a_cluster(1, state_format=1) as cluster, cluster.connect() as other:
            fs = LiveFilesystem(other)
            await other.write_bytes("/f", b"x")
            node = (await fs.lookup(ROOT, 1, b"f")).node
            assert await read(fs, node) == b"x"
            assert not any(isinstance(one.read, Lookup) for one in cluster.nodes[0].reads)
            await fs.close()

    asyncio.run(main())


def test_creating_a_file_costs_one_read_and_one_command() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del other
        before = cluster.reads, len(cluster.commands)
        with pytest.raises(NotFound):
            await fs.lookup(USER, 1, b"new")
        _, opened = await fs.create(ROOT, 1, b"new", 0o644, 0, os.O_WRONLY)
        await close(fs, opened.handle)
        assert (cluster.reads, len(cluster.commands)) == (before[0] + 1, before[1] + 1)

    run(test)


def test_the_attributes_of_a_directory_are_known_after_new_names() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        node = (await fs.mkdir(ROOT, 1, b"d", 0o755, 0)).node
        await fs.getattr(ROOT, node, None)
        before = cluster.reads
        for number in range(3):
            _, opened = await fs.create(ROOT, node, b"%d" % number, 0o644, 0, os.O_RDWR)
            await close(fs, opened.handle)
            await fs.mkdir(ROOT, node, b"d%d" % number, 0o755, 0)
            known = (await fs.getattr(ROOT, node, None)).attr
        assert cluster.reads == before
        there = await other.stat("/d")
        assert (known.nlink, known.mtime_ns, known.ctime_ns) == (5, there.mtime_ns, there.ctime_ns)
        await fs.unlink(ROOT, node, b"0")
        await fs.rename(ROOT, node, b"d0", 1, b"e", 0)
        there = await other.stat("/d")
        assert (await fs.getattr(ROOT, node, None)).attr == there
        await fs.setattr(ROOT, node, Changes(mode=0o700), None)
        assert (await fs.getattr(ROOT, node, None)).attr.mode & 0o777 == 0o700

    run(test)


@pytest.mark.parametrize("who", [ROOT, USER])
def test_listing_a_directory_asks_the_cluster_once(who: Who) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.mkdir("/d")
        for number in range(20):
            await other.write_bytes(f"/d/{number}", b"")
        node = (await fs.lookup(who, 1, b"d")).node
        before = cluster.reads
        handle = (await fs.opendir(who, node)).handle
        found = await some_names(fs, handle, 0)
        while more := await some_names(fs, handle, found[-1].cookie):
            found += more
        await fs.releasedir(handle)
        assert len({one.name for one in found}) == len(found) == 22
        assert cluster.reads == before + 1

    run(test)


def test_a_directory_is_listed_with_the_permissions_of_its_own() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.mkdir("/closed/open", parents=True)
        await other.mkdir("/closed/secret")
        closed = (await fs.lookup(ROOT, 1, b"closed")).node
        for name, mode in (("/closed", 0o700), ("/closed/secret", 0o711)):
            await other.chmod(name, mode)
        inside, secret = [
            (await fs.lookup(ROOT, closed, name)).node for name in (b"open", b"secret")
        ]
        await fs.releasedir((await fs.opendir(USER, inside)).handle)  # as a working directory
        with pytest.raises(PermissionDenied):
            await fs.opendir(USER, secret)

    run(test)


def test_a_listing_does_not_show_what_this_mount_has_removed_meanwhile() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        directory = (await fs.mkdir(ROOT, 1, b"d", 0o755, 0)).node
        for name in "abcdefgh":
            await other.write_bytes(f"/d/{name}", b"")
        handle = (await fs.opendir(ROOT, directory)).handle
        first = await some_names(fs, handle, 0)
        await fs.unlink(ROOT, directory, b"g")
        rest = await some_names(fs, handle, first[-1].cookie)
        assert [one.name for one in first + rest] == [b".", b"..", *b"a b c d e f h".split()]

    run(test)


def test_the_next_names_are_read_while_a_program_uses_the_last_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listing, "AHEAD_NS", int(LONG_S * 1e9))
    monkeypatch.setattr(listing, "PAGE_PLUS", 7)

    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        directory = (await fs.mkdir(ROOT, 1, b"d", 0o755, 0)).node
        await other.bulk_create("/d", [f"{number:02}" for number in range(listing.FIRST + 30)])
        handle, found = (await fs.opendir(ROOT, directory)).handle, list[Listed]()
        while len(found) < listing.FIRST + 2:
            found += await some_names(fs, handle, found[-1].cookie if found else 0)
        ahead = asyncio.Event()
        found += await some_names(fs, handle, found[-1].cookie)
        cluster.on_read = lambda *_: ahead.set()
        await ahead.wait()
        assert all(one.entry is not None and one.entry.valid_s < LONG_S for one in found[-3:])
        await fs.unlink(ROOT, directory, b"72")  # it was read ahead
        while more := await some_names(fs, handle, found[-1].cookie):
            found += more
        names = [b"%02d" % number for number in range(listing.FIRST + 30) if number != 72]
        assert [one.name for one in found] == [b".", b"..", *names]

    run(test)


def test_writing_a_file_does_not_ask_for_its_capabilities_each_time() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/f", b"")
        old = (await fs.lookup(ROOT, 1, b"f")).node
        new, opened = await fs.create(ROOT, 1, b"new", 0o644, 0, os.O_RDWR)
        before = cluster.reads
        for node in (old, old, new.node):
            with pytest.raises(NoAttribute):
                await fs.getxattr(ROOT, node, b"security.capability")
        assert cluster.reads == before + 1
        await fs.setxattr(ROOT, new.node, b"security.capability", b"x", 0)
        assert await fs.getxattr(ROOT, new.node, b"security.capability") == b"x"
        await close(fs, opened.handle)

    run(test)


def test_the_name_of_a_file_never_has_a_lifetime() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.write_bytes("/f", b"old")
        entries = [await fs.lookup(ROOT, 1, b"f") for _ in range(4)]
        assert [entry.name_s for entry in entries] == [0.0] * 4
        assert {entry.valid_s for entry in entries} == {LONG_S}
        await other.write_bytes("/f", b"new")
        assert await read(fs, entries[0].node) == b"new"
        assert (await fs.create(ROOT, 1, b"g", 0o644, 0, os.O_RDWR))[0].name_s == 0.0

    run(test)


def test_a_program_that_only_asks_for_attributes_gets_no_maps() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        for number in range(12):
            await other.write_bytes(f"/{number}", b"x")
        entries = [await fs.lookup(ROOT, 1, b"%d" % number) for number in range(12)]
        asked = [one.read for one in cluster.nodes[0].reads if isinstance(one.read, Lookup)]
        assert [one.map_bytes for one in asked[SCAN - 12 :]] == [0] * (12 - SCAN)
        assert await read(fs, entries[-1].node) == b"x"

    run(test)


def test_only_the_open_right_after_the_lookup_uses_its_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An O_PATH descriptor, or another thread's one, is opened without a lookup."""
    monkeypatch.setattr(opening, "OPEN_S", 0.0)

    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.write_bytes("/f", b"old")
        node = (await fs.lookup(ROOT, 1, b"f")).node
        await other.write_bytes("/f", b"new")
        assert await read(fs, node) == b"new"

    run(test)


def test_an_answer_belongs_to_its_thread_and_its_user() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.write_bytes("/f", b"old")
        node = (await fs.lookup(ROOT, 1, b"f")).node
        await other.write_bytes("/f", b"new")
        assert await read(fs, node, OTHER_THREAD) == b"new"
        assert await read(fs, node, Who(5, 5, ROOT.pid)) == b"new"

    run(test)


def test_a_lookup_retains_a_file_that_is_removed_before_it_is_opened() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/f", b"x" * 100_000)
        node = (await fs.lookup(ROOT, 1, b"f")).node
        await other.unlink("/f")
        cluster.reap()
        assert await read(fs, node) == b"x" * 100_000

    run(test)


def test_what_this_machine_has_published_since_the_lookup_is_read() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.write_bytes("/f", b"old")
        handle = (
            await fs.open(OTHER_THREAD, (await fs.lookup(OTHER_THREAD, 1, b"f")).node, 2)
        ).handle
        node = (await fs.lookup(ROOT, 1, b"f")).node
        await write(fs, handle, 0, b"new")
        await close(fs, handle)
        assert await read(fs, node) == b"new"

    run(test)


def test_a_lookup_that_no_open_follows_holds_nothing_for_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(opening, "OPEN_S", 0.0)

    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/f", b"x" * 100_000)
        await fs.lookup(ROOT, 1, b"f")
        await other.write_bytes("/g", b"")
        await fs.lookup(OTHER_THREAD, 1, b"first")
        await asyncio.sleep(0)
        session = fs.requests.core.session_now
        assert session is not None
        assert session.read_versions.marks(1, 0)[0] == cluster.machine.version

    run(test)


def test_permission_is_that_of_the_lookup() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/f", b"secret")
        await other.chmod("/f", 0o604)
        node = (await fs.lookup(USER, 1, b"f")).node
        before = cluster.reads
        with pytest.raises(PermissionDenied):
            await fs.open(USER, node, os.O_RDWR)
        assert cluster.reads == before
        await other.chmod("/f", 0o600)
        node = (await fs.lookup(USER, 1, b"f")).node
        with pytest.raises(PermissionDenied):
            await fs.open(USER, node, os.O_RDONLY)

    run(test)


def test_a_new_file_is_found_in_a_directory_that_took_the_place_of_another() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.mkdir("/d")
        old = (await fs.lookup(ROOT, 1, b"d")).node
        await other.rename("/d", "/moved")
        await other.mkdir("/d")
        await other.write_bytes("/d/f", b"new")
        with pytest.raises(Stale):  # the kernel still knows the old directory by this name
            await fs.lookup(ROOT, old, b"f")
        directory = (await fs.lookup(ROOT, 1, b"d")).node
        assert await read(fs, (await fs.lookup(ROOT, directory, b"f")).node) == b"new"

    run(test)


def test_a_program_can_work_in_a_directory_that_was_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "NAME_LATE_S", -LONG_S)

    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.mkdir("/d")
        await other.write_bytes("/d/f", b"here")
        directory = (await fs.lookup(ROOT, 1, b"d")).node
        await other.rename("/d", "/moved")
        for is_again in (False, True):
            with pytest.raises(NotFound):
                await fs.lookup(ROOT, directory, b"new")
            with nullcontext() if is_again else pytest.raises(Stale):
                await fs.mkdir(ROOT, directory, b"new", 0o755, 0)
        assert await other.is_dir("/moved/new")
        node = (await fs.lookup(OTHER_THREAD, directory, b"f")).node
        with pytest.raises(Stale):
            await fs.open(OTHER_THREAD, node, os.O_RDONLY)
        node = (await fs.lookup(ROOT, directory, b"f")).node
        assert await read(fs, node) == b"here"

    run(test)


def test_an_open_succeeds_after_it_was_stale_once() -> None:
    """The kernel looks the path up only once again."""

    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        del cluster
        await other.write_bytes("/f", b"old")
        _, opened = await fs.create(OTHER_THREAD, 1, b"new", 0o644, 0, os.O_RDWR)
        for number in range(9):  # its map becomes too large for the reply to a lookup
            await write(fs, opened.handle, number * 4000, b"x" * 4000)
            await fs.fsync(opened.handle)
        await close(fs, opened.handle)
        node = (await fs.lookup(ROOT, 1, b"f")).node
        await other.rename("/new", "/f")
        fs.nodes.get(node).named_ns = 0  # the program was paused after the lookup
        fs.lookups._drop(ROOT.pid)
        with pytest.raises(Stale):
            await fs.open(ROOT, node, os.O_RDONLY)
        assert await read(fs, (await fs.lookup(ROOT, 1, b"f")).node) == b"x" * 36_000

    run(test)


def test_a_late_open_sees_a_write_whose_file_was_closed_meanwhile() -> None:
    async def test(_: Cluster, __: AsyncClient, mount: LiveFilesystem) -> None:
        entry, writer = await make(mount, b"f", b"written")
        read_body, is_read, is_closed = mount.requests.body, asyncio.Event(), asyncio.Event()

        async def read_slowly(at):
            body = await read_body(at)
            is_read.set()
            await is_closed.wait()
            return body

        mount.requests.body = read_slowly
        reader = asyncio.create_task(mount.open(OTHER_THREAD, entry.node, os.O_RDONLY))
        await is_read.wait()
        await close(mount, writer)
        is_closed.set()
        assert await mount.read((await reader).handle, 0, 100) == b"written"

    run(test)


@pytest.mark.parametrize("call", ["lookup", "getattr"])
def test_a_late_stat_sees_a_write_whose_file_was_closed_meanwhile(call: str) -> None:
    async def test(_: Cluster, __: AsyncClient, mount: LiveFilesystem) -> None:
        entry, writer = await make(mount, b"f", b"written")
        name = "look_up" if call == "lookup" else "attributes"
        ask, is_read, is_closed = getattr(mount.requests, name), asyncio.Event(), asyncio.Event()

        async def ask_slowly(*arguments, **options):
            reply = await ask(*arguments, **options)
            is_read.set()
            await is_closed.wait()
            return reply

        setattr(mount.requests, name, ask_slowly)
        mount.nodes.get(entry.node).kept = None
        given = (1, b"f") if call == "lookup" else (entry.node, None)
        stat = asyncio.create_task(getattr(mount, call)(OTHER_THREAD, *given))
        await is_read.wait()
        await close(mount, writer)
        is_closed.set()
        assert (await stat).attr.size == len(b"written")

    run(test)
