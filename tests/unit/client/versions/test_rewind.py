"""The states of a private copy, rewinds, and the trash of discarded copies."""

from __future__ import annotations

import time
from contextlib import asynccontextmanager

import pytest
from tests.unit.client.loopback import client
from tests.unit.client.test_tokens import in_loop, with_token

from nokv.client.versions import copy_trash
from nokv.client.versions.moments import set_history
from nokv.client.versions.rewinding import rewind, states
from nokv.client.versions.rewinding.records import Cause
from nokv.errors import NotFound, NotSupported, PredicateFailed, ResultTooLarge
from nokv.server.worker.expired_copies import PrivateCopies
from nokv.state.check import invariants
from nokv.state.reads import list_views
from nokv.types.values import Caller

ALICE = Caller(1000, 1000)


@asynccontextmanager
async def in_copy():
    """Yield the cluster, Alice's client, and her copy `fix` of a directory with the file `f`."""
    async with client(caller=ALICE) as (cluster, fs), cluster.operator() as root:
        await set_history(root.core, is_on=True)
        await root.mkdir("/.nokv", 0o1777)
        await root.mkdir("/a")
        await root.chown("/a", ALICE.uid, ALICE.gid)
        await fs.write_text("/a/f", "0")
        yield cluster, fs, await fs.runs.start("/a", "fix")
        invariants.check(cluster.machine._txn.present)


async def turn(fs, run, contents) -> int:
    await fs.write_text(f"{run.copy}/f", str(contents))
    return await fs.runs.keep_state(run.name)


async def numbers(fs) -> list[int]:
    return [one.number for one in await fs.runs.states("fix")]


async def before_command(fs, run) -> int:
    kept = states.CopyStates(fs.core, fs.core.options, run.snapshot, run.copy)
    return (await kept.keep(Cause.BEFORE)).number


@in_loop
async def test_a_rewind_restores_all_and_can_be_undone(monkeypatch) -> None:
    monkeypatch.setattr(rewind, "QUIET_S", 0)
    async with in_copy() as (_, fs, run):
        await fs.mkdir(f"{run.copy}/.git")
        assert await turn(fs, run, 1) == await fs.runs.keep_state("fix") == 1
        await fs.remove_tree(f"{run.copy}/.git")
        await fs.rename(f"{run.copy}/f", f"{run.copy}/g")
        await fs.chmod(run.copy, 0)
        done = await fs.runs.rewind("fix", 1)
        assert await fs.listdir(run.copy) == [".git", "f"]
        assert not [one async for one in fs.runs.diff("fix", 1)]
        await fs.runs.rewind("fix", done.undo)
        assert await fs.listdir(run.copy) == ["g"]
        first = (await fs.runs.states("fix"))[0]
        assert (first.examples, first.has_git_changes) == (("f",), True)
        assert [one.kind for one in (await fs.log(run.copy)).entries] == ["snapshot", "clone"]
        with pytest.raises(NotFound):
            await fs.runs.rewind("fix", 99)


@in_loop
async def test_a_restored_file_does_not_differ_from_its_state() -> None:
    async with in_copy() as (_, fs, run):
        first, second = await turn(fs, run, 1), await turn(fs, run, 2)
        for number in first, second:
            await fs.runs.rewind("fix", number)
        assert not [one async for one in fs.runs.diff("fix", second)]
        assert [one.path async for one in fs.runs.diff("fix", first)] == ["f"]


@in_loop
async def test_the_states_before_commands_outlast_their_equals() -> None:
    async with in_copy() as (_, fs, run):
        printed = []
        for contents in range(1, 21):
            printed.append(await before_command(fs, run))
            await turn(fs, run, contents)
        assert set(printed) <= set(await numbers(fs))


@in_loop
async def test_a_copy_that_is_changing_is_not_rewound(monkeypatch) -> None:
    monkeypatch.setattr(rewind, "QUIET_S", 3600)
    async with in_copy() as (_, fs, run):
        await turn(fs, run, 1)
        await fs.rename(f"{run.copy}/f", f"{run.copy}/index.lock")
        await fs.unlink(f"{run.copy}/index.lock")
        with pytest.raises(PredicateFailed, match=r"index\.lock"):
            await fs.runs.rewind("fix", 1)
        async with fs.runs.working("fix"):
            with pytest.raises(PredicateFailed):
                await fs.runs.rewind("fix", 1)
        assert not await fs.exists(f"{run.copy}/f")


@in_loop
async def test_the_newest_states_remain_and_those_before_pauses(monkeypatch) -> None:
    now_ns, ahead_s = time.time_ns, 0
    async with in_copy() as (_, fs, run):
        monkeypatch.setattr(states, "time", type("Clock", (), {}))
        states.time.time_ns = lambda: now_ns() + ahead_s * 10**9
        for number in range(1, 61):
            ahead_s = 9 if number in (4, 21) else 3
            if number == 10:
                assert await before_command(fs, run) == 10
            else:
                assert await turn(fs, run, number) == number
        assert await numbers(fs) == [3, 10, 20, *range(32, 61)]


@in_loop
async def test_states_have_the_budget_of_the_history(monkeypatch) -> None:
    monkeypatch.setattr(states, "BUDGET_BYTES_MIN", 1)
    async with in_copy() as (cluster, fs, run):
        await fs.write_text(f"{run.copy}/f", "x" * 100_000)
        await before_command(fs, run)
        for letter in "abcde":
            await turn(fs, run, letter * 100_000)
            cluster.reap()
        assert await numbers(fs) == [1, 4, 5, 6]


@in_loop
async def test_states_leave_half_of_the_snapshots_to_others(monkeypatch) -> None:
    monkeypatch.setattr(list_views, "SNAPSHOTS_PER_MAKER_MAX", 6)
    monkeypatch.setattr(rewind, "QUIET_S", 0)
    async with in_copy() as (_, fs, run):
        assert [await turn(fs, run, 1), await turn(fs, run, 2)] == [1, 2]
        with pytest.raises(ResultTooLarge):
            await turn(fs, run, 3)
        with pytest.raises(ResultTooLarge):
            await fs.runs.rewind("fix", 1)
        await fs.runs.merge("fix")
        assert await fs.read_text("/a/f") == "3"


@in_loop
async def test_no_number_returns_after_the_states_have_ended() -> None:
    async with in_copy() as (_, fs, run):
        await turn(fs, run, 1)
        await fs.workspaces.forget_history(run.copy)
        assert await numbers(fs) == []
        assert await turn(fs, run, 2) == 2
        await fs.trash.restore(await fs.runs.discard("fix"))
        assert await numbers(fs) == []
        assert await turn(fs, run, 3) == 3
        await fs.workspaces.set_history(run.copy, is_on=False)
        with pytest.raises(NotSupported):
            await turn(fs, run, 4)
        await fs.runs.discard("fix")
        assert await turn(fs, await fs.runs.start("/a", "fix"), 1) == 1


@pytest.mark.parametrize("how", ["older client", "same name", "history off"])
@in_loop
async def test_the_worker_ends_the_states_that_remain(how) -> None:
    async with in_copy() as (cluster, fs, run):
        await turn(fs, run, 1)
        await PrivateCopies(cluster.operator).end_states()
        assert await numbers(fs) == [1]
        if how == "history off":
            async with cluster.operator() as root:
                await set_history(root.core, is_on=False)
        else:
            await fs.remove_tree(run.copy)
            await fs.snapshots.delete(run.snapshot)
        if how == "same name":
            await fs.runs.start("/a", "fix")
            assert await numbers(fs) == []
        await PrivateCopies(cluster.operator).end_states()
        assert {one.name for one in await fs.snapshots.list()} <= {run.snapshot}


@in_loop
async def test_a_token_rewinds_and_discards_its_copy(monkeypatch) -> None:
    monkeypatch.setattr(rewind, "QUIET_S", 0)
    async with with_token() as (cluster, operator, secret), cluster.connect(token=secret) as fs:
        await set_history(operator.core, is_on=True)
        run = await fs.runs.start("/a/w", "fix", sandboxed=True)
        await turn(fs, run, 1)
        await fs.unlink(f"{run.copy}/f")
        await fs.runs.rewind("fix", 1)
        await fs.trash.restore(await fs.runs.discard("fix"))
        assert (await fs.runs.status("fix")).is_sandboxed
        assert [one.path for one in (await fs.runs.merge("fix")).changes] == ["f"]


@pytest.mark.parametrize("is_reviewed", [False, True])
@in_loop
async def test_only_unmerged_work_goes_to_the_trash(is_reviewed) -> None:
    async with in_copy() as (_, fs, run):

        async def discard():
            seen = await fs.runs.merge("fix", dry_run=True) if is_reviewed else None
            return await fs.runs.discard("fix", expect=seen and seen.expect)

        await turn(fs, run, 1)
        entry = await discard()
        assert await fs.runs.start("/a", "fix")
        assert await discard() is None
        await fs.trash.restore(entry)
        await fs.runs.merge("fix")
        assert await fs.read_text("/a/f") == "1"
        assert await discard() is None
        assert await fs.trash.list() == ()


@in_loop
async def test_discarded_copies_do_not_use_up_the_snapshots(monkeypatch) -> None:
    monkeypatch.setattr(copy_trash, "DISCARDED_MAX", 2)
    async with in_copy() as (cluster, fs, _):
        for name in "abcd":
            await turn(fs, await fs.runs.start("/a", name), name)
            await fs.runs.discard(name)
            cluster.cluster_ns += 10**9
        assert [one.path[-1:] for one in await fs.trash.list()] == [b"c", b"d"]
        assert len(await fs.snapshots.list()) == 3
