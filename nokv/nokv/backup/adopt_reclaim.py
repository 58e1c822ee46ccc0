"""Implements `nokv volume adopt`, `nokv volume reclaim` and the deletion of backups.

The operator declares which other clusters of the volume are gone. Each function first checks, then
stores the declarations, then deletes objects, and finally proposes its command. An interrupted one
can be repeated.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from nokv.backup.continuous.catalog import with_other_changes
from nokv.backup.continuous.marks import copies_of
from nokv.backup.format import MANIFEST, Manifest, place
from nokv.backup.lost_clusters import (
    UNKNOWN,
    check_not_gone,
    state_gone,
    stated,
    statements,
    take_back,
)
from nokv.backup.manage import (
    check_unmarked,
    clear,
    delete_all,
    manifests,
    marks_of,
    names_of,
    place_of_row,
    restored,
)
from nokv.client.cluster.continuous_backup import flush
from nokv.errors import NotPermitted, ObjectStoreUnavailable, UsageError
from nokv.objects.interface import ObjectStore
from nokv.types.commands import AdoptVolume, EndBackup
from nokv.types.reads import BackupRow, BackupsReply, GetOrigin, ListBackups, OriginReply

if TYPE_CHECKING:
    from nokv.client.cluster.core import Core


async def adopt(
    core: Core,
    store: ObjectStore,
    own: str,
    named_gone: Collection[str],
    *,
    abandon: bool,
    timeout_s: float,
) -> list[str]:
    """Make cluster `own` the only owner of a restored volume. Return the clusters declared gone.

    The cluster of the original volume is included automatically. All others that may share the
    bucket must be in `named_gone`: restored clusters, earlier originals and clusters that adopted
    the volume.

    Raises:
        NotPermitted: one of them is missing; or, without `abandon`, the bucket has backups that
            this cluster does not know and therefore does not hold, or a continuous backup with
            changes that it lacks.
        UsageError: `named_gone` contains a cluster that never shared the volume.
        ForeignVolume: this cluster itself was declared gone.
    """
    volume, origin = core.volume.volume, await core.read(GetOrigin(), OriginReply)
    if origin.restored and origin.adopted:
        return []
    if not origin.restored:
        raise NotPermitted("the volume was never restored, so it has no other owner")
    origins = [
        (shard, await shard.read(GetOrigin(), OriginReply)) async for shard in core.shards.every()
    ]
    if not all(one.ready for _, one in origins):
        raise NotPermitted("the restored volume does not serve yet")
    await check_not_gone(store, volume, own)
    before = await statements(store, volume)
    original = origin.lineage[-1][0]
    copies = {cluster for _, cluster in await restored(store, volume)}
    others = (copies | {who for who, _ in origin.lineage} | {*before.values()}) - {own}
    _ask(named_gone, others, {original, *before}, "may share the bucket")
    await _unknown(core, store, abandon=abandon)
    lineage = [*(who for who, _ in origin.lineage), own]
    versions = {shard.shard: one.version for shard, one in origins}
    if not abandon:
        await _check_streams(store, lineage, versions, before.keys() - {original, *named_gone})
    await flush(
        core, check=True
    )  # after the declaration, only this cluster's stream can be restored
    gone = {original, *named_gone} - {own}
    await state_gone(store, volume, gone, own)
    if not abandon:
        try:
            await _check_streams(store, lineage, versions, before.keys() - gone)
        except NotPermitted:
            for cluster in gone - before.keys():  # so that its stream can be restored
                await take_back(store, volume, cluster)
            raise
    # These clusters cannot complete a backup any more. Check for backups and restores from before
    # that.
    await _drop(store, await _unknown(core, store, abandon=abandon))
    later = {cluster for _, cluster in await restored(store, volume)} - others - {own}
    if later or await _unknown(core, store, abandon=True):
        message = "a backup was created or restored meanwhile"
        raise NotPermitted(message, hint="nothing was adopted: run the command again")
    for shard, one in reversed(origins):  # shard 0 last, because a repeated command looks there
        if one.restored:
            await shard.propose(AdoptVolume(), (), timeout_s)
    return sorted(gone)


async def _check_streams(
    store: ObjectStore, lineage: list[str], versions: dict[int, int], given_up: Collection[str]
) -> None:
    """Raise NotPermitted if another cluster's continuous backup has changes that this one lacks."""
    for one in await with_other_changes(store, lineage, versions):
        if one.cluster not in given_up:
            message = (
                f"the continuous backup of cluster {one.cluster} has changes that this one lacks"
            )
            hint = (
                f"restore {one.source} if you need them and it is intact; otherwise add --abandon"
            )
            raise NotPermitted(message, hint=hint)


async def release(
    store: ObjectStore, volume: str, own: str, named_gone: Collection[str], *, abandon: bool
) -> tuple[str, ...]:
    """Declare clusters gone that were restored from the stream of `own`. Return the other ones.

    Raises:
        UsageError: one was not restored from it.
        NotPermitted: without `abandon`, one has backups.
        ForeignVolume: this cluster itself was declared gone.
    """
    await check_not_gone(store, volume, own)
    copies = {*await copies_of(store, volume, own)}
    _ask({*named_gone} - await stated(store, volume), copies, copies, "")
    await _theirs(store, volume, {*named_gone}, abandon=abandon)
    await state_gone(store, volume, copies & {*named_gone}, own)
    await _drop(store, await _theirs(store, volume, {*named_gone}, abandon=abandon))
    return tuple(await copies_of(store, volume, own))


async def end_backup(
    core: Core,
    store: ObjectStore,
    own: str,
    row: BackupRow,
    named_gone: Collection[str],
    *,
    abandon: bool,
    timeout_s: float,
) -> bool:
    """End a backup. Return whether all its objects are deleted; otherwise the collector continues.

    Raises:
        NotPermitted: a cluster that was restored from it is not declared gone; or, without
            `abandon`, such a cluster has backups; or the backup belongs to the original of a volume
            that is not adopted.
        ForeignVolume: this cluster itself was declared gone.
    """
    volume, origin = core.volume.volume, await core.read(GetOrigin(), OriginReply)
    await check_not_gone(store, volume, own)
    if row.cluster != own and not origin.adopted:
        message = (
            f"backup {row.name} belongs to cluster {row.cluster}, and the volume is not adopted"
        )
        raise NotPermitted(message, hint="delete it there, or see nokv volume adopt")
    where = place_of_row(volume, row)
    gone = frozenset((*named_gone, *await stated(store, volume), own))
    await check_unmarked(store, where, gone)
    ended = {*await marks_of(store, where)} & {*named_gone} - {own}
    await _theirs(store, volume, ended, abandon=abandon)
    await state_gone(store, volume, ended, own)
    await _drop(store, await _theirs(store, volume, ended, abandon=abandon))
    await core.propose(EndBackup(row.backup), (), timeout_s)
    return await clear(store, where, own=own, gone=gone)


async def reclaim(
    store: ObjectStore, volume: str, own: str, named_gone: Collection[str], *, abandon: bool = False
) -> str:
    """Take the volume back from a cluster that adopted it by mistake. Return that cluster.

    Raises:
        NotPermitted: no cluster adopted the volume from `own`; or `named_gone` lacks the adopting
            cluster, or one that was restored from it or adopted from it and needs its objects;
            or, without `abandon`, these clusters have backups, which nobody would keep.
        UsageError: `named_gone` contains another cluster.
    """
    before = await statements(store, volume)
    if own not in before:
        raise NotPermitted("nobody stated that this cluster is gone")
    by = before[own]
    if by not in named_gone:
        message = f"cluster {by} has the volume"
        raise NotPermitted(message, hint=f"if it was stopped permanently: --gone {by}")
    # In each pair, the second cluster was restored from the first's backup or adopted its volume.
    passed = await restored(store, volume) | {*before.items()}
    heirs = {by}
    while more := {to for of, to in passed if of in heirs} - {own, UNKNOWN, *heirs}:
        heirs |= more
    _ask(named_gone, heirs, {*before}, f"may share what cluster {by} stored")
    await _theirs(store, volume, heirs, abandon=abandon)
    # First, because the two clusters must never delete at the same time.
    await state_gone(store, volume, named_gone, own)
    await _drop(store, await _theirs(store, volume, heirs, abandon=abandon))
    await take_back(store, volume, own)
    return by


def _ask(named_gone: Collection[str], others: set[str], known: set[str], may: str) -> None:
    """Check that `named_gone` has each of `others` that is not in `known`, and no other cluster.

    Raises UsageError, NotPermitted.
    """
    for name in named_gone:
        if name not in others:
            names = ", ".join(sorted(others))
            hint = f"these may share it: {names}" if names else "there are none: leave --gone out"
            raise UsageError(f"--gone {name}: no such cluster shared this volume", hint=hint)
    if left := sorted(others - known - {*named_gone}):
        message = f"cluster {', '.join(left)} {may}"
        raise NotPermitted(message, hint="add --gone CLUSTER for each that no longer exists")


async def _unknown(core: Core, store: ObjectStore, *, abandon: bool) -> list[Manifest]:
    """Return the backups in the bucket that this cluster does not know."""
    # Read the manifests first, because the row of an own new backup exists before its manifest.
    found = await manifests(store, core.volume.volume)
    rows = await core.read(ListBackups(), BackupsReply)
    known = {(row.cluster, row.backup) for row in rows.rows}
    unknown = [one for one in found if (one.head.cluster, one.head.backup) not in known]
    if unknown and not abandon:
        original = (await core.read(GetOrigin(), OriginReply)).lineage[-1][0]
        later = [one for one in unknown if one.head.cluster == original]
        message = f"backups {_names(unknown)} are unknown here, so their data is not held"
        if later:
            hint = f"the original made {later[-1].head.name} later: restore it instead"
        else:
            makers = ", ".join(sorted({one.head.cluster for one in unknown}))
            hint = f"cluster {makers} made them, not the original; restore one if you need its work"
        hint += "; otherwise --abandon discards these backups"
        raise NotPermitted(message, hint=hint)
    return unknown


async def _theirs(
    store: ObjectStore, volume: str, clusters: set[str], *, abandon: bool
) -> list[Manifest]:
    """Return the backups of these clusters."""
    if not clusters:  # without reading the manifests, of which one may be damaged
        return []
    found = [one for one in await manifests(store, volume) if one.head.cluster in clusters]
    if found and not abandon:
        message = (
            f"backups {_names(found)} are of clusters declared gone, and would lose their data"
        )
        hint = "delete them there first; or --abandon discards these backups"
        raise NotPermitted(message, hint=hint)
    return found


def _names(found: Sequence[Manifest]) -> str:
    return ", ".join(one.head.name for one in found)


async def _drop(store: ObjectStore, found: Sequence[Manifest]) -> None:
    """Delete these backups, but not their marks. Raises ObjectStoreUnavailable.

    The manifests go first, so that no restore begins with a backup that lacks parts.
    """
    parts = [name for one in found for name in await names_of(store, f"{place(one.head)}part-")]
    for names in ([place(one.head) + MANIFEST for one in found], parts):
        for name, error in (await delete_all(store, names)).items():
            raise ObjectStoreUnavailable(f"{name} could not be deleted: {error}")
