"""A writer goes on if a directory above its file is removed, and fails if one is replaced."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress

import pytest
from tests.unit.client.loopback import Cluster, client
from tests.unit.fuse.calls import ROOT, close, write
from tests.unit.fuse.calls import make as create
from tests.unit.fuse.calls import run as run_on_root
from tests.unit.fuse.live.test_mount_root import mounted

from nokv.client import AsyncClient
from nokv.errors import Stale
from nokv.types.commands import ReserveNames, TrimEvents
from nokv_fuse.live import path_history
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Changes

Change = Callable[[AsyncClient], Awaitable[object]]
LOG = "/a/run/b/c/log"
FILES = {"b/c/log": b"old"}


async def plain(fs: AsyncClient) -> None:
    await fs.publish("/a/run", FILES)


async def published(fs: AsyncClient) -> None:
    await plain(fs)
    await fs.publish("/a/run", FILES, mode="replace")


async def cloned(fs: AsyncClient) -> None:
    await fs.publish("/origin", FILES)
    await fs.clone("/origin", "/a/run")


async def below_a_rollback(fs: AsyncClient) -> None:
    await plain(fs)
    await fs.snapshots.create("/a", "first")
    await fs.rollback("/a", "first")


async def remove_each(fs: AsyncClient) -> None:
    await fs.unlink(LOG)
    for path in ("/a/run/b/c", "/a/run/b", "/a/run"):
        await fs.rmdir(path)


async def remove_tree(fs: AsyncClient) -> None:
    await fs.remove_tree("/a/run")


async def remove_above(fs: AsyncClient) -> None:
    await fs.remove_tree("/a")


async def remove_inside(fs: AsyncClient) -> None:
    await fs.remove_tree("/a/run/b")


async def move_to_trash(fs: AsyncClient) -> None:
    await fs.trash.put("/a/run")


async def make_again(fs: AsyncClient) -> None:
    await remove_tree(fs)
    await fs.mkdir("/a/run/b/c", parents=True)
    await fs.write_bytes(LOG, b"other")


async def publish_again(fs: AsyncClient) -> None:
    await remove_tree(fs)
    await plain(fs)


async def publish(fs: AsyncClient) -> None:
    await fs.publish("/a/run", FILES, mode="replace")


async def publish_and_keep(fs: AsyncClient) -> None:
    await fs.publish("/a/run", {}, mode="replace", trash=True)


async def publish_above(fs: AsyncClient) -> None:
    await fs.publish("/a", {"run/b/c/log": b"new"}, mode="replace", trash=True)


async def roll_back(fs: AsyncClient) -> None:
    await fs.snapshots.create("/a/run", "second")
    await fs.rollback("/a/run", "second")


async def accept(fs: AsyncClient) -> None:
    await fs.runs.accept((await fs.runs.start("/a/run")).name)


async def look_up(fs: LiveFilesystem, top: str) -> int:
    node = 1
    for name in LOG.removeprefix(top).strip("/").split("/"):
        node = (await fs.lookup(ROOT, node, name.encode())).node
    return node


def run(
    make: Change,
    change: Change,
    top: str,
    test: Callable[[LiveFilesystem, int, int], Awaitable[None]],
    *,
    looks: bool,
) -> None:
    """Open the log, change its directory, and pass the node and the handle to a test.

    `looks`: another program of the mount uses the path before the writer goes on.
    """

    async def main() -> None:
        async with client(1) as (cluster, other):
            cluster.internal(ReserveNames())
            await other.mkdir("/a")
            await make(other)
            fs = await mounted(other, top)
            node = await look_up(fs, top)
            handle = (await fs.open(ROOT, node, os.O_RDWR)).handle
            await change(other)
            if looks:
                with suppress(OSError):
                    await fs.follow_top()
                    await look_up(fs, top)
            await test(fs, node, handle)
            await fs.close()

    asyncio.run(main())


STATES = pytest.mark.parametrize(
    ("make", "top"),
    [
        *[(make, "/") for make in (plain, published, cloned, below_a_rollback)],
        *[(make, "/a/run") for make in (plain, cloned)],
    ],
)


@pytest.mark.long(keep=25)
@STATES
@pytest.mark.parametrize(
    "change",
    [
        remove_each,
        remove_tree,
        remove_above,
        remove_inside,
        move_to_trash,
        make_again,
        publish_again,
    ],
)
@pytest.mark.parametrize("looks", [False, True])
def test_a_writer_goes_on_after_a_removal(
    make: Change, top: str, change: Change, *, looks: bool
) -> None:
    async def test(fs: LiveFilesystem, node: int, handle: int) -> None:
        for offset in (3, 6):
            await write(fs, handle, offset, b"new")
            await fs.fsync(handle)
        await fs.fallocate(handle, 0, 0, 10)
        assert await fs.read(handle, 0, 100) == b"oldnewnew\0"
        assert (await fs.getattr(ROOT, node, None)).attr.size == 10
        await close(fs, handle)
        assert not fs.table.shared.losses

    run(make, change, top, test, looks=looks)


@pytest.mark.long(keep=19)
@STATES
@pytest.mark.parametrize("change", [publish, publish_and_keep, publish_above, roll_back, accept])
@pytest.mark.parametrize("looks", [False, True])
@pytest.mark.allow_logs("changes of .* were lost")
def test_a_writer_fails_after_a_replacement(
    make: Change, top: str, change: Change, *, looks: bool
) -> None:
    async def test(fs: LiveFilesystem, _: int, handle: int) -> None:
        await write(fs, handle, 3, b"new")
        with pytest.raises(Stale):
            await fs.fsync(handle)
        with pytest.raises(Stale):
            await close(fs, handle)

    run(make, change, top, test, looks=looks)


@pytest.mark.parametrize("top", ["/", "/a/run"])
@pytest.mark.parametrize("looks", [False, True])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_writer_goes_on_if_its_file_has_left_a_directory_in_time(
    top: str, *, looks: bool, is_replaced: bool
) -> None:
    async def move_out(other: AsyncClient) -> None:
        await other.rename(LOG, "/a/run/log")
        if is_replaced:
            await other.publish("/a/run/b", {"c/log": b"other"}, mode="replace")
        else:
            await other.remove_tree("/a/run/b")

    async def test(fs: LiveFilesystem, _: int, handle: int) -> None:
        await write(fs, handle, 3, b"new")
        await fs.fsync(handle)
        await close(fs, handle)
        reader = AsyncClient(fs.requests.core, fs.requests.options)
        assert await reader.read_bytes("/a/run/log") == b"oldnew"

    run(cloned, move_out, top, test, looks=looks)


def test_attributes_of_a_removed_file_change_unless_its_name_may_be_meant() -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        own, handle = await create(fs, b"own", b"data")
        await fs.fsync(handle)
        await fs.unlink(ROOT, 1, b"own")
        await fs.setattr(ROOT, own.node, Changes(uid=7), None)
        assert (await fs.getattr(ROOT, own.node, None)).attr.uid == 7
        named, handle = await create(fs, b"named", b"data")
        await fs.fsync(handle)
        await other.unlink("/named")
        with pytest.raises(Stale):
            await fs.setattr(ROOT, named.node, Changes(uid=7), None)

    run_on_root(test, valid_s=1000)


async def rename_away(fs: AsyncClient) -> None:
    await fs.mkdir("/kept")
    await fs.rename("/a/run", "/kept/final")


async def publish_there(fs: AsyncClient) -> None:
    await fs.publish("/kept/final", FILES, mode="replace")


async def roll_back_new_parent(fs: AsyncClient) -> None:
    await fs.snapshots.create("/kept", "s")
    await fs.rollback("/kept", "s")


async def publish_there_and_keep(fs: AsyncClient) -> None:
    await fs.publish("/kept", {}, mode="replace", trash=True)


async def accept_there(fs: AsyncClient) -> None:
    await fs.runs.accept((await fs.runs.start("/kept/final")).name)


async def tidy_and_publish(fs: AsyncClient) -> None:
    await fs.rmdir("/a")
    await publish_there(fs)


async def reuse_the_name_and_publish(fs: AsyncClient) -> None:
    await plain(fs)
    await publish_there(fs)


async def publish_and_move_on(fs: AsyncClient) -> None:
    await publish_there(fs)
    await fs.rename("/kept/final", "/last")
    await fs.rmdir("/kept")


async def move_the_file_and_publish(fs: AsyncClient) -> None:
    await fs.mkdir("/kept/final/other")
    await fs.rename("/kept/final/b/c/log", "/kept/final/other/log")
    await fs.publish("/kept/final/other", {}, mode="replace")


async def remove_new_parent(fs: AsyncClient) -> None:
    await fs.remove_tree("/kept")


async def trash_there(fs: AsyncClient) -> None:
    await fs.trash.put("/kept/final")


async def remove_the_file_there(fs: AsyncClient) -> None:
    await fs.unlink("/kept/final/b/c/log")


REMOVALS = [remove_new_parent, trash_there, remove_the_file_there]
REPLACEMENTS = [publish_there, publish_there_and_keep, roll_back_new_parent, accept_there]
REPLACEMENTS += [tidy_and_publish, reuse_the_name_and_publish, publish_and_move_on]
REPLACEMENTS += [move_the_file_and_publish]


@pytest.mark.more(keep=6)
@pytest.mark.long(keep=41)
@pytest.mark.parametrize("change", REMOVALS + REPLACEMENTS)
@pytest.mark.parametrize("make", [plain, cloned])
@pytest.mark.parametrize("top", ["/", "/a/run"])
@pytest.mark.parametrize("past", ["unwritten", "written", "written between", "trimmed", "busy"])
@pytest.mark.parametrize("looks", [False, True])
@pytest.mark.allow_logs("changes of .* were lost")
def test_a_rename_by_another_machine_hides_no_replacement(
    change: Change,
    make: Change,
    top: str,
    past: str,
    monkeypatch: pytest.MonkeyPatch,
    *,
    looks: bool,
) -> None:
    async def main() -> None:
        async with client(1) as (cluster, other):
            cluster.internal(ReserveNames())
            await other.mkdir("/a")
            await make(other)
            fs = await mounted(other, top, valid_s=0)
            handle = (await fs.open(ROOT, await look_up(fs, top), os.O_RDWR)).handle

            async def log() -> None:
                await write(fs, handle, 3, b"new")
                await fs.fsync(handle)

            if past != "unwritten":
                await log()
            if past == "trimmed":
                cluster.internal(TrimEvents((await other.mkdir("/later")).version + 1, 100))
            if past == "busy":
                monkeypatch.setattr(path_history, "VERSIONS", 20)
                for number in range(300):
                    await other.create(f"/{number}")
            await rename_away(other)
            if past == "written between":
                await log()
            await change(other)
            if looks:
                with suppress(OSError):
                    await fs.follow_top()
                    await look_up(fs, top)
            with nullcontext() if change in REMOVALS else pytest.raises(Stale):
                await log()
            await fs.close()

    asyncio.run(main())


@pytest.mark.allow_logs("changes of .* were lost")
def test_a_replacement_is_reported_without_any_event() -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.publish("/a", {"run/b/c/log": b"old"})
        handle = (await fs.open(ROOT, await look_up(fs, "/"), os.O_RDWR)).handle
        await rename_away(other)
        await publish_there(other)
        cluster.internal(TrimEvents(cluster.machine.version + 1, 100))
        await write(fs, handle, 3, b"new")
        with pytest.raises(Stale):
            await close(fs, handle)

    run_on_root(test)


async def replace_by_publish(fs: AsyncClient, path: str) -> None:
    await fs.publish(path, {}, mode="replace")


async def replace_by_rollback(fs: AsyncClient, path: str) -> None:
    await fs.snapshots.create(path, "s")
    await fs.rollback(path, "s")


async def replace_by_accept(fs: AsyncClient, path: str) -> None:
    await fs.runs.accept((await fs.runs.start(path)).name)


async def replace_renamed_parent(fs: AsyncClient, _: str) -> None:
    await rename_away(fs)
    await publish_there_and_keep(fs)


async def remove_directory(fs: AsyncClient, path: str) -> None:
    await fs.remove_tree(path)


async def remove_file_and_publish(fs: AsyncClient, path: str) -> None:
    await fs.unlink(f"{path}/log")
    await fs.publish("/unrelated", FILES)


@pytest.mark.long(keep=12)
@pytest.mark.parametrize(
    "steps",
    [
        "open link unlink",
        "link open unlink",
        "open link sync unlink",
        "open link unlink sync",
        "open link unlink stat",
        "open link overwrite",
        "open link remove-tree",
        "open link unlink-here",
        "open link overwrite-here",
        "open link unlink trim",
        "open link trim unlink",
        "open link trim overwrite",
        "open rename trim",
        "open trash-and-restore",
    ],
)
@pytest.mark.parametrize(
    "end",
    [
        *(replace_by_publish, replace_by_rollback, replace_by_accept, replace_renamed_parent),
        *(remove_directory, remove_file_and_publish),
    ],
)
@pytest.mark.parametrize("make", [plain, cloned])
@pytest.mark.allow_logs("changes of .* were lost")
def test_no_way_to_move_a_file_hides_a_replacement(steps: str, end, make: Change) -> None:
    async def test(cluster: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        cluster.internal(ReserveNames())
        await other.mkdir("/a")
        await make(other)
        await other.mkdir("/a/run/new")
        await other.create("/a/run/b/c/next")
        node = await look_up(fs, "/")
        parent = fs.nodes.get(node).name[0]
        for step in steps.split():
            match step:
                case "open":
                    handle = (await fs.open(ROOT, await look_up(fs, "/"), os.O_RDWR)).handle
                case "link":
                    await other.link(LOG, "/a/run/new/log")
                case "unlink":
                    await other.unlink(LOG)
                case "remove-tree":
                    await other.remove_tree("/a/run/b")
                case "unlink-here":
                    await fs.unlink(ROOT, parent, b"log")
                case "overwrite":
                    await other.rename("/a/run/b/c/next", LOG)
                case "overwrite-here":
                    await fs.rename(ROOT, parent, b"next", parent, b"log", 0)
                case "rename":
                    await other.rename(LOG, "/a/run/new/log")
                case "trash-and-restore":
                    await other.trash.put(LOG)
                    await other.trash.restore((await other.trash.list())[0])
                    await other.rename(LOG, "/a/run/new/log")
                case "sync":
                    await write(fs, handle, 3, b"one")
                    await fs.fsync(handle)
                case "stat":
                    await fs.getattr(ROOT, node, handle)
                case "trim":
                    cluster.internal(TrimEvents(cluster.machine.version + 1, 100))
        await write(fs, handle, 3, b"two")
        await end(other, "/a/run/new")
        is_unknown = steps.endswith("trim") and end is remove_directory
        is_removed = end in {remove_directory, remove_file_and_publish} and not is_unknown
        with nullcontext() if is_removed else pytest.raises(Stale):
            await close(fs, handle)

    run_on_root(test, valid_s=0)
