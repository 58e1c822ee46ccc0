"""Users update files of others in their own clones, and gain no other rights by that."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace
from tests.merging.trees import Copier, shown
from tests.merging.watching import flatten, step_limit
from tests.unit.client.versions.merging.scene import ALICE, BOB, COPY, REPO, Scene, in_scene

from nokv.client.cluster.options import Options
from nokv.client.versions.merging import merger
from nokv.client.versions.merging.loading import Loader
from nokv.errors import MergeConflict, NokvError
from nokv.state.reads.merging import COMPARED_MAX
from nokv.types.commands import Link, RemoveTree, Rename, RenameFlag, SetAttr, SetXattr, Unlink
from nokv.types.limits import CHUNK_BYTES
from nokv.types.merges import Bring, CompareFiles, FilesCompared, Refill
from nokv.types.values import At, Caller

BASE = "mkdir d/e; put d/a 1; put d/b 2; put d/e/c 3; put d/secret 4; chmod d/secret 600"
CHANGES = (
    *("put d/a 5", "save d/a 6", "rm d/a", "mv d/a d/e/a", "mv d/a d/t; mv d/b d/a; mv d/t d/b"),
    *("rm d/e", "mv d/e e", "mkdir d/n; put d/n/a 1; ln d/n/a d/l", "chmod d/a 755", "rm d"),
    *("xattr d k=v", "put d/secret 7", "chmod d/b 600; put d/b 8", "symlink d/s a"),
    *("workspace d/w; put d/w/a 1", "put d/w/a 2", "mv d/a d/a~; put d/a 9", "ln d/b d/e/b"),
)


async def trees(scene: Scene) -> list[object]:
    return [shown(await Copier(scene.fs).copy(top)) for top in (REPO, COPY)]


@pytest.mark.more(keep=1)
@pytest.mark.long(keep=3)
@pytest.mark.parametrize("order", range(30))
@in_scene
async def test_any_change_of_another_user_arrives(scene: Scene, order: int) -> None:
    changes = random.Random(order).sample(CHANGES, len(CHANGES))
    async with scene.seen_by(caller=ALICE) as alice, scene.seen_by(caller=BOB) as bob:
        await alice.ours(BASE)
        await bob.begin("")
        for change in sorted(changes, key=lambda one: one == "rm d"):
            before = await scene.files(COPY)
            try:
                await alice.ours(change)
            except NokvError:
                await alice.ours("put d/a 0")
            merged = await bob.fs.merge(REPO, COPY)
            if order % 2 and merged.id:
                await bob.fs.undo_merge(COPY, merged.id)
                assert await scene.files(COPY) == before, change
                await bob.fs.merge(REPO, COPY)
            theirs, ours = await trees(scene)
            assert ours == theirs, change


@in_scene
async def test_large_directories_of_another_user_arrive_and_leave(scene: Scene) -> None:
    async with scene.seen_by(caller=ALICE) as alice:
        await scene.ours("mkdir d")
        run = await alice.fs.runs.start(REPO)
        await flatten(*scene, run.copy)
        for change in ("mkdir d/n/p; put d/n/p/a 1; put d/n/b 1", "rm d/n"):
            await scene.ours(change)
            with step_limit(1):
                await alice.fs.merge(REPO, run.copy)
            assert await scene.files(run.copy) == await scene.files()


@pytest.mark.parametrize("dry_run", [False, True])
@in_scene
async def test_the_origin_and_the_clones_of_others_need_rights(scene: Scene, dry_run: bool) -> None:
    await scene.ours(BASE)
    await scene.fs.chmod(REPO, 0o777)
    async with scene.seen_by(caller=BOB) as bob, scene.seen_by(caller=Caller(7, 7)) as third:
        await bob.begin("")
        await scene.theirs("put d/a 2")
        await scene.ours("put d/b 3")
        with pytest.raises(PermissionError):
            await bob.merge(dry_run=dry_run)
        with pytest.raises(PermissionError):
            await third.fs.merge(REPO, COPY, dry_run=dry_run)


@in_scene
async def test_a_step_that_repeats_no_change_needs_rights(scene: Scene, monkeypatch) -> None:
    async def at(path: str) -> At:
        attr = await scene.fs.stat(path)
        return At(attr.view, attr.inode)

    await scene.ours(BASE)
    await scene.fs.chmod(REPO, 0o777)
    async with scene.seen_by(caller=BOB) as bob:
        await bob.begin("", "put own 1")
        await scene.theirs("put d/only 1; put d/e/c 9; chmod d/e/c 600")
        await scene.ours("put d/a 5; chmod d/a 600; put d/secret 6; put d/new 1; rm d/b")
        await scene.ours("chmod d/secret 604")
        top, d, own = [await at(f"{COPY}/{path}") for path in ("", "d", "own")]
        a, c, secret = [await at(f"{COPY}/d/{path}") for path in ("a", "e/c", "secret")]
        there = await at(f"{REPO}/d")
        steps = [
            *(Unlink(d, b"only"), Unlink(d, b"a"), RemoveTree(d, b"e"), Unlink(there, b"new")),
            *(Link(own, d, b"new"), Rename(top, b"own", d, b"new", RenameFlag.NOREPLACE)),
            *(Rename(d, b"a", d, b".merge-1", RenameFlag.NOREPLACE), Bring(there, b"a", d, b"new")),
            *(Refill(own, a, is_staged=True), Refill(await at(f"{REPO}/d/a"), own)),
            *(Refill(await at(f"{REPO}/d/a"), a), Refill(await at(f"{REPO}/d/e/c"), c)),
            *(SetAttr(secret, mode=0o604), SetAttr(c, mode=0o644), SetAttr(a, uid=BOB.uid)),
            *(SetAttr(a, size=0), SetAttr(own, uid=0), SetXattr(a, b"user.k", b"v")),
        ]
        send = merger._Attempt._send
        for step in steps:
            monkeypatch.setattr(
                merger._Attempt,
                "_send",
                lambda self, op, s=step: send(self, replace(op, steps=(s,))),
            )
            with pytest.raises(PermissionError):
                await bob.fs.merge(REPO, COPY)


@pytest.mark.parametrize("chunks", [1, COMPARED_MAX + 2])
@in_scene
async def test_an_unreadable_file_is_unchanged_after_its_update(scene: Scene, chunks: int) -> None:
    await scene.ours(BASE)
    await scene.fs.chmod(REPO, 0o777)
    async with scene.seen_by(caller=BOB) as bob:
        await bob.begin("", "put own 1")
        for data in (b"one", b"two"):
            for offset in range(0, chunks * CHUNK_BYTES, CHUNK_BYTES):  # a patch has no SHA-256
                await scene.fs.patch(f"{REPO}/d/secret", offset, data)
            assert (await bob.fs.merge(REPO, COPY)).id
        assert [one.path for one in (await bob.merge()).changes] == ["own"]
        for top, data in ((REPO, b"six"), (COPY, b"ten")):
            await scene.fs.patch(f"{top}/d/secret", offset, data)
        with pytest.raises(MergeConflict):
            await bob.fs.merge(REPO, COPY)


@pytest.mark.parametrize(("uid", "mode"), [(BOB.uid, 0o400), (0, 0o666)])
@in_scene
async def test_a_secret_is_not_compared_with_a_guess(scene: Scene, uid: int, mode: int) -> None:
    await scene.ours(f"{BASE}; put d/guess 4; chmod d/guess {mode:o}")
    await scene.fs.chown(f"{REPO}/d/guess", uid, 0)
    async with scene.seen_by(caller=BOB) as bob, bob.fs.pinned(REPO) as pinned:
        secret, guess = [await pinned.locate(f"{REPO}/d/{one}") for one in ("secret", "guess")]
        ask = Loader(bob.fs.core, Options(30)).ask
        assert (await ask(CompareFiles(*secret, *secret), secret[1], FilesCompared)).is_same
        for files in ((*secret, *guess), (*guess, *secret)):
            with pytest.raises(PermissionError):
                await ask(CompareFiles(*files), secret[1], FilesCompared)
