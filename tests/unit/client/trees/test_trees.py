"""`put_tree`, `get_tree` and `copy_tree` follow the same rules, and report every name."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.client.loopback import client, served

from nokv import Client, connect_sync
from nokv.client import ClientConfig, Outcome, scratch
from nokv.client.trees import listed_targets
from nokv.client.trees.copy_tree import CopyTree
from nokv.client.trees.local_files import attr_of
from nokv.client.trees.outcomes import Item, Report
from nokv.errors import NotFound, NotSupported, ObjectStoreDenied, Remedy, UploadFailed, UsageError
from nokv.types.commands import Atomic

WAYS = ("put", "get", "copy")
ITEMS = [Item(str(n), "", attr_of(os.lstat(__file__))) for n in range(100)]


@pytest.fixture(scope="module")
def fs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with served(tmp_path_factory.mktemp("bucket")) as address, connect_sync(address) as made:
        yield made


def make(path: Path, what: str) -> None:
    """Create `dir`, `-> TARGET`, or a file with this text; a number in it is its time."""
    path.parent.mkdir(exist_ok=True)
    if what == "dir":
        path.mkdir()
    elif what.startswith("-> "):
        path.symlink_to(what[3:])
    elif what:
        path.write_text(what)
        os.utime(path, (time_s := int(what.partition(" ")[2] or 5), time_s))


def seen(path: Path) -> str:
    if path.is_symlink():
        return f"-> {path.readlink()}"
    return "dir" if path.is_dir() else path.read_text()


def copy(fs: Client, way: str, top: Path, **options: bool) -> tuple[dict[str, Outcome], Path]:
    """Copy the contents of top/from into top/to. Return the outcomes by name, and the result."""
    fs.publish_tree(top, there := f"/{top.parent.name}-{top.name}")
    source, target = f"{top if way == 'put' else there}/from/.", top if way == "get" else there
    found = []
    getattr(fs, f"{way}_tree")(source, f"{target}/to", on_outcome=found.append, **options)
    by_name = {Path(one.target).name: one for one in found}
    if way == "get":
        return by_name, top / "to"
    fs.get_tree(f"{there}/to", top / "result")
    return by_name, top / "result"


REPLACING = [
    # source, target, options, state
    *((source, "", {}, "done") for source in ("new", "dir", "-> other")),
    ("new", "old", {}, "done"),
    ("new", "dir", {}, "failed"),
    ("new", "-> precious", {}, "failed"),
    ("dir", "dir", {}, "done"),
    ("dir", "old", {}, "failed"),
    ("dir", "-> .", {}, "failed"),
    ("-> other", "old", {}, "done"),
    ("-> other", "-> precious", {}, "done"),
    ("-> other", "dir", {}, "failed"),
    ("-> x", "old", {}, "failed"),
    ("new", "old", {"replace": False}, "failed"),
    ("-> other", "-> precious", {"replace": False}, "failed"),
    ("dir", "dir", {"replace": False}, "done"),
    ("new 5", "old 4", {"update": True}, "done"),
    ("new 5", "old 5", {"update": True}, "equal"),
    ("new 5", "longer 5", {"update": True}, "done"),
    ("new 5", "old 6", {"update": True}, "newer"),
    ("-> other", "old 4000000000", {"update": True}, "newer"),
]
LACKS = {"put": "", "get": "replace", "copy": "update"}


@pytest.mark.more(keep=11)
@pytest.mark.parametrize(
    ("way", "source", "target", "options", "state"),
    [(way, *case) for way in WAYS for case in REPLACING if LACKS[way] not in case[2]],
)
def test_what_may_replace_what(fs, tmp_path, way, source, target, options, state) -> None:
    names = {"from/x": source, "from/y": "next", "to/x": target, "to/precious": "precious"}
    for name, what in names.items():
        make(tmp_path / name, what)
    found, result = copy(fs, way, tmp_path, **options)
    assert (found["x"].state, found["x"].error is not None) == (state, state == "failed")
    assert {one.name: seen(one) for one in result.iterdir()} == {
        "x": source if state == "done" else target,
        "y": "next",
        "precious": "precious",
    }


@pytest.mark.parametrize("way", WAYS)
def test_one_error_stands_for_everything_below_a_directory(fs, tmp_path: Path, way: str) -> None:
    for name, what in {"from/d": "dir", "from/d/e": "dir", "from/d/e/f": "f", "to/d": "d"}.items():
        make(tmp_path / name, what)
    found, _ = copy(fs, way, tmp_path)
    assert {name: one.state for name, one in found.items()} == {"to": "done", "d": "failed"}


def test_several_sources_and_their_progress(fs: Client, tmp_path: Path) -> None:
    sources = [tmp_path / name for name in ("missing", "a", "b")]
    for path in sources[1:]:
        path.write_text("123")
    starts, pieces, found = [], [], []
    fs.put_tree(
        sources,
        "/a/b",
        parents=True,
        on_start=lambda *n: starts.append(n),
        progress=pieces.append,
        on_outcome=found.append,
    )
    assert [(one.target, one.state) for one in found] == [
        ("/a/b/missing", "failed"),
        ("/a/b/a", "done"),
        ("/a/b/b", "done"),
    ]
    assert (starts, sum(pieces)) == ([(2, 6)], 6)
    with pytest.raises(UsageError):
        fs.copy_tree(["/a/b/a", "/a"], "/")
    with pytest.raises(NotSupported) as into_itself:
        fs.copy_tree("/a", "/a/b")
    assert into_itself.value.remedy == Remedy.CLONE


@pytest.mark.parametrize("way", WAYS)
def test_without_a_callback_the_first_error_is_raised_after_the_rest(fs, tmp_path, way) -> None:
    for name in ("from/x", "to/kept"):
        make(tmp_path / name, "text")
    fs.publish_tree(tmp_path, there := f"/raised-{way}")
    source, target = tmp_path if way == "put" else there, tmp_path if way == "get" else there
    with pytest.raises(FileNotFoundError):
        getattr(fs, f"{way}_tree")([f"{source}/missing", f"{source}/from/x"], f"{target}/to")
    assert (tmp_path / "to/x").exists() if way == "get" else fs.exists(f"{there}/to/x")


def test_work_ends_when_the_store_refuses_everything() -> None:
    """Other errors concern one file, so the rest is copied."""
    tried: list[str] = []

    async def work(item: Item) -> None:
        tried.append(item.source)
        await asyncio.sleep(0)
        if item.source == "10":
            raise UploadFailed("put") from ObjectStoreDenied("no credentials")
        raise NotFound

    found: list[Outcome] = []
    asyncio.run(Report(found.append).each(ITEMS, work, str, 4))
    assert [one.state for one in found] == ["failed"] * 11 + ["abandoned"] * 89
    assert len(tried) < 20


@pytest.mark.parametrize("at", [None, "before"])
def test_copies_share_commands(at):
    async def main():
        async with client(1, config=ClientConfig(umask=0o027)) as (cluster, fs):
            await fs.publish("/a", {f"{n % 2}/{n}": b"%d" % n for n in range(70)})
            await fs.snapshots.create("/a", "before")
            await fs.write_bytes("/a/0/0", b"new")
            await fs.copy_tree("/a", "/b", at=at, on_start=lambda *_: cluster.commands.clear())
            assert [len(c.op.ops) for c in cluster.commands if isinstance(c.op, Atomic)] in (
                [64, 6],
                [6, 64],
            )
            assert await fs.read_bytes("/b/0/0") == (b"0" if at else b"new")
            assert (await fs.stat("/b/1/69")).mode & 0o777 == 0o640

    asyncio.run(main())


def test_a_file_that_has_become_private_gets_a_private_copy(monkeypatch):
    async def main():
        async with client(1) as (_, fs):

            async def plan_then_change(*arguments, **options):
                await plan(*arguments, **options)
                await fs.chmod("/a/x", 0o600)

            plan = CopyTree.plan
            monkeypatch.setattr(CopyTree, "plan", plan_then_change)
            await fs.publish("/a", {"x": b"secret", "y": b"public"})
            await fs.copy_tree("/a", "/b")
            assert [(await fs.stat(f"/b/{one}")).mode & 0o777 for one in "xy"] == [0o600, 0o644]

    asyncio.run(main())


def test_a_copy_takes_the_file_that_has_a_listed_name_now(monkeypatch):
    async def main():
        async with client(1) as (_, fs):

            async def plan_then_change(*arguments, **options):
                await plan(*arguments, **options)
                await fs.rename("/a/x", "/moved")
                await fs.write_bytes("/a/x", b"new")

            plan = CopyTree.plan
            monkeypatch.setattr(CopyTree, "plan", plan_then_change)
            await fs.publish("/a", {"x": b"old", "y": b"same"})
            await fs.copy_tree("/a", "/b")
            assert [await fs.read_bytes(f"/b/{one}") for one in "xy"] == [b"new", b"same"]

    asyncio.run(main())


@pytest.mark.parametrize("at", [None, "before"])
def test_files_of_clones_and_hard_links_are_copied_in_batches_too(at):
    async def main():
        async with client(1) as (cluster, fs):
            await fs.publish("/origin", {"x": b"x", "y": b"y"})
            await fs.publish("/a", {"z": b"z"})
            await fs.link("/origin/x", "/a/link")
            await fs.clone("/origin", "/a/clone")
            await fs.snapshots.create("/a", "before")
            await fs.copy_tree("/a", "/b", at=at, on_start=lambda *_: cluster.commands.clear())
            assert [len(c.op.ops) for c in cluster.commands if isinstance(c.op, Atomic)] == [4]
            names = ("z", "link", "clone/x", "clone/y")
            assert [await fs.read_bytes(f"/b/{one}") for one in names] == [b"z", b"x", b"x", b"y"]

    asyncio.run(main())


@pytest.mark.parametrize("way", ["put", "get"])
def test_an_unchanged_tree_costs_a_listing_for_each_directory(way: str, tmp_path: Path) -> None:
    directories = ["a", "a/b", "a/b/c", "d"]
    for directory in directories:
        for number in range(20):
            make(tmp_path / directory / str(number), "text")

    async def test() -> None:
        async with client(1) as (cluster, fs):
            await fs.put_tree(tmp_path, "/tree", update=True)
            reads, version, outcomes = cluster.reads, cluster.machine.version, []
            how = {"update": True, "on_outcome": outcomes.append}
            if way == "put":
                await fs.put_tree(f"{tmp_path}/.", "/tree", **how)
            else:
                await fs.get_tree("/tree/.", tmp_path, **how)
            assert cluster.reads - reads <= len(directories) + 5
            assert cluster.machine.version - version <= 1
            assert sorted(one.state for one in outcomes) == ["done"] * 5 + ["equal"] * 80

    asyncio.run(test())


def test_an_update_over_several_pages(fs: Client, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(scratch, "PAGE_ITEMS", 3)
    monkeypatch.setattr(listed_targets, "PAGE_MAX", 2)
    for name in "a/1", "a/2", "a/3", "a/4", "b/5":
        make(tmp_path / name, "text")
    fs.put_tree(tmp_path, "/pages", update=True)
    fs.rename("/pages/b", "/pages/moved")
    fs.symlink("moved", "/pages/b")
    for name, what in ("a/0", "new"), ("a/2", "later 9"), ("a/3", "earlier 1"):
        make(tmp_path / name, what)
    outcomes: list[Outcome] = []
    fs.put_tree(f"{tmp_path}/.", "/pages", update=True, on_outcome=outcomes.append)
    kept = {one.target[-1]: one.state for one in outcomes if one.state != "done"}
    assert kept == {"1": "equal", "3": "newer", "4": "equal", "b": "failed"}
    assert [fs.read_text(f"/pages/a/{name}") for name in "023"] == ["new", "later 9", "text"]
