"""Implements `nokv up --restore`: a cluster folder from a backup."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from nokv.admin.named_backups import check_backup, restore_named
from nokv.admin.restore import Choices, Restored
from nokv.client.admin import Admin
from nokv.local.cluster import READY_S
from nokv.local.folder import ClusterFolder, NodePorts, Store, node_toml, write_cluster
from nokv.server.config import load
from nokv.server.datadir import JOINING_FILE, MemberAddress, write_durably

Settings = Mapping[str, str | int | bool]


async def restore_first(
    path: Path,
    member: NodePorts,
    store: Store,
    source: str,
    settings: Settings,
    choices: Choices,
) -> Restored:
    """Create a cluster folder with one restored node. An interrupted call can be repeated."""
    await check_backup(store, source, choices)  # before it creates anything
    config = path / f"node-{member.node}" / "node.toml"
    config.parent.mkdir(parents=True, exist_ok=True)
    config.write_text(node_toml(member, settings), encoding="utf-8")
    made = await restore_named(
        source,
        store,
        load(config, environ={}),
        MemberAddress(member.node, member.peer_address, member.rpc_address),
        choices,
        silence_ns=0,  # it still outlasts the sessions in the backup
    )
    write_cluster(path, [member], store)
    return made


async def add_learner(folder: ClusterFolder, member: NodePorts, settings: Settings) -> None:
    """Add a node to the running cluster. Once started, it becomes a voter of all shards."""
    incarnation = folder.add(member, settings)
    write_durably(folder.node_path(member.node) / "data" / JOINING_FILE, b"")
    async with Admin(folder.addresses.split(","), folder.token, timeout_s=READY_S) as admin:
        await admin.add(member.node, incarnation, member.peer_address, member.rpc_address)


def is_joining(folder: ClusterFolder) -> bool:
    """Return whether a node is not a voter of all shards yet."""
    return any(folder.path.glob(f"node-*/data/{JOINING_FILE}"))
