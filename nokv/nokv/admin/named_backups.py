"""Finds the backup that an operator has named, and restores it in the given store."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from nokv.admin.restore import Choices, Restored, check_allowed, restore
from nokv.admin.survivor import Survivor
from nokv.backup.continuous.catalog import LATEST, Stream, choose, is_stream, streams_in, worked_in
from nokv.backup.format import Head, naming_damage, read_head
from nokv.backup.lost_clusters import stated, unadopted
from nokv.backup.manage import fetch, find, find_in_bucket
from nokv.errors import BackupGone, ObjectStoreError, UsageError, WrongCluster
from nokv.host.paths import exists
from nokv.objects.interface import ObjectStore
from nokv.objects.s3.bucket_urls import without_bucket
from nokv.objects.stores.open import Location, open_plain, open_store
from nokv.objects.stores.s3 import S3Store
from nokv.objects.volume_marker import check_volume
from nokv.server.config import NodeConfig
from nokv.server.datadir import MemberAddress, NodeFile, make_directory
from nokv.times import moment_text
from nokv.types.streams import CLOCKS_APART_NS, NEWEST
from nokv.types.values import Volume

FETCHED_FILE: Final = "backup.fetched"


def location_of(store: Location) -> str:
    """Return where a store is, in a form that can be compared."""
    endpoint = without_bucket(store.endpoint).rstrip("/")
    return "/".join(part for part in (endpoint, store.bucket, store.prefix) if part)


def check_moment(source: str, until_ns: int) -> None:
    """Raise UsageError for a moment in the future, or of a named backup."""
    if until_ns != NEWEST and until_ns > time.time_ns() + CLOCKS_APART_NS:
        raise UsageError(f"{moment_text(until_ns)} is in the future", hint="check its day and zone")
    if until_ns != NEWEST and not is_stream(source):
        message = f"backup {source} has only one moment"
        raise UsageError(message, hint=f"leave out --until, or use {LATEST}")


async def check_backup(location: Location, source: str, choices: Choices) -> None:
    """Raise an error unless a backup may be restored in a store."""
    store = open_store(location)
    try:
        await checked_backup(store, location, source, choices)
    finally:
        await store.close()


async def checked_backup(
    store: ObjectStore, location: Location, source: str, choices: Choices
) -> Head | Stream:
    """Do `check_backup`, and return the backup's description with the store's location."""
    head = await _describe(store, source, choices)
    await check_volume(store, head.volume.volume)
    if isinstance(head, Head):
        await check_allowed(store, head, held=True)
    return replace(head, volume=await _moved(head.volume, location))


async def _describe(store: ObjectStore, source: str, choices: Choices) -> Head | Stream:
    check_moment(source, choices.until_ns)
    if source.startswith("file:"):
        return _head_of(source)
    if not is_stream(source):
        return (await find(store, source)).head
    stream = await choose(store, source)
    if source.rstrip("/") == LATEST and (others := await worked_in(store, [stream.cluster])):
        clusters = ", ".join(one.cluster for one in others)
        message = f"the restored cluster {clusters} has changes, but has not adopted the volume"
        sources = " or ".join(one.source for one in others)
        hint = f"for that work, restore {sources}; if it was a drill, restore {stream.source}"
        raise UsageError(message, hint=hint)
    return stream


async def _describe_for(
    survivor: Survivor, store: ObjectStore, source: str, choices: Choices
) -> Head | Stream:
    """Return the backup to restore. Without one, return the stream of the survivor's cluster."""
    own, volume = survivor.cluster.cluster, survivor.cluster.volume
    await check_volume(store, volume.volume)
    if own in await stated(store, volume.volume):
        message = f"{survivor.path} belongs to cluster {own}, which was declared gone"
        raise WrongCluster(message, hint="use a node of the cluster that has adopted the volume")
    try:
        return await _describe(store, source, choices)
    except BackupGone:
        if source.rstrip("/") not in {LATEST, f"{LATEST}/{own}"}:
            raise
    off = Stream(cluster=own, number=0, is_on=False, epoch=0, volume=volume)
    return (await streams_in(store, own)).get(own, off)


async def _moved(volume: Volume, to: Location) -> Volume:
    """Return the record of a volume in another store."""
    if (volume.kind, location_of(volume)) == (to.kind, location_of(to)):
        return replace(volume, region=to.region or volume.region)
    region = to.region
    if not region and isinstance(store := open_plain(to), S3Store):
        with suppress(ObjectStoreError):
            region = store.region or await store.find_region()
        await store.close()
    return replace(
        volume,
        kind=to.kind,
        endpoint=to.endpoint,
        bucket=to.bucket,
        prefix=to.prefix,
        region=region,
    )


async def restore_named(
    source: str,
    location: Location | None,
    config: NodeConfig,
    here: MemberAddress,
    choices: Choices,
    *,
    silence_ns: int,
    identity: NodeFile | None = None,
    join_file: Path | None = None,
    held: bool = True,
    survivor: Survivor | None = None,
) -> Restored:
    """Fetch a backup, and `restore` it. Without `location`, a file or survivor names the store."""
    if location is None and survivor is not None:
        location = survivor.cluster.volume
    if location is None and not source.startswith("file:"):
        hint = (
            "add --store s3://bucket/prefix or --store local:DIR, or write file:PATH for the name"
        )
        raise UsageError(f"cannot find backup {source}: no store is given", hint=hint)
    location = location or _head_of(source).volume
    store, fetched = open_store(location), Path(config.data_dir, FETCHED_FILE)
    is_new = not exists(fetched.parent)
    try:
        if survivor is None:
            head = await _describe(store, source, choices)
        else:
            head = await _describe_for(survivor, store, source, choices)
        notes = []
        if head.cluster in await unadopted(store, head.volume.volume):
            notes.append(
                "this is a backup of a restored cluster that has not adopted the volume: if that"
                " was a drill, restore a backup of the original instead"
            )
        if (old := location_of(head.volume)) != (new := location_of(location)):
            notes.append(f"the volume has moved from {old} to {new}: let no mirror write there")
        made = await restore(
            head if isinstance(head, Stream) else await _as_file(store, source, fetched),
            store,
            config,
            node=here.node,
            peer=here.peer,
            rpc=here.rpc,
            silence_ns=silence_ns,
            join_file=join_file,
            held=held,
            name=source,
            identity=identity,
            volume=await _moved(head.volume, location),
            choices=choices,
            survivor=survivor,
        )
    finally:
        await store.close()
        with suppress(OSError):
            fetched.unlink()  # noqa: ASYNC240 - quick
            if is_new:
                fetched.parent.rmdir()  # only if it is empty
    return replace(made, notes=(*notes, *made.notes))


async def _as_file(store: ObjectStore, source: str, fetched: Path) -> Path:
    if source.startswith("file:"):
        return _file_of(source)
    manifest = await find_in_bucket(store, source)
    make_directory(fetched.parent)
    with fetched.open("wb") as stream:
        await fetch(store, manifest, stream)
    return fetched


def _head_of(source: str) -> Head:
    with _file_of(source).open("rb") as stream, naming_damage(stream, source):
        return read_head(stream)


def _file_of(source: str) -> Path:
    path = Path(os.path.expanduser(source.removeprefix("file:")))  # noqa: PTH111 - never raises
    if not exists(path):
        raise BackupGone(f"file {path} does not exist")
    return path
