"""Merges with `chown`. Alice owns the original, and Bob works in her clone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from tests.merging.watching import step_limit
from tests.unit.client.versions.merging.scene import ALICE, BOB, COPY, REPO, Scene, in_scene, scene

from nokv.client.paths import at
from nokv.errors import NotPermitted, NotSupported, PermissionDenied, PredicateFailed
from nokv.types.commands import Merge, MergeSteps
from nokv.types.merges import Bring, Refill
from nokv.types.values import At


@asynccontextmanager
async def team(s: Scene, work: str) -> AsyncIterator[tuple[Scene, Scene]]:
    async with s.seen_by(caller=ALICE) as alice, s.seen_by(caller=BOB) as bob:
        await alice.begin("chmod . 777; put old 1\n2\n3\n; chmod old 666")
        await bob.theirs(work)
        yield alice, bob


async def rights(s: Scene, path: str, top: str = REPO) -> str:
    attr = await s.fs.lstat(f"{top}/{path}")
    return f"{attr.uid}:{attr.gid} {attr.mode & 0o7777:o}"


@pytest.mark.parametrize("limit", [None, 3, 1], ids=["at once", "staged", "replaced"])
@in_scene
async def test_entries_pass_to_the_owner(s: Scene, limit: int | None) -> None:
    work = "mkdir d; put d/f x; ln d/f d/g; chmod d/f 6755; chmod d 2755; symlink d/l f; save old y"
    async with team(s, work) as (alice, _):
        before = await s.files()
        with step_limit(limit):
            dry = await alice.merge(chown=True, dry_run=True, replace=True)
            done = await alice.merge(chown=True, replace=True, expect=dry.expect)
        assert done.is_replaced == (limit == 1)
        modes = {"d": 755, "d/f": 755, "d/g": 755, "d/l": 777, "old": 644}
        want = {path: f"1000:1000 {mode}" for path, mode in modes.items()}
        assert {path: await rights(s, path) for path in want} == want
        rows = {one.path: one.after for one in dry.changes}
        assert {path: f"{a.uid}:{a.gid} {a.mode:o}" for path, a in rows.items()} == want
        await alice.fs.undo_merge(REPO, done.id)
        assert await s.files() == before


@pytest.mark.parametrize("chown", [True, False])
@pytest.mark.parametrize("is_updated", [True, False])
@in_scene
async def test_the_clone_is_merged_again(s: Scene, chown: bool, is_updated: bool) -> None:
    work = "mkdir d/e; put d/a 1; put d/b 1; put d/e/c 1; chmod d/e/c 4755"
    async with team(s, work) as (alice, bob):
        await alice.merge(chown=True)
        if is_updated:
            await alice.ours("append d/a !; chmod d/a 744")
            assert [one.path for one in (await alice.fs.merge(REPO, COPY)).changes] == ["d/a"]
        await bob.theirs("append d/a 2; chmod d/a 4755; save d/b 2; rm d/e")
        await alice.merge(chown=chown)
        assert await s.files() == await s.files(COPY)
        assert await rights(s, "d/a") == "1000:1000 755"
        assert await rights(s, "d/b") == ("1000:1000 644" if chown else "1001:1001 644")


@in_scene
async def test_an_update_does_not_open_what_the_clone_has_closed_since(s: Scene) -> None:
    async with team(s, "put a 1") as (alice, bob):
        await alice.merge(chown=True)
        await bob.theirs("chmod a 600; append a secret")
        await alice.ours("chmod a 666")
        with pytest.raises(NotPermitted):
            await alice.fs.merge(REPO, COPY, theirs="a")


@in_scene
async def test_edited_files_pass_too(s: Scene) -> None:
    async with team(s, "put a 1; put b 1\n2\n3\n") as (alice, bob):
        await alice.merge()
        await s.ours("put b 0\n2\n3\n; put old 0\n2\n3\n; chmod old 4666")
        await bob.theirs("append a 2; append b 4\n; append old 4\n")
        await alice.merge(chown=True, text=True)
        assert await s.files() == "a=12 b=0\n2\n3\n4\n old=0\n2\n3\n4\n"
        assert {await rights(s, one) for one in "ab"} == {"1000:1000 644"}
        assert await rights(s, "old") == "1000:1000 666"


@in_scene
async def test_a_team_keeps_its_set_gid_directories(s: Scene) -> None:
    async with team(s, "mkdir d; chmod d 6775") as (alice, _):
        await s.fs.chown(REPO, ALICE.uid, 50)
        await s.ours("chmod . 2775")
        await alice.merge(chown=True)
        assert await rights(s, "d") == "1000:50 2775"


@pytest.mark.parametrize("by_root", [True, False])
@in_scene
async def test_unreadable_entries_keep_their_owner(s: Scene, by_root: bool) -> None:
    async with team(s, "put a secret; chmod a 4711; put b 1") as (alice, bob):
        await (s if by_root else alice).merge(chown=True)
        await bob.theirs("chmod b 600; append b secret")
        await (s if by_root else alice).merge(chown=True)
        assert [await rights(s, one) for one in "ab"] == ["1001:1001 711", "1001:1001 600"]


@in_scene
async def test_the_state_machine_checks_steps_of_any_client(s: Scene) -> None:
    async with team(s, "put a 1; put secret 2; chmod secret 600") as (alice, bob):
        await bob.fs.snapshots.create(COPY, "source")
        await bob.fs.snapshots.create(REPO, "seen")
        top = await s.fs.stat(COPY)
        steps = (
            Bring(At(top.view, top.inode), b"a", at(REPO), b"a"),
            Refill(At(top.view, top.inode, (b"secret",)), at(f"{REPO}/a")),
        )
        for who, op, error in (
            (bob, Merge("seen", "source", (), (), 10**9, chown=True), NotPermitted),
            (bob, MergeSteps("source", steps[:1], chown_to="seen"), NotPermitted),
            (alice, MergeSteps("source", steps, chown_to="seen"), PermissionDenied),
        ):
            with pytest.raises(error):
                await who.fs.core.propose(op, (), 20)
        for name in ("source", "seen"):
            await s.fs.snapshots.delete(name)


@in_scene
async def test_refusals(s: Scene) -> None:
    async with team(s, "") as (alice, bob):
        await bob.refused(NotPermitted, chown=True)
        await bob.theirs("rm old")
        dry = await alice.merge(dry_run=True)
        await alice.refused(PredicateFailed, chown=True, expect=dry.expect)
        await bob.theirs("workspace w")
        await alice.refused(NotSupported, chown=True)


def test_an_older_cluster_refuses_it() -> None:
    async def main() -> None:
        async with scene(state_format=22) as s:
            await s.begin("", "put a 1")
            await s.refused(NotSupported, chown=True)

    asyncio.run(main())
