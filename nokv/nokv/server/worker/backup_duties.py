"""The leader's background work for backups: retention, release of holds and scheduled backups."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from nokv.backup.create import create_backup
from nokv.backup.format import parse_hold, parse_place
from nokv.backup.lost_clusters import stated
from nokv.backup.manage import clear, complete, marks_of, names_of, place_of_row
from nokv.errors import AlreadyExists, ConfigError, ForeignVolume, NokvError
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import BACKUPS
from nokv.server.config import NodeConfig
from nokv.server.datadir import NodeFile
from nokv.server.worker.garbage_collector import Node, Second
from nokv.server.worker.session_client import connect_to
from nokv.types.commands import EndBackup
from nokv.types.reads import BackupRow, BackupsReply, GetOrigin, ListBackups, OriginReply

log = logging.getLogger("nokv.backup")

NAMED_CHARACTERS: Final = 8
"""Number of characters of the cluster id in the name of a scheduled backup."""


class VersionedNode(Node, Protocol):
    """A connection to a node that also reports the version of its state."""

    async def version(self) -> int:
        """Return the version of the state, by a linearizable read."""
        ...


class BackupKeeper:
    """Ends expired backups. A deposed leader's worker can also run this safely."""

    def __init__(
        self,
        node: Node,
        store: ObjectStore,
        *,
        volume: str,
        cluster: str,
        grace_ns: int,
        second: Second | None = None,
    ) -> None:
        self._second: Final = second
        self._node: Final = node
        self._store: Final = store
        self._volume: Final = volume
        self._cluster: Final = cluster
        self._grace_ns: Final = grace_ns

    async def maintain(self, *, adopted: bool, scheduled: bool) -> tuple[BackupRow, ...]:
        """Do one round of maintenance. Return the backups as they were before.

        A restored volume ignores backups of its original until it is adopted. If backups are
        `scheduled`, the latest one is retained even after it expires, because the next one may
        fail.
        """
        reply = await self._node.read(ListBackups(), BackupsReply)
        if not reply.rows:
            return ()  # saves a listing of the bucket in the usual case
        if any(self._may_end(row, reply.cluster_ns) for row in reply.rows):
            adopted &= await _confirm(self._second, reply)
        gone = await stated(self._store, self._volume)
        last = max((row.slot for row in reply.rows if self._is_kept(row)), default=0)
        for row in reply.rows:
            if row.cluster != self._cluster and not adopted:
                continue
            where = place_of_row(self._volume, row)
            if not row.ended_cluster_ns:
                over = self._may_end(row, reply.cluster_ns)
                if scheduled and row.slot == last and self._is_kept(row):
                    continue
                if over and not set(await marks_of(self._store, where)) - {self._cluster} - gone:
                    log.info("backup %s has expired", row.name)
                    await self._node.run(EndBackup(row.backup))
            elif reply.cluster_ns - row.ended_cluster_ns > self._grace_ns and await clear(
                self._store, where, own=self._cluster, gone=gone
            ):
                await self._node.run(EndBackup(row.backup, release=True))
                log.info("backup %s was deleted and its hold released", row.name)
        return reply.rows

    @staticmethod
    def _may_end(row: BackupRow, cluster_ns: int) -> bool:
        return bool(row.ended_cluster_ns) or (row.complete and row.until_cluster_ns <= cluster_ns)

    def _is_kept(self, row: BackupRow) -> bool:
        """Return whether the backup is a complete scheduled one of this cluster."""
        scheduled = row.slot > 0 and row.cluster == self._cluster
        return scheduled and row.complete and not row.ended_cluster_ns

    def made(self, rows: Sequence[BackupRow], slot: int) -> bool:
        """Return whether this cluster has a backup for a slot, complete or in progress."""
        kept = (row for row in rows if row.complete or not row.ended_cluster_ns)
        return any(row.slot >= slot and row.cluster == self._cluster for row in kept)


async def _confirm(second: Second | None, reply: BackupsReply) -> bool:
    """Return whether a second replica knows the volume as adopted, if it has the same backups."""
    if second is None:
        return True
    await second.confirm(ListBackups(), reply, lambda one: one.rows)
    return (await second.read(GetOrigin(), OriginReply)).adopted


async def check_own_backups(
    node: VersionedNode, store: ObjectStore, volume: str, cluster: str
) -> None:
    """Check that the state of shard 0 has made the cluster's backups in the bucket.

    Logs a warning for those that it no longer holds. Nothing deletes them, because a cluster that
    was initialised a second time could not tell them from the backups of the first one.

    Raises:
        ForeignVolume: one is newer than the state, so the nodes have lost their data.
    """
    # Before the state is read: the command of a backup is applied before its files exist.
    places = [(parse_place(where), where) for where in await complete(store, volume)]
    own = {where: one for one, where in places if one is not None and one.cluster == cluster}
    if not own:
        return
    version = await node.version()
    newest = max(own.values(), key=lambda one: one.backup)
    if newest.backup > version:
        message = (
            f"the nodes have lost their data: backup {newest.name} of this cluster is newer than"
            " its state. Stop them, and restore it: nokv backup restore"
        )
        raise ForeignVolume(message)
    rows = (await node.read(ListBackups(), BackupsReply)).rows
    for where in sorted(own.keys() - {place_of_row(volume, row) for row in rows}):
        log.warning("this cluster does not hold the data of the backup in %s", where)


async def release_unneeded(
    shard: Node, store: ObjectStore, volume: str, cluster: str, second: Second | None = None
) -> None:
    """Release what a shard other than 0 holds for backups whose objects are deleted.

    An object of each backup names what it needs there (`hold_of`). It exists from before the backup
    is complete until shard 0 releases its own part.
    """
    reply = await shard.read(ListBackups(), BackupsReply)
    over = [row for row in reply.rows if row.complete or row.ended_cluster_ns]
    if not over:
        return
    # After the rows: these objects are written before a row is complete.
    needed = set(map(parse_hold, await names_of(store, f"{BACKUPS}{volume}/")))
    adopted = await _confirm(second, reply) and (await shard.read(GetOrigin(), OriginReply)).adopted
    for row in over:
        if (row.cluster, row.backup) not in needed and (adopted or row.cluster == cluster):
            await shard.run(EndBackup(row.backup))
            await shard.run(EndBackup(row.backup, release=True))


async def make_scheduled(
    config: NodeConfig,
    identity: NodeFile,
    store: ObjectStore,
    slot: int,
) -> None:
    """Create the backup of a slot, the start of its period in ms since 1970.

    Raises the errors of `create_backup`, and ConfigError for errors of the file system.
    """
    schedule = config.backup
    cluster = identity.cluster.cluster
    # Restored clusters share the bucket and may have the same schedule, so the name includes the
    # cluster.
    name = f"scheduled-{cluster[:NAMED_CHARACTERS]}-{slot}"
    to = None
    if schedule.to != "bucket":
        to = Path(schedule.to.removeprefix("file:")) / f"{name}.nokv"
    async with connect_to(config, identity) as fs:
        try:
            made = await create_backup(
                fs.core, store, name=name, keep_ns=schedule.keep_ms * 1_000_000, to=to, slot=slot
            )
        except AlreadyExists:
            return
        except NokvError:
            raise
        except OSError as error:
            message = f"cannot write the scheduled backup to {schedule.to}: {error.strerror}"
            hint = "check the directory of backup.to on this node"
            raise ConfigError(message, hint=hint) from error
    log.info("created backup %s at version %d", name, made.head.version)
