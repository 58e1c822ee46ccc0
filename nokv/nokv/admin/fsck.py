"""Implements `nokv fsck`: checks a running volume's metadata and its objects in the bucket.

1. Compare the records of the nodes, and list the bucket.
2. Pull an image of the state. A backup hold keeps everything in it until the check is over.
3. Compare them. An object that the image needs but the listing lacks may be newer than the
   listing, so it is looked up individually.
4. If something is missing, pull a second image. Only objects that it still needs are reported,
   because trees that were being deleted may have been collected meanwhile.

A listed object that no record names may belong to an upload in progress. It has leaked if its
session can no longer publish it (state/DESIGN.md). That is proved if one of these holds:

- the session has published the upload without this object, or abandoned it;
- the session is unknown, and its id belongs to this volume or to a restored cluster declared gone.

All this is done for each shard in turn. A tree of another shard that shard 0 does not name is a
finding too, because nobody can reach it. Foreign objects are checked last, and only read.

Memory does not grow with the number of files: records are read from the mapped image, and names are
sorted and compared on disk.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import secrets
import shutil
import struct
from bisect import bisect_right
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Container, Iterator
from contextlib import aclosing, asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from nokv.admin.foreign_objects import check_foreign
from nokv.admin.missing_objects import NAME, settle
from nokv.backup.compare_replicas import compare
from nokv.backup.create import pull_image, release_image
from nokv.backup.epochs import epochs_of
from nokv.backup.lost_clusters import check_not_gone, stated
from nokv.client.buckets.find_foreign import Use
from nokv.client.cluster.core import Core
from nokv.client.scratch import sort_names
from nokv.errors import (
    ImportedObjectChanged,
    NokvError,
    NoSpace,
    NotFound,
    NotPermitted,
    ObjectCorrupt,
    ObjectMissing,
    ObjectUnreadable,
)
from nokv.kv.errors import StoreFailed
from nokv.kv.lmdb_store import LmdbKV, LmdbReader, open_reader
from nokv.objects.interface import DELETE_NAMES_MAX, ObjectStore
from nokv.objects.layout import ObjectName, format_name, shard_prefix, verify, volume_prefix
from nokv.paging import Pages
from nokv.progress import report_step
from nokv.server.worker.garbage_collector import blocks_of
from nokv.state.bodies.packs import load_pack
from nokv.state.check import invariants
from nokv.state.check.streaming import Cursor, Sort, own_rows
from nokv.state.context import is_alive, load_inode, view_of
from nokv.state.ops.backup import origin_of
from nokv.state.ops.gc.collect_objects import counters_of, is_safe, read_guards, sessions_of
from nokv.state.ops.session import consumed_ranges
from nokv.state.store import keys
from nokv.state.store.backup_pins import is_inherited
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.paths import UNKNOWN, path_of
from nokv.state.store.pinned import Rows, Source
from nokv.state.store.records import Drop, Session, body_of, decode_chunk, decode_drop, is_whiteout
from nokv.state.store.txn import Present, Txn
from nokv.types.damage import DAMAGED_MAX, MarkDamaged, entry_of
from nokv.types.formats import DAMAGE_FORMAT
from nokv.types.reads import Lookup
from nokv.types.shards import ListPlaced, PlacedReply
from nokv.types.sources import ForeignObject
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, StoredObject, text_of

log = logging.getLogger("nokv.check")

HOLD_NS: Final = 7 * 86_400 * 1_000_000_000
"""Maximum duration of the image's hold. Normally it is released after the check or with the
session."""
FINDINGS_MAX: Final = 1000
"""Maximum number of reported findings of each kind. The counts include all."""
USES_MAX: Final = 100
"""Maximum number of reported files and snapshots for each foreign object."""
READS_AT_ONCE: Final = 8
_LISTED: Final = struct.Struct(">Q?")
"""Size in the bucket, and whether a record names the object."""
_NOTES: Final = Family.DROP
"""The table of the scratch store that has further facts about objects."""
_LAST = b"\xff" * 33
_TURN: Final = 1024
"""Objects processed before the event loop gets a turn, which keeps the session alive."""
_UNREADABLE = (AssertionError, LookupError, msgspec.DecodeError, struct.error)


class Finding(NamedTuple):
    """One problem."""

    kind: str
    """replica, metadata, missing, length, corrupt, leaked, imported or source."""
    what: str
    """The object's name, the node or the failed check."""
    detail: str
    shard: int = 0
    paths: tuple[str, ...] = ()
    """The files whose present contents need the object. Snapshots and the trash may need it too."""
    holders: tuple[str, ...] = ()
    """The snapshots and the trash that need a foreign object, in words."""


class Report(msgspec.Struct):
    """The result of a check of all shards.

    Counts are exact; `findings` has at most FINDINGS_MAX of each kind.
    """

    version: int = 0
    """Version of the checked state of shard 0."""
    shards: int = 0
    """Number of checked shards."""
    inodes: int = 0
    objects: int = 0
    """Number of objects named by records."""
    size_bytes: int = 0
    """Their total size."""
    listed: int = 0
    """Number of objects in the bucket."""
    read: int = 0
    """Number of objects that were read and verified."""
    waiting: int = 0
    """Objects of abandoned uploads, which the collector will delete."""
    in_flight: int = 0
    """Objects of uploads that may still be published."""
    unjudged: int = 0
    """Objects that may or may not be needed."""
    counts: dict[str, int] = msgspec.field(default_factory=dict)
    """Number of findings by kind."""
    findings: list[Finding] = msgspec.field(default_factory=list)
    repaired: int = 0
    """Number of leaked objects that were deleted."""
    uncompared: list[Finding] = msgspec.field(default_factory=list)
    """The nodes whose records could not be compared with those of the others."""
    foreign: int = 0
    """Number of foreign objects that files, snapshots and the trash use."""
    unreachable: list[Finding] = msgspec.field(default_factory=list)
    """The sources whose objects could not all be checked."""

    def add(self, kind: str, what: str, detail: str, shard: int) -> None:
        """Add a finding."""
        count = self.counts[kind] = self.counts.get(kind, 0) + 1
        if count <= FINDINGS_MAX:
            self.findings.append(Finding(kind, what, detail, shard))

    @property
    def damaged(self) -> int:
        """Number of findings that were not repaired."""
        return sum(self.counts.values()) - self.repaired


async def check_volume(
    core: Core,
    store: ObjectStore,
    folder: Path,
    *,
    cluster: str,
    deep: bool,
    repair: bool,
) -> Report:
    """Check the cluster of `core`, using an empty folder for temporary data.

    Needs the admin secret.

    With `deep`, also read and verify all objects, and check objects of unknown sessions. With
    `repair`, delete leaked objects, unless the nodes have different records.

    Raises:
        NotPermitted: `repair` of a restored volume that is not adopted.
        ForeignVolume: `repair`, although this `cluster` was declared gone.
        NoSpace: the disk of `folder` is full.
        NokvError: an error of `pull_image` or the store.
    """
    try:
        return await _check_shards(core, store, folder, cluster, deep=deep, repair=repair)
    except StoreFailed as error:
        message = f"cannot keep a copy of the metadata in {folder.parent}: {error}"
        raise NoSpace(message, hint="name a directory with more room: --scratch") from error


async def _check_shards(
    core: Core, store: ObjectStore, folder: Path, cluster: str, *, deep: bool, repair: bool
) -> Report:
    report, importing = Report(), list[Core]()
    async for shard in core.shards.every():
        place = folder / str(shard.shard)
        place.mkdir()
        report_step(f"fetching the records and the listing of shard {shard.shard}")
        differing, skipped = await compare(shard)
        doubted = differing | skipped  # the check should read records that others confirm
        for node, reason in sorted(differing.items()):
            report.add("replica", f"node {node}", reason, shard.shard)
        for node, reason in sorted(skipped.items()):
            report.uncompared.append(Finding("replica", f"node {node}", reason, shard.shard))
        known = await shard.damaged()
        listed = LmdbKV(place / "listed")
        try:
            report.listed += await _list(store, core.volume.volume, shard.shard, listed)
            check = _Check(
                store,
                core.volume.volume,
                shard.shard,
                cluster,
                listed,
                report,
                partial(sort_names, folder=place),
            )
            async with _image(shard, place / "state", doubted) as state:
                await check.run(state, deep=deep, repair=repair and not differing)
                trees = trees_of(state) if shard.shard else []
                users = await asyncio.to_thread(check.users, state)
                if await asyncio.to_thread(any, _chunks(_present(state), _has_foreign)):
                    importing.append(shard)
            await _look_for_entries(core, shard, trees, report)
            if check.missing:
                async with _image(shard, place / "later", doubted) as state:
                    await check.confirm(state)
            await _mark_damaged(shard, check.damaged, known if deep else frozenset())
            for number, finding in enumerate(report.findings):
                if found := users.get(finding.what):
                    paths = [await core.shards.path_of(shard.shard, path) for path in found]
                    report.findings[number] = finding._replace(paths=tuple(map(text_of, paths)))
        except msgspec.DecodeError as error:
            detail = f"a record does not decode, so the objects were not checked: {error}"
            report.add("metadata", "records", detail, shard.shard)
        finally:
            listed.close()
        shutil.rmtree(place)
        report.shards += 1
    if importing:
        with closing(LmdbKV(folder / "foreign")) as seen:
            await _check_imports(core, importing, seen, report)
    return report


async def _mark_damaged(shard: Core, found: set[int], checked: frozenset[int]) -> None:
    """Update the shard's list, so that writers do not reuse these objects."""
    if found != checked and await shard.speaks(DAMAGE_FORMAT):
        op = MarkDamaged(tuple(found), tuple(checked)[:DAMAGED_MAX])
        try:
            await shard.propose(op, (), shard.config.deadline_s, local=True)
        except NokvError as error:
            log.warning("the damage was not recorded, so publish with --no-reuse: %s", error)


def _has_foreign(value: bytes) -> bool:
    return bool(value) and not is_whiteout(value) and decode_chunk(body_of(value)).has_foreign


async def _check_imports(core: Core, shards: list[Core], seen: LmdbKV, report: Report) -> None:
    """Report each foreign object that has changed, and once each source that fails otherwise."""
    urls = {one.place.number: one.url for one in await core.sources()}
    changed: dict[ForeignObject, int] = {}  # the index of its finding
    failed: set[int] = set()
    async with aclosing(check_foreign(core, shards, seen)) as checked:
        async for shard, use, is_first, error in checked:
            report.foreign += is_first
            found = use.object
            url = urls.get(found.source, f"{found.source:016x}")
            if isinstance(error, ImportedObjectChanged):
                detail = error.message.removeprefix(f"{url}/{found.key} ")
                report.add("imported", f"{url}/{found.key}", detail, shard)
                if report.counts["imported"] <= FINDINGS_MAX:
                    changed[found] = len(report.findings) - 1
            elif error is not None and found.source not in failed:
                failed.add(found.source)
                detail = "; ".join(filter(None, (error.message, error.hint)))
                if found.source in urls:
                    report.unreachable.append(Finding("source", url, detail, shard))
                else:
                    report.add("source", url, f"needed by {use.holder}: {detail}", shard)
            if found in changed:
                report.findings[changed[found]] = _with_use(report.findings[changed[found]], use)


def _with_use(finding: Finding, use: Use) -> Finding:
    if len(finding.paths + finding.holders) >= USES_MAX:
        return finding
    if use.path and not use.snapshot:
        return finding._replace(paths=tuple(sorted({*finding.paths, use.path})))
    return finding._replace(holders=tuple(sorted({*finding.holders, use.holder})))


def paths_using[N](
    state: LmdbReader, damaged: set[N], name_of: Callable[[StoredObject], N]
) -> dict[N, list[bytes]]:
    """Return the paths in a shard of the files that need each of these objects."""
    if not damaged:
        return {}

    def damaged_in(value: bytes | None) -> set[N]:
        objects = () if not value or is_whiteout(value) else decode_chunk(body_of(value)).objects
        return damaged.intersection(map(name_of, objects))

    present, found = _present(state), defaultdict[N, set[bytes]](set)
    views = [key for key, _ in present.own_scan(Family.VIEW, b"", _LAST)]
    heirs = [key for key in views if view_of(present, int.from_bytes(key)).origin is not None]
    for key in _chunks(present, damaged_in):
        for view in (key[: keys.VIEW_BYTES], *heirs):
            there = view + key[keys.VIEW_BYTES :]
            if path := _path_of_file(present, *keys.chunk_parts(there)[:3]):
                for name in damaged_in(present.get(Family.CHUNK, there)):
                    found[name].add(path)
    return {name: sorted(paths) for name, paths in found.items()}


def trees_of(state: Rows) -> list[int]:
    """Return the numbers of the placed directories that another shard than 0 has."""
    prefix = keys.inode(ROOT_VIEW, ROOT_INODE)
    rows = state.scan(Family.DENTRY, prefix, keys.after_prefix(prefix))
    names = [key[len(prefix) :] for key, _ in rows]
    return [int(name) for name in names if name.isdigit()]


async def _look_for_entries(core: Core, shard: Core, trees: list[int], report: Report) -> None:
    """Report the trees of a shard that shard 0 does not name.

    An entry is made before its tree and removed after it. So a tree that still exists after shard 0
    had no entry for it is lost.
    """
    if not trees:
        return
    placed = (await core.read(ListPlaced(), PlacedReply)).placed
    for number in set(trees) - {one.number for one in placed}:
        try:
            await shard.read(Lookup(At(), b"%d" % number), object)
        except NotFound:
            continue
        report.add("metadata", f"directory {number}", "shard 0 does not name it", shard.shard)


@asynccontextmanager
async def _image(core: Core, path: Path, avoided: Container[int]) -> AsyncIterator[LmdbReader]:
    """Pull an image and open it. Its hold ends with the block."""
    name = f"fsck-{secrets.token_hex(8)}"
    pulled = await pull_image(core, name=name, keep_ns=HOLD_NS, to=path, avoided=avoided)
    try:
        with open_reader(path, at_rest=True) as state:
            yield state
    finally:
        await release_image(core, pulled)


async def _list(store: ObjectStore, volume: str, shard: int, listed: LmdbKV) -> int:
    """Add all objects of a shard to the scratch store. Return their number."""
    after, end = shard_prefix(volume, shard), shard_prefix(volume, shard + 1)
    count = 0
    async for page in Pages(partial(store.list, volume_prefix(volume)), after):
        rows: list[tuple[bytes, bytes | None]] = []
        for info, name in blocks_of(page.objects, log):
            if name.shard == shard:
                rows.append((NAME.pack(*name[2:]), _listing(info.length)))
        listed.write(Family.META, rows)
        settle(listed)
        count += len(rows)
        report_step(f"listing objects: {count:,}")
        if page.more and page.after >= end:
            break
    return count


def _listing(length: int, *, named: bool = False) -> bytes:
    return _LISTED.pack(length, named)


@dataclass(eq=False, repr=False)
class _Check:
    """Compares one image with one listing."""

    _store: ObjectStore
    _volume: str
    _shard: int
    _cluster: str
    _listed: LmdbKV
    _report: Report
    _sort: Sort

    def __post_init__(self) -> None:
        self.missing: list[bytes] = []
        """The first FINDINGS_MAX missing objects. The scratch store has all."""
        self.damaged: set[int] = set()
        """The entries for `MarkDamaged`."""

    async def run(self, state: LmdbReader, *, deep: bool, repair: bool) -> None:
        """Do all checks except `confirm`."""
        report, present = self._report, _present(state)
        counters = counters_of(present)
        report.version = report.version or counters.version
        report.inodes += counters.files
        origin = origin_of(present)
        shared = origin is not None and not origin.adopted
        if repair and shared:
            message = (
                "the restored volume is not adopted, so its original may need the leaked objects"
            )
            raise NotPermitted(message, hint="if the original no longer exists: nokv volume adopt")
        await self._compare(present)
        await asyncio.to_thread(self._check_metadata, present)
        if deep:
            await self._read_all(present)
        judged, epochs = deep and not shared, frozenset[int]()
        if judged:
            gone = await stated(self._store, self._volume)
            epochs = await epochs_of(self._store, self._volume, gone)
        judge = _Judge(present, epochs, deep=judged)
        await self._judge(judge, repair=repair)

    async def confirm(self, state: LmdbReader) -> None:
        """Report missing objects that a newer state still needs."""
        async for obj, needed in self._objects(_present(state), "confirming"):
            if needed and (detail := self._noted(obj, b"missing")) and self._note(obj, b"reported"):
                self._add("missing", self._name(_key(obj)), detail.decode())

    def users(self, state: LmdbReader) -> dict[str, list[bytes]]:
        """Return the paths of the files that need each missing or damaged object."""
        damaged = {one.what for one in self._report.findings if one.kind in {"length", "corrupt"}}
        damaged |= set(map(self._name, self.missing))
        return paths_using(state, damaged, lambda obj: self._name(_key(obj)))

    def _add(self, kind: str, what: str, detail: str) -> None:
        self._report.add(kind, what, detail, self._shard)
        if kind in {"missing", "length", "corrupt"} and len(self.damaged) < DAMAGED_MAX:
            self.damaged.add(entry_of(what))

    def _noted(self, obj: StoredObject, fact: bytes) -> bytes | None:
        return self._listed.get(_NOTES, _key(obj) + fact)

    def _note(self, obj: StoredObject, fact: bytes, detail: bytes = b"") -> bool:
        """Record a fact about an object in the scratch store. Return whether it is new."""
        if is_new := self._noted(obj, fact) is None:
            self._listed.write(_NOTES, [(_key(obj) + fact, detail)])
            settle(self._listed)
        return is_new

    def _note_missing(self, obj: StoredObject, detail: str) -> None:
        if self._note(obj, b"missing", detail.encode()) and len(self.missing) < FINDINGS_MAX:
            self.missing.append(_key(obj))

    def _name(self, parts: bytes) -> str:
        return format_name(ObjectName(self._volume, self._shard, *NAME.unpack(parts)))

    # ------------------------------------------------------------ metadata

    def _check_metadata(self, present: Present) -> None:
        """Check the consistency of all records."""
        try:
            for what, check in invariants.checks(present, self._sort):
                report_step(f"checking {what}")
                try:
                    check()
                except (AssertionError, LookupError) as error:
                    self._add("metadata", what, str(error)[:1000] or repr(error))
        except _UNREADABLE as error:
            self._add("metadata", "records", f"{type(error).__name__}: {error}"[:1000])

    # ------------------------------------------------------------ what records name

    async def _objects(
        self, present: Present, verb: str, *, inherited: bool = False
    ) -> AsyncIterator[tuple[StoredObject, bool]]:
        """Yield what `_named` does. It may pass millions of records between two objects."""
        named, count = _named(present, self._sort, inherited=inherited), 0
        while page := await asyncio.to_thread(lambda: list(islice(named, _TURN))):
            count += len(page)
            report_step(f"{verb} objects: {count:,} references")
            for one in page:
                yield one

    async def _compare(self, present: Present) -> None:
        """Compare the needed objects with the listing, and look up those that were not listed."""
        batch: list[StoredObject] = []
        async for obj, needed in self._objects(present, "comparing"):
            key = _key(obj)
            row = self._listed.get(Family.META, key)
            length, seen = (-1, False) if row is None else _LISTED.unpack(row)
            if seen:
                continue
            self._report.objects += 1
            self._report.size_bytes += obj.length
            # Mark missing objects too, so that each is reported only once.
            self._listed.write(Family.META, [(key, _listing(max(length, 0), named=True))])
            settle(self._listed)
            if not needed:
                continue
            if length < 0:
                batch.append(obj)
            elif length != obj.length:
                detail = f"{length} bytes in the bucket, {obj.length} in the metadata"
                self._add("length", self._name(key), detail)
            if len(batch) >= READS_AT_ONCE:
                await asyncio.gather(*map(self._look_for, batch))
                batch = []
        await asyncio.gather(*map(self._look_for, batch))

    async def _look_for(self, obj: StoredObject) -> None:
        try:
            await self._store.head(self._name(_key(obj)))
        except ObjectMissing:
            self._note_missing(obj, "needed by the metadata, but not in the bucket")

    async def _read_all(self, present: Present) -> None:
        """Read and verify all needed objects.

        An object with several holds is read several times, except a pack.
        """
        batch: list[StoredObject] = []
        # `confirm` ignores the missing ones among the inherited objects.
        async for obj, needed in self._objects(present, "reading", inherited=True):
            if not needed or self._noted(obj, b"missing"):
                continue
            if (pack := load_pack(present, obj)) is None:
                batch.append(obj)
            elif self._note(obj, b"read"):
                batch.append(replace(obj, sums=pack.sums))
            if len(batch) >= READS_AT_ONCE:
                await asyncio.gather(*map(self._verify, batch))
                batch = []
        await asyncio.gather(*map(self._verify, batch))

    async def _verify(self, obj: StoredObject) -> None:
        name = self._name(_key(obj))
        try:
            data = await self._store.get(name)
            self._report.read += 1
            if len(data) == obj.length:  # a wrong length is reported separately
                verify(name, data, 0, obj.sums)
        except ObjectMissing:
            self._note_missing(obj, "listed, but missing when it was read")
        except ObjectUnreadable:
            self._note_missing(obj, "archived by the bucket: restore it there")
        except ObjectCorrupt as error:
            if self._note(obj, b"corrupt"):
                self._add("corrupt", name, str(error))

    # ------------------------------------------------------------ what nothing names

    async def _judge(self, judge: _Judge, *, repair: bool) -> None:
        """Classify the listed objects that no record names."""
        leaked: list[str] = []
        for key in self._unnamed():
            verdict = judge.verdict(key)
            if verdict == "leaked":
                name = self._name(key)
                if await self._exists(name):
                    self._add("leaked", name, "not needed, and no upload can publish it any more")
                    leaked.append(name)
            elif verdict == "waiting":
                self._report.waiting += 1
            elif verdict == "in flight":
                self._report.in_flight += 1
            else:
                self._report.unjudged += 1
            if repair and len(leaked) >= DELETE_NAMES_MAX:
                await self._remove(leaked)
                leaked = []
        if repair and leaked:
            await self._remove(leaked)

    def _unnamed(self) -> Iterator[bytes]:
        for key, value in self._listed.scan(Family.META, b"", _LAST):
            if not _LISTED.unpack(value)[1]:
                yield key

    async def _exists(self, name: str) -> bool:
        """Return whether the object still exists."""
        try:
            await self._store.head(name)
        except ObjectMissing:
            return False
        return True

    async def _remove(self, names: list[str]) -> None:
        await check_not_gone(self._store, self._volume, self._cluster)
        failed = await self._store.delete(names)
        self._report.repaired += len(names) - len(failed)
        for name, error in list(failed.items())[:1]:
            log.warning("%d objects could not be deleted, %s: %s", len(failed), name, error)


class _Judge:
    """Decides from its session whether an object without a record may still be published."""

    def __init__(self, source: Present, gone: frozenset[int], *, deep: bool) -> None:
        """`gone` has the owner epochs of clusters that were declared gone."""
        counters, origin = counters_of(source), origin_of(source)
        self._sessions: dict[int, Session] = dict(sessions_of(source, 0))
        self._consumed = {number: consumed_ranges(source, number) for number in self._sessions}
        """Ascending and disjoint ranges."""
        self._epochs = {*gone, *(() if origin is None else origin.epochs)}
        self._epoch = counters.owner_epoch
        self._next = counters.next_session
        self._deep = deep

    def verdict(self, key: bytes) -> str:
        """Return 'leaked', 'waiting', 'in flight' or 'unjudged'."""
        number, upload, *_ = NAME.unpack(key)
        session = self._sessions.get(number)
        if session is None:
            epoch, low = number >> 32, number & 0xFFFF_FFFF
            forgotten = epoch in self._epochs or (epoch == self._epoch and low < self._next)
            return "leaked" if self._deep and forgotten else "unjudged"
        ranges = self._consumed[number]
        below = bisect_right(ranges, upload, key=lambda one: one[0]) - 1
        if below >= 0 and upload <= ranges[below][1]:
            return "leaked" if self._deep else "unjudged"
        if session.died or upload < session.watermark:
            return "waiting"
        return "in flight"


def _present(state: LmdbReader) -> Present:
    """Return an image in the form in which the state machine reads it."""
    kv = cast("KV", state)  # it is only read here
    return Txn(kv, counters_of(cast("Source", state))).present


def _named(
    present: Present, sort: Sort = sorted, *, inherited: bool = False
) -> Iterator[tuple[StoredObject, bool]]:
    """Yield every object named by a record and whether it must exist.

    Objects that must exist come first. An object need not exist if only safe, released holds name
    it, because the collector may have deleted it. The grace period is ignored, since it may end
    during the check. The same goes for the collector of a volume that this one was restored from,
    unless `inherited` counts the holds of its older backups.
    """

    @functools.cache
    def pins(view: int) -> tuple[int, ...]:
        stored = present.stored_pins(view)
        own = [one for one in stored if inherited or not is_inherited(present, view, one)]
        origin = origin_of(present)  # a restore ends the moments of its backup
        first = 0 if origin is None else origin.version
        return tuple(sorted(own + [one for one in present.moments(view) if one > first]))

    guards = replace(read_guards(present), restored_version=-1, pins=pins)

    def drops(*, safe: bool) -> Iterator[Drop]:
        every = (decode_drop(value) for _, value in own_rows(present, Family.DROP))
        return (drop for drop in every if is_safe(drop, guards, -1) == safe)

    def safe_bodies() -> Iterator[tuple[bytes, bytes]]:
        whole = (drop for drop in drops(safe=True) if drop.body and not drop.history)
        return (keys.body_range(drop.view, drop.inode, drop.body) for drop in whole)

    released = Cursor(sort(start for start, _ in safe_bodies()))
    for key, value in own_rows(present, Family.CHUNK):
        if not released.take(key[:-8]):
            yield from ((obj, True) for obj in decode_chunk(body_of(value)).objects)
    for safe in (False, True):
        yield from (
            (obj, not safe) for one in drops(safe=safe) if one.history for obj in one.objects
        )
    for start, end in safe_bodies():
        for _, value in present.own_scan(Family.CHUNK, start, end):
            if not is_whiteout(value):
                yield from ((obj, False) for obj in decode_chunk(body_of(value)).objects)


def _chunks(present: Present, is_wanted: Callable[[bytes], object]) -> Iterator[bytes]:
    """Yield the keys of the wanted chunk records, also of old ones that views may inherit."""
    for key, value in present.own_scan(Family.CHUNK, b"", _LAST):
        if is_wanted(value):
            yield key
    for row, value in present.own_scan(Family.HISTORY, b"", _LAST):
        family, key, _ = keys.history_parts(row)
        if family == Family.CHUNK and is_wanted(value):
            yield key


def _path_of_file(present: Present, view: int, ino: int, body: int) -> bytes:
    """Return the path of a file; empty if it was removed or has another body now."""
    inode = load_inode(present, view, ino) if is_alive(present, view) else None
    if inode is None or inode.body != body:
        return b""
    above = path_of(present, view, inode.parent)
    if above.startswith(UNKNOWN):
        return b""
    return b"%s/%s" % (above.rstrip(b"/"), inode.name or b"(inode %d)" % ino)


def _key(obj: StoredObject) -> bytes:
    return NAME.pack(obj.session, obj.upload, obj.chunk, obj.block, obj.piece)
