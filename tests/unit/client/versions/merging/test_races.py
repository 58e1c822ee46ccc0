"""Merges while the target changes, and clients that die in the middle."""

from __future__ import annotations

import asyncio
import itertools
import shutil
from contextlib import suppress
from typing import Any

import pytest
from tests.merging.watching import before_merges, count_merges, step_limit
from tests.unit.client.loopback import Fault
from tests.unit.client.versions.merging.scene import REPO, Scene, do, in_scene, scene

from nokv.errors import Forbidden, MergeConflict, NokvError, PredicateFailed
from nokv.types.commands import Command
from nokv.types.values import Caller

pytestmark = pytest.mark.more

BASE = "mkdir d; mkdir e; mkdir gone; put gone/x 1; put d/a 1; put d/b 1"
THEIRS = "put d/a 2; put d/new 2; rm gone; mv e d/e"


@pytest.mark.parametrize("meanwhile", ["put d/b 3", "put d/c 3", "rm d/b", "put e/x 3", "mkdir f"])
@in_scene
async def test_a_disjoint_change_causes_no_retry(scene: Scene, meanwhile: str) -> None:
    await scene.begin(BASE, THEIRS)
    async with scene.seen_by() as other:
        with before_merges(scene.cluster, lambda: other.ours(meanwhile)) as raced:
            await scene.merge()
    assert (len(raced), count_merges(scene.cluster)) == (1, 1)


@pytest.mark.parametrize(
    ("meanwhile", "kind"),
    [
        ("put d/a 3", "changed twice"),
        ("save d/a 3", "changed twice"),
        ("rm d/a", "removed and changed"),
        ("put d/new 3", "one name"),
        ("put gone/x 3", "removed and changed"),
        ("put gone/y 3", "removed around it"),
        ("mv e f", "moved twice"),
        ("mv d e/d", "moved into each other"),
    ],
)
@in_scene
async def test_a_change_that_the_merge_would_destroy_becomes_a_conflict(
    scene: Scene, meanwhile: str, kind: str
) -> None:
    await scene.begin(BASE, THEIRS)
    async with scene.seen_by() as other:
        race = before_merges(scene.cluster, lambda: other.ours(meanwhile))
        with race, pytest.raises(MergeConflict) as caught:
            await scene.merge()
    assert {conflict.kind for conflict in caught.value.conflicts} == {kind}


@in_scene
async def test_a_file_that_leaves_the_target_meanwhile_is_not_written(scene: Scene) -> None:
    await scene.begin("mkdir d; put d/a 1", "put d/a 2")
    async with scene.seen_by() as other:
        race = before_merges(scene.cluster, lambda: other.fs.rename(f"{REPO}/d", "/w/d"))
        with race, pytest.raises(MergeConflict):
            await scene.merge()
    assert await scene.files("/w/d") == "a=1"


@pytest.mark.parametrize("early", [False, True])
@in_scene
async def test_a_replacement_keeps_what_was_written_meanwhile(scene: Scene, early: bool) -> None:
    await scene.begin("", "put a 1; put b 1")
    async with scene.seen_by() as other:
        with (
            step_limit(1),
            before_merges(scene.cluster, lambda: other.ours("put c 2"), early=early),
        ):
            assert (await scene.merge(replace=True)).is_replaced
    assert await scene.files() == "a=1 b=1 c=2"


@in_scene
async def test_retries_are_bounded(scene: Scene) -> None:
    await scene.begin("put a 0", "put a theirs")
    numbers = itertools.count(1)
    async with scene.seen_by() as other:
        race = before_merges(scene.cluster, lambda: other.ours(f"put a {next(numbers)}"), times=99)
        with race, pytest.raises(PredicateFailed):
            await scene.merge(theirs=["a"])
    assert (count_merges(scene.cluster), await scene.files()) == (16, "a=16")


@in_scene
async def test_two_merges_of_one_clone_bring_its_changes_once(scene: Scene) -> None:
    await scene.begin("", "put a 1")

    async def faster() -> None:
        await other.merge()
        await other.ours("rm a")

    async with scene.seen_by() as other:
        with before_merges(scene.cluster, faster):
            await scene.merge()
    assert await scene.files() == ""


@in_scene
async def test_twenty_copies_merge_at_once_without_a_retry(scene: Scene) -> None:
    names = [f"{number:02}" for number in range(20)]
    await scene.ours("; ".join(f"put {n}-edited 1; put {n}-old 1; put {n}-gone 1" for n in names))
    for n in names:
        await scene.fs.clone(REPO, f"/w/{n}")
        script = f"put {n}-edited 2; mv {n}-old {n}-moved; rm {n}-gone; put {n}-new 2"
        await do(scene.fs, f"/w/{n}", script)

    async def merge(name: str) -> None:
        async with scene.seen_by() as own:
            await own.fs.merge(f"/w/{name}", REPO)

    planned = asyncio.Barrier(len(names))
    with before_merges(scene.cluster, planned.wait, times=len(names)):
        await asyncio.gather(*map(merge, names))
    assert count_merges(scene.cluster) == len(names)
    assert await scene.files() == " ".join(f"{n}-edited=2 {n}-moved=1 {n}-new=2" for n in names)


OLD = "a=1\n2\n3\n4\ny\n b=1 c=1 o=1"
MERGED = "a=x\n2\n3\n4\ny\n d/ d/b=1 o=1"
WAYS = pytest.mark.parametrize("way", ["plain", "text", "replace", "text and replace", "undo"])
DOOMED = Caller(0, 77)


async def prepare(new: Scene, way: str) -> tuple[dict[str, Any], int]:
    """Prepare a merge from OLD to MERGED. Return its options; for an undo, make it."""
    if "text" in way and not shutil.which("git"):
        pytest.skip("git is not installed")
    first = "1\n2\n3\n4\n5\n" if "text" in way else "1\n2\n3\n4\ny\n"
    await new.begin(
        f"put a {first}; put b 1; put c 1",
        f"put a x{first[1:]}; mkdir d; mv b d/b; rm c",
        "put a 1\n2\n3\n4\ny\n; put o 1",
    )
    options = {"text": "text" in way, "replace": "replace" in way}
    return options, (await new.merge()).id if way == "undo" else 0


async def cut_off(way: str, commands: int) -> bool:
    """Let only so many commands of a merging client arrive. Return whether it sent more."""
    async with scene() as new:
        options, undone = await prepare(new, way)
        held = {one.name for one in await new.fs.snapshots.list() if not one.until_cluster_ns}
        sent: list[Command] = []

        def refuse(command: Command) -> NokvError | None:
            if command.caller != DOOMED:
                return None
            sent.append(command)
            return Forbidden("the client is dead") if len(sent) > commands else None

        new.cluster.refuse = refuse
        async with new.seen_by(caller=DOOMED) as doomed:
            with suppress(Forbidden):
                await (doomed.fs.undo_merge(REPO, undone) if undone else doomed.merge(**options))
            is_cut = len(sent) > commands
        for session in {command.session for command in sent} - {0}:
            new.cluster.expire(session)
        new.cluster.reap()

        left = await new.files()
        assert left in (OLD, MERGED)
        assert is_cut or left == (OLD if undone else MERGED)
        assert await new.fs.listdir("/w") == ["copy", "repo"]
        for one in await new.fs.snapshots.list():
            assert one.until_cluster_ns or one.name in held or one.name.startswith("base+")
        again = await new.merge(**options)
        assert (bool(again.id), await new.files()) == (left == OLD, MERGED)
        return is_cut


@pytest.mark.long(keep=2)
@WAYS
@pytest.mark.allow_logs("the client is dead")
def test_a_client_that_dies_at_any_command_leaves_the_target_old_or_merged(way: str) -> None:
    with step_limit(2 if "replace" in way else None):
        commands = next(n for n in itertools.count() if not asyncio.run(cut_off(way, n)))
    assert commands >= 3


@WAYS
@pytest.mark.allow_logs("nokv.client")
@in_scene
async def test_a_merge_survives_the_loss_of_each_answer(scene: Scene, way: str) -> None:
    options, undone = await prepare(scene, way)
    scene.cluster.faults += [Fault.CUT_AFTER, None] * 50
    with step_limit(2 if "replace" in way else None):
        result = await (scene.fs.undo_merge(REPO, undone) if undone else scene.merge(**options))
    scene.cluster.faults.clear()
    assert (bool(result.id), await scene.files()) == (True, OLD if undone else MERGED)
