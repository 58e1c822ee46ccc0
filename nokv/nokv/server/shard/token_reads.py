"""How a process reads tokens from shard 0, linearizably (`nokv.server.net.tokens.Ask`)."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from nokv.errors import NokvError, NotReady
from nokv.server.datadir import NodeFile
from nokv.server.net.tokens import TRUST_S
from nokv.server.shard.error_mapping import read_error
from nokv.server.shard.machine import MachinePort
from nokv.types.tokens import GetTokens, TokensReply
from nokv.types.values import Caller
from nokv.wire.codec import expect
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import PROTOCOL, Hello, Query, QueryReply, Role
from nokv_replication import Group, ReadOutcome, ReplicationError

_ROOT: Final = Caller()


async def read_here(group: Group, port: MachinePort, ids: tuple[int, ...]) -> TokensReply:
    """Read tokens in a process of shard 0."""
    answer: asyncio.Future[TokensReply | NokvError] = asyncio.get_running_loop().create_future()

    def confirmed(outcome: ReadOutcome) -> None:
        if answer.done():
            return
        if isinstance(outcome, ReplicationError):
            answer.set_result(read_error(outcome))
        elif port.origin is not None and not port.origin.ready:
            answer.set_result(NotReady("the restored volume has not revoked its tokens yet"))
        else:
            answer.set_result(expect(port.machine.read(_ROOT, GetTokens(ids))[1], TokensReply))

    group.read_index(confirmed)
    if isinstance(reply := await answer, NokvError):
        raise reply
    return reply


class FirstShard:
    """The connection of a further shard's process to that of shard 0 on the same node."""

    def __init__(
        self, address: str, identity: NodeFile, tls: Callable[[], ssl.SSLContext | None]
    ) -> None:
        cluster = identity.cluster
        token = cluster.worker_token.encode()
        self._hello = Hello(PROTOCOL, cluster.cluster, "", Role.WORKER, token, "nokv shard")
        self._address = address
        self._tls = tls
        self._connection: RpcConnection | None = None
        self._opening = asyncio.Lock()

    async def read(self, ids: tuple[int, ...]) -> TokensReply:
        """Read tokens. The first call connects."""
        async with self._opening:
            if self._connection is None or self._connection.closed:
                self._connection = await RpcConnection.connect(
                    self._address, self._hello, tls=self._tls()
                )
        reply = await self._connection.call(Query(_ROOT, GetTokens(ids)), timeout_s=TRUST_S)
        return expect(expect(reply, QueryReply).value, TokensReply)

    async def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            await self._connection.close()
