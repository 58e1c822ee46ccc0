"""The options of a merge, its undo, and how long its base lasts."""

from __future__ import annotations

import asyncio
import random
import shutil

import pytest
from tests.merging.trees import look
from tests.merging.watching import count_merges, flatten, step_limit
from tests.unit.client.versions.merging.scene import COPY, REPO, Scene, in_scene, scene

from nokv.errors import (
    InvalidArgument,
    MergeConflict,
    NotFound,
    NotSupported,
    ResultTooLarge,
)
from nokv.types.commands import RaiseFormat
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import CHUNK_BYTES, MERGE_STEPS_MAX

needs_git = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")


@in_scene
async def test_a_dry_run_lists_the_changes(scene: Scene) -> None:
    await scene.begin("put a 1; put b 1; mkdir d/e", "put a 2; mv b c; rm d; put n 1", "put o 1")
    before = await look(scene.fs, REPO)
    dry = await scene.merge(dry_run=True)
    assert (dry.id, count_merges(scene.cluster), await look(scene.fs, REPO)) == (0, 0, before)
    rows = [("M", "a", None), ("R", "c", "b"), ("D", "d", None), ("A", "n", None)]
    assert [change[:3] for change in dry.changes] == rows
    assert [change[:3] for change in (await scene.merge()).changes] == rows


@in_scene
async def test_a_dry_run_raises_conflicts(scene: Scene) -> None:
    await scene.begin("", "put a 1", "put a 2")
    assert await scene.conflicts(dry_run=True) == await scene.conflicts()


@pytest.mark.parametrize(
    ("pattern", "left"),
    [
        ("a", [".b", "d/e/.b"]),
        ("/a", [".b", "d/a", "d/e/.b"]),
        ("d", [".b", "a"]),
        ("d/a", [".b", "a", "d/e/.b"]),
        ("*b", ["a", "d/a"]),
        ("d/**/.b", [".b", "a", "d/a"]),
    ],
)
@in_scene
async def test_a_pattern_resolves_only_what_it_matches(
    scene: Scene, pattern: str, left: list[str]
) -> None:
    script = "put a {0}; put .b {0}; put d/a {0}; put d/e/.b {0}"
    await scene.begin("mkdir d/e", script.format(1), script.format(2))
    assert sorted(one.path for one in await scene.conflicts(theirs=[pattern])) == left


@in_scene
async def test_the_longer_pattern_wins_and_then_ours(scene: Scene) -> None:
    await scene.begin("", "put ab 1; put b 1; put c 1; put d 1", "put ab 2; put b 2; put c 2")
    await scene.merge(ours=["*"], theirs=["ab", "b"])
    assert await scene.files() == "ab=1 b=2 c=2 d=1"


@in_scene
async def test_ignored_names_are_left_as_the_target_has_them(scene: Scene) -> None:
    await scene.begin(
        "mkdir d; put a.o 1; put b.o 1; put d/a 1",
        "put a.o 2; rm b.o; put c.o 2; rm d; put n 2",
        "put a.o 3; put d/a.o 3",
    )
    await scene.merge(ignore=["*.o"])
    assert await scene.files() == "a.o=3 b.o=1 d/ d/a.o=3 n=2"
    assert (await scene.merge()).changes == ()


@in_scene
async def test_an_ignored_hard_link_remains(scene: Scene) -> None:
    await scene.begin("put a 1; ln a a.o", "rm a")
    await scene.merge(ignore=["*.o"])
    assert await scene.files() == "a.o=1"


@needs_git
@in_scene
async def test_text_is_merged_by_lines(scene: Scene) -> None:
    await scene.begin("put a 1\n2\n3\n4\n5\n", "save a x\n2\n3\n4\n5\n", "put a 1\n2\n3\n4\ny\n")
    (resolved,) = (await scene.merge(text=True, theirs=["*"])).resolved
    assert (resolved.resolution, await scene.files()) == ("text", "a=x\n2\n3\n4\ny\n")


@needs_git
@pytest.mark.parametrize("form", ["{}\n{}\n", "{}\n\0\n-\n-\n{}\n"], ids=["adjacent", "binary"])
@in_scene
async def test_text_leaves_other_conflicts(scene: Scene, form: str) -> None:
    await scene.begin(*(f"put a {form.format(*lines)}" for lines in ("12", "x2", "1y")))
    assert [one.path for one in await scene.conflicts(text=True)] == ["a"]


@in_scene
async def test_only_a_merge_that_is_too_large_replaces_the_directory(scene: Scene) -> None:
    await scene.begin("put a 1", "put a 2")
    with step_limit(2):
        assert not (await scene.merge(replace=True)).is_replaced
        await scene.theirs("put b 1; put c 1; put d 1")
        await scene.ours("put o 1")
        await scene.refused(ResultTooLarge, dry_run=True)
        await scene.refused(ResultTooLarge)
        result = await scene.merge(replace=True)
        assert (result.is_replaced, await scene.files()) == (True, "a=2 b=1 c=1 d=1 o=1")
        await scene.theirs("mv b e")
        await scene.merge()
        await scene.fs.undo_merge(REPO, result.id, replace=True, theirs=["*"])
    assert await scene.files() == "a=2 o=1"


@pytest.mark.long
@in_scene
async def test_more_files_than_one_command_takes(scene: Scene) -> None:
    await scene.begin("", "mkdir d", "put o 1")
    await scene.fs.bulk_create(f"{COPY}/d", map(str, range(MERGE_STEPS_MAX)))
    assert not (await scene.merge()).is_replaced
    await scene.fs.bulk_create(COPY, map(str, range(MERGE_STEPS_MAX)))
    await scene.theirs("put more 1")
    await scene.refused(ResultTooLarge)
    assert (await scene.merge(replace=True)).is_replaced
    assert (await scene.fs.usage(REPO)).entries == 2 * MERGE_STEPS_MAX + 3


@in_scene
async def test_large_files_are_merged_without_their_bytes(scene: Scene) -> None:
    fs, data = scene.fs, random.Random(1).randbytes(100_000)
    await scene.begin("put a 1", "put b 1", "mv a c")
    for name in "ab":
        await fs.patch(f"{COPY}/{name}", 3 * CHUNK_BYTES, data)
    calls = len(scene.cluster.store.log)
    await scene.merge()
    assert len(scene.cluster.store.log) == calls
    await fs.remove_tree(COPY)
    scene.cluster.reap()
    for name in "bc":
        assert await fs.read(f"{REPO}/{name}", 3 * CHUNK_BYTES - 1) == b"\0" + data


@in_scene
async def test_large_files_without_sha256_are_compared_to_their_last_byte(scene: Scene) -> None:
    fs, data = scene.fs, bytes(5_000_000)
    await scene.begin("put a 1")
    await fs.append(f"{COPY}/a", data + b"x")
    await fs.append(f"{REPO}/a", data + b"y")
    assert [one.kind for one in await scene.conflicts()] == ["changed twice"]
    await fs.patch(f"{REPO}/a", len(data) + 1, b"x")
    assert (await scene.merge()).changes == ()


@in_scene
async def test_an_undo_keeps_later_changes_and_restores_the_base(scene: Scene) -> None:
    await scene.begin("put a 1; put b 1", "put a 2; rm b; put c 1")
    merged = await scene.merge()
    await scene.ours("mv a d; put later 1")
    assert (await scene.fs.undo_merge(REPO, merged.id)).moved_base
    assert await scene.files() == "b=1 d=1 later=1"
    await scene.merge()
    assert await scene.files() == "c=1 d=2 later=1"


@in_scene
async def test_an_undo_can_conflict(scene: Scene) -> None:
    await scene.begin("put a 1", "put a 2")
    merged = await scene.merge()
    await scene.ours("put a 3")
    with pytest.raises(MergeConflict):
        await scene.fs.undo_merge(REPO, merged.id)
    await scene.fs.undo_merge(REPO, merged.id, theirs=["a"])
    assert await scene.files() == "a=1"


@in_scene
async def test_the_undo_of_an_older_merge_leaves_the_base(scene: Scene) -> None:
    await scene.begin("", "put a 1")
    first = await scene.merge()
    await scene.theirs("put b 1")
    await scene.merge()
    assert not (await scene.fs.undo_merge(REPO, first.id)).moved_base
    await scene.merge()
    assert await scene.files() == "b=1"


@in_scene
async def test_a_flattened_clone_needs_a_kept_base(scene: Scene) -> None:
    await scene.begin("put a 1", "put a 2")
    await scene.fs.clone(REPO, "/w/kept", keep_base=True)
    await scene.fs.rename("/w/kept/a", "/w/kept/b")
    await scene.ours("put a 3")
    await flatten(*scene, COPY)
    await flatten(*scene, "/w/kept")
    await scene.fs.merge("/w/kept", REPO)
    assert await scene.files() == "b=3"
    await scene.refused(NotFound)


@in_scene
async def test_a_flattened_run_is_merged_by_its_path_in_both_directions(scene: Scene) -> None:
    fs = scene.fs
    await scene.ours("put a 1")
    runs = [await fs.runs.start(REPO) for _ in range(2)]
    for run in runs:
        await flatten(*scene, run.copy)
    await fs.write_text(f"{runs[0].copy}/b", "2")
    await fs.merge(runs[0].copy, REPO)
    await fs.merge(REPO, runs[1].copy)
    assert await fs.listdir(runs[1].copy) == ["a", "b"]


@in_scene
async def test_a_clone_of_a_run_has_a_base_of_its_own(scene: Scene) -> None:
    fs = scene.fs
    run = await fs.runs.start(REPO)
    await fs.write_text(f"{run.copy}/a", "1")
    await fs.clone(run.copy, COPY)
    await fs.unlink(f"{run.copy}/a")
    await scene.theirs("put b 2")
    await fs.merge(COPY, run.copy)
    assert await fs.listdir(run.copy) == ["b"]


@in_scene
async def test_two_clones_of_one_directory_are_not_merged(scene: Scene) -> None:
    await scene.begin("", "put a 1")
    await scene.fs.clone(REPO, "/w/other")
    with pytest.raises(InvalidArgument):
        await scene.fs.merge(COPY, "/w/other")


@in_scene
async def test_a_run_is_merged_and_goes_on(scene: Scene) -> None:
    fs = scene.fs
    run = await fs.runs.start(REPO)
    await flatten(*scene, run.copy)
    for name in "ab":
        await fs.write_text(f"{run.copy}/{name}", "1")
        await scene.ours(f"put our-{name} 2")
        assert [change.path for change in (await fs.runs.merge(run.name)).changes] == [name]
    assert await scene.files() == "a=1 b=1 our-a=2 our-b=2"
    assert [change.path async for change in fs.runs.diff(run.name)] == ["a", "b"]


def test_an_older_cluster_refuses_and_its_clones_merge_after_the_upgrade() -> None:
    async def main() -> None:
        async with scene(state_format=12) as old:
            await old.begin("put a 1", "put a 2", "mv a b")
            await old.refused(NotSupported)
            with pytest.raises(NotSupported):
                await old.fs.clone(REPO, "/w/kept", keep_base=True)
            assert await old.fs.snapshots.list() == ()
            old.cluster.internal(RaiseFormat(STATE_FORMAT))
            async with old.seen_by() as new:
                await new.merge()
            assert await old.files() == "b=2"

    asyncio.run(main())


@pytest.mark.parametrize("other", ["a", "z"])
@in_scene
async def test_an_ignored_file_does_not_hide_the_conflict_of_another(
    scene: Scene, other: str
) -> None:
    await scene.begin("mkdir d", "rm d", f"put d/cache 1; put d/{other} 2")
    with pytest.raises(MergeConflict) as raised:
        await scene.merge(ignore="cache")
    assert [(one.kind, one.path) for one in raised.value.conflicts] == [
        ("removed around it", f"d/{other}")
    ]
    await scene.merge(ignore="cache", theirs=other)
    assert await scene.files() == "d/ d/cache=1"


@in_scene
async def test_a_final_slash_matches_only_directories(scene: Scene) -> None:
    await scene.begin("put build 1", "put build 2; mkdir d/build/e; put d/build/e/o 1; put d/a 12")
    done = await scene.merge(ignore="build/")
    assert await scene.files() == "build=2 d/ d/a=12"
    assert done.left_out == ("d/build",)
    assert [(one.after.entries, one.after.size) for one in done.changes if one.path == "d"] == [
        (1, 2)
    ]


@pytest.mark.parametrize("option", ["ours", "theirs", "ignore"])
@in_scene
async def test_an_exception_to_a_pattern_is_refused(scene: Scene, option: str) -> None:
    await scene.begin("", "put a.log 1; put keep.log 2")
    await scene.refused(InvalidArgument, **{option: ["*.log", "!keep.log"]})


@pytest.mark.parametrize(("theirs", "ours"), [("mv a a~", ""), ("", "mv a a~"), ("mv a a~",) * 2])
@in_scene
async def test_text_is_merged_if_editors_keep_backups(scene: Scene, theirs: str, ours: str) -> None:
    await scene.begin("put a 1\n2\n3\n4", theirs, ours)
    await scene.theirs("put a T\n2\n3\n4")
    await scene.ours("put a 1\n2\n3\nO")
    assert [(one.path, one.their_path) for one in await scene.conflicts()] == [("a", "a")]
    await scene.merge(text=True)
    assert await scene.fs.read_text(f"{REPO}/a") == "T\n2\n3\nO"


@pytest.mark.parametrize(
    ("theirs", "ours", "left"),
    [
        ("put C/a 1; put C/b 1", "put C/a 2; put C/b 2", "d/ C/ C/a=2 C/b=2"),
        ("rm d", "put C/a 2; put C/b 2; mkdir d/.ruff_cache/x", ""),
        ("put C/a 2; put C/b 2; mkdir d/.ruff_cache/x", "rm d", ""),
        ("rm d", "put C/a 2; put C/b 2; put d/work 2", None),
    ],
)
@in_scene
async def test_caches_do_not_conflict(scene: Scene, theirs, ours, left) -> None:
    scripts = "mkdir C; put C/a 0", theirs, ours
    await scene.begin(*(one.replace("C", "d/__pycache__") for one in scripts))
    assert len(await scene.conflicts(git="files")) > 1
    if left is None:
        assert [one.path for one in await scene.conflicts()] == ["d/work"]
    else:
        assert not (await scene.merge()).resolved
        assert await scene.files() == left.replace("C", "d/__pycache__")
