"""The log of a directory, and the lineage of a file: `fs.log` and `fs.lineage`.

A generation is the version that wrote it, and a record knows which versions its command covered.
So the lineage of a file follows from the logs of its ancestors (docs/reference/rules.md: Logs).
"""

from __future__ import annotations

import re
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from nokv.client import reserved
from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.entries import file_type
from nokv.client.paths import (
    AnyPath,
    Components,
    components,
    decode_name,
    encode_name,
    join,
    shown_path,
)
from nokv.client.reads import Part, ReadHandle
from nokv.client.versions.clones_workspaces import view_at
from nokv.client.versions.snapshots import snapshot_pages
from nokv.errors import (
    NotADirectory,
    NotFound,
    OutsideRoot,
    PermissionDenied,
    TooManyLinks,
)
from nokv.paging import Pages
from nokv.types.formats import MERGE_FORMAT
from nokv.types.limits import SYMLINK_HOPS_MAX, VIEW_DEPTH_MAX
from nokv.types.logs import FindMerge, FullRecord, LogReply, ReadLog, RecordKind, full_records
from nokv.types.reads import Access
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr, FileType
from nokv.types.views import ListViews, SnapshotReply, ViewsReply

_NOT_LOGGED: Final = re.compile(rf"run-({reserved.OWNER})-.*|base\+\d+")
"""Snapshots that only serve a copy."""

_NOT_THERE: Final = (NotADirectory, NotFound, OutsideRoot, PermissionDenied, TooManyLinks)

_TOO_OLD: Final = "this cluster keeps no records until all nodes are upgraded"


class LogEntry(NamedTuple):
    """One command in the log of a directory."""

    id: int
    """The version of the command. `fs.undo_merge` takes that of a merge."""
    kind: str
    """snapshot, rollback, accept, merge, clone or publish."""
    wall_ns: int
    """Its time, in ns since 1970."""
    uid: int
    """Its author."""
    path: str
    """The directory's path at that time; empty if it is outside the client's root."""
    parents: tuple[int, ...] = ()
    """The ids of the entry before it, and of the one that it took contents from, if they exist."""
    message: str = ""
    snapshot: str = ""
    """The snapshot that was created, rolled back to or cloned."""
    before: str = ""
    """For a rollback, accept or merge: the snapshot of the directory before it."""
    source: str = ""
    """For a clone, accept or merge: the other directory's path; empty outside the client's root."""
    run: str = ""
    """The name of the private copy, if the source is one."""
    command: str = ""
    """The command line of that copy. Only its author and root get it."""
    base: int = 0
    """The version that a clone or rollback shows, or that the changes began with; 0: unknown."""
    undoes: int = 0
    """The id of the merge that this one reverses."""
    token: str = ""
    """The name of the access token that has made the clone, or the accepted or merged copy."""


class Log(NamedTuple):
    """The history of a directory."""

    entries: tuple[LogEntry, ...]
    """Newest first."""
    kept: tuple[int, ...]
    """The ids of the entries whose own snapshot, or whose snapshot `before`, still exists."""
    dropped: int
    """The number of older records that were deleted because the log was full."""
    end: str
    """A sentence for display that explains where the log ends."""


class Lineage(NamedTuple):
    """Where the present contents of a file or directory come from."""

    path: str
    """The path, with symbolic links resolved."""
    attr: Attr
    """Its attributes, with generation, owner and mtime."""
    maker: LogEntry | None
    """The publish, accept or merge that wrote the file; None if no record names one, and for a
    directory."""
    is_certain: bool
    """False if the maker's time fits, but the file may have been moved here from elsewhere."""
    steps: tuple[LogEntry, ...]
    """The later clones, rollbacks, accepts and merges that brought a file here, newest first. For
    a directory: the entries of its log that its contents come from."""
    gaps: tuple[str, ...]
    """Notes for display about deleted or unreadable records, which might have named the `maker`."""


class _Place(NamedTuple):
    """A file or directory, by a path without symbolic links."""

    path: Components
    attr: Attr

    @property
    def text(self) -> str:
        return decode_name(join(self.path))


class _Trace:
    """The records found so far on the way to a file's maker."""

    def __init__(self) -> None:
        self.maker: FullRecord | None = None
        self.is_certain = True
        self.steps: list[FullRecord] = []
        self.gaps: list[str] = []


class Logs(Part):
    """Reads logs."""

    async def log(self, path: AnyPath) -> Log:
        """Return the log of a directory; see `AsyncClient.log`."""
        place = (await self._way(path))[-1]
        if file_type(place.attr) != FileType.DIRECTORY:
            hint = "for a file, ask for its lineage"
            raise NotADirectory("{} is not a directory", shown_path(path), hint=hint)
        home = await self._home(place.attr)
        records, dropped = await self._records(place)
        entries = [await self._entry(record) for record in records]
        rows = [row async for page in snapshot_pages(home, self._options) for row in page]
        ids = {row.name: row.snapshot for row in rows}
        kept = [one.id for one in entries if one.before in ids or ids.get(one.snapshot) == one.id]
        # After the first record, a snapshot without one is temporary.
        first = records[-1].version if records else inf
        named = {record.before for record in records}
        view = await view_at(self._core, self._options, place.attr)
        identity = (place.attr.view, place.attr.inode) if view is None else view.identity
        for row in sorted(rows, key=lambda row: -row.snapshot):
            is_here = (row.inode, components(row.path)) == (place.attr.inode, place.path)
            is_wanted = row.name not in named and not _NOT_LOGGED.fullmatch(row.name)
            if row.snapshot < first and is_wanted and (is_here or row.identity == identity):
                entries.append(self._unrecorded(row))
                kept.append(row.snapshot)
        if not await home.speaks(MERGE_FORMAT):
            end = _TOO_OLD
        elif dropped:
            end = f"the records end at {first}: the log has dropped {dropped} older ones"
        elif records:
            end = f"the records begin at {first}"
        else:
            end = "this directory has no records"
        return Log(tuple(entries), tuple(kept), dropped, end)

    async def lineage(self, path: AnyPath) -> Lineage:
        """Return the lineage of a file or directory; see `AsyncClient.lineage`."""
        way = await self._way(path)
        place, trace = way[-1], _Trace()
        if not await (await self._home(place.attr)).speaks(MERGE_FORMAT):
            trace.gaps.append(_TOO_OLD)
        elif file_type(place.attr) == FileType.DIRECTORY:
            await self._trace_directory(place, trace)
        elif place.attr.generation:
            found = await self._ask(FindMerge(At(path=place.path)), LogReply)
            trace.maker = full_records(found)[0] if found.records else None
            await self._trace_file(way, trace)
        maker = await self._entry(trace.maker) if trace.maker else None
        if maker and not maker.path:  # a merge into a directory outside the client's root
            maker = LogEntry(maker.id, maker.kind, maker.wall_ns, maker.uid, "")
        steps = tuple([await self._entry(record) for record in trace.steps])
        gaps = () if maker else tuple(dict.fromkeys(trace.gaps))
        return Lineage(place.text, place.attr, maker, trace.is_certain, steps, gaps)

    # ------------------------------------------------------------ lineage

    async def _trace_directory(self, place: _Place, trace: _Trace) -> None:
        """Collect the records that the contents of a directory come from, without undone ones."""
        records, dropped = await self._records(place)
        shown: float = inf
        for record in records:
            if record.version > shown or record.kind == RecordKind.SNAPSHOT:
                continue
            if record.inode != place.attr.inode:  # contents that went to the trash
                continue
            trace.steps.append(record)
            if record.kind == RecordKind.PUBLISH and not _is_in_place(record):
                return
            if record.kind == RecordKind.ROLLBACK:
                shown = record.base
        if dropped:
            trace.gaps.append(_lost(place, records))

    async def _trace_file(self, way: list[_Place], trace: _Trace) -> None:
        """Follow the last of `way` through the logs of its ancestors, and of their sources."""
        file, shown = way[-1].attr, inf
        for _ in range(VIEW_DEPTH_MAX):
            found = await self._follow(way, shown, trace)
            if found is None:
                return
            clone, below = found
            source = await self._path(clone.source, clone.version)
            way = []
            if source.startswith("/"):
                with suppress(*_NOT_THERE):
                    way = await self._way(join((*components(source), *below)))
            now = way[-1].attr if way else None
            if now is None or (now.inode, now.generation) != (file.inode, file.generation):
                trace.gaps.append(
                    f"the records end at clone {clone.version}: the file has changed or moved in"
                    " its source, or you cannot reach it there"
                )
                return
            shown = clone.base
        trace.gaps.append(f"the search ends after {VIEW_DEPTH_MAX} clones")

    async def _follow(
        self, way: list[_Place], shown: float, trace: _Trace
    ) -> tuple[FullRecord, Components] | None:
        """Add the records up to version `shown` that brought or made a file.

        If they end with a clone, return it and the file's path in it.
        """
        file = way[-1].attr
        generation = file.generation
        arrived: float = await self._arrival(file)
        for record, depth in await self._above(way, trace):
            kind, directory = record.kind, way[depth].attr
            if record.inode != directory.inode or kind == RecordKind.SNAPSHOT:
                continue
            if not _is_in_place(record):
                # Moves and merges bring views without a record. Only a view's age shows that, and
                # only for the newest replacement, which has made all views below it anew.
                if file.view == directory.view:
                    arrived = 0
                elif arrived > record.version:
                    trace.gaps.append("no record shows how the view with the file came here")
                    return None
                elif arrived:
                    arrived = inf
            if record.version > shown and kind != RecordKind.CLONE:
                continue
            if kind in (RecordKind.CLONE, RecordKind.ROLLBACK):
                if generation > record.base:
                    return None
                trace.steps.append(record)
                if kind == RecordKind.CLONE:
                    return record, way[-1].path[len(way[depth].path) :]
                shown = record.base
            elif _may_have_made(record, generation):
                if trace.maker is None or trace.maker.version == record.version:
                    trace.maker = record
                    return None
                trace.steps.append(record)  # it brought what an earlier merge had made
            elif kind == RecordKind.PUBLISH and not _is_in_place(record):
                if trace.maker is None and file.inode > record.inode:
                    # Other files got such numbers while it was staged. A move changes the ctime.
                    changed_ns = max(one.attr.ctime_ns for one in way[depth + 1 :])
                    trace.maker, trace.is_certain = record, changed_ns <= record.wall_ns
                return None
        return None

    async def _above(self, way: list[_Place], trace: _Trace) -> list[tuple[FullRecord, int]]:
        """Return the ancestors' records since a file was written, newest first, with the depth."""
        generation, found = way[-1].attr.generation, []
        for depth, place in enumerate(way[:-1]):
            if shard_of(place.attr.view, place.attr.inode) != shard_of(generation):
                continue
            try:
                records, dropped = await self._records(place, generation)
            except PermissionDenied:
                trace.gaps.append(f"you may not read the log of {place.text}")
                continue
            if dropped and records[-1].version > generation:
                trace.gaps.append(_lost(place, records))
            found += [(record, depth) for record in records if record.version >= generation]
        if way[0].path:
            trace.gaps.append(f"the logs above {way[0].text} are outside this client's root")
        return sorted(found, key=lambda one: -one[0].version)

    async def _arrival(self, attr: Attr) -> int:
        """Return the version that created the view of an inode."""
        if not attr.view:
            return 0
        read = ListViews(attr.view - 1, 1)
        rows = (await query(await self._home(attr), self._options, read, ViewsReply)).rows
        return rows[0].created if rows and rows[0].view == attr.view else 0

    # ------------------------------------------------------------ reading

    async def _way(self, path: AnyPath) -> list[_Place]:
        """Return the directories from the client's root down to a path, and the path itself."""
        handle, root = ReadHandle(self._core, self._options), self._core.root
        await handle.stat(path)  # it raises the errors of the whole path
        way = [_Place(root, await handle.stat(join(root)))]
        names, hops = _names(join(components(path)))[len(root) :], 0
        while names:
            name, *names = names
            if name == b"..":
                way = way[:-1] or way
                continue
            there = (*way[-1].path, name)
            attr = await handle.lstat(join(there))
            if file_type(attr) != FileType.SYMLINK:
                way.append(_Place(there, attr))
                continue
            if (hops := hops + 1) > SYMLINK_HOPS_MAX:
                raise TooManyLinks("{}: too many symbolic links", shown_path(path))
            target = encode_name(await handle.readlink(join(there)))
            if target.startswith(b"/"):
                way, names = way[:1], _names(target)[len(root) :] + names
            else:
                names = _names(target) + names
        return way

    async def _home(self, attr: Attr) -> Core:
        """Return the part of the client for the shard that has an inode."""
        return await self._core.shards.core(shard_of(attr.view, attr.inode))

    async def _records(self, place: _Place, since: int = 0) -> tuple[list[FullRecord], int]:
        """Return a directory's records, at least back to a version, and the number of lost ones."""
        at, options = At(path=place.path), self._options

        async def read(there: Core) -> tuple[list[FullRecord], int]:
            if not await there.speaks(MERGE_FORMAT):
                await query(there, options, Access(at, 0o5), object)
                return [], 0
            records: list[FullRecord] = []
            async for page in Pages(
                lambda before: query(there, options, ReadLog(at, before), LogReply),
                0,
                lambda page: full_records(page)[-1].version,
            ):
                records += full_records(page)
                if records and records[-1].version <= since:
                    break
            return records, page.dropped

        return await on_shard(self._core, options, at, read, ask=True)

    async def _path(self, path: bytes, version: int) -> str:
        """Return a path of a record as programs write it; empty outside the client's root."""
        return self._if_inside(await self._core.shards.path_of(shard_of(version), path))

    def _if_inside(self, path: bytes) -> str:
        root = self._core.root
        return decode_name(path) if tuple(_names(path)[: len(root)]) == root else ""

    async def _entry(self, record: FullRecord) -> LogEntry:
        kind = RecordKind(record.kind).name.lower()
        path = await self._path(record.path, record.version)
        source = await self._core.shards.path_of(shard_of(record.version), record.source)
        copy = reserved.copy_at(source)
        return LogEntry(
            *(record.version, kind, record.wall_ns, record.uid, path),
            tuple(dict.fromkeys(filter(None, (record.parent, record.source_record)))),
            *(record.message, record.snapshot, record.before, self._if_inside(source)),
            copy[1] if copy else "",
            *(decode_name(record.command), record.base, record.undoes, record.token),
        )

    def _unrecorded(self, row: SnapshotReply) -> LogEntry:
        made = row.snapshot, "snapshot", row.created_wall_ns, row.maker, self._if_inside(row.path)
        return LogEntry(*made, message=row.message, snapshot=row.name)


def _may_have_made(record: FullRecord, generation: int) -> bool:
    """Return whether a generation is from the work that a later record has made visible."""
    is_staged = any(first <= generation <= last for first, last in record.staged)
    return is_staged or 0 < record.first <= generation


def _is_in_place(record: FullRecord) -> bool:
    """Return whether a command changed some names of its directory, and left the others."""
    if record.kind == RecordKind.PUBLISH:
        return bool(record.first)  # a staged directory has no first version
    return record.kind == RecordKind.MERGE and not record.is_replaced


def _names(path: bytes) -> list[bytes]:
    return [name for name in path.split(b"/") if name not in {b"", b"."}]


def _lost(place: _Place, records: list[FullRecord]) -> str:
    return f"the log of {place.text} has dropped its records before {records[-1].version}"
