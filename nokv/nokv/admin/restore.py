"""Implements `nokv backup restore`: creates a new cluster's data directory from a backup.

The new cluster starts with the backup's state and an empty log behind it, so further members need a
state image to join. A record in the state marks the volume as restored: nothing in the bucket is
deleted until an operator adopts the volume.

All shards get their first replica here. What changed between their images is settled before they
serve: directories that were removed meanwhile end, and the worker makes those that were placed.

The identity is written first under a temporary name and renamed last. An interrupted restore
therefore never serves, and a repeated one creates the same cluster. The mark in the bucket is
written just before the rename, so that only completed restores keep a backup from being deleted.
A continuous backup pins nothing, so its mark is written before the end of its log is read. The
finished restore adds its versions to the mark, so that the original retains only what they need.
"""

from __future__ import annotations

import os
import random
import secrets
import shutil
from collections.abc import Container, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from nokv.admin import init
from nokv.admin.fsck import trees_of
from nokv.admin.missing_objects import MISSING_MAX, Missing, fsck
from nokv.admin.offline_state import in_session, placed_paths, reap, sources_in, with_paths
from nokv.admin.survivor import Survivor
from nokv.admin.verify import (
    complete_moment,
    describe_behind,
    describe_complete,
    describe_end,
    exact_moment,
)
from nokv.backup.continuous.catalog import LATEST, Stream, streams_in, worked_in
from nokv.backup.continuous.marks import Mark, read_mark
from nokv.backup.continuous.replay import Reached, Replay
from nokv.backup.format import (
    MANIFEST,
    Head,
    Manifest,
    ShardImage,
    mark_of,
    naming_damage,
    pieces_of,
    place,
    place_of,
    read_head,
)
from nokv.backup.lost_clusters import check_not_gone, stated
from nokv.backup.manage import complete, read_manifest, verify_stream
from nokv.errors import (
    BackupDamaged,
    BackupGone,
    ConfigError,
    DataDirectoryError,
    ForeignVolume,
    ObjectStoreError,
    ObjectStoreUnavailable,
    UsageError,
    WrongCluster,
)
from nokv.host.paths import exists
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
from nokv.state.ops.tokens import tokens_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.records import Origin, Position, decode_position, decode_session, encode
from nokv.types.commands import (
    Mkdir,
    RemoveTree,
)
from nokv.types.encryption import WITHOUT_KMS, kms_key_flaw
from nokv.types.shards import ListPlaced, Place, PlacedReply, ShardMember
from nokv.types.sources import Source
from nokv.types.streams import NEWEST
from nokv.types.values import At, Caller, Volume
from nokv_replication import DiskFailed, GroupConfig
from nokv_replication.identity import Member, Members
from nokv_replication.storage.disk import OsDisk
from nokv_replication.storage.log import Log

RESTORING_FILE: Final = f"{IDENTITY_FILE}.restoring"
"""The identity of an incomplete restore."""
MADE: Final = "state.restored"
"""Temporary name of the state until it is complete."""
SCRATCH: Final = "moments.scratch"
"""The folder in which earlier moments are tried."""
MAY_BE_NEWER: Final = (
    "if a node of the original has survived, its data directory may have later changes: to keep"
    f" them, restore again with nokv backup restore {LATEST} --survivor DIR"
)


class Choices(NamedTuple):
    """The options of a restore."""

    kms_key: str | None = None
    """Replaces the KMS key of the backup; "" drops it."""
    accept_damage: bool = False
    until_ns: int = NEWEST
    """These two are as for `Replay`. The moment can also be COMPLETE."""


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
    sources: tuple[Source, ...] = ()
    """The sources of imports, whose objects no backup covers."""
    reached: tuple[Reached, ...] = ()
    """For a continuous backup, how far it has each shard."""
    notes: tuple[str, ...] = ()
    """Warnings for the operator."""
    until_ns: int = NEWEST
    """The moment at which all shards stop."""
    is_complete: bool = True
    """Whether it has all its objects, and all files that have moved between shards."""
    complete_ns: int | None = None
    """Otherwise, the newest moment that is complete, if the continuous backup has one."""


async def mark(
    store: ObjectStore, head: Head, cluster: str, lineage: Iterable[str], *, held: bool = True
) -> None:
    """Mark a backup as used by a restored cluster, then check that it may still be restored.

    The order matters: deleting a backup removes its manifest first and then looks for marks, so at
    least one side notices the other. Raises the errors of `check_allowed`, after removing the mark.
    """
    marks = [mark_of(where, cluster) for where in (place(head), *lineage)]
    try:
        for name in marks:
            await store.put(name, b'{"format":1}')
    except ObjectStoreError as error:
        if isinstance(error, ObjectStoreUnavailable) or not ((s3 := _s3(store)) and s3.kms_key):
            raise
        message = f"the store refuses an object with the KMS key {s3.kms_key}: {error.message}"
        hint = "name another key with --kms-key, or drop it with --no-kms-key"
        raise ConfigError(message, hint=hint) from error
    try:
        await check_allowed(store, head, held=held)
    except BackupGone, BackupDamaged, ForeignVolume:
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
    source: Path | Stream,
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
    volume: Volume | None = None,
    choices: Choices = Choices(),  # noqa: B008 - immutable
    survivor: Survivor | None = None,
) -> Restored:
    """Create the data directory of `config` from a backup in a file, or a continuous one.

    With `held` False, the restore continues even if the backup's cluster no longer retains it. The
    mark is written in any case, for other clusters that share the bucket. Errors refer to the
    backup by `name` or by its file. Without `identity`, the new cluster gets a random id and token.
    `volume` has the location of `store`, if that is not the one in the backup.

    `survivor` continues a continuous backup. If its cluster has none, `source` is a stream that is
    off, and `held` must be False.

    Raises:
        BackupDamaged: the backup is damaged; nothing was created.
        BackupGone: the backup's data is no longer retained.
        ForeignVolume, WrongCluster: the bucket belongs to another volume; or, without `held`, the
            backup's cluster was declared gone; or the survivor belongs to another cluster.
        DataDirectoryError: the directory is initialised, not writable or in use by another process;
            or the survivor is damaged.
    """
    data_dir = Path(config.data_dir)
    if survivor is not None:
        _check_survivor(survivor, source, data_dir, choices, held=held)
    about: Head | Stream
    if isinstance(source, Path):
        with source.open("rb") as stream:
            about, _, _ = verify_stream(stream, name or str(source))
    else:
        about = source
    await check_volume(store, about.volume.volume)
    make_directory(data_dir)
    locked = lock(data_dir)
    try:
        before = _cut_short(data_dir)
        init.refuse_initialised(data_dir)
        here, volume = MemberAddress(node, peer, rpc), volume or about.volume
        identity = identity or _identity(about.cluster, volume, before, here, choices.kms_key)
        encoded = msgspec.json.format(msgspec.json.encode(identity), indent=2)
        write_durably(data_dir / RESTORING_FILE, encoded)
        made, cluster = Restored(identity, 0, 0, (), silence_ns, had_tokens=False), identity.cluster
        if isinstance(about, Stream):
            head, made, needs = await _replay(about, store, data_dir, made, choices, survivor)
        else:
            head, needs = about, Mark()
            _receive(cast("Path", source), data_dir)
        lineage = _open_first(data_dir, volume, store, choices.kms_key)
        held = held and isinstance(about, Head)
        await check_allowed(store, head, held=held)
        made = await _take_over(store, config, head, lineage, made)
        if survivor is None and choices.until_ns == NEWEST:
            made = replace(made, notes=(*made.notes, MAY_BE_NEWER))
        if isinstance(about, Stream) and survivor is None and not made.is_complete:
            found = await complete_moment(store, about, data_dir / SCRATCH, made.until_ns)
            made = replace(made, complete_ns=found, notes=(*made.notes, describe_complete(found)))
        for image in reversed(head.images):  # the state of shard 0 marks the directory as used
            _rename(_made(data_dir, image.shard), state_path(data_dir, image.shard))
            if image.shard:
                write_durably(home(data_dir, image.shard) / IDENTITY_FILE, encoded)
        await mark(store, head, cluster.cluster, [one for _, one in lineage], held=held)
        if join_file is not None:
            write_durably(join_file, msgspec.json.format(msgspec.json.encode(cluster)))
        give_to_owner(data_dir)
        _rename(data_dir / RESTORING_FILE, data_dir / IDENTITY_FILE)
    except StoreFailed as error:
        raise DataDirectoryError(str(error)) from error
    finally:
        os.close(locked)
    with suppress(ObjectStoreError):  # a mark without versions only retains more
        await _add_versions(store, head, cluster.cluster, lineage, needs)
    return made


def _check_survivor(
    survivor: Survivor, source: Path | Stream, data_dir: Path, choices: Choices, *, held: bool
) -> None:
    """Raise an error unless a survivor may continue this backup into this directory."""
    own, old, new = survivor.cluster.cluster, survivor.path.resolve(), data_dir.resolve()
    if isinstance(source, Path) or choices.until_ns != NEWEST:
        message = "a survivor continues only the newest moment of the continuous backup"
        raise UsageError(message, hint=f"restore {LATEST} without --until, or leave out --survivor")
    if new.is_relative_to(old) or old.is_relative_to(new):
        message = f"the new data directory {data_dir} overlaps the survivor {survivor.path}"
        raise DataDirectoryError(message, hint="move the survivor's directory aside first")
    if own != source.cluster:
        message = f"{survivor.path} belongs to cluster {own}, but the backup to {source.cluster}"
        hint = f"check the directory; to restore the survivor's cluster, name {LATEST}/{own}"
        raise WrongCluster(message, hint=hint)
    if held and not source.is_on:
        message = f"cluster {own} has no continuous backup here, so nothing protects its objects"
        hint = "check the store; only if all other nodes are permanently gone, add --unheld"
        raise BackupGone(message, hint=hint)


async def _add_versions(
    store: ObjectStore, head: Head, cluster: str, lineage: Iterable[tuple[str, str]], own: Mark
) -> None:
    """Complete the marks. Of further ancestors, a cluster needs what its original needs."""
    marks = {where: await read_mark(store, where, head.cluster) for _, where in lineage}
    for where, one in (marks | {place(head): own}).items():
        if one.versions:
            await store.put(mark_of(where, cluster), msgspec.json.encode(one))


async def _replay(
    stream: Stream,
    store: ObjectStore,
    data_dir: Path,
    made: Restored,
    choices: Choices,
    survivor: Survivor | None,
) -> tuple[Head, Restored, Mark]:
    """Create each shard's store from a continuous backup, and keep its cluster from collecting."""

    def path_of(shard: int) -> Path:
        make_directory(log_path(data_dir, shard))
        return _made(data_dir, shard)

    # An interrupted restore may have had other shards.
    for old in data_dir.glob(f"shard-*/{MADE}"):  # noqa: ASYNC240 - quick
        shutil.rmtree(old.parent, ignore_errors=True)
    cluster = made.identity.cluster.cluster
    if cluster in await stated(store, stream.volume.volume):
        message = f"the interrupted restore in {data_dir} was declared gone, as cluster {cluster}"
        raise DataDirectoryError(message, hint="begin again in an empty directory")
    until_ns = await exact_moment(store, stream, data_dir / SCRATCH, choices.until_ns)
    replay = Replay(
        store,
        stream,
        path_of,
        accept_damage=choices.accept_damage,
        until_ns=until_ns,
        survivor=None if survivor is None else survivor.replicas,
    )
    await replay.catch_up()  # the marks need the state's KMS key and ancestors
    ancestors = _open_first(data_dir, made.identity.cluster.volume, store, choices.kms_key)
    places = [one for _, one in ancestors]
    await mark(store, replay.head, cluster, places, held=False)
    now = (await streams_in(store, stream.cluster)).get(stream.cluster)
    if stream.is_on and (now is None or now.number != stream.number):
        await store.delete([mark_of(one, cluster) for one in (place(replay.head), *places)])
        raise BackupGone("the continuous backup was turned off during the restore")
    await replay.catch_up()
    reached = tuple(replay.reached.values())
    notes = [f"{text}; this restore does not need it" for text in replay.replaced]
    if survivor is not None:
        notes += [*survivor.notes, *replay.unused.values()]
    notes += describe_end(choices.until_ns, until_ns, replay.end_ns)
    lineage = [*(who for who, _ in ancestors), stream.cluster, cluster]
    notes += [
        f"the restored cluster {one.cluster} has changes that this one lacks: unless it was a"
        f" drill, restore {one.source} instead"
        for one in await worked_in(store, lineage)
    ]
    behind, needs = replay.behind(), replay.mark()
    notes += [*map(describe_behind, behind), *_name_new_trees(data_dir, replay.head)]
    made = replace(made, reached=reached, notes=tuple(notes), until_ns=until_ns)
    return replay.head, replace(made, is_complete=not behind), needs


def _open_first(
    data_dir: Path, volume: Volume, store: ObjectStore, kms_key: str | None
) -> tuple[tuple[str, str], ...]:
    """Set the KMS key, and return the ancestors that may share objects with the backup."""
    with closing(LmdbKV(_made(data_dir, 0))) as kv:
        _encrypt(kv, volume, store, kms_key)
        kv.commit()
        origin = origin_of(kv)
    return () if origin is None or origin.adopted else origin.lineage


async def _take_over(
    store: ObjectStore,
    config: NodeConfig,
    head: Head,
    lineage: tuple[tuple[str, str], ...],
    made: Restored,
) -> Restored:
    """Turn the states of a backup into those of the new cluster, and look for their objects."""
    data_dir, volume, identity = Path(config.data_dir), head.volume.volume, made.identity
    placed: dict[int, bytes] = {}
    for image in head.images:
        path, manifests = _made(data_dir, image.shard), None
        with closing(LmdbKV(path)) as kv:
            if image.shard:
                _end_nameless(kv, placed)
            else:
                _lead_here(kv, identity.cluster.members[0])
                placed = placed_paths(kv)
                made = replace(made, had_tokens=any(tokens_of(kv)), sources=sources_in(kv))
                manifests = await complete(store, volume) if made.reached else None
            reap(kv)
            position, silence_ns = _rewrite(
                kv, head, image, identity, lineage, made.silence_ns, manifests
            )
            lacking, files = await fsck(kv, store, volume, path.with_name("fsck"), image.shard)
            missing = (*made.missing, *with_paths(kv, lacking, placed))
        made = replace(made, files=made.files + files, missing=missing, silence_ns=silence_ns)
        if len(lacking) == MISSING_MAX:
            note = f"more objects of shard {image.shard} may be missing: nokv fsck counts all"
            made = replace(made, notes=(*made.notes, note))
        _found_log(data_dir, config, identity, position, image.shard)
    return replace(made, version=head.version, is_complete=made.is_complete and not made.missing)


def _cut_short(data_dir: Path) -> NodeFile | None:
    """Return the identity of an interrupted restore and prepare its directory for another try.

    An existing state is moved aside only if it belongs to that restore and was never served.
    """
    try:
        before = msgspec.json.decode((data_dir / RESTORING_FILE).read_bytes(), type=NodeFile)
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return None
    if exists(data_dir / IDENTITY_FILE):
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


def _identity(
    original: str,
    volume: Volume,
    before: NodeFile | None,
    member: MemberAddress,
    kms_key: str | None,
) -> NodeFile:
    """Return the identity of the new cluster's first node.

    An interrupted restore continues with its own identity.
    """
    cluster = ClusterFile(
        cluster=before.cluster.cluster if before else secrets.token_hex(16),
        volume=volume,
        worker_token=before.cluster.worker_token if before else secrets.token_hex(32),
        members=(member,),
        root_uid=os.getuid(),
        root_gid=os.getgid(),
        kms_key=kms_key or msgspec.UNSET,
    )
    if cluster.cluster == original:
        raise WrongCluster("a restored cluster must have its own id")
    incarnation = before.incarnation if before else secrets.randbits(62) + 1
    return NodeFile(node=member.node, incarnation=incarnation, cluster=cluster)


def _encrypt(kv: KV, volume: Volume, store: ObjectStore, given: str | None) -> None:
    """Let the store and the state use the given KMS key, or else that of the backup."""
    if flaw := kms_key_flaw(given or "", volume.kind):
        raise ConfigError(flaw, hint="correct --kms-key")
    stored = decode_kms_key(kv.get(Family.META, keys.KMS_KEY))
    key = (stored if given is None and volume.kind not in WITHOUT_KMS else given) or ""
    if stored is not None:  # otherwise the leader records it
        kv.write(Family.META, [(keys.KMS_KEY, msgspec.msgpack.encode(key))])
    if s3 := _s3(store):
        s3.use_kms_key(key)


def _s3(store: ObjectStore) -> S3Store | None:
    inner = store.inner if isinstance(store, RetryingStore) else store
    return inner if isinstance(inner, S3Store) else None


def _lead_here(kv: LmdbKV, member: MemberAddress) -> None:
    """Let the new node begin all shards."""
    _, found = StateMachine(kv).read(Caller(), ListPlaced())
    assert isinstance(found, PlacedReply), found
    members = (ShardMember(member.node, member.peer, member.rpc),)
    rows = [(keys.shard(one.number), encode((members, one.ending))) for one in found.shards]
    kv.write(Family.META, rows)


def _end_nameless(kv: LmdbKV, named: Container[int]) -> None:
    """Remove the trees that shard 0 does not name.

    It has named them before, so their owners had emptied and removed them.
    """
    if nameless := [number for number in trees_of(kv) if number not in named]:
        with in_session(StateMachine(kv)) as run:
            for number in nameless:
                run(RemoveTree(At(), b"%d" % number))


def _name_new_trees(data_dir: Path, head: Head) -> list[str]:
    """Name the trees that were placed after the end of shard 0's stream, and describe them."""
    trees, newest = dict[int, int](), 0
    for image in head.images[1:]:
        with closing(LmdbKV(_made(data_dir, image.shard))) as kv:
            trees |= dict.fromkeys(trees_of(kv), image.shard)
            newest = max(newest, StateMachine(kv).counters.newest_tree)
    with closing(LmdbKV(_made(data_dir, 0))) as kv:
        machine, name = StateMachine(kv), f"lost+found-{head.version}"
        if newest < machine.counters.next_view:
            return []
        new = sorted(number for number in trees if number >= machine.counters.next_view)
        with in_session(machine) as run:
            if new:  # only for root, because their parents may have been private
                run(Mkdir(At(), name.encode(), 0o700))
            for number in new:
                machine.counters.next_view = number
                run(Place(At(path=(name.encode(),)), b"%d" % number, 0o700, trees[number]))
            machine.counters.next_view = newest + 1
    return [f"a new directory of shard {trees[n]} had no name yet: it is /{name}/{n}" for n in new]


def _rewrite(
    kv: LmdbKV,
    head: Head,
    image: ShardImage,
    identity: NodeFile,
    lineage: tuple[tuple[str, str], ...],
    silence_ns: int,
    manifests: Container[str] | None,
) -> tuple[Position, int]:
    """Turn a shard's state into the new cluster's. Return its position in the log and silence.

    With `manifests`, only the backups at these places remain.
    """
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
        (keys.VOLUME, encode(identity.cluster.volume)),
    ]
    for number, record in list(backups_of(kv)):
        # The image was taken before this backup was completed, but its manifest in the bucket
        # proves that.
        kept = replace(record, complete=True, session=0, ended_cluster_ns=0)
        where = place_of(head.volume.volume, record.name, record.cluster, number)
        if manifests is not None and (record.ended_cluster_ns or where not in manifests):
            kept = replace(record, session=0, ended_cluster_ns=1)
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
