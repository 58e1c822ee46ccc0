"""A private copy records its commands, its sandbox and its token."""

from __future__ import annotations

import pytest
from tests.merging.watching import step_limit
from tests.unit.client.versions.merging.scene import ALICE, COPY, REPO, Scene, do, in_scene, scene
from tests.unit.server.net.test_token_auth import confirming_often, in_loop, with_token

from nokv.errors import LockHeld, NotPermitted, NotSupported

__all__ = ["confirming_often"]


@in_scene
async def test_the_status_follows_commands_and_merges(s: Scene) -> None:
    async with s.seen_by(caller=ALICE) as (_, fs):
        runs, copy = fs.runs, (await fs.runs.start(REPO, "a", command=["one"])).copy
        assert await runs.status("a") == ("", None, False, False, False, "one")
        async with runs.working("a") as work:
            assert (await runs.status("a")).state == "running"
            with pytest.raises(LockHeld):
                await runs.merge("a")
            await do(fs, copy, "put f 1; chmod . 0")
            work.exit_code = 3
        assert await s.fs.runs.status("1000/a") == ("failed", 3, False, False, False, "one")
        await fs.chmod(copy, 0o755)
        await fs.undo_merge(REPO, (await runs.merge("a")).id)
        assert not (await runs.status("a")).is_merged
        await runs.merge("a")
        assert (await runs.status("a")).is_merged
        async with runs.working("a"), runs.working("a", ["two"], sandboxed=True) as work:
            work.exit_code = 0
        assert await runs.status("a") == ("interrupted", None, True, True, False, "two")
        async with runs.working("a") as work:
            work.exit_code = 0
        assert (await runs.status("a")).state == "succeeded"
        await runs.discard("a")


@in_scene
async def test_a_sandboxed_copy_needs_a_guarded_merge_or_force(s: Scene) -> None:
    fs, run = s.fs, await s.fs.runs.start(REPO, "a", sandboxed=True)
    await fs.rollback(run.copy, run.snapshot)
    await do(fs, run.copy, "put a 1; put b 1")
    with pytest.raises(NotPermitted):
        await fs.runs.accept("a")
    await s.ours("put c 1; put d 1")
    with step_limit(1):
        assert (await fs.merge(REPO, run.copy, replace=True)).is_replaced
        assert (await fs.runs.merge("a", replace=True)).is_replaced
    await fs.clone(run.copy, COPY)
    await s.theirs("put e 1")
    for sides in ((COPY, run.copy), (run.copy, REPO)):
        with pytest.raises(NotPermitted):
            await fs.merge(*sides, git="files")
        await fs.merge(*sides, git="files", force=True)
    await fs.runs.discard("a")
    await fs.runs.start(REPO, "a", sandboxed=True)
    await fs.runs.accept("a", force=True)
    await fs.runs.accept((await fs.runs.start(REPO, "a")).name)


@in_loop
async def test_an_older_cluster_only_locks() -> None:
    async with scene(state_format=22) as (_, fs):
        with pytest.raises(NotSupported):
            await fs.runs.start(REPO, "a", sandboxed=True)
        await fs.runs.start(REPO, "a")
        with pytest.raises(NotSupported):
            await fs.runs.working("a", sandboxed=True).__aenter__()
        async with fs.runs.working("a") as work:
            assert (await fs.runs.status("a")).state == "running"
            work.exit_code = 1
        assert (await fs.runs.status("a")).state == ""


@in_loop
async def test_the_copy_of_a_reading_token_has_its_original_and_its_token() -> None:
    async with with_token() as (running, operator, _):
        made = await operator.tokens.create("bot", read="/a/w", user="1000:100")
        async with running.connect(token=made.secret) as fs:
            run = await fs.runs.start("/a/w", "a")
            async with fs.runs.working("a", ["make"], sandboxed=True) as work:
                await fs.write_bytes(f"{run.copy}/f", b"1")
                work.exit_code = 0
            assert await fs.runs.status("a") == ("succeeded", 0, True, False, False, "make")
        assert {one.path for one in (run, *await operator.runs.list(everyone=True))} == {"/a/w"}
        await operator.runs.merge("bot/a")
        assert (await operator.lineage("/a/w/f")).maker.token == "bot"
