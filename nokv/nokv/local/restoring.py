"""Implements `nokv up --restore`: a cluster folder from a backup."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from nokv.admin.init import StoreSpec
from nokv.admin.restore import Restored
from nokv.admin.start import restore_named, volume_of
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
    *,
    accept_damage: bool,
) -> Restored:
    """Create a cluster folder with one restored node. An interrupted call can be repeated."""
    volume = await volume_of(StoreSpec(**store._asdict()), source)
    config = path / f"node-{member.node}" / "node.toml"
    config.parent.mkdir(parents=True, exist_ok=True)
    config.write_text(node_toml(member, settings), encoding="utf-8")
    made = await restore_named(
        source,
        volume,
        load(config, environ={}),
        MemberAddress(member.node, member.peer_address, member.rpc_address),
        silence_ns=0,  # it still outlasts the sessions in the backup
        kms_key=store.kms_key,
        accept_damage=accept_damage,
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
