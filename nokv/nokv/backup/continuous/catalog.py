"""Finds the continuous backups in a bucket, and removes those that nobody can restore.

Workers announce each change of a cluster's switch in an object of its own. One that turns it off
withdraws all earlier streams, so a late PUT of a deposed leader cannot revive them. Otherwise each
shard is restored from the newest stream that has an image of it.
"""

from __future__ import annotations

import io
import re
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final

import msgspec

from nokv.backup.continuous.layout import Listing, list_stream, parse_listing
from nokv.backup.lost_clusters import stated, unadopted
from nokv.backup.manage import delete_all, names_of
from nokv.errors import (
    BackupGone,
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreError,
    UsageError,
)
from nokv.kv.errors import ImageDamaged, ImageNewer
from nokv.kv.image import ImageChecker, read_pieces
from nokv.objects.interface import ObjectInfo, ObjectStore
from nokv.objects.layout import STREAMS_PREFIX
from nokv.paging import Pages
from nokv.state.store import keys
from nokv.state.store.records import decode_volume
from nokv.types.values import Volume

LATEST: Final = "bucket:latest"
NAME: Final = "continuous"
"""With the number 0, which no backup has, the place of the marks of restored clusters."""
STREAMS: Final = STREAMS_PREFIX
SWITCHES: Final = f"{STREAMS}switches/"
_SWITCH: Final = re.compile(rf"{SWITCHES}([^/]+)-([0-9a-f]{{16}})\.json")
_OBJECT: Final = re.compile(rf"{STREAMS}([^/]+)-([0-9a-f]{{16}})/([0-9a-f]{{4}})/")


class Stream(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A change of a cluster's switch, and the continuous backup that may begin with it."""

    cluster: str
    number: int
    is_on: bool
    epoch: int
    """The owner epoch of shard 0."""
    volume: Volume
    older: tuple[int, ...] = ()
    """The earlier streams that are not withdrawn, ascending. It is not stored."""

    @property
    def prefix(self) -> str:
        """The prefix of the objects of all shards."""
        return f"{STREAMS}{self.cluster}-{self.number:016x}/"

    @property
    def source(self) -> str:
        """The name by which users choose it."""
        return f"{LATEST}/{self.cluster}"

    def folder(self, shard: int) -> str:
        """Return the prefix of one shard's objects."""
        return f"{self.prefix}{shard:04x}/"


def is_stream(source: str) -> bool:
    """Return whether the source of a restore names a continuous backup."""
    return source.partition("/")[0] == LATEST


def _switch_name(cluster: str, number: int) -> str:
    return f"{SWITCHES}{cluster}-{number:016x}.json"


async def announce(store: ObjectStore, stream: Stream) -> None:
    """Store a change of the switch."""
    await store.put(_switch_name(stream.cluster, stream.number), msgspec.json.encode(stream))


async def read_announcement(store: ObjectStore, cluster: str, number: int) -> Stream | None:
    """Return a change of the switch; None if its object is missing or damaged."""
    with suppress(ObjectMissing, ObjectCorrupt, msgspec.DecodeError, RecursionError, UnicodeError):
        found = msgspec.json.decode(await store.get(_switch_name(cluster, number)), type=Stream)
        if (found.cluster, found.number) == (cluster, number):
            return found
    return None


async def announced(store: ObjectStore, cluster: str) -> Stream | None:
    """Return the newest announcement of a cluster, if it can be read."""
    matches = map(_SWITCH.fullmatch, await names_of(store, f"{SWITCHES}{cluster}-"))
    numbers = [int(match[2], 16) for match in matches if match]
    return await read_announcement(store, cluster, numbers[-1]) if numbers else None


async def streams_in(store: ObjectStore, cluster: str = "") -> dict[str, Stream]:
    """Return the newest stream of one cluster, or of each, unless it is withdrawn."""
    known = defaultdict[str, dict[int, bool]](dict)
    for name in await names_of(store, STREAMS):
        if (match := _OBJECT.match(name) or _SWITCH.fullmatch(name)) and cluster in {"", match[1]}:
            numbers, number = known[match[1]], int(match[2], 16)
            numbers[number] = numbers.get(number) or match.re is _OBJECT
    found = {}
    for owner, has_objects in known.items():
        valid, volume = [], None
        for number in sorted(has_objects, reverse=True):
            stream = await read_announcement(store, owner, number)
            if not (stream.is_on if stream else has_objects[number]):
                break
            valid.append(number)
            volume = volume or (stream.volume if stream else await _volume(store, owner, number))
        if volume is not None:
            older = tuple(reversed(valid[1:]))
            found[owner] = Stream(
                cluster=owner, number=valid[0], is_on=True, epoch=0, volume=volume, older=older
            )
    return found


async def _volume(store: ObjectStore, cluster: str, number: int) -> Volume | None:
    """Return the volume record from the images of a stream that has lost its announcement."""
    for image in (await list_stream(store, f"{STREAMS}{cluster}-{number:016x}/0000/")).images:
        checker = ImageChecker()
        with suppress(ImageDamaged, ImageNewer, ObjectCorrupt, ObjectMissing):
            for part in image.parts:
                pieces = read_pieces(io.BytesIO(await store.get(part)))
                for _, rows in filter(None, map(checker.take, pieces)):
                    if row := dict(rows).get(keys.VOLUME):
                        return decode_volume(row)
    return None


async def restorable(store: ObjectStore, cluster: str = "") -> tuple[list[Stream], list[Stream]]:
    """Return the streams of owners, and those of restored clusters that have not adopted."""
    owners, copies = list[Stream](), list[Stream]()
    for one in (await streams_in(store, cluster)).values():
        if one.cluster not in await stated(store, one.volume.volume):
            is_copy = one.cluster in await unadopted(store, one.volume.volume)
            (copies if is_copy else owners).append(one)
    return owners, copies


async def choose(store: ObjectStore, source: str) -> Stream:
    """Return the stream of the volume's owner, or the one that `bucket:latest/CLUSTER` names.

    Raises BackupGone if there is none, and UsageError if there are several.
    """
    cluster = source.partition("/")[2]
    owners, copies = await restorable(store, cluster)
    found = owners + copies if cluster else owners
    if not found:
        whose = f"cluster {cluster}" if cluster else "the owner of a volume"
        hint = (
            "check the store, and see what it has: nokv backup list --store STORE. If a node has"
            " survived, see --survivor in nokv backup restore --help"
        )
        raise BackupGone(f"the store has no continuous backup of {whose}", hint=hint)
    if len(found) > 1:
        hint = f"say which: {', '.join(one.source for one in found)}"
        raise UsageError(f"{len(found)} clusters have a continuous backup here", hint=hint)
    return found[0]


async def worked_in(store: ObjectStore, lineage: Sequence[str]) -> list[Stream]:
    """Return the streams of restored clusters, except these, that have changed the namespace."""
    copies = {one.cluster for one in (await restorable(store))[1]} - {*lineage}
    changed = await with_other_changes(store, lineage, {}) if copies else []
    return [one for one in changed if one.cluster in copies]


async def listings(store: ObjectStore, stream: Stream) -> dict[int, Listing]:
    """List the objects of each shard in one pass."""
    found: dict[int, Listing] = {}
    for number in (*stream.older, stream.number):  # an older one is deleted after the newer exists
        one = msgspec.structs.replace(stream, number=number)
        folders = defaultdict[int, list[ObjectInfo]](list)
        async for page in Pages(partial(store.list, one.prefix), ""):
            for info in page.objects:
                if match := _OBJECT.match(info.name):
                    folders[int(match[3], 16)].append(info)
        for shard, own in folders.items():
            listing = parse_listing(one.folder(shard), own)
            if listing.furthest() or shard not in found:
                found[shard] = listing
    return found


async def with_other_changes(
    store: ObjectStore, lineage: Sequence[str], versions: Mapping[int, int]
) -> list[Stream]:
    """Return the streams with changes of the namespace that a restored cluster lacks.

    `lineage` has its ancestors, oldest first, and then the cluster itself. `versions` has the
    version at which each of its shards was restored.
    """
    streams = await streams_in(store)
    others = [one for one in streams.values() if one.cluster != lineage[-1]]
    changed, began = {}, {(lineage[-1], shard): version for shard, version in versions.items()}
    for stream in others:
        for shard, listing in (await listings(store, stream)).items():
            if listing.images and (end := listing.furthest()):
                changed[stream.cluster, shard] = end.changed
                began[stream.cluster, shard] = listing.images[-1].restored
    heirs = dict(pairwise(lineage))
    ahead = {
        cluster
        for (cluster, shard), version in changed.items()
        if version > began.get((heirs.get(cluster, cluster), shard), began[cluster, shard])
    }
    return [streams[cluster] for cluster in sorted(ahead)]


async def remove(store: ObjectStore, names: Sequence[str]) -> str:
    """Delete objects of streams, until the store refuses. Return its refusal, or ""."""
    # One at first, because a store repeats each refused deletion alone.
    for batch in (names[:1], names[1:]):
        try:
            for error in (await delete_all(store, batch)).values():
                raise error
        except ObjectStoreError as error:
            return f"old objects below {STREAMS} cannot be deleted: {error.message}"
    return ""


async def remove_ended(
    store: ObjectStore, cluster: str, number: int, shards: Container[int], gone: Container[str]
) -> str:
    """Delete a cluster's streams before `number` and of these `shards`, and those of `gone`.

    Returns as `remove`.
    """

    def has_ended(match: re.Match[str]) -> bool:
        if match[1] != cluster:
            return match[1] in gone
        return int(match[2], 16) < number or (match.re is _OBJECT and int(match[3], 16) in shards)

    after = ""
    while True:
        page = await store.list(STREAMS, after)
        found = [_OBJECT.match(one.name) or _SWITCH.match(one.name) for one in page.objects]
        for kind in (_OBJECT, _SWITCH):  # a switch remains as long as what it withdraws
            names = [one.string for one in found if one and one.re is kind and has_ended(one)]
            if refusal := await remove(store, names):
                return refusal
        if not page.more:
            return ""
        last = found[-1]
        after = max(page.after, f"{last[0]}z" if last and not has_ended(last) else "")
