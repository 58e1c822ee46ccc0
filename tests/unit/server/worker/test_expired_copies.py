"""Copies whose snapshots have ended are removed, and nothing else."""

from __future__ import annotations

import asyncio

from tests.unit.client.loopback import client

from nokv.server.worker.expired_copies import PrivateCopies
from nokv.types.views import SnapshotDelete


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
