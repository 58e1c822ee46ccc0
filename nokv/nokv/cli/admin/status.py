"""`nokv status`: the role, lag and health of each node."""

from __future__ import annotations

import argparse
import asyncio
import ssl
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from nokv import default_cluster
from nokv.cli import output
from nokv.cli.arguments import add_cluster, add_flag
from nokv.cli.connection import add_node, find_cluster, found_token
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import ConfigError, NokvError, TokenRefused, Unavailable, UsageError
from nokv.types.shards import ListedShard, ListPlaced, PlacedReply
from nokv.types.values import Caller

if TYPE_CHECKING:
    from nokv.wire.rpc import HelloReply, StatusReply

PROBE_S = 2.0
STALE_MS_MAX = 3_600_000
"""An old list of shards is better than none, if shard 0 has no majority."""


def add_status(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv status`."""
    parser.add_argument(
        "--dir", type=Path, metavar="DIR",
        help="directory of a cluster on this machine, as for `nokv up`",
    )  # fmt: skip
    add_cluster(parser)
    add_node(parser)
    add_flag(parser, "--json", "print one JSON object per node")
    parser.set_defaults(run=_status)


class Seen(NamedTuple):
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

    @property
    def is_full(self) -> bool:
        """Whether its trouble is a full disk."""
        from nokv.wire import legacy_errors

        known = None if self.status is None else self.status.is_full
        return legacy_errors.is_full(self.trouble) if known is None else known

    @property
    def free_bytes(self) -> int | None:
        """Free space for metadata; None if unknown. A node that was never ready reports 0."""
        from nokv.wire import legacy_errors

        is_measured = not self.trouble or self.is_full or legacy_errors.is_lagging(self.trouble)
        if self.status is None or not (self.status.free_bytes or is_measured):
            return None
        return self.status.free_bytes

    @property
    def warning(self) -> str:
        """A problem that a ready node reports, such as a member with lost data; or empty."""
        from nokv.wire import legacy_errors

        if self.status is None or self.trouble:
            return ""
        known = self.status.warning
        return legacy_errors.warning(self.status.problem) if known is None else known

    @property
    def lacks_space(self) -> str:
        """The effect of low disk space, or empty. Such a node can still be ready."""
        status, free_bytes = self.status, self.free_bytes
        if status is None or free_bytes is None:
            return ""
        found = ""
        if free_bytes < status.reserve_bytes:
            found = f"no space: less free than its reserve of {output.size(status.reserve_bytes)}"
        if status.refuses_growth:
            found += ", and " if found else "no space on too many nodes: "
            found += "writes are refused"
        return found


async def look(cluster: str, cluster_id: str = "", shard: int = 0, token: str = "") -> list[Seen]:
    """Ask the named nodes, and the other nodes that they know, for their status in a shard.

    With `cluster_id`, nodes of another cluster count as unreachable.

    Raises:
        ConfigError: an address is wrong or of a second cluster, or a TLS file is missing.
        TokenRefused: a node does not accept `token`, or requires one.
    """
    from nokv.client.cluster.node_routing import parse_cluster
    from nokv.wire.tls import connect_context

    tls = connect_context()
    seen: dict[str, Seen] = {}
    waiting = set(parse_cluster(cluster))
    while waiting:
        for found in await asyncio.gather(
            *(_ask(address, cluster_id, tls, shard, token) for address in sorted(waiting))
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
    return [
        one._replace(trouble=trouble(one, nodes), node=known.get(one.address, 0)) for one in nodes
    ]


def trouble(one: Seen, seen: list[Seen]) -> str:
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


def _order(one: Seen) -> tuple[int, str]:
    return (one.status.node if one.status is not None else 1 << 16, one.address)


async def look_at_others(
    seen: list[Seen], cluster_id: str = "", token: str = ""
) -> dict[int, list[Seen]]:
    """Ask the nodes of the volume's other shards for their status, if it has any.

    The answers of shard 0's nodes tell which there are; even one is enough.

    Raises:
        Unavailable: no node could list the shards.
    """
    knowing = [one for one in seen if one.status is not None and one.status.sharded]
    failed = ""
    for one in knowing:
        try:
            shards = await _shards(one.address, cluster_id, token)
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
            )
            for shard in shards
        }
    if knowing:
        raise Unavailable(f"the volume has other shards, which no node could list: {failed}")
    return {}


async def _shards(address: str, cluster_id: str, token: str) -> tuple[ListedShard, ...]:
    from nokv.wire.connection import RpcConnection
    from nokv.wire.rpc import Consistency, Query, QueryReply
    from nokv.wire.secret import hello_with
    from nokv.wire.tls import connect_context

    hello, tls = hello_with(token.encode(), cluster_id, "nokv status"), connect_context()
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
) -> Seen:
    from nokv.wire.connection import RpcConnection
    from nokv.wire.rpc import Status, StatusReply
    from nokv.wire.secret import hello_with

    hello = hello_with(token.encode(), cluster_id, "nokv status")
    try:
        connection = await RpcConnection.connect(
            address, hello, timeout_s=PROBE_S, tls=tls, shard=shard
        )
    except TokenRefused:
        raise
    except NokvError as error:
        advice = error.hint if error.hint != Unavailable.default_hint else ""
        return Seen(address, None, None, error.message, advice=advice)
    sent_ns = time.time_ns()
    try:
        reply = await connection.call(Status(), timeout_s=PROBE_S)
        answered_ns = time.time_ns()
    except NokvError as error:
        return Seen(address, connection.hello, None, error.message)
    finally:
        await connection.close()
    assert isinstance(reply, StatusReply)
    skew_ns = reply.clock_ns - (sent_ns + answered_ns) // 2 if reply.clock_ns else 0
    return Seen(address, connection.hello, reply, "", skew_ns)


def has_quorum(seen: list[Seen]) -> bool:
    """Return whether a node leads and is connected to a majority of the voters."""
    for one in seen:
        if one.status is not None and one.status.role == "leader":
            voters = {member.node for member in one.status.members if member.voter}
            connected = {one.status.node}
            connected |= {peer.node for peer in one.status.peers if peer.connected}
            return len(voters & connected) > len(voters) // 2
    return False


def _status(options: argparse.Namespace) -> int:
    if options.dir is None:
        cluster, cluster_id = find_cluster(options)
    elif options.cluster:
        raise UsageError("give --cluster or --dir, not both")
    else:
        cluster, cluster_id, _ = default_cluster.find_running(options.dir)
    ok = asyncio.run(
        _look_and_print(cluster, cluster_id, found_token(options), as_json=options.json)
    )
    return 0 if ok else EXIT_FAILED


async def _look_and_print(cluster: str, cluster_id: str, token: str, *, as_json: bool) -> bool:
    """Print the status of all shards. Return whether each has a majority."""
    seen = await look(cluster, cluster_id, token=token)
    _print(seen, 0, as_json=as_json)
    others = await look_at_others(seen, cluster_id, token)
    for shard, found in others.items():
        if not as_json:
            print(f"\nshard {shard}:")
        _print(found, shard, as_json=as_json)
    return all(map(has_quorum, (seen, *others.values())))


def _print(seen: list[Seen], shard: int, *, as_json: bool) -> None:
    commit = max((one.status.commit_index for one in seen if one.status is not None), default=0)
    if as_json:
        for one in seen:
            output.line(_fields(one, commit) | {"shard": shard})
    else:
        rows = [_row(one, commit) for one in seen]
        head = ("node", "address", "role", "term", "version", "lag", "log", "free", "state")
        print(table(head, rows))


def _fields(one: Seen, commit: int) -> dict[str, Any]:
    status = one.status
    if status is None:
        return {"address": one.address, "reachable": False, "ready": False, "error": one.error}
    return {
        "address": one.address,
        "reachable": True,
        "ready": not one.trouble,
        "not_ready_reason": one.trouble,
        "node": status.node,
        "cluster": status.cluster,
        "role": status.role,
        "term": status.term,
        "leader": status.leader,
        "leader_address": status.leader_address,
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "lag_entries": max(0, commit - status.applied_index),
        "version": status.version,
        "fingerprint": status.fingerprint.hex(),
        "problem": status.problem,
        "log_bytes": status.log_bytes,
        "free_bytes": status.free_bytes,
        "reserve_bytes": status.reserve_bytes,
        "lacks_space": one.lacks_space,
        "wall_ns": status.wall_ns,
        "clock_ns": status.clock_ns,
        "cluster_ns": status.cluster_ns,
        "format": status.format,
        "build": status.build,
        "recent_sync_ns": status.recent_sync_ns,
        "slow_disk": status.slow_disk,
        "peers": [
            {"node": peer.node, "connected": peer.connected, "match_index": peer.match_index}
            for peer in status.peers
        ],
        "counters": status.counters,
    }


def _row(one: Seen, commit: int) -> tuple[str, ...]:
    status = one.status
    if status is None:
        return (str(one.node or "?"), one.address, one.trouble, *[""] * 6)
    lag = str(max(0, commit - status.applied_index))
    free = "?" if one.free_bytes is None else output.size(one.free_bytes)
    state = f"not ready: {output.shown(one.trouble)}" if one.trouble else "ready"
    if one.lacks_space and not one.is_full:
        state += f", {one.lacks_space}"
    if one.warning:
        state += f", warning: {output.shown(one.warning)}"
    if status.slow_disk:
        state += f", slow disk: a sync takes {status.recent_sync_ns / 1e6:.0f} ms"
    sizes = (output.size(status.log_bytes), free, state)
    who = (str(status.node), one.address, status.role, str(status.term), str(status.version))
    return (*who, lag, *sizes)


def table(head: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    """Return a table as text, with aligned columns."""
    full = [r for r in rows if any(r[3:])]
    widths = [max(len(row[i]) for row in [head, *full]) for i in range(len(head))]
    lines = [
        "  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True))
        for row in [head, *rows]
    ]
    return "\n".join(line.rstrip() for line in lines)
