"""Copies whose snapshots have ended are removed, and nothing else."""

from __future__ import annotations

import asyncio

from tests.unit.client.loopback import client
from tests.unit.client.test_tokens import in_loop, with_token
from tests.unit.client.versions.test_review import git

from nokv.server.worker.expired_copies import PrivateCopies
from nokv.state.check import invariants
from nokv.types.runs import RESTORED_NS
from nokv.types.views import ExpireSnapshots, SnapshotDelete


def test_only_expired_copies_go() -> None:
    async def main() -> None:
        async with client() as (cluster, fs):
            copies = PrivateCopies(cluster.operator)
            await copies.remove()
            await fs.mkdir("/.nokv/undo-0", parents=True)
            await fs.mkdir("/a/b", parents=True)
            kept, ended = await fs.runs.start("/a"), await fs.runs.start("/a")
            await fs.mkdir("/.nokv/run-0/mine")
            await fs.core.propose(SnapshotDelete(ended.snapshot), (), 10)  # as if it had expired
            for left in (["1", "2", "mine"], ["1", "mine"]):
                await copies.remove()
                assert await fs.listdir("/.nokv/run-0") == left
            assert await fs.runs.list() == (kept._replace(left_s=(await fs.runs.get("1")).left_s),)
            assert await fs.exists("/a/b")

    asyncio.run(main())


async def expire(cluster, fs) -> None:
    for run in await fs.runs.list():
        await fs.snapshots.renew(run.snapshot, ttl_s=1)
    cluster.cluster_ns += 2 * 10**9
    cluster.internal(ExpireSnapshots(99))
    copies = PrivateCopies(cluster.operator)
    for _ in range(2):
        await copies.remove()
    assert not await fs.runs.list()
    cluster.reap()
    invariants.check(cluster.machine._txn.present)


@in_loop
async def test_unmerged_work_returns_from_the_trash() -> None:
    async with with_token() as (cluster, operator, secret), cluster.connect(token=secret) as fs:
        await fs.runs.start("/a/w", "idle")
        for name in "changed", "merged", "undone", "continued":
            run = await fs.runs.start("/a/w", name, sandboxed=True)
            await fs.write_text(f"{run.copy}/{name}", "1")
            if name != "changed":
                done = await fs.runs.merge(name)
            if name == "undone":
                await fs.undo_merge("/a/w", done.id)
        await fs.write_text(f"{run.copy}/continued", "2")
        await expire(cluster, fs)
        for entry in await fs.trash.list():
            await fs.trash.restore(entry)
        assert not [one for one in await operator.snapshots.list() if "start" in one.name]
        assert [one.name for one in await fs.runs.list()] == ["changed", "continued", "undone"]
        for run in await fs.runs.list():
            assert (await fs.runs.status(run.name)).is_sandboxed
            assert [one.path for one in (await fs.runs.merge(run.name)).changes] == [run.name]


@in_loop
async def test_the_operator_restores_the_copy_of_an_ended_token() -> None:
    async with with_token() as (cluster, operator, secret):
        async with cluster.connect(token=secret) as fs:
            await fs.write_text(f"{(await fs.runs.start('/a/w')).copy}/work", "1")
        await operator.tokens.revoke("agent")
        cluster.cluster_ns += RESTORED_NS
        await expire(cluster, operator)
        (entry,) = await operator.trash.list()
        await operator.trash.restore(entry, "/saved")
        assert await operator.read_text("/saved/work") == "1"


def test_the_restored_copy_of_a_checkout_is_fetched(tmp_path) -> None:
    async def main() -> None:
        async with client() as (cluster, fs):
            await fs.mkdir("/.nokv")
            run = await fs.runs.start_checkout(tmp_path, "fix", sandboxed=True)
            await fs.write_text(f"{run.copy}/work", "1")
            await expire(cluster, fs)
            await fs.remove_tree(run.path.partition("/files/")[0])
            await fs.runs.start_checkout(tmp_path, "fix")
            (entry,) = await fs.trash.list()
            await fs.trash.restore(entry, f"{run.copy}-old")
            await fs.runs.fetch("fix-old")

    git(tmp_path, "init", "--template=")
    (tmp_path / "note").touch()
    asyncio.run(main())
    assert git(tmp_path, "ls-tree", "--name-only", "nokv/fix-old/work") == b"work\n"
