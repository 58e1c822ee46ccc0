"""Implements `nokv backup restore`: creates a new cluster's data directory from a backup.

The new cluster starts with the backup's state and an empty log behind it, so further members need a
state image to join. A record in the state marks the volume as restored: nothing in the bucket is
deleted until an operator adopts the volume.

All shards get their first replica here. What changed between their images is settled before they
serve: directories that were removed meanwhile end, and the worker makes those that were placed.

The identity is written first under a temporary name and renamed last. An interrupted restore
therefore never serves, and a repeated one creates the same cluster. The mark in the bucket is
written just before the rename, so that only completed restores keep a backup from being deleted.
"""

from __future__ import annotations

import os
import random
import secrets
import shutil
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final, cast

import msgspec

from nokv.admin import init
from nokv.admin.fsck import trees_of
from nokv.admin.missing_objects import Missing, fsck
from nokv.backup.format import (
    MANIFEST,
    Head,
    Manifest,
    ShardImage,
    mark_of,
    naming_damage,
    pieces_of,
    place,
    read_head,
)
from nokv.backup.lost_clusters import check_not_gone
from nokv.backup.manage import read_manifest, verify_stream
from nokv.errors import (
    BackupDamaged,
    BackupGone,
    ConfigError,
    DataDirectoryError,
    ForeignVolume,
    WrongCluster,
)
from nokv.kv.errors import StoreFailed
from nokv.kv.image import restore_image
from nokv.kv.lmdb_store import LmdbKV
from nokv.objects.interface import ObjectStore
from nokv.objects.retry import RetryingStore
from nokv.objects.stores.s3 import S3Store
from nokv.objects.volume_marker import check_volume
from nokv.server.config import NodeConfig
from nokv.server.datadir import (
    IDENTITY_FILE,
    ClusterFile,
    MemberAddress,
    NodeFile,
    give_to_owner,
    home,
    lock,
    log_path,
    make_directory,
    replication_identity,
    state_path,
    sync_directory,
    write_durably,
)
from nokv.state.machine import StateMachine
from nokv.state.ops.backup import backups_of, origin_of
from nokv.state.ops.encryption import decode_kms_key
from nokv.state.ops.maintenance import STEP_MAX
from nokv.state.ops.tokens import tokens_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.records import Origin, Position, decode_position, decode_session, encode
from nokv.types.commands import (
    COMMAND_FORMAT,
    Command,
    ExpireSession,
    Op,
    OpenSession,
    Reap,
    RemoveTree,
)
from nokv.types.encryption import kms_key_flaw
from nokv.types.limits import SESSION_TTL_NS_MIN
from nokv.types.results import Reaped, Result, SessionOpened
from nokv.types.shards import ListPlaced, PlacedReply, ShardMember
from nokv.types.values import At, Caller
from nokv.wire.codec import checked, encode_command, result_codec
from nokv_replication import DiskFailed, GroupConfig
from nokv_replication.identity import Member, Members
from nokv_replication.storage.disk import OsDisk
from nokv_replication.storage.log import Log

RESTORING_FILE: Final = f"{IDENTITY_FILE}.restoring"
"""The identity of an incomplete restore."""
MADE: Final = "state.restored"
"""Temporary name of the state until it is complete."""


class Restored(msgspec.Struct, frozen=True):
    """The result of a restore."""

    identity: NodeFile
    version: int
    files: int
    missing: tuple[Missing, ...]
    silence_ns: int
    """How long the cluster waits before it serves."""
    had_tokens: bool
    """The original cluster had access tokens, so it probably restricted its clients."""


async def mark(
    store: ObjectStore, head: Head, cluster: str, lineage: Iterable[str], *, held: bool = True
) -> None:
    """Mark a backup as used by a restored cluster, then check that it may still be restored.

    The order matters: deleting a backup removes its manifest first and then looks for marks, so at
    least one side notices the other. Raises the errors of `check_allowed`, after removing the mark.
    """
    marks = [mark_of(where, cluster) for where in (place(head), *lineage)]
    for name in marks:
        await store.put(name, b'{"format":1}')
    try:
        await check_allowed(store, head, held=held)
    except (BackupGone, BackupDamaged, ForeignVolume):
        await store.delete(marks)
        raise


async def check_allowed(store: ObjectStore, head: Head, *, held: bool) -> None:
    """Check that a backup still exists, or, unless `held`, that its cluster was not declared gone.

    After such a declaration, the volume's new owner deletes data that only the backups of that
    cluster need. Raises BackupGone, BackupDamaged if the manifest belongs to another backup, and
    ForeignVolume.
    """
    if held:
        try:
            found: Manifest = await read_manifest(store, place(head))
        except BackupGone as error:
            message = f"its cluster no longer keeps backup {head.name}: {error.message}"
            hint = "restore another one; only if that cluster is permanently gone, add --unheld"
            raise BackupGone(message, hint=hint) from None
        if found.head != head:
            raise BackupDamaged(f"{place(head)}{MANIFEST} belongs to another backup")
        return
    try:
        await check_not_gone(store, head.volume.volume, head.cluster)
    except ForeignVolume as error:
        raise ForeignVolume(
            f"cluster {head.cluster}, which made the backup, was stated to be gone: another one"
            " owns the volume and deletes the backup's data",
            hint="restore a backup of that cluster, or copy the files from it",
        ) from error


async def restore(
    source: Path,
    store: ObjectStore,
    config: NodeConfig,
    *,
    node: int,
    peer: str,
    rpc: str,
    silence_ns: int,
    join_file: Path | None = None,
    held: bool = True,
    name: str = "",
    identity: NodeFile | None = None,
    kms_key: str = "",
) -> Restored:
    """Create the data directory of `config` from the backup in the file `source`.

    With `held` False, the restore continues even if the backup's cluster no longer retains it. The
    mark is written in any case, for other clusters that share the bucket. Errors refer to the
    backup by `name` or by its file. Without `identity`, the new cluster gets a random id and token.
    `kms_key` replaces the KMS key of the backup.

    Raises:
        BackupDamaged: the backup is damaged; nothing was created.
        BackupGone: the backup's data is no longer retained.
        ForeignVolume, WrongCluster: the bucket belongs to another volume; or, without `held`, the
            backup's cluster was declared gone.
        DataDirectoryError: the directory is initialised, not writable or in use by another process.
    """
    data_dir = Path(config.data_dir)
    with source.open("rb") as stream:
        head, _, _ = verify_stream(stream, name or str(source))
    await check_volume(store, head.volume.volume)
    make_directory(data_dir)
    locked = lock(data_dir)
    try:
        before = _cut_short(data_dir)
        init.refuse_initialised(data_dir)
        identity = identity or _identity(head, before, MemberAddress(node, peer, rpc), kms_key)
        encoded = msgspec.json.format(msgspec.json.encode(identity), indent=2)
        write_durably(data_dir / RESTORING_FILE, encoded)
        _receive(source, data_dir)
        lineage: tuple[tuple[str, str], ...] = ()
        trees: frozenset[int] = frozenset()
        missing: list[Missing] = []
        files, had_tokens = 0, False
        for image in head.images:
            made = _made(data_dir, image.shard)
            kv = LmdbKV(made)
            try:
                if image.shard:
                    _end_nameless(kv, trees)
                else:
                    lineage, had_tokens = _lineage(kv), any(tokens_of(kv))
                    _encrypt(kv, head, store, kms_key)
                    await check_allowed(store, head, held=held)
                    trees = _lead_here(kv, identity.cluster.members[0])
                _reap(kv)
                position, silence_ns = _rewrite(kv, head, image, identity, lineage, silence_ns)
                lacking, count = await fsck(
                    kv, store, head.volume.volume, made.with_name("fsck"), image.shard
                )
            except StoreFailed as error:
                raise DataDirectoryError(str(error)) from error
            finally:
                kv.close()
            missing += lacking
            files += count
            _found_log(data_dir, config, identity, position, image.shard)
        for image in reversed(head.images):  # the state of shard 0 marks the directory as used
            _rename(_made(data_dir, image.shard), state_path(data_dir, image.shard))
            if image.shard:
                write_durably(home(data_dir, image.shard) / IDENTITY_FILE, encoded)
        await mark(store, head, identity.cluster.cluster, [one for _, one in lineage], held=held)
        if join_file is not None:
            write_durably(join_file, msgspec.json.format(msgspec.json.encode(identity.cluster)))
        give_to_owner(data_dir)
        _rename(data_dir / RESTORING_FILE, data_dir / IDENTITY_FILE)
    finally:
        os.close(locked)
    return Restored(identity, head.version, files, tuple(missing), silence_ns, had_tokens)


def _cut_short(data_dir: Path) -> NodeFile | None:
    """Return the identity of an interrupted restore and prepare its directory for another try.

    An existing state is moved aside only if it belongs to that restore and was never served.
    """
    try:
        before = msgspec.json.decode((data_dir / RESTORING_FILE).read_bytes(), type=NodeFile)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return None
    if (data_dir / IDENTITY_FILE).exists():
        return before
    for state in data_dir.glob("shard-*/state"):
        kv = LmdbKV(state)
        try:
            origin = origin_of(kv)
        finally:
            kv.close()
        if origin is not None and origin.cluster == before.cluster.cluster and not origin.ready:
            shutil.rmtree(state.with_name(MADE), ignore_errors=True)
            _rename(state, state.with_name(MADE))
    return before


def _rename(made: Path, to: Path) -> None:
    """Give a file or directory its final name durably. Raises DataDirectoryError."""
    try:
        made.rename(to)
        sync_directory(to.parent)
    except OSError as error:
        raise DataDirectoryError(f"{to}: {error.strerror}") from error


def _made(data_dir: Path, shard: int) -> Path:
    return state_path(data_dir, shard).with_name(MADE)


def _receive(source: Path, data_dir: Path) -> None:
    """Create a store from each image. Replaces the rest of an interrupted restore."""
    try:
        with source.open("rb") as stream, naming_damage(stream, str(source)):
            for image in read_head(stream).images:
                made = _made(data_dir, image.shard)
                old = home(data_dir, image.shard) if image.shard else made
                shutil.rmtree(old, ignore_errors=True)
                make_directory(log_path(data_dir, image.shard))
                restore_image(pieces_of(stream), made)
    except StoreFailed as error:
        raise DataDirectoryError(str(error)) from error


def _identity(head: Head, before: NodeFile | None, member: MemberAddress, kms_key: str) -> NodeFile:
    """Return the identity of the new cluster's first node.

    An interrupted restore continues with its own identity.
    """
    cluster = ClusterFile(
        cluster=before.cluster.cluster if before else secrets.token_hex(16),
        volume=head.volume,
        worker_token=before.cluster.worker_token if before else secrets.token_hex(32),
        members=(member,),
        root_uid=os.getuid(),
        root_gid=os.getgid(),
        kms_key=kms_key or msgspec.UNSET,
    )
    if cluster.cluster == head.cluster:
        raise WrongCluster("a restored cluster must have its own id")
    incarnation = before.incarnation if before else secrets.randbits(62) + 1
    return NodeFile(node=member.node, incarnation=incarnation, cluster=cluster)


def _encrypt(kv: KV, head: Head, store: ObjectStore, given: str) -> None:
    """Let the store and the state use the given KMS key, or else that of the backup."""
    if flaw := kms_key_flaw(given, head.volume.kind):
        raise ConfigError(flaw, hint="correct --kms-key")
    stored = decode_kms_key(kv.get(Family.META, keys.KMS_KEY))
    if given and stored is not None:  # otherwise the worker records it
        kv.write(Family.META, [(keys.KMS_KEY, msgspec.msgpack.encode(given))])
    if isinstance(store, RetryingStore) and isinstance(store.inner, S3Store):
        store.inner.use_kms_key(given or stored or "")


def _lineage(kv: KV) -> tuple[tuple[str, str], ...]:
    origin = origin_of(kv)
    return () if origin is None or origin.adopted else origin.lineage


def _lead_here(kv: LmdbKV, member: MemberAddress) -> frozenset[int]:
    """Let the new node begin all shards. Return the numbers of the placed directories."""
    _, found = StateMachine(kv).read(Caller(), ListPlaced())
    assert isinstance(found, PlacedReply), found
    members = (ShardMember(member.node, member.peer, member.rpc),)
    rows = [(keys.shard(one.number), encode((members, one.ending))) for one in found.shards]
    kv.write(Family.META, rows)
    return frozenset(one.number for one in found.placed)


def _run(machine: StateMachine, op: Op, session: int = 0, seq: int = 0) -> Result:
    """Apply a command to a state that no cluster has yet."""
    at, counters = machine.applied(), machine.counters
    command = Command(COMMAND_FORMAT, session, seq, 0, Caller(), op)
    (answer,) = machine.apply(
        msgspec.structs.replace(at, index=at.index + 1),
        counters.wall_ns,
        counters.cluster_ns,
        [encode_command(command)],
    )
    return checked(result_codec.decode(answer))


def _reap(kv: KV) -> None:
    """Finish the removals in an image. The backup does not keep the objects of their files."""
    if next(kv.scan(Family.META, keys.JOB_PREFIX, keys.after_prefix(keys.JOB_PREFIX)), None):
        machine, more = StateMachine(kv), True
        while more:
            more = cast("Reaped", _run(machine, Reap(STEP_MAX)).value).more
            machine.commit()


def _end_nameless(kv: LmdbKV, named: frozenset[int]) -> None:
    """Remove the trees that shard 0 does not name.

    Its image is the latest, so their owners had emptied and removed them.
    """
    machine = StateMachine(kv)
    nameless = [number for number in trees_of(kv) if number not in named]
    if not nameless:
        return

    run = partial(_run, machine)
    opened = run(OpenSession(secrets.token_bytes(16), SESSION_TTL_NS_MIN)).value
    assert isinstance(opened, SessionOpened)
    for seq, number in enumerate(nameless, 1):
        run(RemoveTree(At(), b"%d" % number), opened.session, seq)
    run(ExpireSession(opened.session))
    machine.commit()


def _rewrite(
    kv: LmdbKV,
    head: Head,
    image: ShardImage,
    identity: NodeFile,
    lineage: tuple[tuple[str, str], ...],
    silence_ns: int,
) -> tuple[Position, int]:
    """Turn a shard's state into the new cluster's. Return its position in the log and silence."""
    row = kv.get(Family.META, keys.POSITION)
    assert row is not None, "the backup itself is an applied command"
    member = identity.cluster.members[0]
    members = Members.first(
        replication_identity(identity, image.shard).cluster,
        (Member(identity.node, identity.incarnation, member.peer, info=member.rpc),),
    )
    old = decode_position(row)
    position = Position(old.index, old.term, msgspec.msgpack.encode(members))
    before = origin_of(kv)
    ttls = [
        session.ttl_ns
        for key, value in kv.scan(Family.SESSION, keys.pack(1), b"\xff" * 9)
        if key[8:] == keys.RECORD and not (session := decode_session(value)).died
    ]
    origin = Origin(
        identity.cluster.cluster,
        image.version,
        (*lineage, (head.cluster, place(head))),
        max([silence_ns, *ttls]),
        epochs=() if before is None else before.epochs,
    )
    rows: list[tuple[bytes, bytes | None]] = [
        (keys.POSITION, encode(position)),
        (keys.ORIGIN, encode(origin)),
    ]
    for number, record in list(backups_of(kv)):
        # The image was taken before this backup was completed, but its manifest in the bucket
        # proves that.
        kept = msgspec.structs.replace(record, complete=True, session=0, ended_cluster_ns=0)
        rows.append((keys.backup(number), encode(kept)))
    kv.write(Family.META, sorted(rows))
    kv.commit()
    return position, origin.silence_ns


def _found_log(
    data_dir: Path, config: NodeConfig, identity: NodeFile, at: Position, shard: int
) -> None:
    """Create an empty log that begins after the state."""
    group = GroupConfig(segment_bytes=config.log.segment_bytes)
    who, rng = replication_identity(identity, shard), random.Random(secrets.randbits(128))
    try:
        disk = OsDisk(log_path(data_dir, shard))
        Log.create(disk, group, who, rng)
        log = Log.open(disk, group, who, rng)
        if not log.members:
            log.set_members(at.config)
        log.sync()
        log.announce_install(at.index, at.term)
        log.reset(at.index, at.term)
        log.close()
    except DiskFailed as error:
        raise DataDirectoryError(f"{log_path(data_dir, shard)}: {error}") from error
