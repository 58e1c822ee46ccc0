"""The trash through a client and the command line."""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.unit.client.loopback import Cluster, client

from nokv.cli.namespace import names, trash
from nokv.client import AsyncClient
from nokv.errors import (
    AlreadyExists,
    CopyTooLarge,
    InvalidArgument,
    NotFound,
    NotPermitted,
    QuotaExceeded,
    ReadOnly,
    UsageError,
)
from nokv.types.values import Caller


def run(test: Callable[[AsyncClient, Cluster], Awaitable[None]]) -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.mkdir("/d/in", parents=True)
            await fs.write_bytes("/d/in/f", bytes(10_000))
            await fs.write_bytes("/d/g", b"g")
            await test(fs, running)

    asyncio.run(main())


def parsed(add: Callable[[argparse.ArgumentParser], None], *words: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    add(parser)
    return parser.parse_args(words)


def test_in_and_out() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        entry = await fs.trash.put("/d")
        assert entry is not None
        assert await fs.listdir("/") == []
        assert (await fs.usage("/")).entries == 0
        [row] = await fs.trash.list()
        assert (row.path, row.entries, row.size_bytes) == (b"/d", 3, 10_001)
        attr = await fs.trash.restore(entry)
        assert (await fs.stat("/d")).inode == attr.inode
        assert await fs.read("/d/in/f") == bytes(10_000)
        entry = await fs.trash.put("/d/g")
        assert entry is not None
        await fs.trash.restore((entry.view, entry.trash), "/elsewhere")
        assert await fs.read("/elsewhere") == b"g"
        with pytest.raises(NotFound):
            await fs.trash.restore(entry)
        await fs.trash.put("/elsewhere")
        await fs.create("/elsewhere")
        [row] = await fs.trash.list()
        with pytest.raises(AlreadyExists):
            await fs.trash.restore(row)
        assert await fs.trash.put("/none", missing_ok=True) is None
        with pytest.raises(NotFound):
            await fs.trash.put("/none")
        await fs.workspaces.create("/ws")
        await fs.trash.put("/ws")
        await fs.trash.restore(next(one for one in await fs.trash.list() if one.path == b"/ws"))
        assert await fs.listdir("/ws") == []

    run(test)


@pytest.mark.long
def test_empty_and_keep() -> None:
    async def test(fs: AsyncClient, running: Cluster) -> None:
        for number in range(1500):
            await fs.create(f"/n{number}")
        await asyncio.gather(*(fs.trash.put(f"/n{number}") for number in range(1500)))
        await fs.chmod("/", 0o777)
        async with running.connect(caller=Caller(uid=5)) as other:
            await other.create("/mine")
            await other.trash.put("/mine")
            assert [row.path for row in await other.trash.list()] == [b"/mine"]
            foreign = (await fs.trash.list())[0]
            with pytest.raises(NotPermitted):
                await other.trash.restore(foreign)
            with pytest.raises(NotPermitted):
                await other.trash.empty([foreign])
            with pytest.raises(NotPermitted):
                await other.trash.keep(1)
            assert await other.trash.empty() == 1
        rows = await fs.trash.list()
        assert len(rows) == 1500
        assert await fs.trash.empty(rows[:2]) == 2
        assert await fs.trash.empty() == 1498
        assert await fs.trash.list() == ()
        await fs.trash.keep(60)
        for bad in (-1.0, float("nan"), 1e11):
            with pytest.raises(InvalidArgument):
                await fs.trash.keep(bad)
        async with fs.pinned() as view:
            with pytest.raises(ReadOnly):
                await getattr(view, "unlink")("/x")  # noqa: B009

    run(test)


def test_the_command_line(capsys: pytest.CaptureFixture[str]) -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        def said() -> list[str]:
            return capsys.readouterr().out.splitlines()

        rm, add = names.add_rm, trash.add_trash
        assert await names._rm(fs, parsed(rm, "--trash", "/d/g", "/d/in")) == 0
        assert await names._rm(fs, parsed(rm, "--trash", "/none")) == 1
        assert await names._rm(fs, parsed(rm, "--trash", "-f", "/none")) == 0
        await trash._list(fs, parsed(add, "list"))
        first, second = said()
        assert first.split()[-3:] == ["/d/g", "1", "B"]
        assert second.endswith("  /d/in  1 entry, 9.8 KiB")
        await trash._list(fs, parsed(add, "list", "--json"))
        rows = [json.loads(row) for row in said()]
        assert [(row["path"], row["type"]) for row in rows] == [
            ("/d/g", "file"),
            ("/d/in", "directory"),
        ]
        assert await trash._restore(fs, parsed(add, "restore", "/d/in/", "/d/none")) == 1
        assert [line.partition(",")[0] for line in said()] == ["restored /d/in"]
        assert await fs.read("/d/in/f") == bytes(10_000)
        words = ("restore", rows[0]["id"], "--to", "/h")
        assert await trash._restore(fs, parsed(add, *words)) == 0
        assert await fs.read("/h") == b"g"
        with pytest.raises(UsageError):
            await trash._restore(fs, parsed(add, "restore", "a", "b", "--to", "/h"))
        await fs.trash.put("/h")
        await fs.create("/h")
        await fs.trash.put("/h")
        said()
        await trash._empty(fs, parsed(add, "empty", "--older-than", "1h"))
        assert said() == ["0 entries deleted permanently"]
        await trash._restore(fs, parsed(add, "restore", "/h"))
        assert await fs.read("/h") == b""  # the newest of that path
        said()
        await trash._empty(fs, parsed(add, "empty", "/h"))
        assert said() == ["1 entry deleted permanently"]
        assert await trash._keep(fs, parsed(add, "keep", "30d")) == 0

    run(test)


def test_an_age_selects_among_all_entries_of_a_path(monkeypatch) -> None:
    async def test(fs: AsyncClient, _cluster) -> None:
        for path in ("/other", "/last", "/last", "/last"):
            await fs.create(path)
            await fs.trash.put(path)
        other, *_, newest = await fs.trash.list()
        later = SimpleNamespace(time_ns=lambda: newest.trashed_wall_ns - 1 + 10**9)
        monkeypatch.setattr("nokv.client.shell.trash.time", later)
        await trash._empty(fs, parsed(trash.add_trash, "empty", "--older-than", "1s", "/last"))
        assert await fs.trash.list() == (other, newest)

    run(test)


async def _rollback(fs: AsyncClient) -> None:
    await fs.rollback("/d/w", await fs.rollback("/d/w", "empty"))


async def _accept(fs: AsyncClient) -> None:
    await fs.mkdir("/.nokv", 0o1777)
    await fs.runs.accept((await fs.runs.start("/d/w")).name)


async def _remove_above(fs: AsyncClient) -> None:
    await fs.remove_tree("/d")
    await fs.mkdir("/d/w", parents=True)


async def _empty_replaced(fs: AsyncClient) -> None:
    done = await fs.publish("/d/w", {}, "replace", trash=True)
    assert done.replaced is not None
    await fs.trash.empty([done.replaced])


ENDS: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "rollback": _rollback,
    "accept": _accept,
    "replace": lambda fs: fs.publish("/d/w", {}, "replace"),
    "replace to the trash": lambda fs: fs.publish("/d/w", {}, "replace", trash=True),
    "empty what was replaced": _empty_replaced,
    "remove above": _remove_above,
}


@pytest.mark.long(keep=4)
@pytest.mark.parametrize("view", [False, True])
@pytest.mark.parametrize("end", ENDS)
def test_entries_outlive_their_directory(end: str, view: bool) -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        await (fs.workspaces.create("/d/w") if view else fs.mkdir("/d/w"))
        await fs.snapshots.create("/d/w", "empty")
        await fs.publish("/d/w/tree", {"f": b"in a tree"})
        await fs.write_bytes("/d/w/file", bytes(10_000), mode=0o640)
        await fs.setxattr("/d/w/file", "user.a", b"1")
        await fs.symlink("nowhere", "/d/w/link")
        was = await fs.stat("/d/w/file")
        entries = [await fs.trash.put(f"/d/w/{name}") for name in ("tree", "file", "link")]
        await ENDS[end](fs)
        for entry in entries:
            assert entry is not None
            await fs.trash.restore(entry)
        assert await fs.listdir("/d/w") == ["file", "link", "tree"]
        assert await fs.read("/d/w/tree/f") == b"in a tree"
        assert await fs.read("/d/w/file") == bytes(10_000)
        assert await fs.getxattr("/d/w/file", "user.a") == b"1"
        assert await fs.readlink("/d/w/link") == "nowhere"
        now = await fs.stat("/d/w/file")
        assert (now.mode, now.mtime_ns) == (was.mode, was.mtime_ns)
        assert {row.path for row in await fs.trash.list()} <= {b"/d/w"}

    run(test)


def test_an_exchange_with_another_view_fits_a_full_quota() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        await fs.snapshots.create("/d", "before")
        done = await fs.publish("/d/in", {"new": b"2"}, "replace", trash=True)
        assert done.replaced is not None
        await fs.rollback("/d", "before")
        await fs.rename("/d/in/f", "/d/in/renamed")
        await fs.set_quota("/d", entries=3)
        with pytest.raises(QuotaExceeded):
            await fs.trash.restore(done.replaced, "/d/second")
        assert len(await fs.trash.list()) == 1
        replaced = await fs.trash.exchange(done.replaced)
        assert replaced is not None
        assert await fs.listdir("/d/in") == ["f"]
        assert [row.trash for row in await fs.trash.list()] == [replaced.trash]

    run(test)


def test_a_restore_without_its_directory_keeps_the_entry() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        await fs.clone("/d", "/w")
        entry = await fs.trash.put("/w/g")
        assert entry is not None
        await fs.trash.put("/w")
        with pytest.raises(NotFound):
            await fs.trash.restore(entry)
        await fs.trash.restore(entry, "/g")
        assert await fs.read("/g") == b"g"

    run(test)


def test_a_file_too_large_for_one_copy_reaches_another_view(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        monkeypatch.setattr(
            "nokv.state.ops.contents.copy._read_whole", Mock(side_effect=CopyTooLarge(""))
        )
        await fs.workspaces.create("/w")
        entry = await fs.trash.put("/d/in/f")
        assert entry is not None
        await fs.trash.restore(entry, "/w/f")
        assert await fs.read("/w/f") == bytes(10_000)
        assert await fs.trash.list() == ()

    run(test)


@pytest.mark.parametrize("how", ["restore", "rename"])
def test_a_read_only_file_keeps_group_and_attributes_in_another_view(how: str) -> None:
    async def test(root: AsyncClient, running: Cluster) -> None:
        await root.chmod("/d", 0o777)
        async with running.connect(caller=Caller(7, 7, (8,))) as fs:
            await fs.workspaces.create("/d/w")
            await fs.write_bytes("/d/own", b"x")
            await fs.setxattr("/d/own", "user.a", b"1")
            await fs.chown("/d/own", gid=8)
            await fs.chmod("/d/own", 0o440)
            if how == "rename":
                await fs.rename("/d/own", "/d/w/own")
            else:
                entry = await fs.trash.put("/d/own")
                assert entry is not None
                await fs.trash.restore(entry, "/d/w/own")
            attr = await fs.stat("/d/w/own")
            assert (attr.gid, attr.mode & 0o777) == (8, 0o440)
            assert await fs.getxattr("/d/w/own", "user.a") == b"1"

    run(test)
