"""Real nodes recall directories, also across a change of their leader."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable

import pytest
from tests.unit.server.nodes import Caller1, Nodes, leader
from tests.unit.server.test_node import S, count_files, make_nodes, pytestmark, status_of

import nokv
from nokv.errors import NokvError
from nokv.types.delegations import Delegate
from nokv.types.values import Caller
from nokv.wire.rpc import PollRecalls, RecallsReply

__all__ = ["make_nodes", "pytestmark"]


@pytest.mark.long
def test_recalls(make_nodes: Callable[..., Nodes]) -> None:
    nodes = make_nodes(3)
    nodes.start()

    async def main() -> None:
        address, connection = await leader(nodes.addresses)
        holder, first = Caller1(connection), nodes.addresses.index(address) + 1
        await count_files(holder)
        await holder.open(600 * S)
        async with nokv.connect(",".join(nodes.addresses), caller=Caller()) as fs:
            inode = (await fs.mkdir("/d")).inode
            await holder.run(Delegate(0, inode, 1))
            reply = await connection.call(PollRecalls(1, 1, (await status_of(connection)).version))
            assert isinstance(reply, RecallsReply)
            making = asyncio.create_task(fs.mkdir("/d/a/b/c", parents=True))
            while not reply.directories:
                reply = await connection.call(PollRecalls(1, 1, reply.version, waits=True))
                assert isinstance(reply, RecallsReply)
            assert reply.directories == ((0, inode),)
            nodes.signal(first, signal.SIGTERM)
            await making
            assert await fs.listdir("/d/a/b") == ["c"]
        assert await asyncio.to_thread(nodes.processes.pop(first).wait) == 0
        await connection.close()

        address, connection = await leader(nodes.addresses)
        (follower,) = nodes.processes.keys() - {nodes.addresses.index(address) + 1}
        nodes.kill(follower)
        with pytest.raises(NokvError):
            await connection.call(PollRecalls(1, 2, reply.version), timeout_s=2)
        await connection.close()

    asyncio.run(main())
