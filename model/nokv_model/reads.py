"""The reads: functions of the current namespace, or of the copy that a pin keeps."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import (
    BodyGone,
    CursorTooOld,
    InvalidArgument,
    IsADirectory,
    NoAttribute,
    NokvError,
    NotFound,
    NotSupported,
    PermissionDenied,
    Stale,
    VersionNotPinned,
)
from nokv.types import locks as k
from nokv.types import reads as r
from nokv.types import shards as s
from nokv.types import trash as t
from nokv.types import views as v
from nokv.types.admin_secrets import GetAdminSecrets
from nokv.types.certificates import (
    ListRevoked,
)
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.damage import DamagedReply, ListDamaged
from nokv.types.delegations import GetDelegation
from nokv.types.diffs import Diff, DiffReply, DiffRow, History, HistoryReply
from nokv.types.limits import (
    CHUNK_BYTES,
    FILE_BYTES_MAX,
    GENERATIONS_MAX,
    MAPS_MAX,
    PAGE_MAX,
    RANGES_PAGE_MAX,
    SUM_BYTES,
)
from nokv.types.logs import FindMerge, ReadLog
from nokv.types.moments import GetHistorySetting, HistorySetting
from nokv.types.runs import GetWork
from nokv.types.schedules import ListSchedules
from nokv.types.sources import FindForeign, ListSources, SourcesReply
from nokv.types.tokens import FindScopes, GetTokens, ListTokens
from nokv.types.values import (
    FOREIGN,
    INLINE,
    ROOT_INODE,
    At,
    Attr,
    Caller,
    FileType,
    Lease,
    StoredChunk,
    StoredExtent,
    StoredObject,
)
from nokv.types.write_back import GetWriteBack
from nokv_model.core import access, acls, moment_access
from nokv_model.core.access import R, Resolver, X, check_name
from nokv_model.core.body import Content, window
from nokv_model.core.sessions import Session
from nokv_model.core.snapshot_access import (
    events_below,
    forest_at,
    has_name_below,
    is_open,
    may_reach,
    require_open,
    resolver_for,
    shown_events,
)
from nokv_model.core.state import Snapshot, State, View
from nokv_model.core.tree import RESERVED, ROOT, Forest, Inode, Key, file_type
from nokv_model.diff import Comparison, Side
from nokv_model.file_history import generations
from nokv_model.find_foreign import find_foreign
from nokv_model.ops import (
    admin_secrets,
    backups,
    certificates,
    locking,
    logs,
    place_on_shard,
    read_delegations,
    runs,
    schedules,
    scopes,
    tokens,
    trash,
    write_back,
)
from nokv_model.ops.arguments import check_xattr_name
from nokv_model.ops.attributes import list_names


def run(state: State, version: int, cluster_ns: int, caller: Caller, read: r.Read) -> r.ReadValue:
    """Answer a read.

    Raises NotSupported for reads about storage, which the model does not have.
    """
    match read:
        case r.StatFs():
            return r.StatFsReply(*state.forest.totals())
        case r.ReadEvents() | r.ReadEventsBelow():
            return _events(state, version, caller, read)
        case r.GetSession():
            return _session(state, read.session).reply()
        case r.ListSessions():
            return _sessions(state, cluster_ns, read)
        case GetHistorySetting():
            return HistorySetting(
                state.history.is_on, state.history.minute_ns, state.history.hour_ns
            )
        case r.GetVolume():
            return _volume(state)
        case v.GetSnapshot():
            return _snapshot(state, cluster_ns, caller, read)
        case v.ListSnapshots():
            return _snapshots(state, cluster_ns, caller, read)
        case ListSchedules():
            return schedules.listing(state, cluster_ns, caller, read)
        case v.ListViews():
            return _views(state, caller, read)
        case t.ListTrash():
            return trash.list_trash(state, cluster_ns, caller, read)
        case s.ListPlaced():
            return place_on_shard.list_placed(state, caller, read)
        case s.Route():
            return place_on_shard.route(state, caller, read)
        case k.TestLock():
            access.check_at(read.at)
            return locking.test_lock(state, caller, read)
        case GetDelegation():
            access.check_at(read.at)
            return read_delegations.get_delegation(state, caller, read)
        case GetWriteBack():
            access.check_at(read.at)
            return write_back.get_write_back(state, caller, read)
        case k.WaitLocks():
            return locking.wait_locks(state, read)
        case ListDamaged():
            return DamagedReply(state.damaged)
        case ListSources():
            return SourcesReply(tuple(one for _, one in sorted(state.sources.items())))
        case FindForeign():
            return find_foreign(state, cluster_ns, caller, read)
        case GetAdminSecrets():
            return admin_secrets.read_secrets(state)
        case ListRevoked():
            return certificates.read_revoked(state, read)
        case GetTokens() | ListTokens():
            return tokens.read_tokens(state, cluster_ns, read)
        case FindScopes():
            return scopes.find_scopes(state, cluster_ns, read)
        case r.ListBackups():
            return r.BackupsReply(tuple(one.row for one in state.backups.values()), cluster_ns)
        case r.GetOrigin():
            return backups.get_origin(state)
        case Diff():
            return DiffReply(
                _diff(state, cluster_ns, caller, read), more=False, after=b"", version=version
            )
        case History():
            access.check_at(read.at)
            file = Resolver(state.forest, caller).resolve(read.at)
            return HistoryReply(
                tuple(generations(state, cluster_ns, caller, file)), more=False, after=b""
            )
        case r.GetGenerations():
            return _generations(state, caller, read)
        case r.BodyMaps():
            return _body_maps(state, version, cluster_ns, caller, read)
    return _at_address(state, cluster_ns, caller, read)


def _at_address(state: State, cluster_ns: int, caller: Caller, read: r.Read) -> r.ReadValue:
    at = read.parent if isinstance(read, r.Lookup) else read.at  # type: ignore[union-attr]
    access.check_at(at)
    at_version = getattr(read, "at_version", r.PRESENT)
    forest = forest_at(state, cluster_ns, at.view, at_version)
    resolver = resolver_for(state, caller, forest, at_version)
    if at_version in state.moments and isinstance(
        read, r.Lookup | r.ReadDir | r.BodyMap | r.Access
    ):
        mask = X if isinstance(read, r.Lookup) else getattr(read, "mask", R)
        moment_access.require(state, caller, at_version, resolver.resolve(at), mask)
    if isinstance(read, r.Lookup):
        return _lookup(state, resolver, read)
    if isinstance(read, r.BodyMap):
        resolver.session = read.session
        reply = _body_map(state, resolver, read)
        if not read.foreign and any(at.chunk.has_foreign for at in reply.chunks):
            message = "the client cannot read foreign extents"
            raise NotSupported(message)
        return reply
    return _of_forest(state, resolver, read)


def _diff(state: State, cluster_ns: int, caller: Caller, read: Diff) -> tuple[DiffRow, ...]:
    def side(at: At, version: int) -> Side:
        if version in state.moments:
            raise VersionNotPinned("only reads and copies use moments")
        forest = forest_at(state, cluster_ns, at.view, version)
        resolver = resolver_for(state, caller, forest, version)
        resolver.trash = None
        top = resolver.resolve(at)
        reserved = top.entries[RESERVED] if _has_reserved(state, top) else None
        return Side(forest, top, caller, reserved)

    access.check_at(read.at)
    access.check_at(read.to)
    return tuple(Comparison(side(read.at, read.at_version), side(read.to, read.to_version)).rows())


# ---------------------------------------------------------------- of what there is or was


def _of_forest(state: State, resolver: Resolver, read: r.Read) -> r.ReadValue:
    match read:
        case r.GetAttr():
            inode = resolver.resolve(read.at)
            return r.AttrReply(resolver.forest.attr(inode), hole_bytes=_hole_bytes(inode))
        case r.ReadLink():
            inode = resolver.resolve(read.at)
            if not inode.is_symlink:
                message = "it is not a symbolic link"
                raise InvalidArgument(message)
            return r.BytesReply(inode.target)
        case r.ReadDir():
            return _read_dir(state, resolver, read)
        case r.ScanDir():
            return _scan_dir(state, resolver, read)
        case r.GetXattr():
            return _get_xattr(resolver, read)
        case r.ListXattr():
            inode = resolver.resolve(read.at)
            names = [n for n in inode.xattrs if _shown(resolver.caller, n)]
            return r.NamesReply(tuple(sorted(names + list_names(inode))))
        case r.GetUsage():
            directory = resolver.parent(read.at)
            entries, size = resolver.forest.usage(directory)
            if _has_reserved(state, directory):
                inside = resolver.forest.inode(directory.entries[RESERVED])
                below = resolver.forest.usage(inside)
                entries, size = entries - below[0] - 1, size - below[1]
            return r.UsageReply(entries, size)
        case r.Access():
            return _access(resolver, read)
        case ReadLog():
            return logs.read_log(Resolver(state.forest, resolver.caller), read)
        case FindMerge():
            return logs.find_merge(Resolver(state.forest, resolver.caller), read)
        case GetWork():
            return runs.get_work(state, resolver.caller, read)
        case GetQuota():
            directory = Resolver(state.forest, resolver.caller).parent(read.at)
            return QuotaReply(*resolver.forest.usage(directory), *directory.quota)
        case _:
            message = f"the model does not answer {type(read).__name__}"
            raise NotSupported(message)


def _lookup(state: State, resolver: Resolver, read: r.Lookup) -> r.AttrReply:
    """Answer a lookup. The model does not know how large a map is stored, so each one fits."""
    check_name(read.name)
    if read.path is not None:
        access.check_at(read.path)
    forest, caller = resolver.forest, resolver.caller
    parent = resolver.parent(read.parent)
    access.require(caller, parent, X)
    moved = read.path is not None and access.reached(forest, read.path) is not parent
    if read.name not in parent.entries:
        if moved:
            message = "the directory is elsewhere"
            raise Stale(message)
        message = "no such name"
        raise NotFound(message)
    inode = forest.inode(parent.entries[read.name])
    if not read.map_bytes:
        return r.AttrReply(forest.attr(inode), hole_bytes=_hole_bytes(inode))
    if not inode.is_regular:
        return r.AttrReply(forest.attr(inode), moved=moved)
    mask = _permissions(caller, inode)
    chunks = None
    is_understood = read.foreign or not any(run.foreign for run in inode.content)
    if mask & R and not moved and is_understood and not inode.is_given_up:
        chunks = stored_chunks(state, inode.content, 0, inode.size)
    return r.AttrReply(forest.attr(inode), mask, chunks, moved, _hole_bytes(inode))


def _hole_bytes(inode: Inode) -> int:
    """Return the bytes in the holes of a file. A small one with a body counts as data."""
    if not inode.is_regular or (inode.body and inode.size <= (SUM_BYTES if inode.sha256 else 4096)):
        return 0
    return 0 if inode.is_given_up else inode.size - sum(run.length for run in inode.content)


def _has_reserved(state: State, directory: Inode) -> bool:
    """Return whether a directory contains the reserved one, which its listings leave out."""
    there = directory.entries.get(RESERVED)
    root = directory.number == ROOT_INODE
    return root and there is not None and there[1] == state.reserved != 0


def _read_dir(state: State, resolver: Resolver, read: r.ReadDir) -> r.DirPage:
    if not 1 <= read.limit <= PAGE_MAX:
        message = "a page out of range"
        raise InvalidArgument(message)
    forest, directory = resolver.forest, resolver.parent(read.at)
    access.require(resolver.caller, directory, R)
    names = sorted(name for name in directory.entries if name > read.after)
    page = names[: read.limit]
    entries = []
    hidden = RESERVED if _has_reserved(state, directory) else None
    for name in page:
        if name == hidden:
            continue
        view, number = directory.entries[name]
        if read.plus or view == directory.view:
            inode = forest.inode((view, number))
            kind, attr = file_type(inode.mode), forest.attr(inode) if read.plus else None
        else:
            kind, attr = FileType.DIRECTORY, None
        hole_bytes = _hole_bytes(inode) if read.plus else 0
        entries.append(r.DirEntry(name, number, kind, view, attr, hole_bytes=hole_bytes))
    after = page[-1] if page else read.after
    return r.DirPage(tuple(entries), len(page) < len(names), forest.attr(directory), after)


def _scan_dir(state: State, resolver: Resolver, read: r.ScanDir) -> r.DirPage:
    page = _read_dir(state, resolver, r.ReadDir(read.at, read.after, read.limit, plus=True))
    directory = resolver.forest.inodes[page.directory.view, page.directory.inode]
    entries = []
    for entry in page.entries:
        inode = resolver.forest.inodes[entry.view, entry.inode]
        mask = _permissions(resolver.caller, inode)
        entries.append(replace(entry, access=mask, xattr_bytes=_xattr_bytes(inode)))
    return replace(page, entries=tuple(entries), access=_permissions(resolver.caller, directory))


def _permissions(caller: Caller, inode: Inode) -> int:
    return sum(bit for bit in (1, 2, 4) if access.allowed(caller, inode, bit))


def _xattr_bytes(inode: Inode) -> int:
    return sum(len(name) + 1 for name in inode.xattrs)


def _shown(caller: Caller, name: bytes) -> bool:
    return name.startswith(b"user.") or access.is_root(caller)


def _get_xattr(resolver: Resolver, read: r.GetXattr) -> r.BytesReply:
    check_xattr_name(read.name)
    inode = resolver.resolve(read.at)
    if read.name in (acls.ACCESS, acls.DEFAULT):
        if inode.is_symlink:
            message = "a symbolic link has no list"
            raise NotSupported(message)
        kept = inode.access_acl if read.name == acls.ACCESS else inode.default_acl
        if kept is None:
            message = "no such list"
            raise NoAttribute(message)
        return r.BytesReply(acls.value_of(kept))
    if read.name.startswith(b"user."):
        access.require(resolver.caller, inode, R)
    if not _shown(resolver.caller, read.name) or read.name not in inode.xattrs:
        message = "no such attribute"
        raise NoAttribute(message)
    return r.BytesReply(inode.xattrs[read.name])


def _access(resolver: Resolver, read: r.Access) -> r.AttrReply:
    if read.mask & ~0o7:
        message = "unknown access bits"
        raise InvalidArgument(message)
    inode = resolver.resolve(read.at)
    access.require(resolver.caller, inode, read.mask)
    return r.AttrReply(resolver.forest.attr(inode))


# ---------------------------------------------------------------- bodies


def _body_map(state: State, resolver: Resolver, read: r.BodyMap) -> r.BodyMapReply:
    if read.offset < 0 or read.length < 0:
        message = "a negative range"
        raise InvalidArgument(message)
    end = read.offset + read.length
    try:
        inode = resolver.resolve(read.at)
    except Stale:
        gone = _leased_only(state, read)
        if gone is None:
            raise
        return r.BodyMapReply(_nameless(read), stored_chunks(state, gone, read.offset, end), 0)
    if inode.is_directory:
        message = "it is a directory"
        raise IsADirectory(message)
    if not inode.is_regular:
        message = "only a regular file has a body"
        raise InvalidArgument(message)
    access.require(resolver.caller, inode, R)
    moment_access.require_content(inode)
    content = _leased(state, inode.key, read) if read.body else inode.content
    if content is None:
        message = f"body {read.body} is not leased at version {read.lease_version}"
        raise BodyGone(message)
    chunks = stored_chunks(state, content, read.offset, end if read.body else min(end, inode.size))
    return r.BodyMapReply(resolver.forest.attr(inode), chunks, 0)


def _generations(state: State, caller: Caller, read: r.GetGenerations) -> r.GenerationsReply:
    if not 1 <= len(read.files) <= GENERATIONS_MAX:
        message = "no files, or too many"
        raise InvalidArgument(message)
    generations, resolver = [], resolver_for(state, caller, state.forest, r.PRESENT)
    for at in read.files:
        try:
            access.check_at(at)
            generations.append(resolver.resolve(at).generation)
        except NokvError:
            generations.append(0)
    return r.GenerationsReply(tuple(generations))


def _body_maps(
    state: State, version: int, cluster_ns: int, caller: Caller, read: r.BodyMaps
) -> r.BodyMapsReply:
    if not 1 <= len(read.files) <= MAPS_MAX:
        message = "no files, or too many"
        raise InvalidArgument(message)
    maps: list[r.BodyMapReply | None] = []
    for at in read.files:
        whole = r.BodyMap(at, 0, FILE_BYTES_MAX, read.at_version, foreign=read.foreign)
        try:
            reply = run(state, version, cluster_ns, caller, whole)
        except NokvError:
            reply = None
        maps.append(reply if isinstance(reply, r.BodyMapReply) else None)
    return r.BodyMapsReply(tuple(maps))


def _nameless(read: r.BodyMap) -> Attr:
    """Return the attributes of a file of which only a leased body remains."""
    mode = FileType.REGULAR << 12
    return Attr(read.at.view, read.at.inode, mode, 0, 0, 0, 0, 0, 0, 0, 0, 0)


def _leased_only(state: State, read: r.BodyMap) -> Content | None:
    """Return the leased content of a file that is gone, or None without a lease."""
    if read.at.path:
        return None
    return _leased(state, (read.at.view, read.at.inode), read)


def _leased(state: State, file: tuple[int, int], read: r.BodyMap) -> Content | None:
    """Return the content of the lease in the request, or None if the session lacks it."""
    session = state.sessions.get(read.session)
    lease = Lease(*file, read.body, read.lease_version)
    if not read.body or session is None or lease not in session.leases:
        return None
    return state.content_at((lease.view, lease.body), lease.version)


def stored_chunks(state: State, content: Content, start: int, end: int) -> tuple[r.ChunkAt, ...]:
    """Return the whole chunks that [start, end) touches."""
    first, last = start // CHUNK_BYTES, max(start, end - 1) // CHUNK_BYTES
    found = []
    for index in sorted({run.offset // CHUNK_BYTES for run in content}):
        if first <= index <= last and start < end:
            base = index * CHUNK_BYTES
            runs = window(content, base, base + CHUNK_BYTES)
            found.append(r.ChunkAt(index, _stored(state, runs, base)))
    return tuple(found)


def _stored(state: State, runs: Content, base: int) -> StoredChunk:
    names = sorted({run.object for run in runs if run.object is not None})
    objects = tuple(StoredObject(*name, *state.objects[name]) for name in names)
    extents = tuple(
        StoredExtent(
            run.offset - base,
            run.length,
            names.index(run.object) if run.object else FOREIGN if run.foreign else INLINE,
            run.object_offset,
            0,
            run.recorded,
        )
        for run in runs
    )
    return StoredChunk(objects, extents)


# ---------------------------------------------------------------- sessions, events, volume


def _session(state: State, number: int) -> Session:
    if number not in state.sessions:
        message = f"no session {number}"
        raise NotFound(message)
    return state.sessions[number]


def _sessions(state: State, cluster_ns: int, read: r.ListSessions) -> r.SessionsReply:
    first = read.after if read.above else read.after + 1
    numbers = sorted(number for number in state.sessions if number >= first)
    page: list[r.SessionReply] = []
    cut, left = 0, RANGES_PAGE_MAX
    for number in numbers[: read.limit]:
        above = read.above if number == read.after else 0
        reply = state.sessions[number].reply(above, left)
        page.append(reply)
        left -= len(reply.consumed)
        if not left:
            last = reply.consumed[-1][1]
            cut = last if state.sessions[number].published(last) else 0
            break
    more = len(page) < len(numbers)
    return r.SessionsReply(tuple(page), more, cluster_ns, cut, state.owner_epochs[-1])


def _events(
    state: State, version: int, caller: Caller, read: r.ReadEvents | r.ReadEventsBelow
) -> r.EventsReply:
    forest, root = state.forest, None
    if isinstance(read, r.ReadEvents):
        access.require(caller, forest.inodes[ROOT], R)
    else:
        access.check_at(read.root)
        root = Resolver(forest, caller).parent(read.root)
        access.require(caller, root, R | X)
        if not access.is_root(caller) and not may_reach(forest, caller, root.key):
            message = "a directory above is closed"
            raise PermissionDenied(message)
    if read.cursor < state.first_event:
        message = f"events up to {state.first_event} were trimmed"
        raise CursorTooOld(message)
    if read.cursor > version or not 1 <= read.limit <= PAGE_MAX:
        message = "a cursor that is not yet, or a page out of range"
        raise InvalidArgument(message)
    records = [record for record in state.events if record[0] > read.cursor]
    page = records[: read.limit]
    reported = (event for _, inner in page for event in inner if event.version > read.cursor)
    more = len(page) < len(records)
    cursor = page[-1][0] if more else version
    if root is None:
        return r.EventsReply(shown_events(forest, caller, reported), cursor, more)
    top = forest.inodes[ROOT]
    reserved = top.entries[RESERVED] if _has_reserved(state, top) else None
    events = events_below(forest, caller, root, reserved, reported)
    named = dict.fromkeys(key for event in events for key in _inodes_of(event))
    shown = [
        forest.inodes[key] for key in named if has_name_below(forest, caller, root, reserved, key)
    ]
    inodes = tuple(_seen(forest, caller, inode) for inode in shown)
    return r.EventsReply(events, cursor, more, _seen(forest, caller, root), inodes)


def _inodes_of(event: r.Event) -> list[Key]:
    keys = [(event.inode_view, event.inode + number) for number in range(len(event.names) or 1)]
    return keys if event.other is None else [*keys, event.other]


def _seen(forest: Forest, caller: Caller, inode: Inode) -> r.SeenInode:
    return r.SeenInode(forest.attr(inode), _permissions(caller, inode), _xattr_bytes(inode))


# ---------------------------------------------------------------- snapshots and views


def _snapshot(
    state: State, cluster_ns: int, caller: Caller, read: v.GetSnapshot
) -> v.SnapshotReply:
    snapshot = state.snapshot(read.name, cluster_ns)
    if snapshot is None:
        message = "no such snapshot"
        raise NotFound(message)
    require_open(state, caller, snapshot)
    return _snapshot_reply(state, cluster_ns, snapshot)


def _snapshot_reply(state: State, cluster_ns: int, snapshot: Snapshot) -> v.SnapshotReply:
    assert snapshot.shown.pinned is not None
    kept = (snapshot.root[0], snapshot.version)
    backups = [
        one.row.name for one in state.backups.values() if one.row.version >= snapshot.version
    ]
    return v.SnapshotReply(
        snapshot=snapshot.number,
        name=snapshot.name,
        path=snapshot.path,
        view=snapshot.root[0],
        inode=snapshot.root[1],
        version=snapshot.version,
        created_wall_ns=snapshot.created_wall_ns,
        until_cluster_ns=snapshot.until_cluster_ns,
        automatic=snapshot.automatic,
        views=len(snapshot.shown.pinned),
        clones=sum(kept in view.origins for view in state.live_views()),
        cluster_ns=cluster_ns,
        backups=len(backups),
        backup_names=tuple(backups[: v.HOLDERS_MAX]),
        maker=snapshot.maker,
        identity=snapshot.identity,
        message=snapshot.message,
        incomplete=state.marks_of(snapshot),
    )


def _snapshots(
    state: State, cluster_ns: int, caller: Caller, read: v.ListSnapshots
) -> v.SnapshotsReply:
    names = sorted(
        one.name
        for one in state.snapshots.values()
        if one.name > read.after and not one.is_over(cluster_ns) and is_open(state, caller, one)
    )
    page = names[: read.limit]
    rows = tuple(_snapshot_reply(state, cluster_ns, state.snapshots[name]) for name in page)
    return v.SnapshotsReply(rows, len(page) < len(names))


def _views(state: State, caller: Caller, read: v.ListViews) -> v.ViewsReply:
    every = [view for view in state.live_views() if view.number > read.after]
    page = every[: read.limit]
    rows = tuple(_view_reply(state, caller, view) for view in page)
    return v.ViewsReply(rows, len(page) < len(every))


def _view_reply(state: State, caller: Caller, view: View) -> v.ViewReply:
    """Return the description of a view.

    The rules leave its origin and depth open while views are flattened.
    """
    root = state.forest.inodes[state.root_of(view.number)]
    [((parent_view, parent), name)] = root.names or {((-1, 0), b"")}
    shown = access.is_root(caller) or may_reach(state.forest, caller, (parent_view, parent))
    if not shown:
        (parent_view, parent), name = (-1, 0), b""
    origin, origin_version = view.origins[0] if view.origins else (-1, 0)
    entries, size = state.forest.usage(root)
    return v.ViewReply(
        view=view.number,
        root=view.root,
        created=view.created,
        created_wall_ns=view.created_wall_ns,
        origin=origin,
        origin_version=origin_version,
        parent_view=parent_view,
        parent=parent,
        name=name,
        replaces=view.replaces,
        dead=0,
        depth=len(view.origins),
        entries=entries,
        size_bytes=size,
        path=_path(state, root) if shown else b"",
        identity=state.identity(root),
        cloned_view=state.origins[view.number].identity[0] if view.number in state.origins else -1,
    )


def _path(state: State, inode: Inode) -> bytes:
    """Return a directory's path from the root of view 0; empty if it can't be reached."""
    path = b""
    while inode.names:
        [(above, name)] = inode.names
        path = b"/" + name + path
        inode = state.forest.inodes[above]
    return path


def _volume(state: State) -> r.VolumeReply:
    if state.volume is None:
        message = "no volume yet"
        raise NotFound(message)
    v = state.volume.volume
    return r.VolumeReply(
        v.volume,
        v.kind,
        v.endpoint,
        v.bucket,
        v.prefix,
        v.region,
        v.inline_max,
        v.chunk_bytes,
        v.block_bytes,
        state.owner_epochs[-1],
        state.kms_key,
        state.mount_caches,
    )
