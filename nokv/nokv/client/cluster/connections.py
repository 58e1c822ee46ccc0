"""Opens and closes a client's connections to the nodes of one shard.

It also remembers which nodes have failed. `node_routing.py` chooses a connection for each request.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from nokv.client.cluster.backoff import backoff_s
from nokv.client.cluster.credential import Credential
from nokv.client.cluster.nodes import Node, Nodes
from nokv.concurrency.tasks import retrieve_error, shielded
from nokv.errors import (
    ConfigError,
    Forbidden,
    NokvError,
    NotReady,
    ObjectStoreError,
    Overloaded,
    Remedy,
    TokenRefused,
    Unavailable,
    WrongCluster,
)
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import (
    SIGNER,
)
from nokv.wire.secret import hello_with
from nokv.wire.tls import CLIENT_HINT

log = logging.getLogger("nokv.client")

CONNECT_TIMEOUT_S: Final = 2.0
QUEUE_S: Final = 15.0
"""A connection waits up to so much longer for its handshake. Calls try other nodes meanwhile."""
HEAD_START_S: Final = 0.5
"""How long a new client waits for one node before it also tries the next."""
HEAD_START_STEPS: Final = 10
"""It waits in steps, so that time in which its own process stands still hardly counts."""

_REFUSALS = (Overloaded, WrongCluster, NotReady, Forbidden)
"""Errors of a hello that come from a running node."""


class Connections:
    """At most one connection, or one attempt, for each node. The other arguments are `Router`'s.

    Args:
        knows_volume: returns whether a node has sent the volume record, which ends the start.
        on_open: receives each new connection, before any caller does.
        on_close: called when a connection has ended.
    """

    def __init__(
        self,
        nodes: Nodes,
        credential: Credential,
        *,
        cluster: str,
        shard: int,
        agent: str,
        rng: random.Random,
        renew_tls: Callable[[], ssl.SSLContext | None] | None,
        knows_volume: Callable[[], bool],
        on_open: Callable[[Node, RpcConnection], None],
        on_close: Callable[[], None],
    ) -> None:
        self.cluster = cluster
        self.credential = credential
        self.agent: Final = agent
        self.renew_tls: Final = renew_tls
        self._nodes, self._shard, self._rng = nodes, shard, rng
        self._knows_volume, self._on_open, self._on_close = knows_volume, on_open, on_close
        self._tls_problem = ""
        self._used: list[Node] = []
        """Nodes with a connection or an attempt, also if they have left the members meanwhile."""
        self.is_closed = False

    async def close(self, *users: asyncio.Task[None] | None) -> None:
        """Cancel all attempts and the tasks of `users`, and then close the connections."""
        self.is_closed = True
        openings = [task for node in self._used for task in (node.opening, node.checking)]
        tasks = [task for task in (*users, *openings) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for node in dict.fromkeys((*self._nodes, *self._used)):
            if node.connection is not None:
                await node.connection.close()
            if node.asking is not None:
                await asyncio.wait([node.asking])

    async def get(self, node: Node) -> RpcConnection:
        """Return the open connection to a node, or open one. Concurrent callers share the attempt.

        Raises:
            Unavailable, WrongCluster, Forbidden, BadRequest: the errors of `RpcConnection.connect`.
        """
        live = node.live
        if live is not None:
            return live
        self.credential.check()
        if self.is_closed:
            message = "the client is closed"
            raise Unavailable(message)
        return await shielded(node.opening or self._begin_opening(node))

    async def connect_signer(self, node: Node) -> RpcConnection:
        """Open a connection to a node's signer. The caller closes it. Raises as `get`."""
        self.credential.check()
        if self.is_closed:
            message = "the client is closed"
            raise ObjectStoreError(message)
        return await self._connect(node, SIGNER)

    async def _connect(self, node: Node, shard: int, *, is_reread: bool = False) -> RpcConnection:
        credential, secret = self.credential, self.credential.secret
        try:
            connection = await RpcConnection.connect(
                node.address,
                hello_with(secret, self.cluster, self.agent),
                timeout_s=CONNECT_TIMEOUT_S,
                queue_s=QUEUE_S * self._rng.uniform(0.7, 1.0),
                shard=shard,
                tls=credential.tls,
                on_close=partial(self._ended, secret),
            )
        except TokenRefused as error:
            if not self.cluster:  # the node may be of another cluster
                raise
            if error.remedy is not Remedy.NEW_CERTIFICATE:
                raise credential.note(secret, error) from None
            if is_reread:
                raise credential.refuse(secret, error) from None
            await self._read_certificate()
            return await self._connect(node, shard, is_reread=True)
        credential.add(connection)
        return connection

    def _ended(self, secret: bytes, error: NokvError) -> None:
        self.credential.note(secret, error)
        self._on_close()

    def open_all(self, nodes: Sequence[Node]) -> None:
        """Begin to open the missing connections, except to nodes that have just failed."""
        now_s = asyncio.get_running_loop().time()
        for node in () if self.is_closed or self.credential.is_refused else nodes:
            if node.live is None and node.opening is None and node.rest_until_s <= now_s:
                self._begin_opening(node)

    def _begin_opening(self, node: Node) -> asyncio.Task[RpcConnection]:
        task = asyncio.get_running_loop().create_task(
            self._open(node), name=f"nokv-connect-{node.address}"
        )
        self._used = [
            one
            for one in self._used
            if one is not node and (one.live or one.opening or one.checking)
        ] + [node]
        node.opening = task
        task.add_done_callback(lambda done: _forget(node, done))
        return task

    async def _open(self, node: Node) -> RpcConnection:
        try:
            connection = await self._connect(node, self._shard)
        except NokvError as error:
            if isinstance(error, WrongCluster) and self._knows_volume() and not node.refusal:
                advice = "connect or mount again to use that one"
                log.warning("another cluster answers at %s: %s", node.address, advice)
            is_up = isinstance(error, _REFUSALS) or error.hint == CLIENT_HINT
            node.refusal = error if is_up or error.remedy is Remedy.CLOSE_FILES else None
            self.rest(node)
            if not isinstance(error.__context__, ConnectionRefusedError):  # else the node is down
                await self._read_certificate()
            raise
        node.refusal = None
        reply = connection.hello
        if self.cluster and reply.cluster != self.cluster:
            await connection.close()
            message = f"{node.address} belongs to cluster {reply.cluster}, not {self.cluster}"
            raise WrongCluster(message, hint="give the addresses of one cluster only")
        self.cluster = reply.cluster
        node.connection = connection
        node.failures = 0
        node.rest_until_s = 0.0
        self._nodes.answered(node, reply.node)
        self._on_open(node, connection)
        return connection

    async def _read_certificate(self) -> None:
        """Take over a renewed certificate or authority, because mounts outlive both."""
        if self.renew_tls is None or not self._knows_volume():
            return
        try:
            self.credential.tls, self._tls_problem = await asyncio.to_thread(self.renew_tls), ""
        except ConfigError as error:
            if str(error) != self._tls_problem:
                log.warning("the nodes may refuse this client: %s", error)
            self._tls_problem = str(error)

    def rest(self, node: Node) -> None:
        """Avoid a node that has failed, for longer after each failure."""
        node.failures += 1
        now = asyncio.get_running_loop().time()
        node.rest_until_s = now + backoff_s(node.failures + 2, self._rng)

    async def connect_one(self, timeout_s: float) -> tuple[Node | None, dict[str, NokvError]]:
        """Try random nodes, a majority at most, until one knows its volume.

        Return that node, and the errors by address.
        """
        tasks: dict[Node, asyncio.Task[RpcConnection]] = {}

        async def wait(steps: int, step_s: float) -> None:
            for _ in range(steps):
                waiting = [task for task in tasks.values() if not task.done()]
                if not self._knows_volume() and waiting:
                    await asyncio.wait(waiting, timeout=step_s, return_when=asyncio.FIRST_COMPLETED)

        self.credential.check()
        head_start_s = min(HEAD_START_S, timeout_s / 4)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for node in self.order():
                    opening = sum(bool(one.opening) for one in self._nodes)
                    may_open = node.opening or 2 * opening <= len(tuple(self._nodes))
                    if not self._knows_volume() and node.live is None and may_open:
                        tasks[node] = node.opening or self._begin_opening(node)
                        await wait(HEAD_START_STEPS, head_start_s / HEAD_START_STEPS)
                await wait(1, CONNECT_TIMEOUT_S)
        found = None
        if self._knows_volume():
            found = next((node for node in tasks if node.live), None)
            await self._drop_attempts(head_start_s)
        errors = {}
        for node, task in tasks.items():
            try:
                if task.done() and not task.cancelled():
                    task.result()
            except NokvError as error:
                errors[node.address] = error
        return found, errors

    async def _drop_attempts(self, wait_s: float) -> None:
        """Give up the slower nodes. Try the addresses that the cluster does not advertise instead.

        They may be the only way to their nodes, for example through tunnels.
        """
        self.open_all([node for node in self._nodes if not node.number])
        for node in self._nodes:
            if node.number and node.opening is not None:
                node.opening.cancel()
        if tasks := [node.opening for node in self._nodes if node.opening is not None]:
            await asyncio.wait(tasks, timeout=wait_s)

    def order(self, failed: RpcConnection | None = None) -> list[Node]:
        """Return the nodes in the order to try them: connected ones first, failed ones last."""
        now = asyncio.get_running_loop().time()

        def rank(node: Node) -> tuple[bool, bool, bool, float]:
            just_failed = failed is not None and node.connection is failed
            resting = node.rest_until_s > now or node.is_silent
            return just_failed, resting, node.live is None, self._rng.random()

        return sorted(self._nodes, key=rank)


def _forget(node: Node, task: asyncio.Task[RpcConnection]) -> None:
    """Clear a finished connection attempt. Retrieve its error so that asyncio does not log it."""
    if node.opening is task:
        node.opening = None
    retrieve_error(task)
