"""`nokv status`: the role, lag and health of each node."""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from nokv.cli import output
from nokv.cli.arguments import add_cluster, add_flag
from nokv.cli.connection import add_node, find_cluster, found_token, guard_exported_secret
from nokv.cli.deployed import ignore_certificate
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import UsageError
from nokv.settings import default_cluster
from nokv.types.display import duration

if TYPE_CHECKING:
    from nokv.client.cluster.status import NodeStatus


def add_status(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv status`."""
    parser.add_argument(
        "--dir", type=Path, metavar="DIR",
        help="directory of a cluster on this machine, as for `nokv up`",
    )  # fmt: skip
    add_cluster(parser)
    add_node(parser)
    add_flag(
        parser, "--clients", "show the connected clients, busiest first; needs the admin secret"
    )
    add_flag(parser, "--json", "print one JSON object per node, or per client")
    parser.set_defaults(run=_status)


def lacks_space(one: NodeStatus) -> str:
    """Return the effect of low disk space, or nothing. Such a node can still be ready."""
    status, free_bytes = one.status, one.free_bytes
    if status is None or free_bytes is None:
        return ""
    found = ""
    if free_bytes < status.reserve_bytes:
        found = f"no space: less free than its reserve of {output.size(status.reserve_bytes)}"
    if status.refuses_growth:
        found += ", and " if found else "no space on too many nodes: "
        found += "writes are refused"
    return found


def _status(options: argparse.Namespace) -> int:
    if options.dir is not None and options.cluster:
        raise UsageError("give --cluster or --dir, not both")
    if options.clients:
        from nokv.cli.admin.status_clients import show_clients

        return show_clients(options)
    if options.dir is None:
        cluster, cluster_id = find_cluster(options, with_members=True)
    else:
        guard_exported_secret()
        cluster, cluster_id, _ = default_cluster.find_running(options.dir)
        ignore_certificate(options.dir)
    ok = asyncio.run(
        _look_and_print(cluster, cluster_id, found_token(options), as_json=options.json)
    )
    return 0 if ok else EXIT_FAILED


async def _look_and_print(cluster: str, cluster_id: str, token: str, *, as_json: bool) -> bool:
    """Print the status of all shards. Return whether each has a majority."""
    from nokv.client.cluster.status import has_quorum, look, look_at_others

    seen = await look(cluster, cluster_id, token=token)
    _print(seen, 0, as_json=as_json)
    others = await look_at_others(seen, cluster_id, token)
    for shard, found in others.items():
        if not as_json:
            print(f"\nshard {shard}:")
        _print(found, shard, as_json=as_json)
    return all(map(has_quorum, (seen, *others.values())))


def _print(seen: list[NodeStatus], shard: int, *, as_json: bool) -> None:
    if as_json:
        for one in seen:
            output.line(_fields(one) | {"shard": shard})
    else:
        rows = [_row(one) for one in seen]
        head = ("node", "address", "role", "term", "version", "lag", "log", "free", "scan", "state")
        print(output.table(head, rows))


def _fields(one: NodeStatus) -> dict[str, Any]:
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
        "lag_entries": one.lag,
        "version": status.version,
        "fingerprint": status.fingerprint.hex(),
        "problem": status.problem,
        "log_bytes": status.log_bytes,
        "free_bytes": status.free_bytes,
        "reserve_bytes": status.reserve_bytes,
        "lacks_space": lacks_space(one),
        "wall_ns": status.wall_ns,
        "clock_ns": status.clock_ns,
        "cluster_ns": status.cluster_ns,
        "format": status.format,
        "build": status.build,
        "recent_sync_ns": status.recent_sync_ns,
        "slow_disk": status.slow_disk,
        "health": status.health and msgspec.structs.asdict(status.health),
        "peers": [
            {"node": peer.node, "connected": peer.connected, "match_index": peer.match_index}
            for peer in status.peers
        ],
        "counters": status.counters,
    }


def scan_age(one: NodeStatus) -> str:
    """Return when a node has last checked all its records."""
    return "-" if one.scan_age_s is None else f"{duration(one.scan_age_s)} ago"


def _row(one: NodeStatus) -> tuple[str, ...]:
    status = one.status
    if status is None:
        return (str(one.node or "?"), one.address, one.trouble, *[""] * 7)
    lag = str(one.lag)
    free = "?" if one.free_bytes is None else output.size(one.free_bytes)
    state = f"not ready: {output.shown(one.trouble)}" if one.trouble else "ready"
    if lacks_space(one) and not one.is_full:
        state += f", {lacks_space(one)}"
    if one.warning:
        state += f", warning: {output.shown(one.warning)}"
    if status.slow_disk:
        state += f", slow disk: a sync takes {status.recent_sync_ns / 1e6:.0f} ms"
    sizes = (output.size(status.log_bytes), free, scan_age(one), state)
    who = (str(status.node), one.address, status.role, str(status.term), str(status.version))
    return (*who, lag, *sizes)
