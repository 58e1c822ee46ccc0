"""A merge gives its caller no rights: permissions, flags, quotas and a client's root hold."""

from __future__ import annotations

import pytest
from tests.merging.watching import step_limit
from tests.unit.client.versions.merging.scene import ALICE, BOB, COPY, REPO, Scene, do, in_scene

from nokv.client.versions.merging import merger
from nokv.errors import Immutable, NotPermitted, OutsideRoot, PermissionDenied, QuotaExceeded
from nokv.types.values import InodeFlag

BOTH_WAYS = pytest.mark.parametrize("steps", [None, 1], ids=["in place", "replaced"])


@BOTH_WAYS
@in_scene
async def test_the_owner_merges_read_only_files_and_directories(
    scene: Scene, steps: int | None
) -> None:
    async with scene.seen_by(caller=ALICE) as alice:
        await alice.begin(
            "put a 1; chmod a 444",
            "chmod a 644; put a 2; chmod a 444; mkdir d; put d/b 1; chmod d 555",
        )
        with step_limit(steps):
            merged = await alice.merge(replace=True)
            assert await alice.files() == "a=2 d/ d/b=1"
            assert (await alice.fs.stat(f"{REPO}/d")).mode & 0o777 == 0o555
            await alice.fs.undo_merge(REPO, merged.id, replace=True)
        assert await alice.files() == "a=1"


@BOTH_WAYS
@in_scene
async def test_another_user_needs_the_right_to_write_in_the_target(
    scene: Scene, steps: int | None
) -> None:
    await scene.ours("mkdir d; chmod d 777")
    await scene.fs.chmod(REPO, 0o777)
    async with scene.seen_by(caller=BOB) as bob:
        await bob.begin("", "put a 1; put d/b 1")
        await scene.ours("chmod d 755")
        with step_limit(steps):
            await bob.refused((PermissionDenied, NotPermitted), replace=True)
        await scene.ours("chmod d 777")
        await bob.merge()
    assert (await scene.fs.stat(f"{REPO}/d/b")).uid == BOB.uid


@in_scene
async def test_a_user_updates_the_clone_of_a_directory_of_another(scene: Scene) -> None:
    await scene.fs.chmod(REPO, 0o777)
    async with scene.seen_by(caller=BOB) as bob:
        await bob.begin("", "put a 1")
        await scene.ours("mkdir d; put d/b 2")
        await bob.fs.merge(REPO, COPY)
        assert await bob.files(COPY) == "a=1 d/ d/b=2"


@in_scene
async def test_a_closed_directory_is_an_obstacle_only_if_it_has_changes(scene: Scene) -> None:
    await scene.ours("mkdir closed; put closed/secret 1; chmod closed 700")
    async with scene.seen_by(caller=ALICE) as alice:
        await alice.begin("", "put a 1")
        await scene.ours("put closed/secret 2")
        await alice.merge()
        await scene.theirs("put closed/secret 3")
        with pytest.raises(PermissionDenied) as caught:
            await alice.merge()
    assert "secret" not in str(caught.value)
    assert await scene.files() == "a=1 closed/ closed/secret=2"


@BOTH_WAYS
@in_scene
async def test_an_immutable_file_refuses_the_whole_merge(scene: Scene, steps: int | None) -> None:
    await scene.begin("put z 1", "put a 1; put z 2")
    await scene.fs.set_flags(f"{REPO}/z", InodeFlag.IMMUTABLE)
    with step_limit(steps):
        await scene.refused(Immutable, replace=True)


@BOTH_WAYS
@pytest.mark.parametrize("limited", ["/w/repo", "/w/repo/d"])
@in_scene
async def test_a_quota_limits_the_total_change(
    scene: Scene, limited: str, steps: int | None
) -> None:
    await scene.begin("mkdir d; put d/z 12345", "put d/a 12345; put d/b 1")
    await scene.fs.set_quota(limited, size_bytes=6)
    with step_limit(steps):
        await scene.refused(QuotaExceeded, replace=True)
    await scene.theirs("rm d/z")
    await scene.merge()
    assert await scene.files() == "d/ d/a=12345 d/b=1"
    assert (await scene.fs.quota(limited)).size_bytes_max == 6


@in_scene
async def test_a_replacement_frees_a_quota_before_it_uses_it(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merger, "BATCH", 1)
    await scene.begin("mkdir v1; put v1/a 12345", "rm v1; mkdir v2; put v2/a 54321")
    await scene.fs.set_quota(REPO, size_bytes=6)
    with step_limit(1):
        assert (await scene.merge(replace=True)).is_replaced
    assert await scene.files() == "v2/ v2/a=54321"


@in_scene
async def test_a_confined_client_merges_only_inside_its_root(scene: Scene) -> None:
    await scene.begin("put a 1", "put a 2", "mv a b")
    await scene.fs.clone(REPO, "/outside")
    await do(scene.fs, "/outside", "put secret 1")
    async with scene.seen_by(root="/w") as inside:
        merged = await inside.merge()
        assert await inside.files() == "b=2"
        for source, target in (("/outside", REPO), (REPO, "/outside")):
            with pytest.raises(OutsideRoot):
                await inside.fs.merge(source, target)
        await inside.fs.undo_merge(REPO, merged.id)
        assert await inside.files() == "b=1"
