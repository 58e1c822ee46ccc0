"""`fs.diff`, `fs.history`, `fs.revert` against the real state machine."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from msgspec import structs
from tests.unit.client.loopback import client

from nokv.client import AsyncClient, Difference
from nokv.client.versions import diff as module
from nokv.client.versions import file_history
from nokv.errors import (
    GenerationMismatch,
    InvalidArgument,
    NotFound,
    ReadOnly,
    ResultTooLarge,
    SnapshotGone,
)
from nokv.types.diffs import Changed, Holder, HolderKind, Showing
from nokv.types.limits import BLOCK_BYTES
from nokv.types.values import Caller, FileType


def run(test: Callable[[AsyncClient], Awaitable[None]]) -> None:
    async def main() -> None:
        async with client() as (_, fs):
            await test(fs)

    asyncio.run(main())


async def told(fs: AsyncClient, *sides: str, expand: bool = True) -> list[str]:
    """Return a line of each difference."""
    return [_line(change) async for change in fs.diff(*sides, expand=expand)]


def _line(change: Difference) -> str:
    old = f" < {change.old_path}" if change.old_path is not None else ""
    return f"{change.kind} {change.path}{old}"


async def planted(fs: AsyncClient) -> None:
    """Make a tree, with a workspace in it, and a snapshot `one` of all of it."""
    await fs.mkdir("/run/a/in", parents=True)
    await fs.mkdir("/run/b")
    for path in ("/run/a/f", "/run/a/in/g", "/run/b/h", "/run/b.txt"):
        await fs.write_bytes(path, path.encode())
    await fs.workspaces.create("/run/w")
    await fs.write_bytes("/run/w/x", b"x")
    await fs.snapshots.create("/run", "one")


def test_a_diff_is_in_the_order_of_paths() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.write_bytes("/run/b.txt", b"other")
        await fs.create("/run/b/z")
        await fs.write_bytes("/run/w/x", b"yy")
        await fs.rename("/run/a", "/run/b/moved")
        await fs.unlink("/run/b/moved/f")
        assert (
            await told(fs, "one", "/run")
            == await told(fs, "one")
            == [
                "D a/f",
                "R b/moved < a",
                "A b/z",
                "M b.txt",
                "M w/x",
            ]
        )
        assert await told(fs, "/run", "one") == [
            "R a < b/moved",
            "A a/f",
            "D b/z",
            "M b.txt",
            "M w/x",
        ]

    run(test)


def test_only_what_is_below_a_path() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.create("/run/a/new")
        await fs.create("/run/b/new")
        assert await told(fs, "one", "/run", "a") == ["A new"]
        with pytest.raises(NotFound):
            await told(fs, "one", "/run", "none")
        with pytest.raises(InvalidArgument):
            await told(fs, "one", "/run", "/a")

    run(test)


def test_new_and_removed_directories_are_expanded() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.mkdir("/run/new/deep", parents=True)
        await fs.create("/run/new/deep/file")
        await fs.rename("/run/b", "/run/new/b")
        await fs.create("/run/new/b/added")
        await fs.rename("/run/a/in", "/run/kept")
        await fs.remove_tree("/run/a")
        await fs.remove_tree("/run/w")
        assert await told(fs, "one") == [
            "D a",
            "D a/f",
            "R kept < a/in",
            "A new",
            "R new/b < b",
            "A new/b/added",
            "A new/deep",
            "A new/deep/file",
            "D w",
            "D w/x",
        ]
        shallow = [
            "D a",
            "R kept < a/in",
            "A new",
            "R new/b < b",
            "A new/b/added",
            "D w",
        ]
        assert await told(fs, "one", expand=False) == shallow
        changes = {change.path: change async for change in fs.diff("one", expand=False)}
        after = changes["new"].after
        assert after is not None
        assert (after.file_type, after.entries) == (FileType.DIRECTORY, 5)

    run(test)


def test_what_lay_in_a_directory_that_a_file_replaced_is_told_where_it_lay() -> None:
    async def test(fs: AsyncClient) -> None:
        await fs.mkdir("/run/p/x", parents=True)
        await fs.create("/run/p/x/f")
        await fs.create("/run/p/x/g")
        await fs.workspaces.create("/run/w")
        await fs.mkdir("/run/w/d/x", parents=True)
        await fs.create("/run/w/d/x/h")
        await fs.snapshots.create("/run", "one")
        await fs.rename("/run/p/x/f", "/run/p/y")
        await fs.remove_tree("/run/p/x")
        await fs.create("/run/p/x")
        await fs.rename("/run/p", "/run/q")
        await fs.remove_tree("/run/w/d/x")
        await fs.create("/run/w/d/x")
        await fs.rename("/run/w/d", "/run/w/e")
        await fs.rename("/run/w", "/run/v")
        assert await told(fs, "one") == [
            "D p/x/g",
            "R q < p",
            "T q/x",
            "R q/y < p/x/f",
            "R v < w",
            "R v/e < w/d",
            "T v/e/x",
            "D w/d/x/h",
        ]

    run(test)


def test_a_clone_and_its_origin() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.clone("/run", "/copy")
        assert await told(fs, "/run", "/copy") == []
        await fs.write_bytes("/copy/w/x", b"in the copy")
        await fs.chmod("/copy/b", 0o700)
        await fs.create("/run/a/here")
        assert await told(fs, "/run", "/copy") == ["D a/here", "M b", "M w/x"]
        assert await told(fs, "one", "/copy") == ["M b", "M w/x"]
        (change,) = [one async for one in fs.diff("one", "/copy") if one.path == "b"]
        assert change.what == Changed.ATTRIBUTES

    run(test)


def test_before_and_after_a_rollback() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.unlink("/run/b/h")
        await fs.create("/run/new")
        automatic = await fs.rollback("/run", "one")
        assert await told(fs, "one", "/run") == []
        assert await told(fs, automatic, "/run") == ["A b/h", "D new"]
        assert await told(fs, "one", automatic) == ["D b/h", "A new"]

    run(test)


def test_what_left_a_directory_before_its_rollback_is_there_twice() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.snapshots.create("/run/a", "inner")
        await fs.rename("/run/a/f", "/run/g")
        await fs.rollback("/run/a", "inner")
        assert await told(fs, "one") == ["A g"]
        assert await told(fs, "/run", "one") == ["D g"]

    run(test)


def test_a_move_between_an_open_and_a_closed_directory_is_half_a_move() -> None:
    async def test() -> None:
        async with client() as (running, fs), running.connect(caller=Caller(1000, 1000)) as user:
            await fs.mkdir("/run")
            await fs.mkdir("/run/closed", mode=0o700)
            for path in ("/run/closed/x", "/run/y"):
                await fs.create(path)
            await fs.snapshots.create("/run", "one")
            await fs.rename("/run/closed/x", "/run/x")
            await fs.rename("/run/y", "/run/closed/y")
            assert await told(user, "one") == ["A x", "D y"]

    asyncio.run(test())


def test_a_closed_workspace_is_left_out_like_a_directory() -> None:
    async def test() -> None:
        async with client() as (running, fs), running.connect(caller=Caller(1000, 1000)) as user:
            await fs.mkdir("/home")
            for path, mode in (("/home/closed", 0o700), ("/home/open", 0o755)):
                await fs.workspaces.create(path, mode=mode)
            await fs.snapshots.create("/home", "one")
            for path in ("/home/closed/x", "/home/open/y"):
                await fs.create(path)
            assert await told(user, "one") == ["A open/y"]

    asyncio.run(test())


@pytest.mark.parametrize("mode", [0o700, 0o744, 0o711])
def test_a_directory_that_is_closed_on_one_side_has_no_rows(mode: int) -> None:
    async def test() -> None:
        async with client() as (running, fs), running.connect(caller=Caller(1000, 1000)) as user:
            for path in ("/a", "/b"):
                await fs.publish(path, {"secret/k": b"1", "top": path.encode()})
            await fs.mkdir("/b/new", mode=mode)
            await fs.create("/b/new/f")
            await fs.chmod("/b/secret", mode)
            assert await told(user, "/a", "/b") == ["A new", "M secret", "M top"]
            assert await told(user, "/b", "/a") == ["D new", "M secret", "M top"]

    asyncio.run(test())


def test_equal_contents_are_no_change() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.write_bytes("/run/a/f", b"/run/a/f")
        await fs.write_bytes("/run/new", b"/run/b/h")
        await fs.rename("/run/new", "/run/b/h")
        assert await told(fs, "one") == []

    run(test)


def test_pages_are_put_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAGE", 2)

    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        names = sorted(f"f{number:03}" for number in range(30))
        await fs.bulk_create("/run", names)
        assert await told(fs, "one") == [f"A {name}" for name in names]
        monkeypatch.setattr(module, "ROWS_MAX", 20)
        with pytest.raises(ResultTooLarge):
            await told(fs, "one")

    run(test)


def test_a_snapshot_that_ends_meanwhile_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        collect = module.Comparison._collect

        async def late(*sides: object) -> None:
            await fs.snapshots.delete("one")
            await collect(*sides)

        monkeypatch.setattr(module.Comparison, "_collect", late)
        with pytest.raises(SnapshotGone, match="'one'"):
            await told(fs, "one")

    run(test)


def test_sides_that_are_no_states_of_one_directory() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        for sides in (("/run/a/f", "/run/b/h"), ("one", "/run/a/f"), ("/run",)):
            with pytest.raises(InvalidArgument):
                await told(fs, *sides)
        with pytest.raises(NotFound):
            await told(fs, "none", "/run")

    run(test)


def test_directories_without_a_common_inode_are_compared_by_name() -> None:
    async def test(fs: AsyncClient) -> None:
        await fs.publish("/run", {"same": b"1", "size": b"2", "bytes": b"3", "d/gone": b"4"})
        await fs.symlink("same", "/run/link")
        await fs.create("/run/type")
        await fs.snapshots.create("/run", "one")
        await fs.remove_tree("/run")
        files = {"same": b"1", "size": b"22", "bytes": b"4", "d/new/x": b"5", "type/y": b"6"}
        await fs.publish("/run", files)
        await fs.symlink("size", "/run/link")
        expected = ["M bytes", "D d/gone", "A d/new", "A d/new/x", "M link", "M size", "T type"]
        expected += ["A type/y"]
        assert await told(fs, "one") == expected
        shallow = [one async for one in fs.diff("one", expand=False)]
        assert [_line(one) for one in shallow] == [
            e for e in expected if e[-2:] not in ("/x", "/y")
        ]
        assert shallow[2].after is not None
        assert (shallow[2].after.entries, shallow[2].after.size) == (1, 1)
        back = await told(fs, "/run", "one")
        assert back[1:4] == ["D d/new", "D d/new/x", "A d/gone"] or "A d/gone" in back

    run(test)


def test_a_subdirectory_that_was_replaced_is_compared_by_name() -> None:
    async def test(fs: AsyncClient) -> None:
        await fs.mkdir("/top")
        await fs.publish("/top/run", {"a": b"1", "b": b"2", "moved": b"3"})
        await fs.snapshots.create("/top", "one")
        await fs.rename("/top/run/moved", "/top/kept")
        await fs.publish("/top/run", {"a": b"1", "b": b"3"}, "replace")
        assert await told(fs, "one") == ["R kept < run/moved", "M run/b"]

    run(test)


# ---------------------------------------------------------------- history


def test_history_and_revert() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        first = (await fs.stat("/run/a/f")).generation
        await fs.write_bytes("/run/a/f", b"later")
        await fs.snapshots.create("/run/a", "two")
        await fs.write_bytes("/run/a/f", b"now")
        found = await fs.history("/run/a/f")
        assert [one.live for one in found] == [True, False, False]
        assert [[h.name for h in one.holders] for one in found] == [[], ["two"], ["one"]]
        assert found[2].generation == first
        assert found[2].session == await fs.session_id()
        attr = await fs.revert("/run/a/f", first)
        assert await fs.read_bytes("/run/a/f") == b"/run/a/f"
        assert attr.generation > found[0].generation
        assert (await fs.history("/run/a/f"))[0].generation == attr.generation
        assert await fs.at("two").read_bytes("/run/a/f") == b"later"
        same = await fs.revert("/run/a/f", attr.generation)
        assert same.generation == attr.generation

    run(test)


@pytest.mark.parametrize("target", ["f", "../a/f", "/run/a/f", "other", "up/a//f"])
def test_a_symbolic_link_is_followed_and_stays(target: str) -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        first = (await fs.stat("/run/a/f")).generation
        await fs.symlink("in/../f", "/run/a/other")
        await fs.symlink("..", "/run/a/up")
        await fs.symlink(target, "/run/a/link")
        await fs.write_bytes("/run/a/f", b"later")
        assert [one.generation for one in await fs.history("/run/a/link")][1:] == [first]
        attr = await fs.revert("/run/a/link", first)
        assert await fs.read_bytes("/run/a/f") == b"/run/a/f"
        assert attr.inode == (await fs.stat("/run/a/f")).inode
        assert await fs.readlink("/run/a/link") == target

    run(test)


def test_a_generation_that_nothing_shows_is_not_revived() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        first = (await fs.stat("/run/a/f")).generation
        await fs.write_bytes("/run/a/f", b"later")
        await fs.snapshots.delete("one")
        assert [one.live for one in await fs.history("/run/a/f")] == [True]
        with pytest.raises(NotFound, match=f"generation {first}"):
            await fs.revert("/run/a/f", first)
        await fs.snapshots.create("/run", "two")
        with pytest.raises(ReadOnly):
            await fs.at("two").revert("/run/a/f", first)  # type: ignore[attr-defined]

    run(test)


def test_what_clones_keep_is_in_the_history() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.snapshots.delete("one")
        made = await fs.clone("/run", "/copy")
        await fs.write_bytes("/run/a/f", b"later")
        _, old = await fs.history("/run/a/f")
        assert [(h.kind, h.number) for h in old.holders] == [(HolderKind.CLONE, made.view)]
        await fs.revert("/run/a/f", old.generation)
        assert await fs.read_bytes("/run/a/f") == b"/run/a/f"

    run(test)


def test_a_revert_does_not_lose_a_publish_in_between(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        first = (await fs.stat("/run/a/f")).generation
        await fs.write_bytes("/run/a/f", b"seen")
        history = fs.history

        async def raced(path: str) -> list[file_history.Generation]:
            found = await history(path)
            await fs.write_bytes(path, b"not seen")
            return found

        monkeypatch.setattr(fs, "history", raced)
        with pytest.raises(GenerationMismatch):
            await fs.revert("/run/a/f", first)
        assert await fs.read_bytes("/run/a/f") == b"not seen"

    run(test)


def test_who_keeps_a_generation_in_several_views_is_told_once() -> None:
    backup, clone = Holder(HolderKind.BACKUP), Holder(HolderKind.CLONE, "", 2)
    one = Showing(0, 2, 5, 9, 10, 0, 0, 0, 0, b"", 0, (backup,))
    both = file_history._both(one, structs.replace(one, view=2, holders=(backup, clone)))
    assert both.holders == (backup, clone)


def test_files_without_a_checksum_are_compared_by_their_bytes() -> None:
    async def test(fs: AsyncClient) -> None:
        start = bytes(BLOCK_BYTES)
        await fs.publish("/a", {"same": start + b"end", "other": start + b"end"})
        await fs.publish("/b", {"same": start, "other": start})
        await fs.append("/b/same", b"end")
        await fs.append("/b/other", b"END")
        assert not (await fs.stat("/b/same")).sha256
        await fs.snapshots.create("/b", "b")
        assert await told(fs, "/a", "/b") == ["M other"]
        await fs.remove_tree("/b")
        assert await told(fs, "b", "/a") == ["M other"]

    run(test)


@pytest.mark.parametrize("top", ["/", "/model"])
def test_history_goes_on_after_a_replacing_publish(top: str) -> None:
    async def main() -> None:
        async with client() as (running, fs):
            await fs.publish("/model", {"deep/weights": b"one", "secret": b"one"})
            await fs.chmod("/model/secret", 0o600)
            await fs.snapshots.create(top, "first")
            await fs.publish("/model", {"deep/weights": b"two", "secret": b"two"}, "replace")
            _, old = await fs.history("/model/deep/weights")
            assert old.holders == (Holder(HolderKind.SNAPSHOT, "first"),)
            await fs.revert("/model/deep/weights", old.generation)
            assert await fs.read("/model/deep/weights") == b"one"
            async with running.connect(caller=Caller(uid=54321, gid=54321)) as other:
                assert len(await other.history("/model/secret")) == 1

    asyncio.run(main())


@pytest.mark.parametrize("name", ["a", "w"])
def test_a_clone_in_the_place_of_its_moved_source_is_new(name: str) -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.rename(f"/run/{name}", "/run/z")
        await fs.clone("/run/z", f"/run/{name}")
        assert await told(fs, "one", expand=False) == [f"A {name}", f"R z < {name}"]
        assert await told(fs, "/run", "one", expand=False) == [f"D {name}", f"R {name} < z"]

    run(test)


def test_a_directory_that_left_before_a_rollback_is_added_once() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.snapshots.create("/run/a", "inner")
        await fs.rename("/run/a/in", "/run/out")
        await fs.rename("/run/out/g", "/run/out/h")
        await fs.rollback("/run/a", "inner")
        assert await told(fs, "one") == ["A out", "A out/h"]
        assert await told(fs, "/run", "one") == ["D out", "D out/h"]

    run(test)


def test_a_clone_takes_the_place_of_its_source() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        await fs.clone("/run/a", "/run/copy")
        await fs.snapshots.create("/run", "two")
        await fs.remove_tree("/run/a")
        await fs.rename("/run/copy", "/run/a")
        assert await told(fs, "two", expand=False) == ["D a", "R a < copy"]

    run(test)


def test_a_snapshot_does_not_hold_what_its_links_lead_out_to() -> None:
    async def test(fs: AsyncClient) -> None:
        await fs.publish("/outside", {"f": b"old"})
        await fs.mkdir("/inside")
        await fs.symlink("../outside", "/inside/link")
        await fs.snapshots.create("/inside", "s")
        await fs.write_bytes("/outside/f", b"new")
        assert len(await fs.history("/inside/link/f")) == 1

    run(test)


def test_a_file_that_was_saved_by_rename_can_be_compared_alone() -> None:
    async def test(fs: AsyncClient) -> None:
        await planted(fs)
        for path, data in (("/run/a/f", b"other"), ("/run/b/h", b"/run/b/h")):
            await fs.write_bytes("/run/new", data)
            await fs.rename("/run/new", path)
        await fs.unlink("/run/b.txt")
        await fs.mkdir("/run/b.txt")
        found = [await told(fs, "one", "/run", path) for path in ("a/f", "b/h", "b.txt")]
        assert found == [["M "], [], ["T "]]

    run(test)
