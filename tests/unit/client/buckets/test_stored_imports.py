"""No state from before `import --copy` makes a stored file depend on its source again."""

# ruff: noqa: F811 - the fixture is imported
from contextlib import asynccontextmanager

import pytest
from tests.stores.buckets import tree
from tests.unit.client.buckets.test_importing import URL, server  # noqa: F401
from tests.unit.client.files.test_bodies import noise
from tests.unit.client.files.test_packs import UNCACHED
from tests.unit.client.loopback import cluster
from tests.unit.server.net.test_token_auth import in_loop

from nokv.errors import PredicateFailed
from nokv.state.reads import find_imported
from nokv.types.views import Flatten

FILES = {"d/large": noise(9000, 1), "small": b"small", "patched": noise(9000, 2)}
BEFORE = FILES | {"patched": b"!" + FILES["patched"][1:]}


@asynccontextmanager
async def imported(server, top="/a/x", *, is_flat=False):
    """Yield a client. `top` has the snapshot `old` and the private copy `1`."""
    server.objects = dict(FILES)
    async with cluster(1) as running, running.operator(config=UNCACHED) as fs:
        await fs.mkdir("/.nokv", 0o1777)
        await fs.sources.import_tree(URL, "/a/x")
        await fs.patch("/a/x/patched", 0, b"!")
        if is_flat:
            running.internal(Flatten((await fs.stat("/a/x")).view, 100))
        await fs.snapshots.create(top, "old")
        yield fs, (await fs.runs.start(top)).copy + "/a/x".removeprefix(top)


async def accept(fs, top, copy):
    await fs.write_bytes(f"{copy}/new", b"1")
    with pytest.raises(PredicateFailed):
        await fs.runs.accept("1")
    await fs.runs.merge("1")
    await fs.runs.accept((await fs.runs.start(top)).name)
    return {"new": b"1"}


async def accept_copies(fs, _, copy):
    await fs.unlink(f"{copy}/patched")
    await fs.write_bytes(f"{copy}/patched", BEFORE["patched"])
    for name in ("small", "d/large"):
        await fs.copy(f"{copy}/{name}", f"{copy}/next")
        await fs.replace(f"{copy}/next", f"{copy}/{name}")
    await fs.runs.accept("1")


async def rollback(fs, top, _):
    await fs.rename("/a/x/small", "/a/x/moved")
    await fs.rollback(top, "old")
    await fs.rollback(top, "old")


async def merge(fs, _, copy):
    await fs.append(f"{copy}/d/large", b"+")
    await fs.copy(f"{copy}/small", f"{copy}/second")
    await fs.runs.merge("1")
    return {"d/large": FILES["d/large"] + b"+", "second": b"small"}


async def part(fs, *_):
    await fs.rename("/a/x/d/large", "/a/x/d/moved")
    await fs.restore("/a/x/d", "old")


async def revert(fs, top, _):
    await fs.snapshots.create(top, "new")
    generation = (await fs.stat("/a/x/small")).generation
    await fs.write_bytes("/a/x/small", b"other")
    await fs.revert("/a/x/small", generation)


@pytest.mark.more(keep=1)
@pytest.mark.long(keep=6)
@pytest.mark.parametrize(("top", "is_flat"), [("/a/x", False), ("/a", False), ("/a/x", True)])
@pytest.mark.parametrize("way", [accept, accept_copies, rollback, merge, part, revert])
@in_loop
async def test_files_outlive_their_source(server, monkeypatch, way, top, is_flat):
    monkeypatch.setattr(find_imported, "RECORDS_MAX", 2)
    async with imported(server, top, is_flat=is_flat) as (fs, copy):
        await fs.sources.copy("/a/x")
        server.objects = dict.fromkeys(FILES, b"replaced")
        changes = await way(fs, top, copy)
        assert await tree(fs, "/a/x") == BEFORE | (changes or {})


@pytest.mark.long
@in_loop
async def test_an_update_and_an_undo_store_what_they_bring(server):
    async with imported(server) as (fs, copy):
        await fs.append("/a/x/small", b"+")
        await fs.sources.copy(copy)
        await fs.merge("/a/x", copy)
        await fs.append(f"{copy}/d/large", b"+")
        merged = await fs.runs.merge("1")
        await fs.sources.copy("/a/x")
        await fs.undo_merge("/a/x", merged.id)
        server.objects = dict.fromkeys(FILES, b"replaced")
        assert await fs.read(f"{copy}/small") == b"small+"
        assert await tree(fs, "/a/x") == BEFORE | {"small": b"small+"}


@in_loop
async def test_nothing_is_copied_unless_it_was_stored(server):
    async with imported(server) as (fs, _):
        await fs.runs.accept("1")
        await fs.unlink("/a/x/small")
        await fs.rollback("/a/x", "old")
        assert not server.gets
        await fs.unlink("/a/x/small")
        await fs.sources.copy("/a/x/d")
        with pytest.warns(UserWarning, match="--copy"):
            await fs.rollback("/a/x", "old")


@pytest.mark.long
@in_loop
async def test_an_update_leaves_new_imports_foreign(server):
    async with imported(server) as (fs, copy):
        await fs.sources.copy(copy)
        server.objects |= {"small": b"changed", "added": b"1"}
        await fs.sources.refresh("/a/x")
        await fs.merge("/a/x", copy)
        assert (await fs.sources.copy(copy, dry_run=True)).files == 2
