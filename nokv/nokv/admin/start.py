"""Implements `nokv start`: prepares a node's data directory, whatever has happened before.

| the directory | the bucket | the node |
|---|---|---|
| has an identity | is not asked | serves, if it or another member knows the token |
| is empty | has no founding | announces itself; the first member founds once all have |
| is empty | lists it as an initial member | becomes an initial member, or restores the backup |
| is empty | lists other members, or a first start | replaces the member at its address |

Each attempt begins with what directory, bucket and leader show, so a kill at any point is harmless.
The identity is written last. A new member's worker then gets the votes
(`worker/learner_promotion.py`).
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from nokv.admin import init, initial_members
from nokv.admin.initial_members import Founding, InitialMember
from nokv.admin.named_backups import FETCHED_FILE, checked_backup, location_of, restore_named
from nokv.admin.restore import RESTORING_FILE, Choices
from nokv.admin.store import ANSWER_S
from nokv.backup.continuous.catalog import Stream
from nokv.backup.first_start import first_starts
from nokv.backup.format import Head
from nokv.client.admin import Admin
from nokv.errors import (
    BackupDamaged,
    BackupGone,
    ConfigError,
    DataDirectoryError,
    Forbidden,
    ForeignVolume,
    NokvError,
    ObjectMissing,
    ObjectStoreError,
    TokenRefused,
    UsageError,
)
from nokv.host.paths import exists
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import VOLUME_OBJECT
from nokv.objects.stores.open import open_store
from nokv.objects.stores.s3 import S3Store
from nokv.server import datadir
from nokv.server.config import NodeConfig
from nokv.server.datadir import ClusterFile, MemberAddress, NodeFile
from nokv.server.keyring import Keyring, read_keyring, write_keyring
from nokv.server.net.keyring_exchange import fetch_keyring
from nokv.server.tls import load_tls
from nokv.times import moment_text
from nokv.types.streams import NEWEST
from nokv.types.tokens import hash_secret
from nokv.types.values import Volume
from nokv.wire.connection import RpcConnection
from nokv.wire.secret import hello_with
from nokv_replication.identity import Member

log = logging.getLogger("nokv.start")

CLUSTER_ENV: Final = "NOKV_CLUSTER_ID"
TOKEN_ENV: Final = "NOKV_CLUSTER_TOKEN"  # noqa: S105 - its name
STARTING_FILE: Final = "starting.json"
PAUSE_S: Final = 0.5
LEADER_S: Final = 5.0
"""Time limit for each answer of the other members."""
SILENCE_NS: Final = 30 * 10**9
"""As for `nokv backup restore`."""

_REFUSALS: Final = (
    BackupDamaged, BackupGone, ConfigError, DataDirectoryError, ForeignVolume, UsageError
)  # fmt: skip
"""Errors that another attempt cannot cure."""
_WAY_OUT: Final = (
    "If most disks are permanently lost, restore a backup under a new cluster id"
    " (--restore, or nodes.restore of the Helm chart)"
)


class Wanted(NamedTuple):
    """The cluster that a node should belong to; the same on every node."""

    cluster: str
    token: str
    members: tuple[MemberAddress, ...]
    store: init.StoreSpec
    backup: str = ""
    """Restore this backup instead of creating an empty volume: a name, `file:PATH`, or
    `bucket:latest`."""
    choices: Choices = Choices()

    def __repr__(self) -> str:
        """Leave the token out."""
        return f"Wanted(cluster={self.cluster!r}, members={self.members}, store={self.store})"


class _Starting(msgspec.Struct, frozen=True):
    """The incarnations that an empty directory offers. It is deleted before the node serves."""

    founder: int
    newcomer: int
    """Another one, because a member that could not accept its record must replace itself."""


class _NotYet(Exception):
    """The node must wait, for this reason."""


def own_member(config: NodeConfig, wanted: Wanted) -> MemberAddress:
    """Check the input, and return this node's entry in the list of members. Raises ConfigError."""
    for name, text, digits in ((CLUSTER_ENV, wanted.cluster, 32), (TOKEN_ENV, wanted.token, 64)):
        if not re.fullmatch(f"[0-9a-f]{{{digits}}}", text):
            hint = f"give all nodes the same result of: openssl rand -hex {digits // 2}"
            raise ConfigError(f"{name} must be {digits} lower-case hex digits", hint=hint)
    if not config.worker.enabled:
        raise ConfigError("nokv start needs the worker", hint="remove worker.enabled = false")
    for member in init.checked_members(wanted.members, tls=config.tls.enabled):
        if member.peer == config.peer.address:
            init.check_addresses(member, config)
            return member
    message = f"no member has this node's peer address {config.peer.address}"
    raise ConfigError(message, hint="set peer.advertise to its address in the list")


def is_prepared(config: NodeConfig, wanted: Wanted) -> bool:
    """Return whether the data directory can serve. This needs neither bucket nor other nodes.

    Raises DataDirectoryError if it belongs to another cluster, or certainly has another token, and
    ConfigError if it has another store.
    """
    data_dir = Path(config.data_dir)
    if not _has_identity(config):
        return False
    found = datadir.read_identity(data_dir).cluster
    if found.cluster != wanted.cluster:
        message = f"{data_dir} belongs to cluster {found.cluster}, not to {wanted.cluster}"
        hint = f"correct {CLUSTER_ENV}, or give the node an empty directory"
        raise DataDirectoryError(message, hint=hint)
    if (there := location_of(found.volume)) != (given := location_of(wanted.store)):
        message = f"the files of this cluster are in {there}, not in {given}"
        raise ConfigError(
            message, hint="correct --store and --endpoint: only a restore moves a volume"
        )
    if exists(data_dir / STARTING_FILE):
        (data_dir / FETCHED_FILE).unlink(missing_ok=True)
        (data_dir / STARTING_FILE).unlink()
        datadir.sync_directory(data_dir)
    is_first = secrets.compare_digest(found.worker_token.encode(), wanted.token.encode())
    if is_first or read_keyring(data_dir).is_known(hash_secret(wanted.token)):
        return True
    if config.tls.enabled and len(wanted.members) > 1:
        return False  # it may have missed a change of the secret
    raise _other_token(config)


def _has_identity(config: NodeConfig) -> bool:
    return os.path.lexists(Path(config.data_dir, datadir.IDENTITY_FILE))


def _other_token(config: NodeConfig) -> DataDirectoryError:
    message = f"{TOKEN_ENV} is not the admin secret of the cluster in {config.data_dir}"
    hint = "nokv token admin prints the secret, and only nokv token rotate changes it"
    return DataDirectoryError(message, hint=hint)


async def _others_know_token(config: NodeConfig, wanted: Wanted) -> bool:
    """Return whether another member knows the token; False if no member can judge it now.

    Raises DataDirectoryError if the cluster has never had it.
    """
    node = datadir.read_identity(Path(config.data_dir)).node
    tls = load_tls(config.tls, wanted.cluster, node)
    hello = hello_with(wanted.token.encode(), wanted.cluster, "nokv start")
    for member in wanted.members:
        try:
            connection = await RpcConnection.connect(member.rpc, hello, tls=tls and tls.client)
        except TokenRefused:  # a former secret
            return True
        except Forbidden:
            raise _other_token(config) from None
        except NokvError:
            continue
        await connection.close()
        return True
    return False


async def prepare(config: NodeConfig, wanted: Wanted, waits: Callable[[str], None]) -> None:
    """Try until the data directory can serve. `waits` receives the reason after each attempt.

    Raises ConfigError, DataDirectoryError, ForeignVolume and the errors of a restore if the input
    needs a correction.
    """
    while not is_prepared(config, wanted):
        if not _has_identity(config):
            reason = await attempt(config, wanted)
        elif await _others_know_token(config, wanted):
            return
        else:
            reason = (
                f"this node does not know the secret in {TOKEN_ENV}, and no other one confirms it"
            )
        if reason:
            waits(reason)
            await asyncio.sleep(PAUSE_S)


async def attempt(config: NodeConfig, wanted: Wanted) -> str:
    """Do what is possible now for an empty directory. Return why it must wait, or "" if done."""
    # Without retries, so that the reason shows at once.
    store = open_store(wanted.store, kms_key=wanted.store.kms_key).inner
    try:
        await _Attempt(config, wanted, store).run()
    except _REFUSALS:
        raise
    except ObjectStoreError as error:
        return f"the object store {location_of(wanted.store)} cannot be used: {error.message}"
    except _NotYet as reason:
        return str(reason)
    finally:
        await store.close()
    return ""


class _Attempt:
    """One attempt to give an empty directory its identity."""

    def __init__(self, config: NodeConfig, wanted: Wanted, store: ObjectStore) -> None:
        self._config = config
        self._wanted = wanted
        self._store = store
        self._dir = Path(config.data_dir)
        self._here = own_member(config, wanted)
        self._members = sorted(wanted.members, key=lambda member: member.node)
        self._starting = self._read_starting()
        digest = initial_members.digest_of(wanted.token)
        self._founder = InitialMember(self._here, self._starting.founder, digest)

    async def run(self) -> None:
        load_tls(self._config.tls, self._wanted.cluster, self._here.node)
        try:
            async with asyncio.timeout(3 * ANSWER_S):
                found = await self._foundings()
                has_served = bool(await first_starts(self._store, self._wanted.cluster))
        except TimeoutError:
            raise _NotYet("the object store does not answer") from None
        first = found[0]
        if not has_served and first.founders[0].token_digest != self._founder.token_digest:
            raise self._wrong_token()
        # If the cluster has served, this may be a disk snapshot of an initial member that voted
        # later.
        if has_served or len(found) > 1 or self._founder not in first.founders:
            await self._join(first)
        elif first.backup:
            await self._restore(first)
        else:
            founders = [
                Member(one.member.node, one.incarnation, one.member.peer, info=one.member.rpc)
                for one in first.founders
            ]
            with self._emptied():
                self._create(self._initial_identity(first), tuple(founders))
            log.info("this node is an initial member of cluster %s", self._wanted.cluster)

    def _wrong_token(self) -> ConfigError:
        message = f"{TOKEN_ENV} is not the admin secret of cluster {self._wanted.cluster}"
        return ConfigError(message, hint="print it on another node: nokv token admin")

    # ------------------------------------------------------------ the directory

    @contextmanager
    def _emptied(self) -> Iterator[None]:
        """Lock the directory. Refuse it if it has an identity or a state, which may be needed."""
        datadir.make_directory(self._dir)
        locked = datadir.lock(self._dir)
        try:
            if not exists(self._dir / RESTORING_FILE):  # `restore` examines that one
                init.refuse_initialised(self._dir)
            yield
        finally:
            os.close(locked)

    def _read_starting(self) -> _Starting:
        path = self._dir / STARTING_FILE
        with self._emptied():
            try:
                return msgspec.json.decode(path.read_bytes(), type=_Starting)
            except OSError, msgspec.DecodeError:
                made = _Starting(init.new_incarnation(), init.new_incarnation())
                datadir.write_durably(path, msgspec.json.encode(made))
                return made

    def _refuse_half_restored(self) -> None:
        if exists(self._dir / RESTORING_FILE):
            message = f"{self._dir} contains an interrupted restore that cannot continue"
            raise DataDirectoryError(message, hint="give the node an empty directory")

    def _create(self, identity: NodeFile, founders: tuple[Member, ...] = ()) -> None:
        self._refuse_half_restored()
        rng = random.Random(secrets.randbits(128))
        datadir.create(self._dir, identity, self._config.log.segment_bytes, rng, founders=founders)

    def _cluster_file(self, record: Founding, members: list[MemberAddress]) -> ClusterFile:
        return ClusterFile(
            cluster=self._wanted.cluster,
            volume=record.volume,
            worker_token=self._wanted.token,
            members=tuple(members),
            root_uid=record.root_uid,
            root_gid=record.root_gid,
            kms_key=self._wanted.store.kms_key or msgspec.UNSET,
        )

    def _initial_identity(self, record: Founding) -> NodeFile:
        cluster = self._cluster_file(record, [one.member for one in record.founders])
        return NodeFile(
            node=self._here.node, incarnation=self._founder.incarnation, cluster=cluster
        )

    # ------------------------------------------------------------ founding

    async def _foundings(self) -> list[Founding]:
        """Return the records of the cluster's founding, after helping to write the first one."""
        store, wanted = self._store, self._wanted
        await store.ensure_bucket()
        # In this order, because a cluster marks the store after its founding.
        is_marked = await _is_marked(store)
        if found := await initial_members.foundings(store, wanted.cluster):
            return found
        if is_marked and not wanted.backup:
            message = f"the store has a volume, but no founding of cluster {wanted.cluster}"
            hint = (
                f"correct {CLUSTER_ENV}, or use another bucket or prefix; to get the volume of a"
                " lost cluster back, add --restore BACKUP, such as bucket:latest"
            )
            raise ConfigError(message, hint=hint)
        head = await self._backup_head() if wanted.backup else None
        await initial_members.announce(store, wanted.cluster, self._founder)
        present = await initial_members.announced(store, wanted.cluster, self._members)
        numbers = {
            one.member.node for one in present if one.token_digest == self._founder.token_digest
        }
        if absent := [one.node for one in self._members if one.node not in numbers]:
            raise _NotYet(
                f"a new cluster needs all its members, and {absent} have not started yet with an"
                " empty directory and the same id, token, store and addresses"
            )
        if self._here != self._members[0]:
            raise _NotYet(f"member {self._members[0].node} has not founded the cluster yet")
        record = Founding(
            volume=head.volume if head else await self._new_volume(),
            founders=(self._founder,) if head else (self._founder, *present[1:]),
            root_uid=os.getuid(),
            root_gid=os.getgid(),
            backup=wanted.backup,
        )
        await initial_members.record(store, wanted.cluster, record)
        if not (found := await initial_members.foundings(store, wanted.cluster)):
            message = "the store does not list an object that it has just accepted"
            raise ConfigError(message, hint="use a store with consistent listings")
        return found

    async def _new_volume(self) -> Volume:
        """Return the same volume in each attempt, so that a repeated one writes the same record."""
        spec, store = self._wanted.store, self._store
        region = spec.region or (await store.find_region() if isinstance(store, S3Store) else "")
        volume = initial_members.digest_of(f"{self._wanted.cluster} {self._founder.incarnation}")
        return msgspec.structs.replace(init.new_volume(spec), volume=volume, region=region)

    # ------------------------------------------------------------ restoring

    async def _backup_head(self) -> Head | Stream:
        """Check that the backup may be restored, before a record commits the cluster's id to it."""
        source = self._wanted.backup
        head = await checked_backup(self._store, self._wanted.store, source, self._wanted.choices)
        if head.cluster == self._wanted.cluster:
            message = f"backup {source} was made by this cluster, but a restore needs a new id"
            raise ConfigError(message, hint=f"change {CLUSTER_ENV} and the certificates")
        return head

    async def _restore(self, record: Founding) -> None:
        source = self._wanted.backup or record.backup
        log.info("restoring backup %s", source)
        made = await restore_named(
            source,
            record.volume,
            self._config,
            self._here,
            self._wanted.choices,
            silence_ns=SILENCE_NS,
            identity=self._initial_identity(record),
        )
        if made.until_ns != NEWEST:
            log.info("all shards stop at %s", moment_text(made.until_ns))
        for one in made.reached:
            log.log(logging.WARNING if one.lost else logging.INFO, "%s", one)
        for text in made.notes:
            log.warning("%s", text)
        if made.missing:
            log.error("%d objects are missing: nokv fsck names their files", len(made.missing))
        log.info("restored; the cluster deletes no objects until you run: nokv volume adopt")

    # ------------------------------------------------------------ replacing

    async def _join(self, record: Founding) -> None:
        """Become a learner of the running cluster, instead of the member at this address."""
        self._refuse_half_restored()
        tls = load_tls(self._config.tls, self._wanted.cluster, self._here.node)
        addresses = [one.rpc for one in self._members if one != self._here] or [self._here.rpc]
        context = None if tls is None else tls.client
        keyring = Keyring(self._wanted.token)
        keyring = await fetch_keyring(keyring, self._wanted.cluster, addresses, context)
        try:
            async with Admin(addresses, keyring.current, timeout_s=LEADER_S, tls=context) as to:
                node, others = await self._added(to)
        except _REFUSALS:
            raise
        except NokvError as error:
            # With TLS, the next attempt can exchange a former secret for the new one.
            if isinstance(error, Forbidden) and not (tls and isinstance(error, TokenRefused)):
                raise self._wrong_token() from None
            log.debug("cannot join: %s", error)
            raise _NotYet(
                "this node's directory is empty, and its cluster was founded before: it joins once"
                f" the other members have a majority. {_WAY_OUT}. Now: {error.message}"
            ) from None
        cluster = self._cluster_file(record, others)
        with self._emptied():
            datadir.write_durably(self._dir / datadir.CLAIMED_FILE, b"")
            datadir.write_durably(self._dir / datadir.JOINING_FILE, b"")
            if keyring.record.step:
                write_keyring(self._dir, cluster.cluster, keyring)
            self._create(NodeFile(node=node, incarnation=self._starting.newcomer, cluster=cluster))
        log.info("this node joins cluster %s as node %d", cluster.cluster, node)

    async def _added(self, admin: Admin) -> tuple[int, list[MemberAddress]]:
        """Return this node's number once its addition is committed, and the other members."""
        here, incarnation = self._here, self._starting.newcomer
        status = await admin.status()
        if any(member.incarnation == incarnation and member.voter for member in status.members):
            (self._dir / STARTING_FILE).unlink()  # the next attempt draws another incarnation
            raise _NotYet("this directory is an older copy of a voter's, so it must join anew")
        if all(member.incarnation != incarnation for member in status.members):
            node = 1 + max(status.highest, *[member.node for member in status.members])
            load_tls(self._config.tls, self._wanted.cluster, node)
            running = {status.node, *[peer.node for peer in status.peers if peer.connected]}
            for old in [member.node for member in status.members if member.peer == here.peer]:
                if old in running:
                    raise _NotYet(f"node {old} has this node's address {here.peer}, and still runs")
                log.warning("removing node %d, because its directory at this address is gone", old)
                for shard in await admin.shards_on(old):
                    await admin.leave(old, shard)
                await admin.remove(old)
            await admin.add(node, incarnation, here.peer, here.rpc)
            status = await admin.status()
        for member in status.members:
            if member.incarnation == incarnation and member.node <= status.highest:
                others = [one for one in status.members if one != member]
                return member.node, [MemberAddress(one.node, one.peer, one.rpc) for one in others]
        raise _NotYet("the other members have not committed the addition of this node yet")


async def _is_marked(store: ObjectStore) -> bool:
    try:
        await store.get(VOLUME_OBJECT)
    except ObjectMissing:
        return False
    return True
