"""A merge that takes rebuilt directories whole gives what the plain plan gives."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from unittest.mock import patch

import pytest
from tests.merging.trees import look
from tests.unit.client.versions.merging.scene import ALICE, COPY, REPO, do, in_scene, scene

from nokv.client.versions.merging import merger
from nokv.errors import MergeConflict, NokvError, ResultTooLarge

FEW_STEPS = 14
DIRECTORIES = ("p", "p/s", "p/__pycache__", "q", "r")


def package(top, text, count=8):
    return "; ".join([f"mkdir {top}", *(f"put {top}/{n} {text * (n > 0)}" for n in range(count))])


def edits(rng, count):
    def path():
        return rng.choice(DIRECTORIES) + rng.choice(["", "/0", "/0", "/1", "/x"])

    forms = ["put {} e", "save {} f", "rm {}", "mv {} {}", "ln {} {}", "chmod {} 700", "mkdir {}"]
    forms += ["xattr {} k=v", "symlink {} nowhere", "workspace {}", "ln {} ../outside"]
    return [rng.choice(forms).format(path(), path()) for _ in range(rng.randint(0, count))]


async def play(seed, limit):
    """Return what a merge and its sequel do, and the rebuilt directories."""
    rng, seen = random.Random(seed), []

    async def change(top, *scripts):
        for script in scripts:
            with suppress(NokvError):
                await do(fs, top, script)

    async def note(merging):
        try:
            done = await merging
        except MergeConflict as error:
            return seen.append([one[:3] for one in error.conflicts])
        outside = await fs.is_file("/w/outside") and (await fs.lstat("/w/outside")).nlink
        seen.append((await look(fs, REPO), await look(fs, COPY), outside))
        return done

    def build(text):
        return [package(top, text, 6 if top in ("p", "p/s") else 2) for top in DIRECTORIES[:4]]

    async with scene() as whole, whole.cluster.connect(caller=ALICE) as fs:
        await change(REPO, *build("old"), package("r", "old", 2), *edits(rng, 2))
        for name in COPY, "/w/second":
            await fs.clone(REPO, name)
        moved = rng.choice(["0", "s", "none", "none"])
        await change(COPY, "mv p was", "rm q", "mkdir p", f"mv was/{moved} p/{moved}", "rm was")
        await change(COPY, *build("new"), *edits(rng, 3))
        await change(REPO, *edits(rng, 2))
        how = rng.choice([{}, {}, {"ours": "*"}, {"theirs": "*"}, {"ignore": rng.choice("x0s")}])
        with patch.object(merger, "MERGE_STEPS_MAX", limit):
            done = await note(fs.merge(COPY, REPO, **how))
        if done is None:
            return seen, ()
        seen.append([one[:3] for one in done.changes])
        sequel = rng.choice([(COPY, REPO), (REPO, COPY), ("/w/second", REPO), None])
        if sequel:
            await change(sequel[0], *edits(rng, 3))
        await note(fs.merge(*sequel) if sequel else fs.undo_merge(REPO, done.id))
    return seen, done.rebuilt


@pytest.mark.parametrize("seeds", [4, pytest.param(200, marks=pytest.mark.long)])
def test_both_plans_give_the_same_trees(seeds):
    compared = 0
    for seed in range(seeds):
        with suppress(ResultTooLarge):
            seen, rebuilt = asyncio.run(play(seed, FEW_STEPS))
            if rebuilt:
                compared += 1
                assert asyncio.run(play(seed, merger.MERGE_STEPS_MAX)) == (seen, ()), seed
    assert compared >= seeds // 4


@pytest.mark.parametrize("kind", ["quota", "schedule", "link", "git", "removal"])
@in_scene
async def test_a_directory_with_something_to_lose_is_not_replaced(s, kind):
    more = "; mkdir p/s" + "/.git" * (kind == "git")
    await s.begin(package("p", "old", 9) + more, f"rm p; {package('p', 'new', 9)}{more}")
    if kind == "quota":
        await s.fs.set_quota(f"{REPO}/p/s", entries=9)
    if kind == "schedule":
        await s.fs.schedules.set(f"{REPO}/p/s", daily=1)
    await s.ours({"link": "ln p/0 ../outside", "removal": "rm p/0"}.get(kind, ""))
    with patch.object(merger, "MERGE_STEPS_MAX", FEW_STEPS):
        await s.refused(ResultTooLarge)


@pytest.mark.long
@in_scene
async def test_a_large_package_is_upgraded_twice_and_undone(s):
    async def install(top, text):
        await s.fs.publish(f"{top}/p", {f"{n % 9}/{n}": text for n in range(2200)})

    await install(REPO, b"3.6")
    await s.begin(package("q", "old"), f"rm q; {package('q', 'new')}", "put mine 1")
    for text in b"4.0", b"4.1":
        before = await look(s.fs, REPO)
        await s.theirs("rm p")
        await install(COPY, text)
        done = await s.merge(expect=(await s.merge(dry_run=True)).expect)
        assert (done.rebuilt, done.is_replaced) == (("p",), False)
        assert await look(s.fs, f"{REPO}/p") == await look(s.fs, f"{COPY}/p")
    await s.fs.undo_merge(REPO, done.id)
    assert await look(s.fs, REPO) == before
