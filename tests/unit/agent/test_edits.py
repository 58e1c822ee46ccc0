"""Changes by agents, and undoing them, on a small cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from tests.unit.agent.reserving import cluster, served
from tests.unit.client.loopback import Cluster

import nokv
from nokv.agent import Verbs
from nokv.agent.edits import Changed
from nokv.agent.text.replace_diff import unified
from nokv.cli.main import main
from nokv.client import AsyncClient
from nokv.errors import (
    AlreadyExists,
    EvidenceGone,
    GenerationMismatch,
    InvalidArgument,
    NokvError,
    NotADirectory,
    NotFound,
    NotSupported,
    OutsideRoot,
    QuotaExceeded,
)
from nokv.types.trash import ExpireTrash
from nokv.types.values import Caller

ALICE = Caller(1000, 1000)


def run(test: Callable[[Cluster, AsyncClient, Verbs[AsyncClient]], Awaitable[None]]) -> None:
    """Run a test with root's client, and the edits of another user who owns /a."""

    async def main() -> None:
        async with cluster() as running, running.connect() as fs:
            await fs.mkdir("/a")
            await fs.chown("/a", 1000, 1000)
            async with running.connect(caller=ALICE, root="/a") as own:
                await test(running, fs, Verbs(own))

    asyncio.run(main())


def test_a_citation_of_lines_does_not_replace_or_remove_the_file() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        line = (await edits.write("/a/f", "one\ntwo\n")).uri + "#L2"
        with pytest.raises(InvalidArgument):
            await edits.write(line, "2\n")
        with pytest.raises(InvalidArgument):
            await edits.remove(line)
        await edits.edit(line, "two", "2")
        assert await fs.read("/a/f") == b"one\n2\n"

    run(test)


def test_no_file_gets_a_name_that_ends_with_a_slash() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        made = await edits.write("/a/d/f", "text")
        with pytest.raises(InvalidArgument):
            await edits.write("/a/new/", "text")
        with pytest.raises(InvalidArgument):
            await edits.move(made.uri, "/a/archive/")
        await edits.move("/a/d/", "/a/e/")
        assert await fs.listdir("/a") == ["e"]

    run(test)


def test_a_write_and_its_undo() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        first = await edits.write("/a/f", "one\n")
        second = await edits.write(first.uri, "two\n")
        await fs.chmod("/a/f", 0o600)
        assert "-one\n+two\n" in (await edits.diff(second.undo)).diff
        before = await fs.stat("/a/f")
        undone = await edits.undo(second.undo)
        after = await fs.stat("/a/f")
        assert await fs.read("/a/f") == b"one\n"
        assert (after.inode, after.mode, after.uid) == (before.inode, before.mode, 1000)
        assert undone.uri.endswith(f"/a/f@generation:{after.generation}")
        redone = await edits.undo(undone.undo)
        assert await fs.read("/a/f") == b"two\n"
        await edits.undo((await edits.undo(redone.undo)).undo)
        assert await fs.read("/a/f") == b"two\n"

    run(test)


def test_undoing_a_new_file_removes_it_and_undoing_that_restores_it() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        made = await edits.write("/a/f", "\0binary")
        assert "binary" in (await edits.diff(made.undo)).diff
        gone = await edits.undo(made.undo)
        assert not await fs.exists("/a/f")
        back = await edits.undo(gone.undo)
        assert back.uri == made.uri
        await edits.undo(back.undo)
        assert not await fs.exists("/a/f")

    run(test)


def test_of_two_agents_that_edit_one_file_one_is_refused() -> None:
    async def test(running: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        made = await edits.write("/a/f", "a = 1\nb = 2\n")
        async with running.connect(caller=ALICE, root="/a") as own:
            others = Verbs(own)
            results = await asyncio.gather(
                edits.edit(made.uri, "a = 1", "a = 3"),
                others.edit(made.uri, "b = 2", "b = 4"),
                return_exceptions=True,
            )
        [error] = [one for one in results if isinstance(one, BaseException)]
        assert isinstance(error, GenerationMismatch)
        assert error.hint
        assert (await fs.read("/a/f")).count(b"=") == 2

    run(test)


def test_an_undo_is_refused_once_the_file_changed() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        made = await edits.write("/a/f", "one")
        changed = await edits.write(made.uri, "two")
        await fs.append("/a/f", b"!")
        for number in (made.undo, changed.undo):
            with pytest.raises(GenerationMismatch):
                await edits.undo(number)
        assert await fs.read("/a/f") == b"two!"

    run(test)


def test_changes_of_one_file_are_undone_newest_first_and_redone() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        async def files() -> dict[str, bytes]:
            return {name: await fs.read(f"/a/{name}") for name in await fs.listdir("/a")}

        steps: list[Callable[[str], Awaitable[Changed]]] = [
            lambda uri: edits.write(uri, "1"),
            lambda uri: edits.edit(uri, "1", "2"),
            lambda uri: edits.move(uri, "/a/g"),
            lambda uri: edits.write(uri, "3"),
            lambda uri: edits.edit(uri, "3", "4"),
            edits.remove,
        ]
        uri, history = "/a/f", []
        for step in steps:
            before = await files()
            # Each change is undone and redone once, so the next one is based on restored contents.
            done = await edits.undo((await edits.undo((await step(uri)).undo)).undo)
            uri = done.uri
            history.append((done.undo, before))
        for _round in range(3):
            undone = []
            for number, wanted in reversed(history):
                before = await files()
                undone.append(((await edits.undo(number)).undo, before))
                assert await files() == wanted
            history = undone

    run(test)


def test_no_undo_passes_a_change_that_was_not_undone() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        first = await edits.write((await edits.write("/a/f", "1")).uri, "2")
        second = await edits.write(first.uri, "3")
        with pytest.raises(GenerationMismatch):
            await edits.undo(first.undo)
        await edits.undo(second.undo)
        await Verbs(fs).write((await edits.stat("/a/f")).uri, "root's")
        third = await edits.write((await edits.stat("/a/f")).uri, "4")
        await edits.undo(third.undo)
        with pytest.raises(GenerationMismatch):
            await edits.undo(first.undo)
        assert await fs.read("/a/f") == b"root's"

    run(test)


def test_new_files_get_the_directories_above_them() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        made = await edits.write("/a//b/./c/f", "one")
        assert made.uri.startswith("nokv-native:///a/b/c/f@")
        moved = await edits.move(made.uri, "/a/d/e/f")
        assert await fs.read("/a/d/e/f") == b"one"
        await edits.undo(moved.undo)
        assert await fs.read("/a/b/c/f") == b"one"
        with pytest.raises(NotADirectory):
            await edits.write("/a/b/c/f/g", "two")
        with pytest.raises(NotFound):
            await edits.move("/a/missing", "/a/new/f")
        assert not await fs.exists("/a/new")
        for change in (edits.remove(""), edits.write("", "x"), edits.move(made.uri, "")):
            with pytest.raises(InvalidArgument):
                await change

    run(test)


def test_a_refused_change_leaves_no_new_directories() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        await edits.write("/a/d/f", "one")
        await fs.set_quota("/a", size_bytes=10)
        with pytest.raises(QuotaExceeded):
            await edits.write("/a/d/q/w/f", "x" * 500)
        with pytest.raises(InvalidArgument):
            await edits.move("/a/d", "/a/d/old/v1/d")
        assert await fs.listdir("/a/d") == ["f"]

    run(test)


def test_undoing_all_changes_restores_the_tree_and_redoing_works() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        changes = [await edits.write("/a/out/old", "old"), await edits.remove("/a/out")]
        changes.append(await edits.write("/a/out/x/new", "new"))
        changes.append(await edits.move(changes[-1].uri, "/a/kept/y/new"))
        undone = [await edits.undo(one.undo) for one in changes[:0:-1]]
        assert [one async for one in fs.glob("/a/**")] == ["/a", "/a/out", "/a/out/old"]
        for one in reversed(undone):
            await edits.undo(one.undo)
        assert await fs.read("/a/kept/y/new") == b"new"

    run(test)


def test_an_undo_spares_another_directory_of_the_same_name() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        await edits.write("/a/draft/f", "mine")
        moved = await edits.move("/a/draft", "/a/final")
        restored = await edits.undo((await edits.remove("/a/final")).undo)
        await fs.rename("/a/final", "/a/archive")
        for make in (fs.mkdir, fs.create):
            await make("/a/final")
            for change in (moved, restored):
                with pytest.raises(GenerationMismatch):
                    await edits.undo(change.undo)
            await fs.trash.put("/a/final")
        await fs.rename("/a/archive", "/a/final")
        await edits.undo(moved.undo)
        assert await fs.listdir("/a") == ["draft"]

    run(test)


def test_a_diff_counts_lines_and_shows_bytes_as_diff_does() -> None:
    found = unified("/f", b"1%\r2%\x0c\ncaf\xe9\n", "1%\r2%\x0c\ncaf\ufffd".encode())
    assert found.split("\n")[2:] == [
        *("@@ -1,2 +1,2 @@", " 1%\r2%\x0c", "-caf\\xe9", "+caf\ufffd"),
        *("\\ No newline at end of file", ""),
    ]


def test_a_diff_of_a_long_file_has_only_the_changes() -> None:
    text = b"".join(b"%d\n" % number for number in range(30_000))
    found = unified("/f", text, text.replace(b"\n25000\n", b"\nnew\n")).splitlines()
    assert [line for line in found[2:] if line[0] in "+-"] == ["-25000", "+new"]
    assert not unified("/f", text, text)


def test_an_edit_needs_exactly_one_match() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        made = await edits.write("/a/f", "aaa\nb\r\nc\n")
        for old, words in (("aa", "lines 1, 1"), ("x", "does not contain"), ("", "not contain")):
            with pytest.raises(InvalidArgument, match=words):
                await edits.edit(made.uri, old, "y")
        await edits.edit(made.uri, "b\r\n", "")
        assert await fs.read("/a/f") == b"aaa\nc\n"
        with pytest.raises(GenerationMismatch):
            await edits.edit(made.uri, "c", "d")
        with pytest.raises(NotFound):
            await edits.edit("/a/none", "c", "d")

    run(test)


def test_moves_and_removals_of_files_and_directories() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        made = await edits.write("/a/f", "text")
        moved = await edits.move(made.uri, "/a/g")
        assert moved.uri == made.uri.replace("/a/f", "/a/g")
        with pytest.raises(NotFound):
            await edits.remove(made.uri)
        await fs.mkdir("/a/d/e", parents=True)
        await fs.chown("/a/d", 1000, 1000)
        with pytest.raises(AlreadyExists):
            await edits.move("/a/d", "/a/g")
        away = await edits.move("/a/d", "/a/d2")
        gone = await edits.remove("/a/d2")
        assert (await edits.diff(gone.undo)).diff == "removed /a/d2\n"
        back = await edits.undo(gone.undo)
        await edits.undo((await edits.undo(back.undo)).undo)
        await edits.undo(away.undo)
        assert await fs.exists("/a/d/e")
        await edits.undo(moved.undo)
        removed = await edits.remove(made.uri)
        assert "-text" in (await edits.diff(removed.undo)).diff
        await fs.create("/a/f")
        with pytest.raises(AlreadyExists):
            await edits.undo(removed.undo)
        await fs.remove("/a/f")
        assert (await edits.undo(removed.undo)).uri == made.uri
        assert await fs.read("/a/f") == b"text"

    run(test)


def test_nothing_outside_the_root_can_be_changed_or_compared() -> None:
    async def test(running: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        await fs.mkdir("/b")
        await fs.chown("/b", 1000, 1000)
        await fs.symlink("/b/f", "/a/link")
        async with running.connect(caller=ALICE) as free:
            other = await Verbs(free).write("/b/f", "secret")
        for change in (
            edits.write("/b/g", "x"),
            edits.move(other.uri, "/a/f"),
            edits.undo(other.undo),
            edits.diff(other.undo),
        ):
            with pytest.raises(OutsideRoot):
                await change
        with pytest.raises(NotSupported):
            await edits.write("/a/link", "x")
        assert await fs.read("/b/f") == b"secret"

    run(test)


def test_changes_expire_with_the_trash() -> None:
    async def test(running: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        made = await edits.write("/a/f", "one")
        changed = await edits.write(made.uri, "two")
        assert await fs.listdir("/.nokv/undo-1000") == []
        assert await fs.listdir("/") == ["a"]
        await fs.trash.keep(0)
        running.internal(ExpireTrash(100))
        for number in (changed.undo, made.undo, 1, 0, -1, 2**62, 2**70):
            with pytest.raises(NotFound):
                await edits.undo(number)

    run(test)


def test_the_list_of_the_trash_shows_only_what_was_removed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with served(tmp_path) as address:
        with nokv.connect_sync(address) as fs:
            made = Verbs(fs).write("/f", "one")
            Verbs(fs).remove(made.uri)
        assert main(["trash", "list", "--cluster", address]) == 0
        [line] = capsys.readouterr().out.splitlines()
        assert "/f" in line


def test_a_workspace_in_the_root() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        await fs.workspaces.create("/a/w", 0o777)
        made = await edits.write("/a/w/f", "one")
        changed = await edits.write(made.uri, "two")
        back = await edits.undo(changed.undo)
        assert await fs.read("/a/w/f") == b"one"
        removed = await edits.remove(back.uri)
        await edits.undo(removed.undo)
        assert await fs.read("/a/w/f") == b"one"

    run(test)


def test_without_the_reserved_directory_nothing_changes() -> None:
    async def test(_: Cluster, fs: AsyncClient, edits: Verbs[AsyncClient]) -> None:
        await fs.rename("/.nokv", "/old")
        with pytest.raises(NokvError) as caught:
            await edits.write("/a/f", "one")
        assert "/.nokv" in caught.value.hint
        assert not await fs.exists("/a/f")

    run(test)


def test_a_change_through_a_link_names_the_target():
    async def test(_: Cluster, fs: AsyncClient, agent: Verbs[AsyncClient]) -> None:
        made = await agent.write("/a/target", "1")
        await fs.symlink("target", "/a/link")
        uri = (await agent.read("/a/link")).uri
        for change in (
            agent.edit(uri, "1", "2"),
            agent.edit("/a/link", "1", "2"),
            agent.write(uri, "2"),
            agent.write("/a/link", "2"),
            agent.move(uri, "/a/other"),
            agent.remove(uri),
        ):
            with pytest.raises(NotSupported) as refused:
                await change
            assert "target" in refused.value.message
        await agent.remove("/a/link")
        assert (await agent.stat("/a/target")).uri == made.uri

    run(test)


def test_errors_do_not_show_the_steps_of_a_change():
    async def test(_: Cluster, __: AsyncClient, agent: Verbs[AsyncClient]) -> None:
        removed = await agent.remove((await agent.write("/a/f", "1")).uri)
        await agent.write("/a/f", "2")
        with pytest.raises(AlreadyExists) as refused:
            await agent.undo(removed.undo)
        assert refused.value.message.startswith("/a/f")

    run(test)


def test_after_an_edit_diff_has_the_old_text_and_only_cite_keeps_the_citation():
    async def test(_: Cluster, __: AsyncClient, agent: Verbs[AsyncClient]) -> None:
        first = await agent.write("/a/f", "1\n")
        second = await agent.edit(first.uri, "1", "2")
        await agent.cite(second.uri)
        await agent.edit(second.uri, "2", "3")
        with pytest.raises(EvidenceGone):
            await agent.resolve(first.uri)
        assert "-1\n" in (await agent.diff(second.undo)).diff
        assert (await agent.resolve(second.uri)).lines == [(1, "2")]

    run(test)
