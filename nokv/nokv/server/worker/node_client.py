"""The worker's connection to one shard of one node."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from nokv.errors import Unavailable
from nokv.server.config import NodeConfig
from nokv.server.datadir import NodeFile
from nokv.server.net.own_node import worker_hello
from nokv.types.commands import Op
from nokv.types.reads import GetPending, Read, ReadValue
from nokv.types.results import Result
from nokv.types.values import Caller
from nokv.wire.codec import expect
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import (
    Consistency,
    Query,
    QueryReply,
    RequestBody,
    ResponseBody,
    Status,
    StatusReply,
)
from nokv.wire.sessionless import proposal, result_of

CALL_S: Final = 10.0
"""Deadline of one call to the node."""

V = TypeVar("V")
Context = Callable[[], ssl.SSLContext | None]
"""Returns the TLS context for a new connection; None without TLS."""


class NodeClient:
    """A connection that is opened again when it was lost. Without `address`, to the own node."""

    def __init__(
        self,
        config: NodeConfig,
        identity: NodeFile,
        tls: Context = lambda: None,
        shard: int = 0,
        address: str = "",
    ) -> None:
        self._address = address or config.rpc.listen
        self._shard = shard
        self._tls = tls
        self._hello = partial(worker_hello, config, identity, f"worker {identity.node}")
        self._connection: RpcConnection | None = None

    async def call(self, body: RequestBody) -> ResponseBody:
        """Send one request. Raises any typed error."""
        if self._connection is None or self._connection.closed:
            self._connection = await RpcConnection.connect(
                self._address, self._hello(), shard=self._shard, tls=self._tls()
            )
        return await self._connection.call(body, timeout_s=CALL_S)

    async def status(self) -> StatusReply:
        """Return the node's status."""
        return expect(await self.call(Status()), StatusReply)

    async def leads(self) -> bool:
        """Return whether the node leads."""
        return (await self.status()).role == "leader"

    async def read(self, request: Read, kind: type[V], max_stale_ms: int = 0) -> V:
        """Read the current state; linearizably, unless it may be stale."""
        consistency = Consistency.BOUNDED if max_stale_ms else Consistency.LINEARIZABLE
        reply = await self.call(Query(Caller(), request, consistency, max_stale_ms))
        assert isinstance(reply, QueryReply), reply
        value: ReadValue = reply.value
        if not isinstance(value, kind):
            raise Unavailable(f"the node answered {type(request).__name__} with {value!r:.100}")
        return value

    async def version(self) -> int:
        """Return the version of the state, by a linearizable read."""
        reply = await self.call(Query(Caller(), GetPending()))
        assert isinstance(reply, QueryReply), reply
        return reply.version

    async def run(self, op: Op) -> Result:
        """Run an internal command and return its result. Raises the command's error."""
        return result_of(await self.call(proposal(op)))

    async def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            await self._connection.close()
