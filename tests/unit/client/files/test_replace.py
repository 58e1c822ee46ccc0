"""Replacing a directory by a publish, through a client and the command line."""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from tests.unit.client.loopback import cluster

from nokv.cli import output
from nokv.cli.namespace import publish as command
from nokv.cli.namespace import trash
from nokv.client import AsyncClient
from nokv.client.files import publish
from nokv.errors import AlreadyExists, InvalidArgument, NotSupported, QuotaExceeded
from nokv.types.formats import STATE_FORMAT


def run(test: Callable[[AsyncClient], Awaitable[None]], number: int = STATE_FORMAT) -> None:
    async def main() -> None:
        async with cluster(state_format=number) as running, running.connect() as fs:
            await test(fs)

    asyncio.run(main())


def parsed(add: Callable[[argparse.ArgumentParser], None], *words: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    add(parser)
    parser.set_defaults(cluster=None)
    return parser.parse_args(words)


async def undo(fs: AsyncClient, printed: str) -> int:
    """Run the command that a shell makes of the last printed line."""
    typed = printed.splitlines()[-1].partition(": ")[2]
    shell = await asyncio.to_thread(
        subprocess.run, ["bash", "-c", f'nokv() {{ printf "%s\\0" "$@"; }}; {typed}'],
        capture_output=True, check=True,
    )  # fmt: skip
    action, *words = shell.stdout.decode("utf-8", "surrogateescape").split("\0")[:-1]
    assert action == "trash"
    return await trash._restore(fs, parsed(trash.add_trash, *words))


@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("batch", [3, 256])
def test_every_size_replaces_alike(monkeypatch: pytest.MonkeyPatch, count: int, batch: int) -> None:
    monkeypatch.setattr(publish, "BATCH_OPS", batch)

    async def test(fs: AsyncClient) -> None:
        await fs.publish("/d", {"old": b"old"})
        await fs.set_quota("/d", entries=50)
        await fs.chmod("/d", 0o711)
        await fs.setxattr("/d", "user.a", b"1")
        await fs.snapshots.create("/d", "before")
        new = {f"sub/{n}": b"%d" % n for n in range(count)}
        done = await fs.publish("/d", new, "replace", trash=True)
        assert done.replaced is not None
        assert (done.replaced.entries, done.replaced.size_bytes) == (1, 3)
        attr = await fs.stat("/d")
        assert (attr.mode & 0o777, await fs.getxattr("/d", "user.a")) == (0o711, b"1")
        assert (await fs.quota("/d")).entries_max == 50
        added = [f"A sub/{name}" for name in sorted(map(str, range(count)))]
        assert [f"{one.kind} {one.path}" async for one in fs.diff("before")] == [
            "D old", "A sub", *added
        ]  # fmt: skip
        again = await fs.trash.exchange(done.replaced)
        assert await fs.listdir("/d") == ["old"]
        assert again is not None
        await fs.trash.exchange(again)
        assert len(await fs.listdir("/d/sub")) == count
        await fs.rollback("/d", "before")
        assert await fs.listdir("/d") == ["old"]
        done = await fs.publish("/d", new, "replace")
        assert done.replaced is not None
        assert not done.replaced.trash

    run(test)


def test_trash_is_refused_before_anything_is_lost() -> None:
    async def test(fs: AsyncClient) -> None:
        await fs.publish("/d", {"old": b"old"})
        with pytest.raises(NotSupported):
            await fs.publish("/d", {"new": b"new"}, "replace", trash=True)
        with pytest.raises(InvalidArgument):
            await fs.publish("/e", {"new": b"new"}, trash=True)
        assert await fs.listdir("/d") == ["old"]
        assert (await fs.publish("/d", {"new": b"new"}, "replace")).replaced is None

    run(test, 1)


def test_the_command_line_prints_the_way_back(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def test(fs: AsyncClient) -> None:
        async def run_publish(*words: str) -> str:
            assert await command._publish(fs, parsed(command.add_publish, *words)) == 0
            return capsys.readouterr().out

        local = tmp_path / "run-7"
        local.mkdir()
        (local / "a").write_bytes(b"1")
        for path in ("/plain", '/it\'s $HOME; \\ "x"', "/new\nline\t\udcff", "/-r"):
            assert "undo" not in await run_publish(str(local), path)
            (local / "b").write_bytes(b"2")
            said = await run_publish(str(local), path, "--replace")
            assert "replaced 1 entry, kept in the trash for 7 d" in said
            assert await undo(fs, said) == 0
            assert await fs.listdir(path) == ["a"]
            assert await undo(fs, capsys.readouterr().out) == 0
            assert await fs.listdir(path) == ["a", "b"]
            await fs.remove_tree(path)
            assert await undo(fs, capsys.readouterr().out) == 0
            assert await fs.listdir(path) == ["a"]
            (local / "b").unlink()
            capsys.readouterr()
        row = json.loads(await run_publish(str(local), "/plain", "--replace", "--json"))
        assert row["replaced"]["trash"] is not None
        entries = len(await fs.trash.list())
        said = await run_publish(str(local), "/plain", "--replace", "--no-trash")
        assert "deleted" in said
        assert len(await fs.trash.list()) == entries
        await fs.trash.keep(0)
        assert "deleted" in await run_publish(str(local), "/plain", "--replace")

    run(test)


def test_at_format_1_a_snapshot_keeps_the_replaced_contents(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def test(fs: AsyncClient) -> None:
        await fs.publish("/d", {"a": b"", "b": b""})
        words = (str(tmp_path), "/d", "--replace")
        assert await command._publish(fs, parsed(command.add_publish, *words)) == 0
        (kept,) = await fs.snapshots.list()
        assert kept.name in capsys.readouterr().err
        assert (await fs.listdir("/d"), await fs.at(kept.name).listdir("/d")) == ([], ["a", "b"])
        await fs.publish("/d", {"a": b"", "b": b""}, "merge")
        assert await command._publish(fs, parsed(command.add_publish, *words, "--no-trash")) == 0
        assert "replaced 2 entries" in capsys.readouterr().out
        assert await fs.runs.list() == ()
        with pytest.raises(NotSupported):
            await fs.trash.exchange(await fs.trash.put("/d"))

    run(test, 1)


def test_the_hint_names_the_place_inside_and_the_loss(tmp_path: Path) -> None:
    async def test(fs: AsyncClient) -> None:
        local = tmp_path / "run 7"
        local.mkdir()
        await fs.publish("/models", {"a/b": b"", "c": b""})
        await fs.mkdir("/empty")

        async def hint(path: str) -> str:
            with pytest.raises(AlreadyExists) as caught:
                await command._publish(fs, parsed(command.add_publish, str(local), path))
            return caught.value.hint

        inside = shlex.join(["nokv", "publish", str(local), "/models/run 7"])
        assert inside in await hint("/models")
        assert "3 entries" in await hint("/models/")
        await fs.publish("/models/run 7", {"x": b""})
        assert "publish" not in await hint("/models/run 7")
        assert "1 entry" in await hint("/models/run 7")
        with pytest.raises(AlreadyExists) as caught:
            await fs.publish("/models", {"x": b""})
        assert "5 entries" in caught.value.hint

    run(test)


def test_commands_are_for_the_same_cluster() -> None:
    options = argparse.Namespace(cluster="a:1,b:2")
    assert output.command(options, "ls", "/a b") == "nokv ls '/a b' --cluster a:1,b:2"


def test_fewer_files_fit_where_there_are_too_many() -> None:
    async def test(fs: AsyncClient) -> None:
        await fs.mkdir("/q")
        await fs.publish("/q/t", {f"f{n}": b"x" for n in range(9)})
        await fs.set_quota("/q", entries=5)
        await fs.publish("/q/t", {f"f{n}": b"y" for n in range(6)}, "replace")
        assert (await fs.usage("/q")).entries == 7
        with pytest.raises(QuotaExceeded):
            await fs.publish("/q/t", {f"f{n}": b"y" for n in range(7)}, "replace")

    run(test)
