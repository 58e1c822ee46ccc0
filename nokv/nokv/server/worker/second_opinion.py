"""Repeats a read at another replica before the worker deletes anything because of it.

A changed bit may make one replica report live objects as garbage, long before a scan finds it. One
other voter suffices, also of an older build. Without one, deletions wait. A single voter trusts
itself, until it is known to be damaged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar

from nokv.client import AsyncClient
from nokv.client.cluster.node_routing import Router
from nokv.errors import NokvError, NotReady
from nokv.server.worker.node_client import NodeClient
from nokv.types.reads import Read
from nokv.wire.codec import expect
from nokv.wire.rpc import GetStream, Status, StatusReply, StreamStatus

STATUS_S: Final = 2.0
"""How long a peer may take to show that it runs."""

V = TypeVar("V")


def _unconfirmed(reason: str) -> NotReady:
    return NotReady(reason, hint="see nokv status")


def _is_intact(status: StatusReply) -> bool:
    return status.health is None or not status.health.is_distrusted


def _check_intact(status: StatusReply) -> None:
    if not _is_intact(status):
        raise _unconfirmed(f"the state of node {status.node} is damaged, so nothing is deleted")


class SecondOpinion:
    """The other voters of one shard. Methods raise NokvError, and never ask the worker's node.

    Args:
        own: the connection to the worker's node, which has given the first opinion.
        connect: returns a connection to the node at an address.
    """

    def __init__(
        self, own: NodeClient, connect: Callable[[str], NodeClient], now_s: Callable[[], float]
    ) -> None:
        self._own = own
        self._connect = connect
        self._now_s = now_s
        self._clients: dict[str, NodeClient] = {}
        self._turn = 0
        self._waits_since_s: float | None = None

    @property
    def waiting_s(self) -> int:
        """For how long no peer could be asked."""
        since_s = self._waits_since_s
        return 0 if since_s is None else int(self._now_s() - since_s)

    def stop_waiting(self) -> None:
        """Note that deleting is not this node's task now."""
        self._waits_since_s = None

    def disagree(self) -> None:
        """Ask another peer next time, because the last one may be the damaged replica."""
        self._turn += 1

    async def read(self, request: Read, kind: type[V]) -> V:
        """Read linearizably. The state is at least as new as that of any earlier read."""
        return await self._ask_intact(lambda peer: peer.read(request, kind))

    async def confirm(self, request: Read, first: V, part: Callable[[V], object]) -> V:
        """Return the second answer to a read, if a part of it equals that of the first."""
        second = await self.read(request, type(first))
        self._compare(part(first), part(second), type(request).__name__)
        return second

    async def confirm_stream(self, first: StreamStatus) -> None:
        """Check the settings of continuous backup. Damaged nodes still ship, so any may answer."""

        async def ask(peer: NodeClient) -> StreamStatus:
            await peer.version()
            return expect(await peer.call(GetStream(is_local=True)), StreamStatus)

        second = await self._ask(await self._own.status(), ask, lambda _: None)
        self._compare((first.switch, first.keep_ns), (second.switch, second.keep_ns), "GetStream")

    async def check_own(self) -> None:
        """Raise an error if the worker's node is known to be damaged."""
        _check_intact(await self._own.status())

    def _compare(self, first: object, second: object, what: str) -> None:
        if first != second:
            self.disagree()
            raise _unconfirmed(f"another node answers {what} differently, so this round is skipped")

    async def _ask_intact(self, ask: Callable[[NodeClient], Awaitable[V]]) -> V:
        own = await self._own.status()
        if self._waits_since_s is None:
            self._waits_since_s = self._now_s()
        _check_intact(own)
        answer = await self._ask(own, ask, _check_intact)
        self.stop_waiting()
        return answer

    async def _ask(
        self,
        own: StatusReply,
        ask: Callable[[NodeClient], Awaitable[V]],
        check: Callable[[StatusReply], None],
    ) -> V:
        voters = [one for one in own.members if one.voter]
        if [one.node for one in voters] == [own.node]:
            return await ask(self._own)
        others = [one for one in voters if one.node != own.node]
        for address in self._clients.keys() - {one.rpc for one in others}:
            await self._clients.pop(address).close()
        reason = "the members are unknown"
        for _ in others:
            member = others[self._turn % len(others)]
            peer = self._clients.setdefault(member.rpc, self._connect(member.rpc))
            try:
                async with asyncio.timeout(STATUS_S):
                    status = await peer.status()
                if status.node != member.node:
                    raise _unconfirmed(f"node {status.node} answers at its address")
                check(status)
                return await ask(peer)
            except (NokvError, TimeoutError) as error:
                reason = f"node {member.node}: {getattr(error, 'message', 'no answer')}"
                self._turn += 1
        raise _unconfirmed(f"deletions wait until another voter confirms them; {reason}")

    async def close(self) -> None:
        """Close the connections."""
        for client in self._clients.values():
            await client.close()


async def at_two_replicas[V](fs: AsyncClient, ask: Callable[[], Awaitable[V]]) -> list[V]:
    """Run `ask` twice, while all reads of a client go to one replica of each shard, then another.

    Raises NokvError.
    """
    numbers = (
        {0, *(one.number for one in await fs.shards.list())} if fs.core.router.sharded else {0}
    )
    routers = [(await fs.core.shards.core(number)).router for number in sorted(numbers)]
    pairs = [await _witnesses(router, fs.core.config.deadline_s) for router in routers]
    answers = []
    try:
        for readers in dict.fromkeys(zip(*pairs, strict=True)):
            for router, node in zip(routers, readers, strict=True):
                router.reader = node
            answers.append(await ask())
    finally:
        for router in routers:
            router.reader = 0
    return answers


async def _witnesses(router: Router, timeout_s: float) -> tuple[int, int]:
    """Return the leader of a shard and another intact voter; or its only voter twice."""
    leader = await router.leader_status(timeout_s)
    _check_intact(leader)
    others = [one.node for one in leader.members if one.voter and one.node != leader.node]
    if not others:
        return leader.node, leader.node
    for node in (one.node for one in leader.peers if one.connected and one.node in others):
        with suppress(NokvError):
            connection = await router.connection(router.find_node(node))
            if _is_intact(expect(await connection.call(Status(), timeout_s=STATUS_S), StatusReply)):
                return leader.node, node
    raise _unconfirmed("deletions wait until another voter confirms them")
