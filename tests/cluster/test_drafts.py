"""Drafts on real nodes: with a token, on a second shard, and with many clients."""

import asyncio
import os
from contextlib import AsyncExitStack

import pytest

import nokv
from nokv.errors import Overloaded, QuotaExceeded
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CLIENTS = 256


def test_many_clients_of_one_token_fill_a_draft_on_another_shard():
    async def test(cluster):
        async with nokv.connect(cluster.addresses, token=cluster.folder.token) as operator:
            await operator.shards.mkdir("/team", await operator.shards.add(), 0o777)
            await operator.set_quota("/team", size_bytes=10**8)
            secret = (await operator.tokens.create("job", write="/team", user=1000)).secret
        async with AsyncExitStack() as stack:
            ranks = [
                await stack.enter_async_context(nokv.connect(cluster.addresses, token=secret))
                for _ in range(CLIENTS)
            ]
            with pytest.raises(Overloaded):
                await nokv.connect(cluster.addresses, token=secret)
            fs, files = ranks[0], {str(n): os.urandom(5000) for n in range(CLIENTS)}
            with pytest.raises(QuotaExceeded):
                await fs.checkpoints.begin("/team/run", 1, size_bytes=10**9)
            draft = await fs.checkpoints.begin("/team/run", 1)
            await asyncio.gather(
                *[ranks[int(n)].write_bytes(f"{draft.path}/{n}", one) for n, one in files.items()]
            )
            await fs.checkpoints.commit(draft)
            held = await fs.checkpoints.hold("/team/run")
            found = fs.at(held.snapshot).read_many(f"{held.path}/{n}" for n in files)
            assert [data async for _, data in found] == list(files.values())
            points = []
            await ranks[1].close()
            async with nokv.connect(
                cluster.addresses, token=secret, fault_point=lambda one: note(points, one)
            ) as other:
                await other.publish(held.path, files, "replace")
            assert "uploaded" not in points, "a token reuses files too"

    async def note(points, point):
        points.append(point)

    with LocalCluster.start(1, settings={"auth.clients_max": CLIENTS}) as cluster:
        asyncio.run(test(cluster))
