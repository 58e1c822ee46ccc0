"""The numbers and times of the files that a merge brings, and new directories of any size."""

from __future__ import annotations

import pytest
from tests.merging.watching import before_merges, flatten, step_limit
from tests.unit.client.versions.merging.scene import ALICE, COPY, REPO, Scene, do, in_scene

from nokv.client.versions.merging import merger
from nokv.errors import MergeConflict, QuotaExceeded


async def number(scene: Scene, path: str) -> int:
    return (await scene.fs.stat(path)).inode


async def forget(scene: Scene) -> None:
    """End the snapshots and clones that keep records of removed files, except the newest base."""
    await flatten(*scene, COPY)
    for snapshot in await scene.fs.snapshots.list():
        if snapshot.left_s is not None:
            await scene.fs.snapshots.delete(snapshot.name)
    scene.cluster.reap()


@pytest.mark.parametrize("maker", ["both", REPO, COPY])
@pytest.mark.parametrize("target", [REPO, COPY])
@in_scene
async def test_a_view_never_gets_a_number_twice(scene: Scene, maker: str, target: str) -> None:
    fs, other = scene.fs, {REPO: COPY, COPY: REPO}
    await scene.begin("put a 1" * (maker == "both"))
    if maker != "both":
        await do(fs, maker, "put a 1")
        await fs.merge(maker, other[maker])
    first = await number(scene, f"{target}/a")
    assert first == await number(scene, f"{other[target]}/a")
    await do(fs, other[target], "put b 1")
    await fs.merge(other[target], target)
    await do(fs, target, "rm a")
    await forget(scene)
    await do(fs, other[target], "put a 2")
    await fs.merge(other[target], target, theirs="a")
    assert await number(scene, f"{target}/a") != first


@in_scene
async def test_a_file_keeps_its_number_on_its_way_to_a_younger_clone(scene: Scene) -> None:
    await scene.begin("", "put a 1")
    await scene.fs.clone(REPO, "/w/other")
    await scene.merge(dry_run=True)
    await scene.merge()
    await scene.fs.merge(REPO, "/w/other")
    assert await number(scene, "/w/other/a") == await number(scene, f"{COPY}/a")


@pytest.mark.parametrize(
    "change",
    [
        "mv d/a d/a.bak; put d/a 2",
        "mv e/a d/a",
        "rm d/a; ln e/a d/a",
        "mv d old; mv e d",
        "mv d old; mkdir d; put d/a 2; put d/same 1",
        "rm d/a; symlink d/a ../e/a",
    ],
)
@in_scene
async def test_a_path_with_other_contents_has_the_time_of_the_merge(
    scene: Scene, change: str
) -> None:
    async def is_newer(path: str) -> bool:
        source, result = [await scene.fs.lstat(f"{REPO}/{one}") for one in (path, "built")]
        return source.mtime_ns > result.mtime_ns

    base = "mkdir d; mkdir e; put d/a 1; put e/a 2; put d/same 1; put e/same 1"
    await scene.begin(base, f"{change}; put new 1", "put built 1")
    merged = await scene.merge()
    assert [await is_newer(one) for one in ("d/a", "d/same", "new")] == [True, False, False]
    await scene.ours("put built 2")
    await scene.fs.undo_merge(REPO, merged.id)
    assert await is_newer("d/a")


NEW = "mkdir n/p; put n/p/a 1; put n/b 2; ln n/b n/p/b; symlink n/c b; mkdir m; put m/a 3"


@in_scene
async def test_new_directories_arrive_in_one_step_each(scene: Scene, monkeypatch) -> None:
    monkeypatch.setattr(merger, "BATCH", 2)
    await scene.begin("put old 1", f"{NEW}; chmod n/p 777; chmod n 777; mv old n/old")
    view = (await scene.fs.stat(REPO)).view
    async with scene.seen_by(caller=ALICE) as alice:
        with step_limit(4):
            assert not (await alice.merge(dry_run=True)).is_replaced
            assert await scene.files() == "old=1"
            merged = await alice.merge()
    assert await scene.files() == await scene.files(COPY)
    assert (await scene.fs.stat(REPO)).view == view
    assert await number(scene, f"{REPO}/n/p/b") == await number(scene, f"{COPY}/n/b")
    assert (await scene.fs.lineage(f"{REPO}/m/a")).maker.id == merged.id
    await scene.fs.undo_merge(REPO, merged.id)
    assert await scene.files() == "old=1"


@in_scene
async def test_a_refused_merge_leaves_nothing_of_its_new_directories(scene: Scene) -> None:
    await scene.begin("", NEW)
    files = scene.cluster.machine.counters.files
    async with scene.seen_by() as other:
        with step_limit(2):
            await scene.fs.set_quota(REPO, size_bytes=2)
            await other.refused(QuotaExceeded, dry_run=True)
            await other.refused(QuotaExceeded)
            with (
                before_merges(scene.cluster, lambda: scene.ours("put m 1")),
                pytest.raises(MergeConflict),
            ):
                await other.merge()
    scene.cluster.reap()
    assert (await scene.files(), scene.cluster.machine.counters.files) == ("m=1", files + 1)
