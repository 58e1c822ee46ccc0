"""No result depends on what a node has cached of a deleted view."""

import asyncio

from tests.unit.client.loopback import client

from nokv.state.store.paths import UNKNOWN, path_of
from nokv.types.commands import Collected
from nokv.types.reads import GetDrops
from nokv.types.values import Caller


def test_a_deleted_clone_has_the_same_path_after_a_restart():
    """A clone of a snapshot stores this path, so replicas would diverge."""

    async def main():
        async with client() as (cluster, fs):
            await fs.mkdir("/origin/inherited", parents=True)
            for name in ("/remaining", "/deleted"):
                await fs.clone("/origin", name)
            attr = await fs.stat("/deleted/inherited")
            await fs.remove_tree("/deleted")
        machine = cluster.machine
        for _ in range(5):
            cluster.reap()
            cluster.cluster_ns += 10**15
            drops = machine.read(Caller(), GetDrops(0, 100, 0))[1].drops
            cluster.internal(Collected(tuple((one.drop, one.through) for one in drops)))
        assert machine.view(attr.view) is None
        cached = path_of(machine._txn, attr.view, attr.inode)
        machine.reload()
        assert cached == path_of(machine._txn, attr.view, attr.inode) == UNKNOWN

    asyncio.run(main())
