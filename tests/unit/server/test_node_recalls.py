"""Real nodes recall directories, also across a change of their leader."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from functools import partial
from itertools import count

import pytest
from tests.unit.server.nodes import Caller1, Nodes, leader
from tests.unit.server.test_node import S, count_files, make_nodes, pytestmark, status_of

import nokv
from nokv.errors import NokvError
from nokv.types.commands import DelegateWrites, Replay, ReturnWrites
from nokv.types.delegations import Delegate
from nokv.types.results import Replayed, WritesDelegated
from nokv.types.values import At, Caller
from nokv.wire.codec import expect
from nokv.wire.rpc import PollRecalls, RecallsReply

__all__ = ["make_nodes", "pytestmark"]


@pytest.mark.long
@pytest.mark.allow_logs("may lack the last changes", "requests unanswered")  # without a majority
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


@pytest.mark.long
def test_the_next_leader_waits_for_a_writer_too(make_nodes: Callable[..., Nodes]) -> None:
    nodes = make_nodes(3)
    nodes.start()

    async def main() -> None:
        address, connection = await leader(nodes.addresses)
        await count_files(Caller1(connection))
        await connection.close()
        connect = partial(nokv.connect, ",".join(nodes.addresses), caller=Caller())
        async with connect() as fs, connect() as holder:
            made = await fs.workspaces.create("/w")
            root = At(made.view, made.inode)
            granted = (await holder.core.propose(DelegateWrites(root, 0), (), 60)).value
            assert isinstance(granted, WritesDelegated)
            numbers = count(1)

            async def is_wanted() -> bool:
                op = Replay(root, granted.token, next(numbers), ())
                return expect((await holder.core.propose(op, (), 60)).value, Replayed).is_wanted

            making = asyncio.create_task(fs.mkdir("/w/a/b/c", parents=True))
            while not await is_wanted():
                pass
            nodes.kill(nodes.addresses.index(address) + 1)
            assert await is_wanted()
            _, connection = await leader(nodes.addresses)
            while not (await status_of(connection)).counters["commands_held"]:
                assert not making.done()
            await connection.close()
            await holder.core.propose(ReturnWrites(root, granted.token), (), 60)
            await making
            assert not await fs.workspaces.is_incomplete("/w")

    asyncio.run(main())
