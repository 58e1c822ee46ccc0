"""Finds the continuous backups in a bucket, and removes those that nobody can restore.

Workers announce each change of a cluster's switch in an object of its own, and only the newest one
counts. So a late PUT of a deposed leader cannot revive a stream that was turned off.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final

import msgspec

from nokv.backup.format import place_of
from nokv.backup.lost_clusters import stated, unadopted
from nokv.backup.manage import delete_all, marks_of, names_of
from nokv.backup.streams.layout import Listing, parse_listing
from nokv.errors import BackupDamaged, BackupGone, ObjectMissing, UsageError
from nokv.objects.interface import ObjectInfo, ObjectStore
from nokv.paging import Pages
from nokv.types.values import Volume

LATEST: Final = "bucket:latest"
NAME: Final = "continuous"
"""With the number 0, which no backup has, the place of the marks of restored clusters."""
STREAMS: Final = "streams/"
SWITCHES: Final = f"{STREAMS}switches/"
_SWITCH: Final = re.compile(rf"{SWITCHES}([^/]+)-([0-9a-f]{{16}})\.json")
_OBJECT: Final = re.compile(rf"{STREAMS}([^/]+)-([0-9a-f]{{16}})/([0-9a-f]{{4}})/")


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """A change of a cluster's switch, and the continuous backup that may begin with it."""

    cluster: str
    number: int
    is_on: bool
    epoch: int
    """The owner epoch of shard 0."""
    volume: Volume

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


async def announce(store: ObjectStore, stream: Stream) -> None:
    """Store a change of the switch, which withdraws the cluster's earlier streams."""
    name = f"{SWITCHES}{stream.cluster}-{stream.number:016x}.json"
    await store.put(name, msgspec.json.encode(stream))


async def announced(store: ObjectStore, cluster: str = "") -> dict[str, Stream]:
    """Return the newest announcement of one cluster, or of each. Raises BackupDamaged."""
    names = await names_of(store, f"{SWITCHES}{cluster}-" if cluster else SWITCHES)
    newest = {match[1]: match[0] for match in map(_SWITCH.fullmatch, names) if match}
    found = {}
    for owner, name in newest.items():
        try:
            with suppress(ObjectMissing):
                found[owner] = msgspec.json.decode(await store.get(name), type=Stream)
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
            hint = "if its cluster runs, delete it, and begin anew: nokv backup continuous on --new"
            raise BackupDamaged(f"{name}: {error}", hint=hint) from error
    return found


async def restorable(store: ObjectStore, cluster: str = "") -> tuple[list[Stream], list[Stream]]:
    """Return the streams of owners, and those of restored clusters that have not adopted."""
    owners, copies = list[Stream](), list[Stream]()
    for one in (await announced(store, cluster)).values():
        if one.is_on and one.cluster not in await stated(store, one.volume.volume):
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
        hint = "check the store, and see what it has: nokv backup list --store STORE"
        raise BackupGone(f"the store has no continuous backup of {whose}", hint=hint)
    if len(found) > 1:
        hint = f"say which: {', '.join(one.source for one in found)}"
        raise UsageError(f"{len(found)} clusters have a continuous backup here", hint=hint)
    return found[0]


async def listings(store: ObjectStore, stream: Stream) -> dict[int, Listing]:
    """List the objects of each shard in one pass, because S3 stores cannot skip names here."""
    folders = defaultdict[int, list[ObjectInfo]](list)
    async for page in Pages(partial(store.list, stream.prefix), ""):
        for info in page.objects:
            if match := _OBJECT.match(info.name):
                folders[int(match[3], 16)].append(info)
    return {shard: parse_listing(stream.folder(shard), own) for shard, own in folders.items()}


async def copies_of(store: ObjectStore, volume: str, cluster: str) -> tuple[str, ...]:
    """Return the clusters that were restored from a cluster's stream, and not declared gone."""
    marked = set(await marks_of(store, place_of(volume, NAME, cluster, 0)))
    return tuple(sorted(marked and marked - await stated(store, volume)))


async def with_other_changes(
    store: ObjectStore, lineage: Sequence[str], versions: Mapping[int, int]
) -> list[Stream]:
    """Return the streams with changes of the namespace that a restored cluster lacks.

    `lineage` has its ancestors, oldest first, and then the cluster itself. `versions` has the
    version at which each of its shards was restored.
    """
    streams = await announced(store)
    others = [one for one in streams.values() if one.is_on and one.cluster != lineage[-1]]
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


async def remove_ended(
    store: ObjectStore, cluster: str, number: int, shards: Container[int], gone: Container[str]
) -> None:
    """Delete a cluster's streams before `number` and of these `shards`, and those of `gone`."""

    def has_ended(match: re.Match[str]) -> bool:
        if match[1] != cluster:
            return match[1] in gone
        return int(match[2], 16) < number or (match.re is _OBJECT and int(match[3], 16) in shards)

    after = ""
    while True:
        page = await store.list(STREAMS, after)
        found = [_OBJECT.match(one.name) or _SWITCH.match(one.name) for one in page.objects]
        await delete_all(store, [one.string for one in found if one and has_ended(one)])
        if not page.more:
            return
        last = found[-1]
        after = max(page.after, f"{last[0]}z" if last and not has_ended(last) else "")
