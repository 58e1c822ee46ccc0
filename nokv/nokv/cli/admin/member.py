"""`nokv member`: list and change the members of a cluster.

Changes need the admin secret, which only the owner of a node's `node.json` can read. The
caller's uid is not enough, because any client can claim any uid.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from nokv.cli import output
from nokv.cli.arguments import add_action, add_cluster, add_flag
from nokv.cli.connection import (
    add_config,
    admin_secret,
    config_path,
    find_cluster,
    found_token,
    show_waiting,
)
from nokv.errors import ChangeRefused, UsageError, quoted

if TYPE_CHECKING:
    from nokv.client.admin import Admin
    from nokv.wire.rpc import StatusReply

WAIT_S: Final = 3600.0
"""How long `--wait` waits for a new member to catch up."""


def add_member(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv member`."""
    parser.epilog = (
        "The other nodes repair a damaged state by themselves. To replace a lost node, or one"
        " that is damaged again and again: 1. Check with `nokv member list` that the other nodes"
        " have a majority and a leader. 2. Initialise a new node with `nokv init --join`, under a"
        " new number. 3. Add it with `nokv member add --wait`. 4. Remove the lost node with `nokv"
        " member remove`. Never start a node on an older copy of its data directory. In a volume"
        " with several shards, changes concern all of them, unless --shard names one."
    )
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)

    listed = add_action(actions, "list", "show the members, with role and lag")
    add_cluster(listed)
    listed.add_argument(
        "--config", type=Path, metavar="FILE",
        help="settings of a node to ask if --cluster and NOKV_CLUSTER are not set",
    )  # fmt: skip
    add_flag(listed, "--json", "print one JSON object per line")
    _add_shard(listed, "the shard whose members are shown (default: 0)")
    listed.set_defaults(run=_admin(_list))

    add = add_action(
        actions, "add", "add a node as a learner, which receives the log but has no vote"
    )
    add.add_argument(
        "node",
        type=int,
        metavar="NUMBER",
        help="a number above all earlier members'; with --shard, an existing member",
    )
    add.add_argument(
        "--incarnation",
        type=int,
        metavar="ID",
        help="the number that `nokv init --join` printed",
    )
    add.add_argument("--peer", metavar="ADDRESS", help="its address for members")
    add.add_argument("--rpc", metavar="ADDRESS", help="its address for clients")
    add_flag(add, "--wait", "wait up to an hour until it has caught up, then promote it")
    _add_shard(add, "add an existing member of the cluster to this shard only, as a voter")
    _change(add, _add)

    promote = add_action(actions, "promote", "give a learner that has caught up a vote")
    promote.add_argument("node", type=int, metavar="NUMBER", help="the number of the learner")
    add_flag(promote, "--wait", "wait up to an hour until it has caught up")
    _add_shard(promote, "apply to this shard only")
    _change(promote, _promote)

    remove = add_action(actions, "remove", "remove a member permanently; a leader steps down first")
    remove.add_argument(
        "node",
        type=int,
        metavar="NUMBER",
        help="the number of the member; it cannot be used again",
    )
    _add_shard(remove, "remove the node from this shard only; it can be added again later")
    _change(remove, _remove)

    transfer = add_action(actions, "transfer", "transfer leadership to another voter")
    transfer.add_argument(
        "node",
        type=int,
        nargs="?",
        default=0,
        metavar="NUMBER",
        help="the new leader (default: the one with the most complete log)",
    )
    _add_shard(transfer, "apply to this shard only")
    _change(transfer, _transfer)

    trust = add_action(actions, "trust", "end a tie or a quarantine with the state of one voter")
    trust.add_argument(
        "node", type=int, metavar="NUMBER", help="the node whose state replaces all that differ"
    )
    _add_shard(trust, "the shard whose state it is (default: 0)")
    _change(trust, _trust)

    join_file = add_action(actions, "join-file", "write the file with which a new node joins")
    join_file.add_argument(
        "file",
        type=Path,
        metavar="FILE",
        help="the file to write; it contains a secret, so delete it after use",
    )
    add_config(join_file)
    join_file.set_defaults(run=_join_file)


Work = Callable[["Admin", argparse.Namespace], Awaitable[int]]


def _add_shard(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--shard", type=int, metavar="NUMBER", help=text)


def _change(parser: argparse.ArgumentParser, work: Work) -> None:
    add_cluster(parser)
    add_config(parser)
    parser.set_defaults(run=_admin(work))


def _admin(work: Work) -> Callable[[argparse.Namespace], int]:
    """Return a command function that runs `work` with a connection to the cluster."""

    def run(options: argparse.Namespace) -> int:
        show_waiting(always=work in {_add, _promote})
        return asyncio.run(_connected(work, options))

    return run


async def _connected(work: Work, options: argparse.Namespace) -> int:
    from nokv.client.admin import Admin
    from nokv.wire.tls import connect_context

    token = admin_secret(options) if work is not _list else ""
    addresses, _ = find_cluster(options)
    token = token or found_token(options)
    async with Admin(addresses, token, timeout_s=options.timeout, tls=connect_context()) as admin:
        return await work(admin, options)


def _join_file(options: argparse.Namespace) -> int:
    from nokv.admin.init import export_join_file

    identity = export_join_file(config_path(options.config), options.file)
    print(f"copy {options.file} to the new machine, run this there, then delete both copies:")
    print(f"nokv init --config node.toml --join {quoted(options.file.name)} --node NUMBER")
    print(f"it contains the admin secret of cluster {identity.cluster.cluster}")
    return 0


# ---------------------------------------------------------------- actions


async def _list(admin: Admin, options: argparse.Namespace) -> int:
    async with admin.of_shard(options.shard or 0) as group:
        rows = _fields(await group.status())
    if options.json:
        for row in rows:
            output.line(row)
        return 0
    from nokv.cli.output import table

    head = ("node", "role", "votes", "connected", "lag", "formats", "peer", "rpc", "incarnation")
    text: list[tuple[str, ...]] = [
        (
            str(row["node"]),
            row["role"],
            "yes" if row["voter"] else "no",
            "yes" if row["connected"] else "no",
            str(row["lag_entries"]),
            f"{row['format']} of {row['format_max']}" if row["format_max"] else "?",
            row["peer"],
            row["rpc"],
            str(row["incarnation"]),
        )
        for row in rows
    ]
    print(table(head, text))
    return 0


def _fields(status: StatusReply) -> list[dict[str, Any]]:
    """Return the leader's view of each member. Indexes and lags count log entries."""
    peers = {peer.node: peer for peer in status.peers}
    rows = []
    for member in status.members:
        peer = peers.get(member.node)
        leads = member.node == status.node
        rows.append(
            {
                "node": member.node,
                "role": "leader" if leads else "follower" if member.voter else "learner",
                "voter": member.voter,
                "connected": leads or (peer is not None and peer.connected),
                "match_index": status.commit_index
                if leads
                else (peer.match_index if peer is not None else 0),
                "lag_entries": 0 if leads or peer is None else peer.lag_entries,
                "format": status.format,
                "format_max": status.format_max
                if leads
                else (peer.format_max if peer is not None else 0),
                "peer": member.configured_peer or member.peer,
                "rpc": member.rpc,
                "incarnation": member.incarnation,
            }
        )
    return rows


async def _add(admin: Admin, options: argparse.Namespace) -> int:
    node = options.node
    if options.shard:
        return await _join(admin, node, (options.shard,))
    if None in (options.incarnation, options.peer, options.rpc):
        raise UsageError("a new node needs --incarnation, --peer and --rpc, as nokv init printed")
    await admin.check_new(node, options.incarnation, options.rpc)
    await admin.add(node, options.incarnation, options.peer, options.rpc)
    is_voter = (await admin.member(node)).voter  # if the command is repeated
    if not is_voter:
        print(f"node {node} is a learner")
    if not (options.wait or is_voter):
        print(f"when it has caught up (see nokv member list): nokv member promote {node}")
        return 0
    return await _promote(admin, options)


async def _promote(admin: Admin, options: argparse.Namespace) -> int:
    node = options.node
    if not options.shard:
        end_s = time.monotonic() + WAIT_S
        await admin.check_learner(node, WAIT_S if options.wait else 0.0)
        if options.wait:
            await admin.wait_and_promote(node, max(1, round(end_s - time.monotonic())))
        else:
            await admin.promote(node)
        print(f"node {node} is a voter")
    return await _join(admin, node, await _further(admin, options))


async def _join(admin: Admin, node: int, shards: Iterable[int]) -> int:
    for shard in shards:
        await admin.join(node, shard, WAIT_S)
        print(f"node {node} is a voter of shard {shard}")
    return 0


async def _further(admin: Admin, options: argparse.Namespace) -> list[int]:
    """Return the further shards that a command concerns."""
    if options.shard is None:
        return [shard.number for shard in await admin.shards() if not shard.ending]
    return [options.shard] if options.shard else []


async def _remove(admin: Admin, options: argparse.Namespace) -> int:
    node = options.node
    parts = await admin.shards_on(node)
    if not parts:
        await admin.member(node)
    elif options.shard == 0:  # for a lost node, if one of its other shards has no majority
        status = await admin.status()
        if node in {status.node, *(peer.node for peer in status.peers if peer.connected)}:
            message = f"node {node} needs shard 0 while it has a part of shard {parts[0]}"
            raise ChangeRefused(message, hint="omit --shard to remove it from all shards")
    for shard in filter(None, parts if options.shard is None else [options.shard]):
        await admin.leave(node, shard)
        print(f"node {node} is no longer a member of shard {shard}")
    if not options.shard:
        await admin.remove(node)
        print(f"node {node} is no longer a member; stop it, and never use its number again")
    return 0


async def _trust(admin: Admin, options: argparse.Namespace) -> int:
    async with admin.of_shard(options.shard or 0) as group:
        await group.trust(options.node)
    print(f"node {options.node} leads, and the others take its state: watch nokv status")
    return 0


async def _transfer(admin: Admin, options: argparse.Namespace) -> int:
    """Hand leadership over: without a number, that of all shards which shard 0's leader leads."""
    node, first = options.node, (await admin.status()).node
    for shard in await _further(admin, options):
        async with admin.of_shard(shard) as group:
            status = await group.status()
            voters = {member.node for member in status.members if member.voter}
            if options.shard or (node in voters if node else status.node == first):
                print(f"node {await group.transfer(node)} leads shard {shard}")
    if not options.shard:
        print(f"node {await admin.transfer(node)} leads")
    return 0
