"""The connections of a process to the shard processes of its own node."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from nokv.server.config import NodeConfig
from nokv.server.datadir import NodeFile
from nokv.server.keyring import read_keyring
from nokv.server.net.token_auth import TRUST_S
from nokv.types.admin_secrets import AdminSecrets, GetAdminSecrets
from nokv.types.reads import Read
from nokv.types.tokens import GetTokens, TokensReply
from nokv.types.values import Caller
from nokv.wire.codec import expect
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import PROTOCOL, Hello, Query, QueryReply, Role, Status, StatusReply

CALL_S: Final = 4.0

V = TypeVar("V")


def worker_hello(config: NodeConfig, identity: NodeFile, agent: str) -> Hello:
    """Return the hello of one of a node's own processes. Raises DataDirectoryError."""
    cluster, secret = identity.cluster, read_keyring(config.data_dir, identity).current.encode()
    return Hello(PROTOCOL, cluster.cluster, cluster.volume.volume, Role.WORKER, secret, agent)


class OwnNode:
    """Connects to a shard at its first use, with the admin secret. Methods raise NokvError."""

    def __init__(
        self,
        config: NodeConfig,
        identity: NodeFile,
        tls: Callable[[], ssl.SSLContext | None],
        agent: str,
    ) -> None:
        self._hello = partial(worker_hello, config, identity, agent)
        self._address = config.rpc.listen
        self._tls = tls
        self.has_read = False
        """Whether a read has succeeded, which shows that the node has caught up."""
        self._connections: dict[int, RpcConnection] = {}
        self._opening: dict[int, asyncio.Lock] = {}

    async def read(self, shard: int, request: Read, kind: type[V], timeout_s: float = CALL_S) -> V:
        """Run a linearizable read."""
        connection = await self._connection(shard)
        reply = await connection.call(Query(Caller(), request), timeout_s=timeout_s)
        self.has_read = True
        return expect(expect(reply, QueryReply).value, kind)

    async def tokens(self, ids: tuple[int, ...]) -> TokensReply:
        """Read tokens from shard 0 (`nokv.server.net.token_auth.Ask`)."""
        return await self.read(0, GetTokens(ids), TokensReply, TRUST_S)

    async def admin_secrets(self) -> AdminSecrets:
        """Read the hashes of the admin secrets from shard 0."""
        return await self.read(0, GetAdminSecrets(), AdminSecrets)

    async def leads(self, shard: int) -> bool:
        """Return whether this node leads a shard."""
        return (await self._status(shard)).role == "leader"

    async def lacks_first_shard(self) -> bool:
        """Return whether this node knows that it has left shard 0, or is quarantined there."""
        status = await self._status(0)
        return status.is_removed or (status.health is not None and status.health.is_quarantined)

    async def close(self) -> None:
        """Close the connections."""
        for connection in list(self._connections.values()):
            await connection.close()

    async def _status(self, shard: int) -> StatusReply:
        connection = await self._connection(shard)
        return expect(await connection.call(Status(), timeout_s=CALL_S), StatusReply)

    async def _connection(self, shard: int) -> RpcConnection:
        async with self._opening.setdefault(shard, asyncio.Lock()):
            found = self._connections.get(shard)
            if found is None or found.closed:
                found = self._connections[shard] = await RpcConnection.connect(
                    self._address, self._hello(), timeout_s=CALL_S, shard=shard, tls=self._tls()
                )
            return found
