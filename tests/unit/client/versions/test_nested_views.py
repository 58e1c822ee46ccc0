"""The clones and logs below a directory outlast its replacement. An import is such a clone."""

from __future__ import annotations

import pytest
from tests.merging.watching import step_limit
from tests.unit.client.versions.merging.scene import REPO, Scene, do, in_scene

from nokv.errors import InvalidArgument

DATA = f"{REPO}/data"


async def begin(scene: Scene) -> None:
    await do(scene.fs, "/w", "mkdir set; put set/a 1")
    await scene.fs.clone("/w/set", DATA, keep_base=True)
    await do(scene.fs, "/w", "put set/a 2")


async def accept(scene: Scene, change: str) -> str:
    run = await scene.fs.runs.start(REPO)
    await do(scene.fs, run.copy, change)
    undo = await scene.fs.runs.accept(run.name)
    scene.cluster.reap()
    return undo


@pytest.mark.parametrize("way", ["accept", "undone accept", "replacing merge"])
@in_scene
async def test_a_clone_below_can_still_be_updated(scene: Scene, way: str) -> None:
    await begin(scene)
    undo = await accept(scene, "put x 1")
    if way == "undone accept":
        await scene.fs.rollback(REPO, undo)
    if way == "replacing merge":
        await scene.begin("", "put y 1; put z 1")
        with step_limit(1):
            assert (await scene.merge(replace=True)).is_replaced
    await scene.fs.merge("/w/set", DATA)
    assert await scene.files(DATA) == "a=2"


@in_scene
async def test_clones_that_change_names_keep_their_own_bases(scene: Scene) -> None:
    await begin(scene)
    await scene.fs.clone("/w/set", f"{REPO}/new", keep_base=True)
    await accept(scene, "mv data old; mv new data")
    assert not (await scene.fs.merge("/w/set", DATA)).id
    await scene.fs.merge("/w/set", f"{REPO}/old")
    assert await scene.files() == "data/ data/a=2 old/ old/a=2"


@in_scene
async def test_a_clone_that_was_made_in_the_copy_keeps_its_origin(scene: Scene) -> None:
    await begin(scene)
    run = await scene.fs.runs.start(REPO)
    await scene.fs.clone("/w/set", f"{run.copy}/new", keep_base=True)
    await scene.fs.runs.accept(run.name)
    await do(scene.fs, "/w", "put set/a 3")
    await scene.fs.merge("/w/set", f"{REPO}/new")
    assert await scene.files(f"{REPO}/new") == "a=3"


@in_scene
async def test_a_rollback_to_before_a_merge_leaves_no_wrong_base(scene: Scene) -> None:
    await begin(scene)
    await scene.fs.snapshots.create(REPO, "early")
    await scene.fs.merge("/w/set", DATA)
    await scene.fs.rollback(REPO, "early")
    with pytest.raises(InvalidArgument):
        await scene.fs.merge(DATA, "/w/set")


@in_scene
async def test_an_accept_keeps_the_logs_and_undos_below(scene: Scene) -> None:
    fs = scene.fs
    await begin(scene)
    merged = await fs.merge("/w/set", DATA)
    await fs.publish(f"{REPO}/model", {"weights": b"1"})
    logs = [(await fs.log(path)).entries for path in (DATA, f"{REPO}/model")]
    await accept(scene, "put x 1")
    assert [(await fs.log(path)).entries for path in (DATA, f"{REPO}/model")] == logs
    assert (await fs.lineage(f"{REPO}/model/weights")).maker.kind == "publish"
    await fs.undo_merge(DATA, merged.id)
    assert await scene.files(DATA) == "a=1"
