"""Programs and commands follow directories that are placed on another shard."""

from __future__ import annotations

import asyncio
import itertools
import os
import stat
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import fsspec
import pytest
from tests.cluster.conftest import WITHOUT_WORKER
from tests.unit.objects.cache.in_memory import keep_in_memory

from nokv import connect_sync
from nokv.agent import Verbs
from nokv.cli.main import main
from nokv.client import AsyncClient, connect, shard_placement
from nokv.client.cluster import calls, options, shard_routing
from nokv.client.cluster.core import Core
from nokv.client.cluster.lock_waits import LockWaits
from nokv.client.cluster.node_routing import Router
from nokv.client.inner import at, read_cached
from nokv.client.shell.move_between_shards import clean_up_move, move_data
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    Forbidden,
    Immutable,
    LockHeld,
    NotEmpty,
    NotFound,
    NotReady,
    NotSupported,
    OutsideRoot,
    SnapshotGone,
    SourceChanged,
    TooManyLinks,
    Unavailable,
    UnknownField,
)
from nokv.local.cluster import LocalCluster
from nokv.types.commands import Exists, ExpireSession
from nokv.types.locks import Unlock
from nokv.types.reads import GetAttr, ReadDir
from nokv.types.shards import shard_of
from nokv.types.values import At, Caller, InodeFlag
from nokv_fuse.cluster import Requests

pytestmark = [pytest.mark.cluster, pytest.mark.more]

BIG = os.urandom(700_000)

Run = Callable[[Callable[[AsyncClient], Awaitable[None]]], None]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """One node with two shards; /data/v is placed on shard 1."""

    async def place(cluster: LocalCluster) -> None:
        async with connect(cluster.addresses, token=cluster.folder.token) as fs:
            assert await fs.shards.add() == 1
            await fs.mkdir("/data")
            await fs.shards.mkdir("/data/v", 1)

    with LocalCluster.start(1) as found:
        asyncio.run(place(found))
        yield found


@pytest.fixture
def run(cluster: LocalCluster) -> Run:
    return partial(run_on, cluster)


def run_on(cluster: LocalCluster, work: Callable[[AsyncClient], Awaitable[None]]) -> None:
    """Run a test with a client that knows nothing yet."""

    async def connected() -> None:
        async with connect(cluster.addresses, token=cluster.folder.token) as fs:
            await work(fs)

    asyncio.run(connected())


async def pieces() -> AsyncIterator[bytes]:
    for _ in range(3):
        yield BIG


def test_files(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        for name, data in (("small", b"small"), ("big", BIG)):
            path = f"/data/v/{name}"
            await fs.write_bytes(path, data)
            assert await fs.read(path) == data
            await fs.append(path, b"tail")
            await fs.patch(path, 1, b"patched")
            changed = data[:1] + b"patched" + (data + b"tail")[8:]
            assert await fs.read(path) == changed
        await fs.write_bytes("/data/v/stream", pieces())
        async with fs.open("/data/v/stream") as file:
            assert await file.read() == BIG * 3
        async with fs.open("/data/v/new", "wb") as writer:
            await writer.write(BIG)
        merged = await fs.publish("/data/v", {"merged": b"1"}, "merge")
        assert merged.files["merged"].size == 1
        with pytest.raises(NotSupported):
            await fs.publish("/data/v", {"merged": b"1"}, "replace")
        published = {f"{number}/data": b"%d" % number for number in range(300)}
        await fs.publish("/data/v/run", published)
        found = {
            path: data async for path, data in fs.read_many(f"/data/v/run/{n}" for n in published)
        }
        assert list(found.values()) == list(published.values())
        attr = await fs.stat("/data/v/big")
        assert shard_of(attr.inode) == shard_of(attr.version) == 1

    run(work)


def test_names(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.mkdir("/data/v/names/a/b", parents=True)
        await fs.write_bytes("/data/v/names/a/f", b"1")
        await fs.rename("/data/v/names/a/f", "/data/v/names/f")
        await fs.link("/data/v/names/f", "/data/v/names/g")
        with pytest.raises(CrossesShard):
            await fs.rename("/data/v/names/f", "/f")
        with pytest.raises(CrossesShard):
            await fs.link("/data/v/names/f", "/f")
        await fs.copy("/data/v/names/f", "/f")
        assert await fs.read("/f") == b"1"
        with pytest.raises(NotFound, match="/data/v/names/none"):
            await fs.stat("/data/v/names/none")
        assert [name async for name in fs.glob("/data/*/names/?")] == [
            *("/data/v/names/a", "/data/v/names/f", "/data/v/names/g")
        ]
        listed = {entry.name: entry async for entry in fs.scandir("/data")}
        there = await fs.stat("/data/v")
        assert listed["v"].attr is not None
        assert (listed["v"].inode, listed["v"].attr.children) == (there.inode, there.children)
        inner, outer = await fs.usage("/data/v"), await fs.usage("/data")
        assert outer.entries == inner.entries + 1
        with pytest.raises(NotFound):
            await fs.shards.mkdir("/data/w", 7)
        assert await fs.shards.find("/data/v/names/a") == "/data/v"
        assert await fs.shards.find("/data") is None

    run(work)


def test_links(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.mkdir("/data/v/links")
        await fs.write_bytes("/data/outside", b"outside")
        await fs.symlink("../../outside", "/data/v/links/up")
        await fs.symlink("/data/v/links", "/in")
        assert await fs.read("/in/up") == b"outside"
        await fs.symlink("/data/v/links/file", "/to-file")
        await fs.write_bytes("/data/v/links/file", b"1")
        await fs.write_bytes("/to-file", b"written")
        assert await fs.read("/data/v/links/file") == b"written"
        await fs.symlink("/data/v/links/two", "/one")
        await fs.symlink("/one", "/data/v/links/two")
        with pytest.raises(TooManyLinks):
            await fs.stat("/one")

    run(work)


def test_what_was_acknowledged_holds_for_other_clients(run: Run, cluster) -> None:
    """They remember the way to a placed directory, and never use it for too long."""

    async def work(fs: AsyncClient) -> None:
        await fs.mkdir("/road")
        await fs.shards.mkdir("/road/old", 1)
        async with connect(cluster.addresses) as other:
            await other.write_bytes("/road/old/f", b"1")
            await fs.rename("/road/old", "/road/new")
            await fs.shards.mkdir("/road/old", 1)
            for client in (fs, other):
                assert not await client.exists("/road/old/f")
                assert await client.read("/road/new/f") == b"1"
            await fs.rename("/road", "/way")
            with pytest.raises(NotFound):
                await other.write_bytes("/road/new/f", b"2")

            # A link is replaced without a pause, so nobody remembers where it led.
            await fs.symlink("/way/new", "/link")
            assert await other.read("/link/f") == b"1"
            await fs.symlink("/way/old", "/next")
            await fs.rename("/next", "/link")
            assert not await other.exists("/link/f")
        with pytest.raises(NotEmpty):
            await fs.shards.rmdir("/way/new")
        await fs.unlink("/way/new/f")
        for path in ("/way/new", "/way/old"):
            await fs.shards.rmdir(path)
            assert not await fs.exists(path)

    run(work)


@pytest.mark.allow_logs("has ended")
def test_locks_and_watches(run: Run, cluster) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.write_bytes("/data/v/locked", b"1")
        async with connect(cluster.addresses) as other, fs.lock("/data/v/locked"):
            with pytest.raises(LockHeld):
                await other.lock("/data/v/locked", timeout_s=0).acquire()
        # Locks live as long as the client's session in their own shard.
        there, here = fs.lock("/data/v/locked"), fs.lock("/data/locked")
        await fs.create("/data/locked")
        await there.acquire()
        await here.acquire()
        core = await fs.core.shards.core(1)
        session = await core.session(9)
        await core.propose(ExpireSession(session.id), (), 9)
        session.renew_soon()
        async with asyncio.timeout(30):
            while there.held:  # noqa: ASYNC110 - until the cluster has answered
                await asyncio.sleep(0.01)
        here.check()
        async with fs.watch("/data/v") as inside, fs.watch("/data") as above:
            await fs.mkdir("/data/v/watched")
            await fs.mkdir("/data/beside")
            assert (await anext(inside)).path == "/data/v/watched"
            assert (await anext(above)).path == "/data/beside"

    run(work)


def test_pinned(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.mkdir("/data/v/pinned")
        await fs.write_bytes("/data/v/pinned/file", b"old")
        async with fs.pinned("/data/v/pinned") as view:
            await fs.write_bytes("/data/v/pinned/file", b"new")
            assert await view.read("/data/v/pinned/file") == b"old"
            assert await view.within(5).listdir("/data/v/pinned") == ["file"]
            with pytest.raises(NotFound, match="/data is not in /data/v"):
                await view.listdir("/data")
        assert await fs.read("/data/v/pinned/file") == b"new"

    run(work)


def test_snapshots_and_trash(run: Run, cluster: LocalCluster) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.mkdir("/data/v/kept")
        await fs.write_bytes("/data/v/kept/f", BIG)
        await fs.snapshots.create("/data/v/kept", "kept")
        with pytest.raises(AlreadyExists):
            await fs.snapshots.create("/data", "kept")
        removed = await fs.trash.put("/data/v/kept/f")
        assert removed is not None
        assert [row.path_text for row in await fs.trash.list()] == ["/data/v/kept/f"]
        assert await fs.at("kept").read("/data/v/kept/f") == BIG
        async with connect(cluster.addresses) as other:  # it does not know the way
            assert await other.at("kept").read("/data/v/kept/f") == BIG
            await other.copy("/data/v/kept/f", "/data/kept-f", at="kept")
        await fs.unlink("/data/kept-f")
        await fs.trash.restore(removed)
        await fs.write_bytes("/data/v/kept/f", b"2")
        await fs.rollback("/data/v/kept", "kept")
        assert await fs.read("/data/v/kept/f") == BIG
        await fs.clone("/data/v/kept", "/data/v/copy")
        views = [view.path_text for view in await fs.workspaces.list()]
        assert "/data/v/copy" in views
        assert "/data/v" not in views
        assert await fs.read("/data/v/copy/f") == BIG
        await fs.snapshots.delete("kept")
        with pytest.raises(SnapshotGone):
            await fs.at("kept").stat("/data/v/kept")
        await fs.snapshots.create("/data", "above")
        assert [name async for name in _names(fs.at("above"), "/data")]

    run(work)


def test_the_base_of_a_clone_is_listed_at_its_path(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.workspaces.create("/data/v/origin")
        await fs.clone("/data/v/origin", "/data/v/based", keep_base=True)
        (base,) = await fs.snapshots.list("/data/v/based")
        assert base.path == (await fs.snapshots.get(base.name)).path == b"/data/v/based"
        await fs.snapshots.delete(base.name)
        for name in ("based", "origin"):
            await fs.workspaces.delete(f"/data/v/{name}")

    run(work)


def test_a_snapshot_above_lacks_it(run: Run, cluster, monkeypatch, capsys, tmp_path) -> None:
    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)

    async def prepare(fs: AsyncClient) -> None:
        await fs.publish("/data/z", {"f": b"needle"})

    run(prepare)
    assert main(["snapshot", "create", "/data", "--name", "lacking"]) == 0
    assert "/data/v" in capsys.readouterr().err
    for part, is_lacking in (([], True), (["/data", "z"], False)):
        assert main(["diff", "lacking", *part]) == 0
        assert ("/data/v" in capsys.readouterr().err) == is_lacking
    for line in (
        "grep needle /data",
        "cat /data/**/f",
        f"get -r /data {tmp_path}",
        "cp -r /data /2",
    ):
        assert main([*line.split(), "--at", "lacking"]) == 1
        out, err = capsys.readouterr()
        assert ("needle" in out) == line.startswith(("grep", "cat"))
        assert "/data/v" in err
    assert (tmp_path / "data/z/f").read_bytes() == b"needle"

    async def work(fs: AsyncClient) -> None:
        past = fs.at("lacking")
        for read in past.stat, past.read, past.listdir:
            with pytest.raises(CrossesShard, match="/data/v "):
                await read("/data/v")
        assert not [one async for one in fs.diff("lacking")]
        for walking in past.walk("/data"), past.glob("/data/*/f"):
            with pytest.raises(CrossesShard):
                _ = [one async for one in walking]
        assert await fs.read("/2/z/f") == b"needle"
        await fs.snapshots.delete("lacking")
        await fs.remove_tree("/data/z")
        await fs.remove_tree("/2")

    run(work)


async def _names(handle, path: str) -> AsyncIterator[str]:
    async for entry in handle.scandir(path):
        yield entry.name


def test_a_confined_client(run: Run, cluster) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.mkdir("/data/v/room/below", parents=True)
        await fs.write_bytes("/data/v/secret", b"secret")
        await fs.symlink("../secret", "/data/v/room/up")
        await fs.symlink("/data/outside", "/data/v/room/out")
        async with connect(cluster.addresses, root="/data/v/room") as confined:
            await confined.write_bytes("/data/v/room/below/f", b"1")
            async with confined.pinned() as past:
                assert await past.read("/data/v/room/below/f") == b"1"
            assert await confined.read("/data/v/room/below/f") == b"1"
            for path in ("/data/v/room/up", "/data/v/room/out", "/data/v/secret", "/data"):
                with pytest.raises(OutsideRoot):
                    await confined.read(path)
        await fs.shards.mkdir("/database", 1)
        async with connect(cluster.addresses, root="/data") as confined:
            assert (await confined.shards.list())[1].placed == ("/data/v",)
            entries = [one async for one in confined.scandir("/data")]
            assert entries == [one async for one in fs.scandir("/data")]
            assert await confined.lstat("/data/v") == await fs.lstat("/data/v")
        await fs.shards.rmdir("/database")

    run(work)


def test_a_predicate_on_another_shard_is_refused_alike_by_new_clients(run: Run, cluster) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.create("/data/v/lease")
        errors = []
        async with connect(cluster.addresses) as new:
            for one in (new, new, fs):
                exists = Exists(At(path=(b"data", b"v", b"lease")))
                with pytest.raises(CrossesShard) as caught:
                    await one.write_bytes("/result", b"1", predicates=(exists,))
                errors.append(str(caught.value))
        assert len(set(errors)) == 1
        assert not await fs.exists("/result")

    run(work)


def test_warm_reaches_a_placed_directory(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_in_memory(monkeypatch)

    async def work() -> None:
        async with connect(cluster.addresses, cache_dir=tmp_path) as fs:
            paths = ["/data/warm", "/data/v/warm"]
            for path in paths:
                await fs.write_bytes(path, BIG)
            await fs.warm(paths)
            attempts = fs.core.storage.outcomes.attempts
            assert [await fs.read(path) for path in paths] == [BIG] * 2
            assert fs.core.storage.outcomes.attempts == attempts
            for path in paths:
                body = await Requests(fs.core, fs.core.options).body(at(path))
                assert read_cached(fs.core, body.attr, await body.lookup(0, 9), 0, 9) == BIG[:9]
                body.close()
                await fs.unlink(path)

    asyncio.run(work())


def test_fsspec_copies_a_directory_with_a_placed_one(run: Run, cluster) -> None:
    run(lambda fs: fs.mkdir("/outer"))
    run(lambda fs: fs.shards.mkdir("/outer/v", 1))
    fs = fsspec.filesystem("nokv", cluster=cluster.addresses, skip_instance_cache=True)
    fs.pipe("/outer/v/copied", b"1")
    fs.cp("/outer", "/copy", recursive=True)
    assert fs.cat("/copy/v/copied") == b"1"
    fs.rm(["/copy", "/outer/v/copied"], recursive=True)
    fs.close()
    run(lambda fs: fs.shards.rmdir("/outer/v"))
    run(lambda fs: fs.rmdir("/outer"))


def test_moves_copy_and_remove(run: Run, cluster, monkeypatch) -> None:
    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)

    async def prepare(fs: AsyncClient) -> None:
        await fs.mkdir("/tree/below", parents=True)
        await fs.write_bytes("/tree/below/f", BIG, mode=0o640, mtime_ns=10**18)
        await fs.setxattr("/tree/below/f", "user.note", b"kept")
        await fs.symlink("below/f", "/tree/link")
        await fs.link("/tree/below/f", "/tree/second")
        await fs.chmod("/tree", 0o2750)
        await fs.write_bytes("/tree/sparse", BIG)
        await fs.truncate("/tree/sparse", 20 << 20)
        await fs.set_quota("/tree/below", entries=3)

    async def check(fs: AsyncClient) -> None:
        assert not await fs.exists("/tree")
        assert await fs.read("/data/v/tree/link") == BIG
        attr = await fs.stat("/data/v/tree/below/f")
        assert (stat.S_IMODE(attr.mode), attr.mtime_ns) == (0o640, 10**18)
        assert (await fs.stat("/data/v/tree/second")).inode == attr.inode
        assert await fs.getxattr("/data/v/tree/below/f", "user.note") == b"kept"
        assert stat.S_IMODE((await fs.stat("/data/v/tree")).mode) == 0o2750
        assert await fs.read("/moved") == BIG
        assert (await fs.quota("/data/v/tree/below")).entries_max == 3
        async with fs.open("/data/v/tree/sparse") as sparse:
            assert sparse.body.stored_bytes < len(BIG) + (1 << 20)
            assert await sparse.read() == BIG.ljust(20 << 20, b"\0")
        names = [name async for name in _names(fs, "/data/v")]
        assert not [name for name in names if name.startswith(".tree")]
        assert not [one for one in await fs.snapshots.list() if one.name.startswith("mv-")]

    run(prepare)
    assert main(["mv", "/tree", "/data/v/"]) == 0
    assert main(["cp", "/data/v/tree/below/f", "/data/v/single"]) == 0
    assert main(["mv", "/data/v/single", "/moved"]) == 0
    run(check)


@pytest.mark.parametrize("tree", [False, True])
def test_a_refused_move_changes_nothing(run: Run, tree: bool) -> None:
    source, target = f"/fixed-{tree}", f"/data/v/kept-{tree}"

    async def work(fs: AsyncClient) -> None:
        for path in (source, target):
            await (fs.mkdir(path) if tree else fs.write_bytes(path, path.encode()))
        before = await fs.set_flags(source, InodeFlag.IMMUTABLE), await fs.stat(target)
        with pytest.raises(Immutable):
            await move_data(fs, source, target, replace=True)
        assert (await fs.stat(source), await fs.stat(target)) == before
        await fs.set_flags(source, 0)

    run(work)


def test_a_copy_does_not_write_through_a_link(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.write_bytes("/copied", b"new")
        await fs.write_bytes("/data/v/precious", b"old")
        await fs.symlink("precious", "/data/v/to-precious")
        with pytest.raises(NotSupported):
            await fs.copy("/copied", "/data/v/to-precious")
        assert await fs.read("/data/v/precious") == b"old"

    run(work)


def test_a_restore_without_its_directory_names_the_placed_path(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.publish("/data/v/lost", {"below/f": b""})
        entry = await fs.trash.put("/data/v/lost/below/f")
        await fs.remove_tree("/data/v/lost")
        for path in (None, "/data/v/lost/below/g"):
            with pytest.raises(NotFound, match="/data/v/lost"):
                await fs.trash.restore(entry, path)
        await fs.trash.empty([entry])

    run(work)


def test_a_writer_goes_on_after_its_client_has_forgotten_the_way(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        async with fs.open("/data/v/slow", "wb") as file:
            await file.write(b"kept")
            fs.core.shards._ways.clear()  # as when it has met too many
            fs.core.shards._located.clear()
        assert await fs.read("/data/v/slow") == b"kept"

    run(work)


def test_a_rollback_keeps_the_entries_of_a_shard(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        before = (await fs.shards.list())[1].entries
        await fs.publish("/data/v/counted", {"a": b"", "b": b""})
        await fs.snapshots.create("/data/v/counted", "counted")
        await fs.rollback("/data/v/counted", "counted")
        assert (await fs.shards.list())[1].entries == before + 3

    run(work)


@pytest.mark.long
def test_a_deep_tree_is_moved(run: Run) -> None:
    deep = "d/" * (sys.getrecursionlimit() // 3) + "f"

    async def work(fs: AsyncClient) -> None:
        await fs.publish("/deep", {deep: b"x"})
        await move_data(fs, "/deep", "/data/v/deep", replace=False)
        assert await fs.read(f"/data/v/deep/{deep}") == b"x"
        await fs.remove_tree("/data/v/deep")

    run(work)


class Killed(BaseException):
    """The client has died, so it sends nothing more."""


@contextmanager
def killed_after(commands: int) -> Iterator[None]:
    """Let clients send so many commands in the block. Locks end nevertheless, as with a session."""
    submit, left = Core.submit, itertools.count(commands, -1)

    async def counted(*arguments, **more):
        if not isinstance(arguments[2], Unlock) and next(left) <= 0:
            raise Killed
        return await submit(*arguments, **more)

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        patch.setattr(Core, "submit", counted)
        yield


@pytest.mark.long
@pytest.mark.parametrize("tree", [False, True])
def test_a_killed_move_is_repeated(run: Run, cluster, monkeypatch, tree: bool) -> None:
    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)
    here, there, below = f"/from-{tree}", f"/data/v/to-{tree}", "/f" * tree

    async def prepare(fs: AsyncClient) -> None:
        for path in (here, there):
            await fs.remove_tree(path, missing_ok=True)
            await fs.mkdir(path)
        if tree:
            await fs.mkdir(f"{here}/a")
        await fs.write_bytes(f"{here}/a{below}", b"data")

    async def check(fs: AsyncClient) -> None:
        assert (await fs.listdir(here), await fs.listdir(there)) == ([], ["b"])
        assert await fs.read(f"{there}/b{below}") == b"data"
        assert (await fs.usage(there)).entries == 1 + tree
        assert not [one for one in await fs.snapshots.list() if one.name.startswith("mv-")]

    move, refused = ["mv", f"{here}/a", f"{there}/b"], 0
    for commands in itertools.count():
        run(prepare)
        code = None
        with killed_after(commands):
            code = main(move)
        if code is None and main(move):  # the complete copy and the original both have their names
            refused += 1
            run(lambda fs: fs.remove_tree(f"{here}/a"))
        run(check)
        if code is not None:
            break
    assert refused == 2 * tree  # before AfterCopy, and before the removal


@pytest.mark.allow_logs("another move")
def test_a_repeated_move_waits_for_one_that_runs(run: Run, cluster, monkeypatch) -> None:
    async def work(fs: AsyncClient) -> None:
        copied, waiting = asyncio.Event(), asyncio.Event()
        rename, wait = AsyncClient.rename, LockWaits.wait

        async def paused(*arguments, **more):
            copied.set()
            await waiting.wait()
            await rename(*arguments, **more)

        def noted(*arguments):
            waiting.set()
            return wait(*arguments)

        monkeypatch.setattr(AsyncClient, "rename", paused)
        monkeypatch.setattr(LockWaits, "wait", noted)
        await fs.write_bytes("/slow", b"data")
        first = asyncio.ensure_future(move_data(fs, "/slow", "/data/v/slow", replace=True))
        await copied.wait()
        async with connect(cluster.addresses) as other:
            assert await clean_up_move(other, "/slow", "/data/v/slow")
        await first
        assert await fs.read("/data/v/slow") == b"data"

    run(work)


def test_a_directory_that_changes_while_it_moves_remains(run: Run, monkeypatch) -> None:
    async def work(fs: AsyncClient) -> None:
        rename = AsyncClient.rename

        async def late(*arguments, **more):
            with suppress(AlreadyExists, NotFound):
                await fs.create("/busy/a/late")
            await rename(*arguments, **more)

        monkeypatch.setattr(AsyncClient, "rename", late)
        await fs.mkdir("/busy/a", parents=True)
        await fs.mkdir("/data/v/busy")
        with pytest.raises(SourceChanged):
            await move_data(fs, "/busy/a", "/data/v/busy/a", replace=True)
        assert await fs.listdir("/busy") == await fs.listdir("/data/v/busy") == ["a"]
        assert await fs.listdir("/busy/a") == ["late"]

    run(work)


def test_only_operators_place_directories(cluster: LocalCluster) -> None:
    async def work() -> None:
        async with connect(cluster.addresses) as fs:
            with pytest.raises(Forbidden):
                await fs.shards.mkdir("/mine", 1)

    asyncio.run(work())


def test_what_was_removed_remains_after_its_directory(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.shards.mkdir("/past", 1)
        await fs.shards.mkdir("/other", 1)
        for name in ("f", "g"):
            await fs.write_bytes(f"/past/{name}", name.encode())
        await fs.snapshots.create("/past", "past")
        first, second = [await fs.trash.put(f"/past/{name}") for name in ("f", "g")]
        await fs.shards.rmdir("/past")
        assert b"(shard 1)/f" in [row.path for row in await fs.trash.list()]
        with pytest.raises(CrossesShard):
            await fs.trash.restore(first, "/f")
        await fs.trash.restore(first, "/other/f")
        assert await fs.read("/other/f") == b"f"
        assert await fs.at("past").read("/past/g") == b"g"
        await fs.trash.empty([second])
        await fs.snapshots.delete("past")
        await fs.unlink("/other/f")
        await fs.shards.rmdir("/other")

    run(work)


def test_a_placed_directory_is_not_moved_into_another(run: Run, cluster, monkeypatch) -> None:
    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)

    async def prepare(fs: AsyncClient) -> None:
        for team in ("/team-a", "/team-b"):
            await fs.shards.mkdir(team, 1)
        await fs.mkdir("/team-a/below")

    async def check(fs: AsyncClient) -> None:
        assert await fs.listdir("/team-a") == ["below"]
        assert await fs.listdir("/team-b") == []
        await fs.rmdir("/team-a/below")
        for team in ("/team-a", "/team-b"):
            await fs.shards.rmdir(team)

    run(prepare)
    assert main(["mv", "/team-a", "/team-b"]) == 1
    run(check)


def test_shards_are_named_and_directories_made(run: Run, cluster, monkeypatch) -> None:
    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)
    config = f"--config={cluster.folder.node_path(1) / 'node.toml'}"
    for _ in range(2):
        assert main(["mkdir", "-p", "--shard", "1", "/above/it", config]) == 0
    assert main(["mkdir", "--shard", "1", "/above/it", config]) == 1
    for number in ("0", "1", "7"):
        assert main(["shard", "remove", number, config]) == 1

    async def work(fs: AsyncClient) -> None:
        await fs.snapshots.create("/above", "over")
        await fs.rename("/above/it", "/out")
        with pytest.raises(CrossesShard) as error:
            await fs.rollback("/above", "over")
        assert "nokv cp -r --at over" in error.value.hint
        await fs.shards.rmdir("/out")

    run(work)


@pytest.fixture(scope="module")
def unattended() -> Iterator[LocalCluster]:
    """One node with two shards, and no worker that would finish interrupted commands."""
    with LocalCluster.start(1, settings=WITHOUT_WORKER) as found:
        with connect_sync(found.addresses, token=found.folder.token) as fs:
            fs.shards.add()
        yield found


@pytest.mark.long
@pytest.mark.parametrize("step", ["MakeTree", "EndTree", "Displace"])
@pytest.mark.allow_logs("shard 1 did not answer for 'half'")
def test_an_interrupted_command_is_repeated(unattended, monkeypatch, step: str) -> None:
    """Meanwhile others list the directory above."""

    async def work(fs: AsyncClient) -> None:
        with monkeypatch.context() as interrupted:
            interrupted.setattr(shard_placement, step, lambda *_: 1 / 0)
            with suppress(ZeroDivisionError):
                await fs.shards.mkdir("/half", 1)
                await fs.shards.rmdir("/half")
        assert "half" in [entry.name async for entry in fs.scandir("/")]
        if step != "MakeTree":  # this waits for a directory that is being made
            await fs.usage("/")
        if step != "EndTree":
            await fs.shards.mkdir("/half/", 1)
        await fs.create("/half/f")
        await fs.unlink("/half/f")
        await fs.shards.rmdir("/half/")
        assert not await fs.exists("/half")

    run_on(unattended, work)


def test_a_move_between_views_of_one_shard(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.publish("/data/v/views", {"f": BIG})
        await fs.symlink("f", "/data/v/views/link")
        await fs.workspaces.create("/data/v/views/w")
        for name in ("f", "link"):
            await fs.move(f"/data/v/views/{name}", f"/data/v/views/w/{name}")
        assert await fs.listdir("/data/v/views") == ["w"]
        assert await fs.read("/data/v/views/w/link") == BIG
        await fs.remove_tree("/data/v/views")

    run(work)


def test_private_copies(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.mkdir("/data/v/repo")
        await fs.write_bytes("/data/v/repo/f", b"old")
        await fs.mkdir("/plain")
        copy, other = await fs.runs.start("/data/v/repo"), await fs.runs.start("/plain")
        assert (other.path, other.name != copy.name) == ("/plain", True)
        with pytest.raises(AlreadyExists):
            await fs.runs.start("/plain", copy.name)
        assert shard_of((await fs.stat(f"{copy.copy}/f")).inode) == 1
        assert (
            [one.name for one in await fs.runs.list()] == [other.name, copy.name] == ["1", "1001"]
        )
        await fs.write_bytes(f"{copy.copy}/f", b"new")
        assert [one.path async for one in fs.runs.diff(copy.name)] == ["f"]
        undo = await fs.runs.accept(copy.name)
        assert await fs.read("/data/v/repo/f") == b"new"
        await fs.rollback("/data/v/repo", undo)
        assert await fs.read("/data/v/repo/f") == b"old"
        await fs.runs.discard(other.name)
        whole = await fs.runs.start("/data/v")
        await fs.write_bytes(f"{whole.copy}/repo/f", b"newer")
        undo = await fs.runs.accept(whole.name)
        assert await fs.read("/data/v/repo/f") == b"newer"
        await fs.rollback("/data/v", undo)
        assert await fs.read("/data/v/repo/f") == b"old"
        await fs.remove_tree("/data/v/repo")
        await fs.rmdir("/plain")

    run(work)


def test_diff_and_history_of_a_replaced_directory(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.publish("/data/v/e", {"f": b"lr: 0.", "same": b"1"})
        await fs.append("/data/v/e/f", b"1")  # it has no SHA-256 now
        await fs.snapshots.create("/data/v", "replaced")
        await fs.publish("/data/v/e", {"f": b"lr: 0.2", "same": b"1"}, "replace")
        changes = [(one.kind, one.path) async for one in fs.diff("replaced", None, "e")]
        assert changes == [("M", "f")]
        _, old = await fs.history("/data/v/e/f")
        await fs.revert("/data/v/e/f", old.generation)
        assert await fs.read("/data/v/e/f") == b"lr: 0.1"
        await fs.snapshots.delete("replaced")
        await fs.remove_tree("/data/v/e")

    run(work)


def test_a_diff_by_name_skips_a_placed_directory_of_a_snapshot(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.snapshots.create("/data", "by-name")
        await fs.publish("/by-name", {"v/f": b""})
        for sides in (("by-name", "/by-name"), ("/by-name", "by-name")):
            assert not [one async for one in fs.diff(*sides) if one.path.split("/")[0] == "v"]
        with pytest.raises(CrossesShard):
            await anext(fs.diff("by-name", "/data", "v"))
        assert "other shards" in (await Verbs(fs, at="by-name").find("/data")).note
        await fs.snapshots.delete("by-name")
        await fs.remove_tree("/by-name")

    run(work)


def test_a_name_goes_to_one_shard(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        paths = ["/data/v/one", "/another"]
        for path in paths:
            await fs.mkdir(path)
        copies = await asyncio.gather(*map(fs.runs.start, paths))
        assert [copy.path for copy in copies] == paths
        for copy in copies:
            await fs.runs.discard(copy.name)
        for make, end in (
            (fs.runs.start, fs.runs.discard),
            (fs.snapshots.create, fs.snapshots.delete),
        ):
            both = [make(path, "same") for path in paths]
            outcomes = await asyncio.gather(*both, return_exceptions=True)
            assert [type(one) for one in outcomes if isinstance(one, Exception)] == [AlreadyExists]
            await end("same")
        for path in paths:
            await fs.rmdir(path)

    run(work)


def test_cited_files(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.write_bytes("/data/v/log", b"one\n")
        kept = await Verbs(fs).cite("/data/v/log")
        await fs.write_bytes("/data/v/log", b"two\n")
        found = await Verbs(fs).read(kept.uri)
        assert "one" in str(found)
        await fs.unlink("/data/v/log")

    run(work)


def test_questions_above_a_placed_directory(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        verbs = Verbs(fs)
        await fs.mkdir("/data/plain")
        for number, path in enumerate(("/data/plain/a.json", "/data/v/b.json", "/data/v/c/c.json")):
            await fs.mkdir(path.rpartition("/")[0], exist_ok=True)
            await fs.write_bytes(path, b'{"loss": %d}' % number)

        async def paths(where: str, **more: str) -> list[object]:
            return [row[0] for row in (await verbs.find("/data", where, **more)).rows]

        assert await paths("loss >= 0", sort="loss") == [
            "/data/plain/a.json",
            "/data/v/b.json",
            "/data/v/c/c.json",
        ]
        assert await paths("b.json:loss = 1", rows="directories") == ["/data/v"]
        assert (await verbs.aggregate("/data", "max(loss), sum(loss)")).rows == [[2, 3]]
        with pytest.raises(NotFound, match="/data/v/none"):
            await verbs.find("/data/v/none", "size = 1")
        await fs.write_bytes("/data/v/b.json", b'{"loss": 7}')
        assert await paths("loss = 7") == ["/data/v/b.json"]
        assert await paths("loss = 1") == []
        await fs.remove_tree("/data/plain")
        await fs.remove_tree("/data/v/c")
        await fs.unlink("/data/v/b.json")
        with pytest.raises(UnknownField):
            await paths("loss >= 0")

    run(work)


def test_agents_change_files_and_undo_that(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        verbs = Verbs(fs)
        made = await verbs.write("/data/v/noted/notes", "one\n")
        edited = await verbs.edit(made.uri, "one", "two")
        assert "+two" in (await verbs.diff(edited.undo)).diff
        await verbs.undo(edited.undo)
        assert await fs.read("/data/v/noted/notes") == b"one\n"
        moved = await verbs.move("/data/v/noted", "/data/v/moved")
        removed = await verbs.remove("/data/v/moved")
        await verbs.undo(removed.undo)
        await verbs.undo(moved.undo)
        assert await fs.read("/data/v/noted/notes") == b"one\n"
        await fs.remove_tree("/data/v/noted")

    run(work)


def test_a_confined_agent_moves_into_new_directories(run: Run, cluster) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.mkdir("/data/v/agent")
        async with connect(cluster.addresses, root="/data/v/agent") as confined:
            verbs = Verbs(confined)
            made = await verbs.write("/data/v/agent/plan", "one")
            moved = await verbs.move(made.uri, "/data/v/agent/old/er/plan")
            assert await fs.read("/data/v/agent/old/er/plan") == b"one"
            await verbs.undo(moved.undo)
        assert await fs.listdir("/data/v/agent") == ["plan"]
        await fs.remove_tree("/data/v/agent")

    run(work)


def test_a_client_is_confined_on_other_shards_too(run: Run, cluster) -> None:
    async def work(fs: AsyncClient) -> None:
        await fs.publish("/data/v/two", {"mine/f": b"1", "theirs/f": b"2"})
        await fs.snapshots.create("/data/v/two", "two")
        change = await Verbs(fs).write("/data/v/two/theirs/new", "3")
        async with connect(cluster.addresses, root="/data/v/two/mine") as confined:
            past = confined.at("two")
            assert await past.read("/data/v/two/mine/f") == b"1"
            for look in (past.read, past.stat, past.open):
                with pytest.raises(OutsideRoot):
                    await look("/data/v/two/theirs/f")
            await fs.symlink("../theirs/f", "/data/v/two/mine/out")
            async with confined.pinned() as now:
                assert await now.read("/data/v/two/mine/f") == b"1"
                for path in ("/data/v/two/theirs/f", "/data/v/two/mine/out"):
                    with pytest.raises(OutsideRoot):
                        await now.read(path)
            for verb in (Verbs(confined).diff, Verbs(confined).undo):
                with pytest.raises(OutsideRoot):
                    await verb(change.undo)
        await fs.snapshots.delete("two")
        await fs.remove_tree("/data/v/two")

    run(work)


def test_agents_move_between_placed_directories(run: Run, monkeypatch, cluster, capsys) -> None:
    """Each step has a client that knows no way yet."""
    changes = []

    async def prepare(fs: AsyncClient) -> None:
        await fs.shards.mkdir("/beside", 1)
        await fs.shards.mkdir("/from", 1)
        await fs.mkdir("/from/going")
        await fs.mkdir("/staying")

    async def move(fs: AsyncClient) -> None:
        changes.append(await Verbs(fs).move("/from/going", "/beside/gone"))
        with pytest.raises(CrossesShard):
            await Verbs(fs).move("/staying", "/beside/new/gone")
        assert await fs.listdir("/beside") == ["gone"]

    async def undo(fs: AsyncClient) -> None:
        await Verbs(fs).undo(changes.pop().undo)
        await fs.rmdir("/from/going")
        await fs.shards.rmdir("/from")

    async def rename(fs: AsyncClient) -> None:
        await Verbs(fs).move("/beside", "/staying/renamed")
        await fs.shards.rmdir("/staying/renamed")

    for step in (prepare, move, undo, rename):
        run(step)
    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)
    assert main(["trash", "list"]) == 0
    assert "/undo-" not in capsys.readouterr().out
    assert main(["rm", "-r", "/data"]) == 1
    assert "nokv rm -rf '/data/v/*' '/data/v/.*'" in capsys.readouterr().err
    assert main(["rm", "--trash", "/data"]) == 1
    assert "nokv rm -f --trash '/data/v/*'" in capsys.readouterr().err


def test_questions_of_another_user(run: Run, cluster: LocalCluster) -> None:
    """A new client asks about everything, and a placed directory may be closed to it."""

    async def work(fs: AsyncClient) -> None:
        await fs.shards.mkdir("/mine", 1)
        await fs.write_bytes("/mine/f", bytes(12_345))
        await fs.chmod("/", 0o755)
        for mode in (0o700, 0o755, 0o700, 0o755):
            await fs.chmod("/mine", mode)
            async with connect(cluster.addresses, caller=Caller(uid=1000, gid=1000)) as alice:
                rows = (await Verbs(alice).find("/", "size = 12345")).rows
                assert [row[0] for row in rows] == ["/mine/f"] * (mode == 0o755)
        await fs.snapshots.create("/mine", "mine")
        await fs.rollback("/mine", "mine")
        async with connect(cluster.addresses, caller=Caller(uid=1000, gid=1000)) as alice:
            rows = (await Verbs(alice).find("/", "size = 12345")).rows
            assert [row[0] for row in rows] == ["/mine/f"]
        await fs.unlink("/mine/f")
        await fs.shards.rmdir("/mine")

    run(work)


@pytest.mark.long
def test_a_killed_add_is_repeated(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        for step in ("Create", "AddShard", "Place", "MakeTree", "Unlink"):
            with pytest.MonkeyPatch.context() as interrupted:
                interrupted.setattr(shard_placement, step, lambda *_: 1 / 0)
                with pytest.raises(ZeroDivisionError):
                    await fs.shards.add()
        assert [one.adding for one in await fs.shards.list()] == [False, False, True]
        with pytest.raises(NotReady):
            await fs.shards.mkdir("/early", 2)
        assert await fs.shards.add() == 2
        assert [one.adding for one in await fs.shards.list()] == [False] * 3
        assert shard_of((await fs.stat("/.nokv/shard-2")).inode) == 2

    run(work)


@pytest.mark.long
def test_a_silent_shard_hides_no_snapshot_of_another(run: Run, monkeypatch) -> None:
    async def work(fs: AsyncClient) -> None:
        newest = (await fs.shards.list())[-1].number
        await fs.shards.mkdir("/second", newest if newest > 1 else await fs.shards.add())
        await fs.snapshots.create("/second", "second")
        silent = (await fs.core.shards.core(1)).router
        monkeypatch.setattr(silent, "query", lambda *_: asyncio.Event().wait())
        monkeypatch.setattr(calls, "PLACED_S", 0)
        await fs.snapshots.delete("second")
        monkeypatch.undo()
        assert "second" not in [one.name for one in await fs.snapshots.list()]

    run(work)


def silence(monkeypatch: pytest.MonkeyPatch, shard: int) -> None:
    """Let every read and search for the leader of a shard reach its deadline at once."""
    query, find_leader = Router.query, Router.find_leader

    def late_query(self: Router, read, timeout_s: float, node=None):
        if self.shard == shard:
            return self._query_again(read, 0, node, None, None)
        return query(self, read, timeout_s, node)

    def late_search(self: Router, timeout_s: float, _of_s: float = 0.0):
        if self.shard == shard:
            self.doubt_leader()
            monkeypatch.setattr(self, "_find_forever", asyncio.Event().wait)
        return find_leader(self, 0 if self.shard == shard else timeout_s)

    monkeypatch.setattr(Router, "query", late_query)
    monkeypatch.setattr(Router, "find_leader", late_search)


def test_commands_name_a_silent_shard(run: Run, cluster, monkeypatch, capsys) -> None:
    async def prepare(fs: AsyncClient) -> None:
        await fs.mkdir("/living")
        await fs.mkdir("/living-too")
        await fs.snapshots.create("/living", "living")
        await fs.workspaces.create("/living-space")
        await fs.runs.start("/living", "living")
        await fs.trash.put("/living-too")

    run(prepare)
    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)
    config = f"--config={cluster.folder.node_path(1) / 'node.toml'}"
    silence(monkeypatch, 1)
    for command, listed in {
        "snapshot list /living": "living",
        "trash list": "/living-too",
        "workspace list": "/living-space",
        "run --list": "living",
        "ls -l /data": " v\n",
        "shard list": "?",
        "stat /data/v/f": "",
        "du /": "",
        f"rmdir --shard /data/v {config}": "",
        f"fsck {config}": "",
    }.items():
        assert main(command.split()) == 1, command
        out, err = capsys.readouterr()
        assert listed in out, command
        assert "shard 1" in err, command


def test_a_mount_reads_an_inode_without_shard_0(run: Run, monkeypatch) -> None:
    async def work(fs: AsyncClient) -> None:
        attr = await fs.mkdir("/data/v/open")
        await fs.workspaces.create("/data/v/open/space")
        requests, at = Requests(fs.core, options.Options(60.0)), At(attr.view, attr.inode)
        monkeypatch.setattr(shard_routing, "REMEMBER_S", 0)
        silence(monkeypatch, 0)
        await requests.read(GetAttr(at), object)
        await requests.read(ReadDir(at), object)
        await requests.look_up(at, b"space", None, Caller())
        with pytest.raises(Unavailable):
            await fs.stat("/data/v/open")
        monkeypatch.undo()

    run(work)


def test_a_cluster_of_the_first_format_has_one_shard(run: Run, monkeypatch) -> None:
    async def speaks(_: int) -> bool:
        return False

    async def work(fs: AsyncClient) -> None:
        monkeypatch.setattr(fs.core, "speaks", speaks)
        assert [one.number for one in await fs.shards.list()] == [0]
        assert await fs.shards.find("/data/v") is None

    run(work)


@pytest.mark.long
def test_only_kept_copies_prevent_removing_a_shard(run: Run) -> None:
    async def work(fs: AsyncClient) -> None:
        number = await fs.shards.add()
        await fs.shards.mkdir("/last", number)
        await Verbs(fs).cite((await Verbs(fs).write("/last/f", "x")).uri)
        await fs.unlink("/last/f")
        await fs.shards.rmdir("/last")
        with pytest.raises(NotEmpty, match=f"/.nokv/shard-{number}"):
            await fs.shards.remove(number)
        for path in [path async for path in fs.glob(f"/.nokv/shard-{number}/*/*")]:
            await fs.unlink(path)
        await fs.shards.remove(number)

    run(work)
