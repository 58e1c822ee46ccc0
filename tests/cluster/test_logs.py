"""Logs, lineage and an agent's copy in a directory that is placed on another shard."""

from __future__ import annotations

import asyncio

import pytest
from tests.cluster.conftest import client

from nokv.agent import Verbs
from nokv.client import connect
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def test_records_have_the_paths_of_programs() -> None:
    async def work(cluster: LocalCluster) -> None:
        async with client(cluster) as fs:
            await fs.shards.mkdir("/there", await fs.shards.add())
            await fs.publish("/there/repo", {"a": b"a"})
            await fs.snapshots.create("/there", "top", message="placed")
            await fs.clone("/there/repo", "/there/clone")
            await fs.symlink("/there/clone", "/link")
        async with client(cluster) as fs:
            found = await fs.lineage("/link/a")
            assert (found.path, found.maker.path) == ("/there/clone/a", "/there/repo")
            assert [step.source for step in found.steps] == ["/there/repo"]
            [entry] = (await fs.log("/there")).entries
            assert (entry.path, entry.message) == ("/there", "placed")
        async with connect(cluster.addresses, root="/there/repo") as confined:
            agent = Verbs(confined)
            copy = (await agent.start()).copy
            await agent.undo((await agent.write(f"{copy}/mistake", "x")).undo)
            await agent.write(f"{copy}/b", "b")
            assert (await agent.changes(copy)).rows == [("A", "b", None)]
            assert "+b" in (await agent.changes(f"{copy}/b")).diff
            merge = (await agent.merge(copy)).undo
            maker = (await agent.lineage("/there/repo/b")).maker
            assert (maker.id, maker.path, maker.source) == (merge, "/there/repo", copy[-14:])
            await agent.discard(copy)
            await agent.undo(merge)
            assert await confined.listdir("/there/repo") == ["a"]

    with LocalCluster.start(1) as cluster:
        asyncio.run(work(cluster))
