"""Ask each node for its role, lag and health: `fs.status`. This needs no leader."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable
from typing import NamedTuple

from nokv.client.cluster.node_routing import Router, parse_cluster
from nokv.errors import ConfigError, NokvError, NotReady, TokenRefused, Unavailable
from nokv.types.shards import ListedShard, ListPlaced, PlacedReply
from nokv.types.values import Caller
from nokv.wire import legacy_errors
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import Consistency, HelloReply, Query, QueryReply, Status, StatusReply
from nokv.wire.secret import hello_with
from nokv.wire.tls import connect_context

PROBE_S = 2.0
DELETIONS_WAIT_MAX_S = 86_400
STALE_MS_MAX = 3_600_000
"""An old list of shards is better than none, if shard 0 has no majority."""

Tls = Callable[[], ssl.SSLContext | None]


class NodeStatus(NamedTuple):
    """A node's answer, or the reason why it did not answer."""

    address: str
    hello: HelloReply | None
    status: StatusReply | None
    error: str = ""
    skew_ns: int = 0
    """How far the node's clock is ahead of this machine's, in ns.

    The error is half a round trip.
    """
    trouble: str = ""
    """Why the node is not ready; empty if it is."""
    advice: str = ""
    """The remedy if the node cannot be reached; may be empty."""
    node: int = 0
    """The number that the other nodes know for this address; 0 if they know none."""
    lag: int = 0
    """Committed entries of the log that it has not applied yet."""
    is_running: bool = False
    """Whether it has answered. Without a majority, a node shows a token no `status`."""

    @property
    def is_full(self) -> bool:
        """Whether its trouble is a full disk."""
        known = None if self.status is None else self.status.is_full
        return legacy_errors.is_full(self.trouble) if known is None else known

    @property
    def free_bytes(self) -> int | None:
        """Free space for metadata; None if unknown. A node that was never ready reports 0."""
        is_measured = not self.trouble or self.is_full or legacy_errors.is_lagging(self.trouble)
        if self.status is None or not (self.status.free_bytes or is_measured):
            return None
        return self.status.free_bytes

    @property
    def warning(self) -> str:
        """A problem that a ready node reports, such as a member with lost data; or empty."""
        if self.status is None or self.trouble:
            return ""
        known = self.status.warning
        return legacy_errors.warning(self.status.problem) if known is None else known

    @property
    def scan_age_s(self) -> float | None:
        """The time since it last checked all its records; None if it has not since its start."""
        status = self.status
        if status is None or status.health is None or not status.health.scanned_ns:
            return None
        return max(0, status.clock_ns - status.health.scanned_ns) / 1e9

    @property
    def needs_operator(self) -> bool:
        """Whether its state is damaged or disputed in a way that does not heal by itself."""
        health = self.status and self.status.health
        if not health:
            return False
        is_stuck = health.is_repeated or (bool(health.damage) and not health.is_quarantined)
        return is_stuck or bool(health.tie) or health.deletions_wait_s >= DELETIONS_WAIT_MAX_S


class ShardStatus(NamedTuple):
    """The nodes of one shard."""

    shard: int
    nodes: tuple[NodeStatus, ...]
    has_majority: bool
    """Whether a node leads and is connected to a majority of the voters."""


async def status_of(router: Router) -> tuple[ShardStatus, ...]:
    """Return the status of all shards of a connected client."""
    first, secret = await look_at(router), router.credential.secret.decode()
    others = await look_at_others(first, router.cluster, secret, lambda: router.tls)
    shards = {0: first, **others}.items()
    return tuple(ShardStatus(number, tuple(seen), has_quorum(seen)) for number, seen in shards)


async def look_at(router: Router) -> list[NodeStatus]:
    """Return the status of the nodes of a router's shard."""
    addresses, secret = ",".join(node.address for node in router.nodes), router.credential.secret
    return await look(addresses, router.cluster, router.shard, secret.decode(), lambda: router.tls)


async def look(
    cluster: str, cluster_id: str = "", shard: int = 0, token: str = "", tls: Tls = connect_context
) -> list[NodeStatus]:
    """Ask the named nodes, and the other nodes that they know, for their status in a shard.

    With `cluster_id`, nodes of another cluster count as unreachable.

    Raises:
        ConfigError: an address is wrong or of a second cluster, or a TLS file is missing.
        TokenRefused: a node does not accept `token`, or requires one.
    """
    context = tls()
    seen: dict[str, NodeStatus] = {}
    waiting = set(parse_cluster(cluster))
    while waiting:
        for found in await asyncio.gather(
            *(_ask(address, cluster_id, context, shard, token) for address in sorted(waiting))
        ):
            seen[found.address] = found
        clusters = {one.hello.cluster: one.address for one in seen.values() if one.hello}
        if len(clusters) > 1:
            message = f"{' and '.join(clusters.values())} belong to different clusters"
            raise ConfigError(message, hint="list the nodes of one cluster")
        cluster_id = next(iter(clusters), "")  # another one may have the address of a member
        numbers = {one.status.node for one in seen.values() if one.status is not None}
        waiting = {
            other.address
            for one in seen.values()
            if one.hello is not None
            for other in one.hello.nodes
            if other.node not in numbers and other.address not in seen
        }
    nodes = sorted(seen.values(), key=_order)
    known = {other.address: other.node for one in nodes if one.hello for other in one.hello.nodes}
    commit = max((one.status.commit_index for one in nodes if one.status), default=0)
    return [
        one._replace(
            trouble=trouble(one, nodes),
            node=known.get(one.address, 0),
            lag=max(0, commit - one.status.applied_index) if one.status else 0,
        )
        for one in nodes
    ]


def trouble(one: NodeStatus, seen: list[NodeStatus]) -> str:
    """Return why a node cannot be ready, judging by all answers; or an empty string."""
    if one.status is None or one.hello is None:
        return f"unreachable: {one.error}"
    if one.status.not_ready:
        return one.status.not_ready
    if one.hello.volume is None:
        return "it has no state yet"
    if not one.status.leader:
        return "it knows no leader"
    for other in seen:
        if other.status is None or other.status.role != "leader":
            continue
        for peer in other.status.peers:
            if peer.node == one.status.node and not peer.connected:
                return f"the leader, node {other.status.node}, cannot reach it"
    return ""


def _order(one: NodeStatus) -> tuple[int, str]:
    return (one.status.node if one.status is not None else 1 << 16, one.address)


async def look_at_others(
    seen: list[NodeStatus], cluster_id: str = "", token: str = "", tls: Tls = connect_context
) -> dict[int, list[NodeStatus]]:
    """Ask the nodes of the volume's other shards for their status, if it has any.

    The answers of shard 0's nodes tell which there are; even one is enough.

    Raises:
        Unavailable: no node could list the shards.
    """
    knowing = [one for one in seen if one.status is not None and one.status.sharded]
    failed = ""
    for one in knowing:
        try:
            shards = await _shards(one.address, cluster_id, token, tls())
        except NokvError as error:
            failed = failed or error.message
            continue
        addresses = {one.status.node: one.address for one in seen if one.status is not None}
        return {
            shard.number: await look(
                ",".join(addresses.get(member.node, member.rpc) for member in shard.members),
                cluster_id,
                shard.number,
                token,
                tls,
            )
            for shard in shards
        }
    if knowing:
        raise Unavailable(f"the volume has other shards, which no node could list: {failed}")
    return {}


async def _shards(
    address: str, cluster_id: str, token: str, tls: ssl.SSLContext | None
) -> tuple[ListedShard, ...]:
    hello = hello_with(token.encode(), cluster_id, "nokv status")
    connection = await RpcConnection.connect(address, hello, timeout_s=PROBE_S, tls=tls)
    try:
        query = Query(Caller(), ListPlaced(), Consistency.BOUNDED, max_stale_ms=STALE_MS_MAX)
        reply = await connection.call(query, timeout_s=PROBE_S)
    finally:
        await connection.close()
    assert isinstance(reply, QueryReply), reply
    assert isinstance(reply.value, PlacedReply), reply
    return reply.value.shards


async def _ask(
    address: str, cluster_id: str, tls: ssl.SSLContext | None, shard: int, token: str
) -> NodeStatus:
    hello = hello_with(token.encode(), cluster_id, "nokv status")
    try:
        connection = await RpcConnection.connect(
            address, hello, timeout_s=PROBE_S, tls=tls, shard=shard
        )
    except TokenRefused:
        raise
    except NokvError as error:
        advice = error.hint if error.hint != Unavailable.default_hint else ""
        return NodeStatus(
            address,
            None,
            None,
            error.message,
            advice=advice,
            is_running=isinstance(error, NotReady),
        )
    sent_ns = time.time_ns()
    try:
        reply = await connection.call(Status(), timeout_s=PROBE_S)
        answered_ns = time.time_ns()
    except NokvError as error:
        return NodeStatus(address, connection.hello, None, error.message)
    finally:
        await connection.close()
    assert isinstance(reply, StatusReply)
    skew_ns = reply.clock_ns - (sent_ns + answered_ns) // 2 if reply.clock_ns else 0
    return NodeStatus(address, connection.hello, reply, "", skew_ns, is_running=True)


def has_quorum(seen: list[NodeStatus]) -> bool:
    """Return whether a node leads and is connected to a majority of the voters."""
    for one in seen:
        if one.status is not None and one.status.role == "leader":
            voters = {member.node for member in one.status.members if member.voter}
            connected = {one.status.node}
            connected |= {peer.node for peer in one.status.peers if peer.connected}
            return len(voters & connected) > len(voters) // 2
    return False
