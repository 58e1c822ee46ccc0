"""A merge never changes a locked file, and never gives a database another one's journal."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest
from tests.merging.watching import before_merges, step_limit
from tests.unit.client.versions.merging.scene import COPY, REPO, Scene, in_scene

from nokv.errors import MergeConflict
from nokv.types.locks import CacheLock, HeldRange, ReturnLock
from nokv.types.values import At

BASE = "mkdir d; put d/db 1; put d/db-shm 1"


async def refusals(scene: Scene, **options) -> list[tuple[str, str]]:
    return [one[:2] for one in await scene.conflicts(theirs="*", text=True, **options)]


@pytest.mark.parametrize(
    "change",
    [
        *("put d/db 2", "save d/db 2", "rm d/db", "mv d/db d/other", "chmod d/db 600", "rm d"),
        *("mv d e", "put d/db-wal 1", "put d/db-journal 1", "put d/db.wal 1", "rm d/db-shm"),
    ],
)
@in_scene
async def test_a_locked_file_is_a_conflict_until_its_release(scene: Scene, change: str) -> None:
    await scene.begin(BASE, change)
    async with scene.fs.lock(f"{REPO}/d/db", shared=True):
        assert await refusals(scene) == await refusals(scene, dry_run=True) == [("locked", "d/db")]
    await scene.merge()
    assert await scene.files() == await scene.files(COPY)


@pytest.mark.parametrize("base", ["workspace d; put d/db 1", f"{BASE}; ln d/db x; rm x"])
@in_scene
async def test_a_lock_after_the_planning_counts(scene: Scene, base: str) -> None:
    await scene.begin(base, "put d/db-wal 2")
    async with scene.seen_by() as other, AsyncExitStack() as held:
        lock = other.fs.lock(f"{REPO}/d/db")
        with before_merges(scene.cluster, lambda: held.enter_async_context(lock)):
            assert await refusals(scene) == [("locked", "d/db")]


@in_scene
async def test_other_files_are_merged_but_not_by_a_replacement(scene: Scene) -> None:
    await scene.begin(BASE, "put d/a 1; put d/b 1")
    async with scene.fs.lock(f"{REPO}/d/db"), scene.fs.lock(REPO), scene.fs.lock(f"{COPY}/d/a"):
        with step_limit(1):
            assert await refusals(scene, replace=True) == [("locked", "d/db")]
        async with scene.fs.lock(f"{REPO}/d"):
            assert len((await scene.merge()).changes) == 2


@pytest.mark.parametrize("held", [(), (HeldRange(2, write=False),)])
@in_scene
async def test_a_merge_waits_for_a_cached_lock(scene: Scene, held: tuple[HeldRange, ...]) -> None:
    await scene.begin(BASE, "put d/db 2")
    attr, core = await scene.fs.stat(f"{REPO}/d/db"), scene.fs.core
    await core.propose(CacheLock(At(attr.view, attr.inode), 1, write=True), (), 20)
    merging = asyncio.ensure_future(refusals(scene) if held else scene.merge())
    while not scene.cluster.proposals.stalled:
        assert not merging.done()
        await asyncio.sleep(0)
    await core.propose(ReturnLock(attr.view, attr.inode, 1, held), (), 20)
    outcome = await merging
    assert outcome == [("locked", "d/db")] if held else len(outcome.changes) == 1


@in_scene
async def test_an_undo_respects_locks(scene: Scene) -> None:
    await scene.begin(BASE, "put d/db 2")
    merged = await scene.merge()
    async with scene.fs.lock(f"{REPO}/d/db"):
        with pytest.raises(MergeConflict):
            await scene.fs.undo_merge(REPO, merged.id)
    assert await scene.fs.read_text(f"{REPO}/d/db") == "2"


@pytest.mark.parametrize(("migrated", "killed"), [(COPY, REPO), (REPO, COPY), (COPY, COPY)])
@in_scene
async def test_the_journal_of_a_killed_program_needs_its_database(
    scene: Scene, tmp_path: Path, migrated: str, killed: str
) -> None:
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        database.execute("create table t(a)")
        await scene.fs.put_file(tmp_path / "db", f"{REPO}/db")
        await scene.begin("")
        database.execute("create table u(a)")
        await scene.fs.put_file(tmp_path / "db", f"{migrated}/db")
    await scene.fs.write_text(f"{killed}/db-wal", "frames")
    if migrated != killed:
        assert await refusals(scene) == [("database and journal", "db")]
        await scene.fs.truncate(f"{killed}/db-wal", 0)
    assert (await scene.merge()).id


@in_scene
async def test_other_files_may_have_the_names_of_journals(scene: Scene) -> None:
    await scene.begin("put lab 1", f"put lab {'x' * 512}", "put lab-journal 1")
    assert (await scene.merge()).id


@pytest.mark.parametrize(
    ("path", "suffix", "ours"),
    [("db", "-journal", ""), ("db", "-wal", "mv db moved"), ("new/db", "-wal", "")],
)
@in_scene
async def test_a_database_does_not_arrive_without_its_ignored_journal(
    scene: Scene, tmp_path: Path, path: str, suffix: str, ours: str
) -> None:
    await scene.begin("put db 1", "mkdir new", ours)
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        database.execute("create table t(a)")
    await scene.fs.put_file(tmp_path / "db", f"{COPY}/{path}")
    await scene.fs.write_text(f"{COPY}/{path}{suffix}", "pages")
    found = await refusals(scene, ignore=f"*{suffix}")
    assert found == [("database and journal", "moved" if ours else path)]
    await scene.fs.write_text(f"{COPY}/{path}{suffix}", "\0" * 28 + "old pages")
    assert (await scene.merge(ignore=f"*{suffix}")).id
