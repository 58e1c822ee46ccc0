"""Snapshots, clones, workspaces and rollback, all of which are copies in the model."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    InvalidArgument,
    NotADirectory,
    NotFound,
    NotPermitted,
    PredicateFailed,
    ResultTooLarge,
)
from nokv.types.events import EventKind
from nokv.types.formats import (
    CLONE_MAKER_FORMAT,
    INHERITING_FORMAT,
    MERGE_FORMAT,
    OWNER_ROLLBACK_FORMAT,
    PATH_ROLLBACK_FORMAT,
    SNAPSHOT_ACCESS_FORMAT,
)
from nokv.types.limits import (
    NESTED_VIEWS_MAX,
    PINS_MAX,
    SNAPSHOT_FOREIGN_TTL_NS_MAX,
    SNAPSHOTS_MAX,
    SNAPSHOTS_PER_MAKER_MAX,
)
from nokv.types.logs import RecordKind
from nokv.types.merges import BASE_PREFIX
from nokv.types.results import Done, Reaped
from nokv.types.schedules import SCHEDULED_PREFIX
from nokv.types.values import FileType
from nokv.types.views import (
    HELD,
    Accept,
    Clone,
    CloneFirst,
    ExpireSnapshots,
    Flatten,
    Rollback,
    RolledBack,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotMade,
    SnapshotRenew,
    ViewMade,
    WorkspaceConvert,
    WorkspaceCreate,
)
from nokv_model.core import access
from nokv_model.core.access import R, Resolver, X
from nokv_model.core.snapshot_access import require_open
from nokv_model.core.state import Origin, Snapshot, State, View
from nokv_model.core.step import Step, require_here
from nokv_model.core.tree import ROOT, Forest, Inode, Key
from nokv_model.ops import logs
from nokv_model.ops.nested_views import Heritage
from nokv_model.ops.runs import retire_start

# ---------------------------------------------------------------- snapshots


def snapshot_create(step: Step, op: SnapshotCreate) -> SnapshotMade:
    """Snapshot a directory and all views below it, as they were before this command."""
    directory = Resolver(step.forest, step.caller).parent(op.at)
    access.require(step.caller, directory, R | X)
    require_may_hold(step, directory, op.ttl_ns)
    _require_few(step.forest.views_below(directory))
    if op.name in step.state.snapshots:
        message = "a snapshot of that name"
        raise AlreadyExists(message)
    until = step.cluster_ns + op.ttl_ns if op.ttl_ns != HELD else 0
    snapshot = take(step, directory, op.name, op.path, until, automatic=False)
    step.state.snapshots[op.name] = replace(snapshot, message=op.message)
    if not op.is_temporary:
        logs.add(step, directory, RecordKind.SNAPSHOT, snapshot=op.name, message=op.message)
    step.taken.add(directory.view)
    [(parent, name)] = directory.names or {(directory.key, b"")}
    place = (step.forest.inodes[parent], name)
    step.event(EventKind.SNAPSHOT, directory, place, to_name=op.name.encode())
    return _made(snapshot)


def snapshot_renew(step: Step, op: SnapshotRenew) -> SnapshotMade:
    """Replace a snapshot's lease."""
    snapshot = _own(step, op.name)
    require_may_hold(step, snapshot.shown.inodes[snapshot.root], op.ttl_ns)
    until = step.cluster_ns + op.ttl_ns if op.ttl_ns != HELD else 0
    if op.name.startswith(SCHEDULED_PREFIX):
        snapshot = replace(snapshot, automatic=False)
    return _made(step.state.renewed(snapshot, until))


def snapshot_delete(step: Step, op: SnapshotDelete) -> Done:
    """Delete a snapshot."""
    del step.state.snapshots[_own(step, op.name).name]
    return Done()


def expire_snapshots(step: Step, op: ExpireSnapshots) -> Reaped:
    """Delete snapshots whose lease is over, ordered by its end and by name."""
    over = [one for one in step.state.snapshots.values() if one.is_over(step.cluster_ns)]
    over.sort(key=lambda one: (one.until_cluster_ns, one.name))
    for snapshot in over[: op.limit]:
        del step.state.snapshots[snapshot.name]
        retire_start(step, snapshot)
    return Reaped(min(op.limit, len(over)), more=len(over) > op.limit)


def take(
    step: Step, directory: Inode, name: str, path: bytes, until: int, *, automatic: bool
) -> Snapshot:
    """Create a snapshot; raise ResultTooLarge if that exceeds a limit."""
    views = step.forest.views_below(directory)
    if len(step.state.snapshots) >= SNAPSHOTS_MAX:
        message = "the volume has too many snapshots"
        raise ResultTooLarge(message)
    maker = step.caller.uid
    made = sum(one.maker == maker for one in step.state.snapshots.values())
    if maker and made >= SNAPSHOTS_PER_MAKER_MAX:
        message = "the caller has too many snapshots"
        raise ResultTooLarge(message)
    _require_few(views)
    require_pinnable(step.state, views)
    shown = Forest(pinned=frozenset(views))
    for view in views:
        copy = step.forest.of_view(view)
        shown.inodes.update(copy.inodes)
        shown.staged.update(copy.staged)
    snapshot = Snapshot(
        number=step.version,
        name=name,
        path=path,
        root=directory.key,
        identity=step.state.identity(directory),
        version=step.version - 1,
        created_wall_ns=step.wall_ns,
        until_cluster_ns=until,
        automatic=automatic,
        shown=shown,
        maker=maker,
        place=directory.key if step.state.format >= SNAPSHOT_ACCESS_FORMAT else None,
    )
    if step.state.format >= INHERITING_FORMAT:
        snapshot = replace(snapshot, incomplete=step.state.marks_of(snapshot))
    step.state.snapshots[name] = snapshot
    return snapshot


def _made(snapshot: Snapshot) -> SnapshotMade:
    return SnapshotMade(
        snapshot.number, *snapshot.root, snapshot.version, snapshot.until_cluster_ns
    )


def known(step: Step, name: str) -> Snapshot:
    """Return a snapshot; raise NotFound if it is missing or over."""
    snapshot = step.state.snapshot(name, step.cluster_ns)
    if snapshot is None:
        message = "no such snapshot"
        raise NotFound(message)
    return snapshot


def _own(step: Step, name: str) -> Snapshot:
    """Return a snapshot if the caller created it or owned its directory."""
    snapshot = known(step, name)
    if snapshot.maker != step.caller.uid:
        _require_owner(step, snapshot.shown.inodes[snapshot.root])
    return snapshot


def require_may_hold(step: Step, directory: Inode, ttl_ns: int) -> None:
    """Raise NotPermitted if the caller may not keep a directory for so long."""
    if ttl_ns == HELD or ttl_ns > SNAPSHOT_FOREIGN_TTL_NS_MAX:
        _require_owner(step, directory)


def _require_owner(step: Step, directory: Inode) -> None:
    if not access.owns(step.caller, directory):
        message = "the directory is another's"
        raise NotPermitted(message)


def _require_few(views: list[int]) -> None:
    """Raise ResultTooLarge if there are too many views below the first one."""
    if len(views) - 1 > NESTED_VIEWS_MAX:
        message = "too many views below the directory"
        raise ResultTooLarge(message)


def require_pinnable(state: State, views: list[int]) -> None:
    """Raise ResultTooLarge if one of the views already has the maximum of pins."""
    pinned = [view for view, _, _ in state.pins]
    for snapshot in state.snapshots.values():
        pinned += snapshot.shown.pinned or ()
    if any(pinned.count(view) >= PINS_MAX for view in views):
        message = "a view has too many pins"
        raise ResultTooLarge(message)


def require_room(step: Step, parent: Inode, more: int) -> None:
    """Raise ResultTooLarge if something that is removed as a whole would contain too many views.

    That is each view which contains the parent, or an entry of a trash.
    """
    forest, up = step.forest, parent
    while more > 0:
        directories = _ancestors(forest, up)
        top = directories[-1]
        if top.key in forest.staged:
            if len(directories) > 1:
                _require_fit(forest, directories[-2], more)
            return
        if top.key == ROOT:
            return
        _require_fit(forest, top, more)
        [(above, _)] = top.names
        up = forest.inodes[above]


def _require_room_in_itself(step: Step, source: Key, parent: Inode, more: int) -> None:
    """Raise ResultTooLarge if copies of a directory into itself would give it too many views."""
    forest, up = step.forest, parent
    while True:
        directories = _ancestors(forest, up)
        if source in (one.key for one in directories):
            _require_fit(forest, forest.inodes[source], more)
            return
        if not directories[-1].names:
            return  # the root of view 0, or of a trash
        [(above, _)] = directories[-1].names
        up = forest.inodes[above]


def _ancestors(forest: Forest, directory: Inode) -> list[Inode]:
    """Return a directory and its ancestors in its view."""
    return [forest.inodes[directory.view, number] for number in forest.ancestors(directory)]


def _require_fit(forest: Forest, directory: Inode, more: int) -> None:
    if len(forest.views_below(directory)) - 1 + more > NESTED_VIEWS_MAX:
        message = "too many views below a directory above it"
        raise ResultTooLarge(message)


# ---------------------------------------------------------------- new views


def workspace_create(step: Step, op: WorkspaceCreate) -> ViewMade:
    """Create an empty directory that is a view of its own."""
    parent = step.resolver.parent(op.parent)
    access.require_makeable(step.caller, parent, op.name, step.state.format)
    access.require_unstaged(step.forest, parent)
    require_room(step, parent, 1)
    view = step.state.next_view
    root = step.make(FileType.DIRECTORY << 12 | op.mode, parent, view)
    enter(step, View(view, root.number, step.version, step.wall_ns, root.key))
    step.attach(parent, op.name, root)
    step.event(EventKind.CREATE, root, (parent, op.name))
    return ViewMade(view, root.number, step.version)


def workspace_convert(step: Step, op: WorkspaceConvert) -> ViewMade:
    """Replace a plain directory by a copy of it, which is the same directory in a new view."""
    parent, directory = _own_directory(step, op)
    _require_unplaced(directory)
    if directory.view != parent.view:
        return ViewMade(*directory.key, step.state.views[directory.view].created)
    access.require_unstaged(step.forest, parent)
    return ViewMade(*convert(step, directory).key, step.version)


def convert(step: Step, directory: Inode) -> Inode:
    """Give a plain directory a view of its own, and return its root."""
    state, forest, views = step.state, step.forest, step.forest.views_below(directory)
    [(above, name)] = directory.names
    parent = forest.inodes[above]
    _require_few(views)
    require_room(step, parent, 1)
    tops = [directory, *(forest.inodes[state.root_of(view)] for view in views[1:])]
    root = _copied(step, forest, directory, step.version - 1, state.identity(directory))
    _keep_marks(state, root.view)
    for view, old in enumerate(tops, root.view):
        state.follow(old.key, (view, old.number))
        forest.inodes[view, old.number].log = old.log
        if old is not directory and old.view in state.origins:
            state.origins[view] = state.origins.pop(old.view)
    _note_moved(step, root.view)
    step.drop(step.detach(parent, name))
    step.attach(parent, name, root)
    step.event(EventKind.ROLLBACK, root, (parent, name))
    return root


def _note_moved(step: Step, first: int) -> None:
    """Make the new views, from `first` on, the successors of the views that they copy whole."""
    state = step.state
    for new in range(first, state.next_view):
        old = state.views[new].origins[0][0]
        if state.views[old].root == state.views[new].root:
            step.successors.append((old, state.root_of(new)))


def clone(step: Step, op: Clone) -> ViewMade:
    """Create a writable copy of a directory, or of a snapshot."""
    parent = step.resolver.parent(op.parent)
    access.require_makeable(step.caller, parent, op.name, step.state.format)
    if op.snapshot:
        snapshot = known(step, op.snapshot)
        if op.snapshot_id and op.snapshot_id != snapshot.number:
            message = "another snapshot of that name"
            raise NotFound(message)
        if step.state.format >= SNAPSHOT_ACCESS_FORMAT:
            require_open(step.state, step.caller, snapshot)
        shown, version = snapshot.shown, snapshot.version
        source, record = shown.inodes[snapshot.root], snapshot.number
        place = step.forest.inodes.get(snapshot.place or snapshot.root)
    else:
        shown, version = step.forest, step.version - 1
        source = step.source_resolver(op.source).parent(op.source)
        place, record = source, logs.newest(source)
        step.taken.add(source.view)
    access.require(step.caller, source, R | X)
    if not op.snapshot and op.source.inode:
        access.require_depth(step.forest, source)
        access.require_unstaged(step.forest, source)
    access.require_unstaged(step.forest, parent)
    root = graft_copy(step, shown, source, version, parent, op.name)
    if isinstance(op, CloneFirst):
        _keep_marks(step.state, root.view)
        for new in [one for one in step.state.views.values() if one.number >= root.view]:
            is_on = step.state.views[new.origins[0][0]].has_history
            step.state.views[new.number] = replace(new, has_history=is_on)
        if not op.snapshot and step.forest.is_shown(source):
            _note_moved(step, root.view)
    elif step.state.format >= MERGE_FORMAT:
        path = step.forest.path(place)
        origin = step.state.views[root.view].inherited
        assert origin is not None
        view = (snapshot.place or snapshot.root)[0] if op.snapshot else source.view
        origin = replace(origin, is_sandboxed=op.is_sandboxed or is_sandboxed(step.state, view))
        _record(step, op, root, replace(origin, path=path, command=op.command), record)
    return ViewMade(root.view, root.number, step.version)


def _keep_marks(state: State, first: int) -> None:
    """Mark the copies of incomplete views. A moved view is no clone."""
    for copy in range(first, state.next_view):
        view = state.views[copy] = replace(state.views[copy], inherited=None)
        origin = view.origins[0][0]
        is_old = state.format < INHERITING_FORMAT  # otherwise every copy has them
        if is_old and view.root == state.views[origin].root and state.is_incomplete(origin):
            state.incomplete.add(copy)


def _origin(step: Step, shown: Forest, source: Inode, version: int) -> Origin:
    """Return the record for a new copy of a directory, without a path."""
    identity, first = step.state.identity(source), source.first or source.number
    copy = shown.clone(source, {view: view for view in shown.views_below(source)})
    return Origin(
        identity, first, b"", version, step.version, source.key, copy, uid=step.caller.uid
    )


def _record(step: Step, op: Clone, root: Inode, origin: Origin, source_record: int) -> None:
    """Note where a clone comes from, and keep its base if the command asks for that."""
    logs.add(
        step,
        root,
        RecordKind.CLONE,
        snapshot=op.snapshot,
        source=origin.path,
        source_record=source_record,
        base=origin.version,
        command=op.command,
        command_uid=step.caller.uid if op.command else 0,
    )
    if op.keep_base:
        second = replace(step, version=step.version + 1)
        name = f"{BASE_PREFIX}{second.version}"
        take(second, root, name, step.forest.path(root), HELD, automatic=True)
        origin = replace(origin, base=second.version)
    step.state.origins[root.view] = origin


def graft_copy(
    step: Step, shown: Forest, source: Inode, version: int, parent: Inode, name: bytes
) -> Inode:
    """Let a free name lead to a copy of a directory; return the copy."""
    more = len(shown.views_below(source))
    require_room(step, parent, more)
    _require_room_in_itself(step, source.key, parent, more)
    snapshots = [one for one in step.state.snapshots.values() if one.version == version]
    root = _copied(step, shown, source, version, snapshot=next(iter(snapshots), None))
    is_other_owner = source.uid != step.caller.uid and step.state.format >= CLONE_MAKER_FORMAT
    root.maker = step.caller.uid if is_other_owner else 0
    step.attach(parent, name, root)
    step.event(EventKind.CLONE, root, (parent, name))
    return root


def rollback(step: Step, op: Rollback) -> RolledBack:
    """Restore a directory from a snapshot of it."""
    parent, directory = _replaceable(step, op)
    snapshot = known(step, op.snapshot)
    if snapshot.identity != step.state.identity(directory):
        if step.state.format < PATH_ROLLBACK_FORMAT or snapshot.path != op.path:
            message = "the snapshot is of another directory"
            raise InvalidArgument(message)
        _own(step, op.snapshot)
    done = _replace(step, op, parent, directory, snapshot, f"rollback-{step.version}")
    fields = {"snapshot": op.snapshot, "source_record": snapshot.number, "base": snapshot.version}
    root = step.forest.inodes[done.view, done.inode]
    logs.add(step, root, RecordKind.ROLLBACK, before=f"rollback-{step.version}", **fields)
    return done


def accept(step: Step, op: Accept) -> RolledBack:
    """Replace the contents of a directory by those of a copy, if nothing changed since."""
    before, fields = f"rollback-{step.version}", _described(step, op)
    done = accepted(step, op, before)
    root = step.forest.inodes[done.view, done.inode]
    step.state.incomplete.discard(done.view)
    logs.add(step, root, RecordKind.ACCEPT, before=before, **fields)
    return done


def _described(step: Step, op: Accept) -> dict[str, Any]:
    """Return the fields of the record that describe the copy."""
    snapshot = step.state.snapshots.get(op.snapshot)
    if snapshot is None:
        return {}
    origin = origin_of(step.state, snapshot.root)
    first = (origin or step.state.views[snapshot.root[0]]).created
    recorded = origin if snapshot.root[0] in step.state.origins else None  # else the base is open
    return {"first": first, **source_fields(step, snapshot, recorded)}


def source_fields(step: Step, source: Snapshot, origin: Origin | None) -> dict[str, Any]:
    """Return the fields of a record that describe where accepted or merged changes come from."""
    directory = step.forest.inodes.get(source.root)
    path = step.forest.path(directory)
    fields: dict[str, Any] = {"source": path, "source_record": logs.newest(directory)}
    if origin is not None:
        fields["base"] = origin.base - 1 if origin.base else origin.version
    if (own := origin_of(step.state, source.root)) and own.command:
        fields |= {"command": own.command, "command_uid": own.uid}
    return fields


def origin_of(state: State, directory: Key) -> Origin | None:
    """Return what a directory was cloned from, or None if it is no clone."""
    view = state.views[directory[0]]
    return state.origins.get(view.number, view.inherited) if directory[1] == view.root else None


def accepted(step: Step, op: Accept, before: str) -> RolledBack:
    """Apply an Accept without a record; the snapshot `before` keeps what was there."""
    parent, directory = _replaceable(step, op)
    since = known(step, op.since)
    if since.root != directory.key or versions(since.shown, since.root) != versions(
        step.forest, directory.key
    ):
        message = "the directory has changed"
        raise PredicateFailed(message)
    snapshot = known(step, op.snapshot)
    require_open(step.state, step.caller, snapshot)
    if snapshot.root[1] != directory.number:
        message = "the snapshot is not of a copy"
        raise InvalidArgument(message)
    require_complete(step.state, snapshot, force=op.force)
    require_trusted(step.state, snapshot, force=op.force)
    done = _replace(step, op, parent, directory, snapshot, before)
    root = step.forest.inodes[done.view, done.inode]
    root.mode, root.uid, root.gid = directory.mode, directory.uid, directory.gid
    root.access_acl, root.default_acl = directory.access_acl, directory.default_acl
    return done


def is_unchanged(step: Step, directory: Inode, name: str) -> bool:
    """Whether a directory is as in a snapshot of it, which must be open to the caller."""
    since = known(step, name)
    require_open(step.state, step.caller, since)
    then = versions(since.shown, since.root)
    return since.root == directory.key and then == versions(step.forest, directory.key)


def require_complete(state: State, snapshot: Snapshot, *, force: bool) -> None:
    """Raise NotPermitted if a snapshot shows an incomplete view, unless that is forced."""
    views = snapshot.shown.views_below(snapshot.shown.inodes[snapshot.root])
    if not force and (snapshot.incomplete or any(map(state.is_incomplete, views))):
        message = "the copy is incomplete"
        raise NotPermitted(message)


def is_sandboxed(state: State, view: int) -> bool:
    """Return whether a view is a clone with the mark of a sandbox."""
    return view in state.origins and state.origins[view].is_sandboxed


def require_trusted(state: State, snapshot: Snapshot, *, force: bool) -> None:
    """Raise NotPermitted for a snapshot of a sandboxed copy, unless that is forced."""
    if not force and is_sandboxed(state, (snapshot.place or snapshot.root)[0]):
        message = "the copy is sandboxed"
        raise NotPermitted(message)


def versions(forest: Forest, top: Key) -> dict[Key, int]:
    """Return the version of a directory and of everything below it, also in other views."""
    found, waiting = {}, [top]
    while waiting:
        inode = forest.inodes[waiting.pop()]
        found[inode.key] = inode.version
        waiting += inode.entries.values()
    return found


def _replaceable(step: Step, op: Rollback | Accept) -> tuple[Inode, Inode]:
    """Return the parent and the directory that a command replaces the contents of."""
    parent, directory = _own_directory(step, op)
    step.require_no_flags_below(directory)
    _require_unplaced(directory)
    return parent, directory


def _own_directory(step: Step, op: Rollback | Accept | WorkspaceConvert) -> tuple[Inode, Inode]:
    parent = step.resolver.parent(op.parent)
    access.require(step.caller, parent, X)
    if op.name not in parent.entries:
        message = "no such name"
        raise NotFound(message)
    directory = step.forest.inodes[parent.entries[op.name]]
    if not directory.is_directory:
        message = "it is not a directory"
        raise NotADirectory(message)
    if step.state.format < OWNER_ROLLBACK_FORMAT:
        access.require_deletable_entry(step.caller, parent, directory, step.state.format)
    _require_owner(step, directory)
    access.require_flags_clear(directory, access.FROZEN)
    return parent, directory


def _require_unplaced(directory: Inode) -> None:
    if directory.shard:
        message = "another shard has its contents and snapshots"
        raise CrossesShard(message)


def _replace(
    step: Step,
    op: Rollback | Accept,
    parent: Inode,
    directory: Inode,
    snapshot: Snapshot,
    name: str,
) -> RolledBack:
    """Let the name lead to a copy of the snapshot, which is the same directory as before."""
    identity = step.state.identity(directory)
    replaces = directory.view if directory.view != parent.view else -1
    take(step, directory, name, op.path, step.cluster_ns + op.keep_ns, automatic=True)
    source = snapshot.shown.inodes[snapshot.root]
    more = len(snapshot.shown.views_below(source)) - len(step.forest.views_below(directory))
    require_room(step, parent, more + int(replaces < 0))
    origin = step.state.origins.pop(replaces, None)
    heritage = Heritage(step, directory, snapshot, is_accepted=isinstance(op, Accept))
    if replaces >= 0:
        step.successors.append((replaces, (step.state.next_view, source.number)))
    _note_nested(step, directory, snapshot, is_accepted=isinstance(op, Accept))
    step.remove(parent, op.name)
    root = _copied(
        step, snapshot.shown, source, snapshot.version, identity, replaces, snapshot=snapshot
    )
    heritage.pass_on()
    step.state.follow(directory.key, root.key)
    root.quota, root.maker, root.log = directory.quota, directory.maker, directory.log
    if origin is not None:
        step.state.origins[root.view] = origin
    step.attach(parent, op.name, root)
    step.event(EventKind.ROLLBACK, root, (parent, op.name), to_name=op.snapshot.encode())
    return RolledBack(root.view, root.number, step.version, name)


def _note_nested(step: Step, directory: Inode, snapshot: Snapshot, *, is_accepted: bool) -> None:
    """Find the successors of the views below a directory that a snapshot is about to replace."""
    state, shown = step.state, snapshot.shown

    def marks(forest: Forest, number: int) -> set[object]:
        view = state.views[number]
        [((_, parent), name)] = forest.inodes[number, view.root].names
        return {(parent, name, view.root)} if is_accepted else {view.scope, view.identity} - {0}

    nested = list(enumerate(shown.views_below(shown.inodes[snapshot.root]), state.next_view))[1:]
    for old in step.forest.views_below(directory)[1:]:
        same = [(new, one) for new, one in nested if marks(shown, one) & marks(step.forest, old)]
        step.successors += [(old, (new, state.views[one].root)) for new, one in same[:1]]


def flatten(step: Step, op: Flatten) -> Reaped:
    """Change nothing that a reader sees: the model's copies depend on nothing."""
    if op.view in step.state.views:
        step.state.views[op.view] = replace(step.state.views[op.view], is_flattened=True)
    return Reaped(0, more=False)


def _copied(
    step: Step,
    shown: Forest,
    source: Inode,
    version: int,
    identity: Key | None = None,
    replaces: int = -1,
    *,
    snapshot: Snapshot | None = None,
) -> Inode:
    """Copy a directory and everything below it into new views; return it without a name."""
    origins = shown.views_below(source)
    _require_few(origins)
    require_here(shown, source)
    by_rollback = identity is not None and step.state.format >= SNAPSHOT_ACCESS_FORMAT
    state, first = step.state, step.state.next_view
    copied = shown.clone(source, {origin: first + at for at, origin in enumerate(origins)})
    step.forest.inodes.update(copied.inodes)
    for number, origin in enumerate(origins, first):
        [root] = [i for i in copied.inodes.values() if i.view == number and _is_root(copied, i)]
        top = number == first
        view = View(
            number,
            root.number,
            step.version,
            step.wall_ns,
            identity if top and identity else root.key,
            replaces if top else -1,
            ((origin, version), *step.state.views[origin].origins),
            restorer=step.caller.uid if by_rollback else None,
            has_history=state.views[origin].has_history or not identity,
            first_inode=step.state.next_inode,
            inherited=None
            if identity
            else _origin(step, shown, shown.inodes[origin, root.number], version),
        )
        if state.format >= INHERITING_FORMAT:
            continued = state.views.get(replaces if top else origin)
            view = replace(view, line=continued.line or continued.number if continued else 0)
            if origin in state.marks_of(snapshot) if snapshot else state.is_incomplete(origin):
                state.incomplete.add(number)
        enter(step, view)
    for inode in copied.inodes.values():
        inode.version = step.version  # the copy is as new as its view
        step.state.show((inode.view, inode.body), step.version, step.cluster_ns, inode.content)
        if len(inode.names) > 1:
            step.state.linked.add(inode.number)
    return copied.inodes[first, source.number]


def _is_root(copied: Forest, inode: Inode) -> bool:
    return copied.top(inode) is inode


def enter(step: Step, view: View) -> None:
    """Add a new view; numbers increase and are never reused."""
    assert view.number == step.state.next_view
    step.state.next_view += 1
    step.state.views[view.number] = view
