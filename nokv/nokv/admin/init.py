"""Implements `nokv init`: initialises the first node of a new cluster, and further nodes.

It neither starts a node nor uses the network. The first node writes a *join file* with the data
that all members share, which the operator copies to the other machines. It contains the admin
secret, so it is readable by its owner only and should be deleted afterwards.
"""

from __future__ import annotations

import codecs
import os
import random
import secrets
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from nokv.errors import ConfigError, DataDirectoryError
from nokv.host.paths import exists
from nokv.server.config import NodeConfig, check_address, load
from nokv.server.datadir import (
    CLAIMED_FILE,
    FORMAT,
    IDENTITY_FILE,
    ClusterFile,
    MemberAddress,
    NodeFile,
    create,
    give_to_owner,
    log_path,
    read_identity,
    write_durably,
)
from nokv.server.keyring import read_keyring
from nokv.types.encryption import kms_key_flaw
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, INLINE_BYTES_CAP, INLINE_BYTES_MAX
from nokv.types.values import Volume
from nokv.wire.address import parse_address
from nokv_replication.identity import NODES_MAX

NODE_MAX: Final = 65_535
"""The greatest node number."""

_SEEDED: Final = random.Random(secrets.randbits(128))
"""Random generator for the log's salts."""


class StoreSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Where a new volume stores file bodies.

    Credentials come from each client's own AWS settings.
    """

    kind: str
    """'local', 's3' or 'azure'."""
    endpoint: str = ""
    """URL of an S3 service; empty for AWS."""
    bucket: str = ""
    """Bucket name, or the absolute directory of a local store."""
    prefix: str = ""
    region: str = ""
    kms_key: str = ""
    """The key with which S3 encrypts the objects; empty: the bucket decides."""
    inline_max: int = INLINE_BYTES_MAX
    """Maximum size of bodies that are stored in the metadata."""


def init_cluster(
    config_path: Path,
    *,
    node: int,
    members: Sequence[MemberAddress],
    store: StoreSpec,
    join_file: Path | None = None,
    overrides: Mapping[str, str] | None = None,
) -> NodeFile:
    """Create a cluster and initialise its first node's data directory.

    Writes `join_file` for the other members first, so that an interrupted run leaves no usable
    node. Raises ConfigError for invalid arguments, DataDirectoryError if the directory is
    initialised or not writable.
    """
    config = load(config_path, overrides)
    cluster = ClusterFile(
        cluster=secrets.token_hex(16),
        volume=new_volume(store),
        worker_token=secrets.token_hex(32),
        members=checked_members(members, tls=config.tls.enabled),
        root_uid=os.getuid(),
        root_gid=os.getgid(),
        kms_key=store.kms_key or msgspec.UNSET,
    )
    identity = _identity(cluster, node, config)
    if len(cluster.members) > 1 and join_file is None:
        message = f"{len(cluster.members)} members, but no join file to initialise the others"
        raise ConfigError(message, hint="add --join-file")
    refuse_initialised(Path(config.data_dir))
    if join_file is not None:
        write_durably(join_file, msgspec.json.format(msgspec.json.encode(cluster), indent=2))
    create(Path(config.data_dir), identity, config.log.segment_bytes, _SEEDED)
    return identity


def join(
    config_path: Path,
    join_file: Path,
    *,
    node: int,
    overrides: Mapping[str, str] | None = None,
) -> NodeFile:
    """Initialise another node's data directory from a join file.

    Numbers listed in the file belong to initial members. A greater one belongs to a new member,
    which serves after `nokv member add` with its number and incarnation (`added_as`).

    Raises ConfigError if the file or the number is invalid, or if an initial member's ports differ
    from its configuration; DataDirectoryError if the directory is initialised or not writable.
    """
    config = load(config_path, overrides)
    try:
        cluster = msgspec.json.decode(
            join_file.read_bytes().removeprefix(codecs.BOM_UTF8), type=ClusterFile
        )
    except OSError as error:
        raise ConfigError(f"{join_file}: {error.strerror}") from None
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        message = f"{join_file} is no join file: {error}"
        raise ConfigError(message, hint="create one with nokv init on the first node") from None
    if cluster.format != FORMAT:
        raise ConfigError(f"{join_file} has format {cluster.format}, not {FORMAT}")
    checked_members(cluster.members, tls=config.tls.enabled)
    is_later = node > max(member.node for member in cluster.members)
    identity = (_new_member if is_later else _identity)(cluster, node, config)
    refuse_initialised(Path(config.data_dir))
    create(Path(config.data_dir), identity, config.log.segment_bytes, _SEEDED)
    if is_later and cluster.volume.kind != "memory":
        write_durably(Path(config.data_dir, CLAIMED_FILE), b"")
        give_to_owner(Path(config.data_dir))
    return identity


def export_join_file(config_path: Path, join_file: Path) -> NodeFile:
    """Write the join file of an initialised node's cluster. Return the node's identity.

    Raises ConfigError, DataDirectoryError.
    """
    data_dir = Path(load(config_path).data_dir)
    identity = read_identity(data_dir)
    cluster = msgspec.structs.replace(identity.cluster, worker_token=read_keyring(data_dir).current)
    data = msgspec.json.format(msgspec.json.encode(cluster), indent=2)
    write_durably(join_file.absolute(), data)
    return identity


def added_as(config_path: Path, overrides: Mapping[str, str] | None = None) -> MemberAddress:
    """Return the addresses at which other members reach a node: `advertise` or `listen`.

    Raises ConfigError for port 0, because the others cannot know which port the system will choose.
    """
    config = load(config_path, overrides)
    identity = read_identity(Path(config.data_dir))
    peer, rpc = config.peer.address, config.rpc.address
    for key, address in (("peer", peer), ("rpc", rpc)):
        if not parse_address(address)[1]:
            message = f"{key}.listen is {address}, but the other members cannot know any free port"
            raise ConfigError(message, hint=f"give {key}.listen a port, or set {key}.advertise")
    return MemberAddress(identity.node, peer, rpc)


def _new_member(cluster: ClusterFile, node: int, config: NodeConfig) -> NodeFile:
    if node > NODE_MAX:
        raise ConfigError(f"invalid member number {node}", hint=f"use 1 to {NODE_MAX}")
    assert config.data_dir.startswith("/"), "the configuration's data_dir is absolute"
    return NodeFile(node=node, incarnation=new_incarnation(), cluster=cluster)


def new_incarnation() -> int:
    """Return the random number of a new data directory."""
    return 1 + secrets.randbelow((1 << 63) - 1)


def _identity(cluster: ClusterFile, node: int, config: NodeConfig) -> NodeFile:
    numbers = [member.node for member in cluster.members]
    if node not in numbers:
        message = f"node {node} is not among the members {numbers}"
        hint = "use one of these numbers with --node, or a greater one for a new member"
        raise ConfigError(message, hint=hint)
    assert config.data_dir.startswith("/"), "the configuration's data_dir is absolute"
    check_addresses(cluster.members[numbers.index(node)], config)
    return NodeFile(node=node, incarnation=new_incarnation(), cluster=cluster)


def check_addresses(member: MemberAddress, config: NodeConfig) -> None:
    """Refuse a configuration whose ports differ from the member list.

    They may differ if the configuration has another address for the node: `advertise`, or its own
    entry in `members`.
    """
    own = config.members.get(str(member.node))
    for key, endpoint, listed in (
        ("peer", config.peer, member.peer),
        ("rpc", config.rpc, member.rpc),
    ):
        if endpoint.advertise or own is not None:
            continue
        if parse_address(endpoint.listen)[1] != parse_address(listed)[1]:
            message = (
                f"{key}.listen is {endpoint.listen}, but the member list has node {member.node}"
                f" at {listed}"
            )
            hint = f"check that this is the right node's file, or set {key}.advertise"
            raise ConfigError(message, hint=hint)
    if config.http.listen:
        port = parse_address(config.http.listen)[1]
        if port in {parse_address(member.peer)[1], parse_address(member.rpc)[1]}:
            message = f"http.listen is {config.http.listen}, a port of node {member.node} itself"
            raise ConfigError(message, hint="use different ports for peer, rpc and http")


def refuse_initialised(data_dir: Path) -> None:
    """Refuse a directory with an identity or a state, because `init` must not delete data."""
    if exists(data_dir / IDENTITY_FILE):
        message = f"{data_dir} is initialised already"
        raise DataDirectoryError(
            message, hint="start it with nokv serve, or choose another directory"
        )
    if any(data_dir.glob("shard-*/state")):
        message = f"{data_dir} contains a state but no identity"
        raise DataDirectoryError(message, hint="restore node.json, or choose an empty directory")
    # A log without a state comes from an interrupted init and was never used.
    shutil.rmtree(log_path(data_dir), ignore_errors=True)


def new_volume(store: StoreSpec) -> Volume:
    """Return a volume with a random id. Raises ConfigError if the store is invalid."""
    if store.kind not in {"local", "s3", "azure"}:
        raise ConfigError(f"unknown store kind {store.kind!r}", hint="use local, s3 or azure")
    if not store.bucket:
        raise ConfigError("no bucket is given", hint="name a bucket, or a local directory")
    if store.kind == "local" and not Path(store.bucket).is_absolute():
        message = f"the local store's directory {store.bucket} is relative"
        raise ConfigError(
            message, hint="use an absolute path, because all nodes and clients need it"
        )
    if flaw := kms_key_flaw(store.kms_key, store.kind):
        raise ConfigError(flaw, hint="correct --kms-key")
    if not 0 <= store.inline_max <= INLINE_BYTES_CAP:
        raise ConfigError(
            f"inline_max is out of range: {store.inline_max}",
            hint=f"use 0 to {INLINE_BYTES_CAP} bytes",
        )
    return Volume(
        volume=secrets.token_hex(16),
        kind=store.kind,
        endpoint=store.endpoint,
        bucket=store.bucket,
        prefix=store.prefix,
        region=store.region,
        inline_max=store.inline_max,
        chunk_bytes=CHUNK_BYTES,
        block_bytes=BLOCK_BYTES,
    )


def checked_members(members: Sequence[MemberAddress], *, tls: bool) -> tuple[MemberAddress, ...]:
    """Check the members and return them sorted by number."""
    if not 1 <= len(members) <= NODES_MAX:
        raise ConfigError(
            f"a cluster cannot have {len(members)} members", hint=f"use 1 to {NODES_MAX}"
        )
    ordered = tuple(sorted(members, key=lambda member: member.node))
    if len({member.node for member in ordered}) < len(ordered):
        raise ConfigError("two members have the same number")
    addresses = [address for member in ordered for address in (member.peer, member.rpc)]
    if len(set(addresses)) < len(addresses):
        raise ConfigError("two members share an address")
    for member in ordered:
        if not 1 <= member.node <= NODE_MAX:
            raise ConfigError(f"invalid member number {member.node}", hint=f"use 1 to {NODE_MAX}")
        check_address(member.peer, f"member {member.node}: peer", tls=tls)
        check_address(member.rpc, f"member {member.node}: rpc", tls=tls)
    return ordered
