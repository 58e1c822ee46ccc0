"""Faults that the machine has found."""

from __future__ import annotations

import pytest
from tests.unit.client.versions.merging.scene import ALICE, BOB, COPY, REPO, Scene, in_scene

from nokv.errors import PermissionDenied


@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize(
    "change", ["", "put d/w/a 2", "put d/w/v/a 2", "workspace d/n", "rm d/w/v", "mv d/e/u d/u"]
)
@in_scene
async def test_views_in_a_closed_directory(scene: Scene, change: str, has_token: bool) -> None:
    await scene.fs.workspaces.convert(REPO)
    views = "mkdir d/e; workspace d/e/u; workspace d/w; workspace d/w/v"
    await scene.begin(f"{views}; chmod d 700", f"put x 1; {change}")
    async with scene.cluster.operator() as operator:
        made = await operator.tokens.create("agent", write=[REPO, COPY], user=ALICE.uid)
    async with scene.seen_by(**{"token": made.secret} if has_token else {"caller": ALICE}) as user:
        if change or has_token:
            with pytest.raises(PermissionDenied):
                await user.merge()
        await user.merge(ignore=["d"] if change or has_token else [])
    assert await scene.files() == "d/ d/e/ d/e/u/ d/w/ d/w/v/ x=1"


@in_scene
async def test_a_directory_with_a_view_is_closed_in_the_source(scene: Scene) -> None:
    await scene.begin("mkdir d; workspace d/w", "put x 1; chmod d 700")
    async with scene.seen_by(caller=ALICE) as alice:
        await alice.merge(ignore="d")
    assert await scene.files() == "d/ d/w/ x=1"


@pytest.mark.parametrize("kind", ["mkdir", "workspace"])
@pytest.mark.parametrize("change", ["put d/a 2", "rm d; {} d; put d/a 2"])
@in_scene
async def test_an_update_follows_a_renamed_directory(scene: Scene, kind: str, change: str) -> None:
    await scene.ours(f"chmod . 777; {kind} d; put d/a 1")
    async with scene.seen_by(caller=BOB) as bob:
        await bob.begin("", "mv d e")
        await scene.ours(change.format(kind))
        await bob.fs.merge(REPO, COPY)
    assert await scene.files(COPY) == "e/ e/a=2"


@in_scene
async def test_an_update_follows_a_renamed_file_that_is_saved_anew(scene: Scene) -> None:
    await scene.ours("chmod . 777; put a 1")
    async with scene.seen_by(caller=BOB) as bob:
        await bob.begin("", "mv a b")
        await scene.ours("save a 2")
        await bob.fs.merge(REPO, COPY)
    assert await scene.files(COPY) == "b=2"
