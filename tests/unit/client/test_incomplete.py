"""Whatever is made from an incomplete directory inherits the mark, or needs `force`."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from tests.merging.watching import step_limit
from tests.unit.client.versions.merging.scene import COPY, REPO, Scene, in_scene

from nokv.client import AsyncClient
from nokv.client.cluster.calls import change
from nokv.client.paths import at
from nokv.errors import NotPermitted
from nokv.types.commands import ReturnWrites


async def mark(fs: AsyncClient, path: str) -> None:
    await change(fs.core, fs.core.options, ReturnWrites(at(path), 0, lost=True))


@in_scene
async def test_clones_and_snapshots_have_the_mark_of_their_time(scene: Scene) -> None:
    fs = scene.fs
    await scene.begin("mkdir d")
    await fs.snapshots.create(COPY, "good")
    await mark(fs, COPY)
    for source, path in ((COPY, "/a"), (f"{COPY}/d", "/b"), ("/w", "/c")):
        await fs.clone(source, path)
    await fs.clone(COPY, "/d", at="good")
    bad = await fs.rollback(COPY, "good")
    await fs.clone(COPY, "/e", at=bad)
    paths = "/a", "/b", "/c", "/c/copy", "/d", "/e", COPY
    assert [one for one in paths if await fs.is_incomplete(one)] == ["/a", "/b", "/c/copy", "/e"]
    assert [await fs.at(one).is_incomplete(COPY) for one in ("good", bad)] == [False, True]
    await fs.rollback(COPY, bad)
    run = await fs.runs.start(COPY)
    with pytest.raises(NotPermitted):
        await fs.runs.accept(run.name)


@pytest.mark.parametrize("source", [COPY, f"{COPY}/d", "/w"])
@in_scene
async def test_copies_of_trees_need_force(scene: Scene, tmp_path: Path, source: str) -> None:
    fs = scene.fs
    await scene.begin("mkdir d")
    await mark(fs, COPY)
    await fs.snapshots.create(source, "bad")
    for copy in (
        partial(fs.copy_tree, source, "/a"),
        partial(fs.copy_tree, source, "/b", at="bad"),
        partial(fs.get_tree, source, tmp_path),
    ):
        with pytest.raises(NotPermitted):
            await copy()
        await copy(force=True)


@pytest.mark.parametrize("changes", ["", "put a 1"])
@in_scene
async def test_a_dry_run_needs_force_too(scene: Scene, changes: str) -> None:
    await scene.begin("", changes)
    await mark(scene.fs, COPY)
    await scene.refused(NotPermitted, dry_run=True)
    assert len((await scene.merge(dry_run=True, force=True)).changes) == bool(changes)


@in_scene
async def test_a_replacing_merge_keeps_the_mark_of_its_target(scene: Scene) -> None:
    await scene.begin("", "", "put a 1; put b 1")
    await mark(scene.fs, COPY)
    with step_limit(1):
        assert (await scene.fs.merge(REPO, COPY, replace=True)).is_replaced
    assert await scene.fs.is_incomplete(COPY)
