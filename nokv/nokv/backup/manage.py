"""Finds, reads, verifies and deletes existing backups.

A deletion removes the manifest, then looks for marks of restored clusters, then deletes the parts.
The hold is released last, after a grace period that is longer than any PUT. After a crash there may
be a hold without a backup, but never a backup without its hold.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import BinaryIO, Final

import msgspec

from nokv.backup.format import (
    MANIFEST,
    MARK,
    Head,
    Manifest,
    ShardImage,
    mark_of,
    naming_damage,
    parse_mark,
    parse_place,
    pieces_of,
    place,
    place_of,
    read_head,
)
from nokv.errors import (
    BackupDamaged,
    BackupGone,
    NotPermitted,
    ObjectMissing,
    ObjectStoreError,
    UsageError,
)
from nokv.kv.image import ImageInfo, verify_image
from nokv.objects.interface import DELETE_NAMES_MAX, ObjectStore
from nokv.objects.layout import BACKUPS
from nokv.paging import Pages
from nokv.progress import report_step
from nokv.types.reads import BackupRow
from nokv.types.sources import Source

KNOWN_MAX: Final = 8
"""Maximum number of backups named in an error."""


async def names_of(store: ObjectStore, prefix: str) -> list[str]:
    """Return the names of all objects below a prefix."""
    pages = Pages(partial(store.list, prefix), "")
    return [info.name async for page in pages for info in page.objects]


async def read_manifest(store: ObjectStore, where: str) -> Manifest:
    """Return the manifest at a backup's place. Raises BackupGone, BackupDamaged."""
    try:
        data = await store.get(where + MANIFEST)
    except ObjectMissing as error:
        raise BackupGone(f"no complete backup is at {where}") from error
    try:
        return msgspec.json.decode(data, type=Manifest)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise BackupDamaged(f"{where}{MANIFEST}: {error}") from error


async def complete(store: ObjectStore, volume: str = "") -> list[str]:
    """Return the places of all complete backups in a bucket, without reading their manifests."""
    names = await names_of(store, f"{BACKUPS}{volume}/" if volume else BACKUPS)
    return [name.removesuffix(MANIFEST) for name in names if name.endswith(f"/{MANIFEST}")]


async def manifests(
    store: ObjectStore, volume: str = "", on_damaged: Callable[[BackupDamaged], None] | None = None
) -> list[Manifest]:
    """Return all complete backups in a bucket, oldest first.

    Omits backups that are deleted meanwhile. Raises BackupDamaged if a manifest cannot be read,
    because its data is then unknown; `on_damaged` receives that error instead.
    """
    found = []
    for where in await complete(store, volume):
        try:
            found.append(await read_manifest(store, where))
        except BackupGone:
            continue
        except BackupDamaged as error:
            if on_damaged is None:
                raise
            on_damaged(error)
    return sorted(found, key=lambda one: one.head.created_ns)


async def find(store: ObjectStore, source: str) -> Manifest:
    """Find a backup by `NAME` or `NAME/CLUSTER`. Reads only its own manifest.

    Raises:
        BackupGone: there is no such backup.
        UsageError: several clusters that share the bucket have a backup of that name.
        BackupDamaged: its manifest cannot be read.
    """
    name, _, cluster = source.partition("/")
    all_places = {where: parse_place(where) for where in await complete(store)}
    known = {where: one for where, one in all_places.items() if one is not None}
    # Choose each cluster's latest backup of that name; later ones have greater numbers.
    found = {
        one.cluster: where
        for where, one in sorted(known.items(), key=lambda item: item[1].backup)
        if one.name == name and cluster in {"", one.cluster}
    }
    if not found:
        names = sorted({one.name for one in known.values()})
        hint = f"complete there: {', '.join(names)}" if names else "no complete backup is there"
        if len(names) > KNOWN_MAX:
            hint = f"list the {len(names)} that are there: nokv backup list --store STORE"
        raise BackupGone(f"no complete backup is named {source}", hint=hint)
    if len(found) > 1:
        choice = ", ".join(f"{name}/{one}" for one in sorted(found))
        message = f"{len(found)} clusters have backups named {name}"
        raise UsageError(message, hint=f"say which: {choice}")
    (where,) = found.values()
    return await read_manifest(store, where)


async def find_in_bucket(store: ObjectStore, source: str) -> Manifest:
    """Do `find`, and raise BackupGone for a backup whose bytes are in a file."""
    manifest = await find(store, source)
    if not manifest.parts:
        message = f"backup {source} is in {manifest.where}"
        raise BackupGone(message, hint="run this on the machine with that file, and name the file")
    return manifest


async def fetch(store: ObjectStore, manifest: Manifest, to: BinaryIO) -> None:
    """Copy a backup's parts into a file, with one part in memory. Raises BackupDamaged."""
    prefix = place(manifest.head)
    for number, length in enumerate(manifest.parts):
        name = f"{prefix}part-{number:08x}"
        try:
            data = await store.get(name)
        except ObjectMissing as error:
            raise BackupDamaged(f"{name} is missing") from error
        if len(data) != length:
            raise BackupDamaged(f"{name} has {len(data)} bytes instead of {length}")
        report_step(f"fetching part {number + 1} of {len(manifest.parts)}")
        to.write(data)
    to.flush()
    to.seek(0)


async def marks_of(store: ObjectStore, where: str) -> list[str]:
    """Return the clusters that were restored from a backup."""
    marks = map(parse_mark, await names_of(store, where + MARK))
    return [cluster for _, cluster in filter(None, marks)]


async def restored(store: ObjectStore, volume: str) -> set[tuple[str, str]]:
    """Return (creator, cluster) for every cluster that was restored from a backup of a volume.

    This includes deleted backups. The creator is empty if the place does not contain it.
    """
    marks = map(parse_mark, await names_of(store, f"{BACKUPS}{volume}/"))
    found = {(parse_place(where), cluster) for where, cluster in filter(None, marks)}
    return {("" if of is None else of.cluster, cluster) for of, cluster in found}


async def delete_all(store: ObjectStore, names: Sequence[str]) -> dict[str, ObjectStoreError]:
    """Delete any number of objects. Return the remaining ones with their errors."""
    failed: dict[str, ObjectStoreError] = {}
    for start in range(0, len(names), DELETE_NAMES_MAX):
        failed |= await store.delete(names[start : start + DELETE_NAMES_MAX])
    return failed


def place_of_row(volume: str, row: BackupRow) -> str:
    """Return the place of a backup from its record."""
    return place_of(volume, row.name, row.cluster, row.backup)


async def clear(
    store: ObjectStore, where: str, *, own: str = "", gone: frozenset[str] = frozenset()
) -> bool:
    """Delete an ended backup's objects. Return whether its hold can be released.

    It cannot while any object remains, or while another restored cluster may need the data, that is
    one other than `own` that was not declared `gone`. The mark of `own` is kept, because other
    clusters must know that it exists.
    """
    if await store.delete([where + MANIFEST]):
        return False
    if set(await marks_of(store, where)) - {own} - gone:
        return False
    mine = mark_of(where, own)
    return not await delete_all(
        store, [name for name in await names_of(store, where) if name != mine]
    )


async def check_unmarked(store: ObjectStore, where: str, gone: frozenset[str]) -> None:
    """Raise NotPermitted if a restored cluster still needs a backup's hold."""
    left = sorted(set(await marks_of(store, where)) - gone)
    if left:
        message = f"cluster {', '.join(left)} was restored from it and needs its data"
        raise NotPermitted(message, hint="if it no longer exists, add --gone CLUSTER")


def verify_stream(stream: BinaryIO, name: str = "the backup") -> tuple[Head, int, list[Source]]:
    """Read a whole backup and verify all digests. Return its head, number of records and sources.

    Raises BackupDamaged with its name.
    """
    with naming_damage(stream, name):
        head = read_head(stream)
        images = [_verified(stream, image) for image in head.images]
        if stream.read(1):
            raise BackupDamaged("there is data after the last image")
    sources = [msgspec.msgpack.decode(row, type=Source) for row in images[0].sources]
    return head, sum(one.records for one in images), sources


def _verified(stream: BinaryIO, image: ShardImage) -> ImageInfo:
    info = verify_image(pieces_of(stream))
    if (info.header.version, info.header.index) != (image.version, image.index):
        raise BackupDamaged("its head belongs to another backup")
    return info
