"""The operator reviews the copies of others, and `expect` refuses what a dry run has not shown."""

# ruff: noqa: ARG001

from __future__ import annotations

import asyncio

import pytest
from tests.unit.agent.reserving import cluster

from nokv import errors
from nokv.client.versions.merging import expectations
from nokv.types.commands import Unchanged
from nokv.types.values import At, Caller


def reviewing(test):
    """Run a test with root, an agent with a token, and its changed copy as root sees it."""

    async def main():
        async with cluster() as running, running.operator() as root:
            await root.workspaces.create("/w")
            await root.chown("/w", 1000, 1000)
            made = await root.tokens.create("agent", write="/w", user="1000:1000")
            async with running.connect(token=made.secret) as agent:
                await agent.publish("/w/d", {"f": b"1\n2\n3\n4\n", "g": b"g"})
                own = await agent.runs.start("/w", "fix", command=["make", "fix"])
                await agent.write_bytes(f"{own.copy}/d/f", b"one\n2\n3\n4\n")
                await test(running, root, agent, *await root.runs.list(everyone=True))

    return lambda: asyncio.run(main())


@reviewing
async def test_only_the_operator_reaches_the_copies_of_others(running, root, agent, run):
    assert run.name == f"{(await agent.tokens.own()).label}/fix"
    assert (await root.runs.get("agent/fix")).copy == run.copy
    async with running.connect(caller=Caller()) as without_secret:
        assert (await without_secret.runs.get(run.name)).copy == run.copy
        with pytest.raises(errors.Forbidden, match="agent"):
            await without_secret.runs.get("agent/fix")
    assert not await root.runs.list()
    assert (await root.workspaces.origin(run.copy)).command == "make fix"
    other = await root.tokens.create("other", write="/w", user="1000:1000")
    for how in ({"token": other.secret}, {"caller": Caller(1000, 1000)}):
        async with running.connect(**how) as stranger:
            with pytest.raises(errors.NotPermitted):
                await stranger.runs.list(everyone=True)
            with pytest.raises(errors.NotPermitted):
                await stranger.runs.discard(run.name)
    assert [one.path async for one in root.runs.diff(run.name)] == ["d/f"]
    await root.runs.merge(run.name)
    assert await agent.read_bytes("/w/d/f") == b"one\n2\n3\n4\n"
    await agent.write_bytes(f"{run.copy}/more", b"")
    assert [one.path for one in (await agent.runs.merge("fix")).changes] == ["more"]
    await root.runs.discard(run.name)
    assert not await agent.runs.list()


@reviewing
async def test_each_kind_of_change_ends_an_expectation(running, root, agent, run):
    f = f"{run.copy}/d/f"
    for change in (
        lambda: agent.write_bytes(f, b"ONE\n2\n3\n4\n"),
        lambda: agent.setxattr(f, "user.a", b"1"),
        lambda: agent.setxattr(f, "user.a", b"2"),
        lambda: agent.chmod(f, 0o755),
        lambda: agent.rename(f, f"{f}2"),
        lambda: agent.unlink(f"{run.copy}/d/g"),
        lambda: agent.clone("/w/d", f"{run.copy}/nested"),
        lambda: agent.patch(f"{run.copy}/nested/g", 0, b"G"),
    ):
        seen = await root.runs.merge(run.name, dry_run=True)
        await change()
        for decide in (root.runs.merge, root.runs.discard):
            with pytest.raises(errors.PredicateFailed):
                await decide(run.name, expect=seen.expect)
    assert await root.listdir("/w/d") == ["f", "g"]
    with pytest.raises(errors.InvalidArgument):
        await root.runs.merge(run.name, expect="")
    seen = await agent.runs.merge("fix", dry_run=True)
    await root.write_bytes("/w/d/unrelated", b"")
    done = await agent.runs.merge("fix", expect=seen.expect)
    assert done.changes == seen.changes
    await agent.runs.discard("fix", expect=done.expect)
    assert not await root.exists(run.copy)


@reviewing
async def test_a_merge_overwrites_only_the_version_that_was_seen(running, root, agent, run):
    await agent.write_bytes("/w/d/f", b"1\n2\n3\nfour\n")
    by_lines = await root.runs.merge(run.name, dry_run=True, text=True)
    assert by_lines.texts == (("d/f", b"one\n2\n3\nfour\n"),)
    seen = await root.runs.merge(run.name, dry_run=True, theirs="f")
    await agent.write_bytes("/w/d/f", b"1\n2\n3\nFOUR\n")
    with pytest.raises(errors.PredicateFailed):
        await root.runs.merge(run.name, theirs="f", expect=seen.expect)
    with pytest.raises(errors.MergeConflict) as conflict:
        await root.runs.merge(run.name, dry_run=True)
    await root.runs.discard(run.name, expect=conflict.value.expect)


@reviewing
async def test_a_write_after_the_comparison_is_neither_lost_nor_merged(running, root, agent, run):
    compare = expectations.of_source

    async def racing(*arguments):
        await agent.append(f"{run.copy}/d/g", b"late")
        return await compare(*arguments)

    async def decide(how):
        seen = await root.runs.merge(run.name, dry_run=True)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(expectations, "of_source", racing)
            await how(run.name, expect=seen.expect)

    await decide(root.runs.merge)
    assert await root.read_bytes("/w/d/g") == b"g"
    with pytest.raises(errors.PredicateFailed):
        await decide(root.runs.discard)
    assert await root.read_bytes(f"{run.copy}/d/g") == b"glatelate"


@reviewing
async def test_a_clone_of_a_renamed_origin_is_discarded_as_seen(running, root, *__):
    await root.clone("/w/d", "/c")
    await root.rename("/w/d", "/w/e")
    assert (await root.workspaces.origin("/c")).source == "/w/e"
    seen = await root.merge("/c", "/w/e", dry_run=True)
    await root.create("/c/new")
    with pytest.raises(errors.PredicateFailed):
        await root.workspaces.delete("/c", expect=seen.expect)
    await root.workspaces.delete("/c", expect=(await root.merge("/c", "/w/e", dry_run=True)).expect)
    assert not await root.exists("/c")


@reviewing
async def test_the_predicate_needs_a_snapshot_that_the_caller_can_read(running, root, agent, run):
    await root.snapshots.create("/", "closed")
    for name in ("closed", "", "\0", "x" * 5000):
        with pytest.raises((errors.NotFound, errors.InvalidArgument)):
            await agent.create("/w/new", predicates=(Unchanged(At(path=(b"w",)), name),))
