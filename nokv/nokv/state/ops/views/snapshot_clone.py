"""Snapshots, clones and workspaces (docs/reference/rules.md: views).

Their cost depends on the number of views below the directory, not on the number of files. A
snapshot pins these views. A clone creates a view for each of them.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

from msgspec.structs import replace

from nokv.errors import CrossesView, InvalidArgument, NotADirectory, NotFound
from nokv.state.arguments import check_at, check_name
from nokv.state.context import (
    DIRECTORY,
    Context,
    ancestors_of,
    is_directory,
    need_inode,
    root_of,
    view_of,
)
from nokv.state.ops.names.create import place
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import PinnedSource
from nokv.state.store.records import Cloned, Inode, Snapshot, View
from nokv.state.tree.acl import inherited
from nokv.state.tree.inodes import touch_directory
from nokv.state.tree.logs import add_record, check_text, newest_record
from nokv.state.tree.permissions import (
    PERMISSIONS,
    R,
    X,
    inherit,
    need,
)
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.resolve import Found, resolve
from nokv.state.tree.snapshot_access import need_open
from nokv.state.tree.token_cover import cover_of
from nokv.state.tree.trash import keep_ns
from nokv.state.views import snapshots
from nokv.state.views.expired_copies import retire_start
from nokv.state.views.lifecycle import (
    Copy,
    Shown,
    first_number,
    identity_of,
    make_copy,
    need_room,
    need_room_in_itself,
    nested_below,
    plan_copy,
    put_graft,
    shown_by,
    subject_of,
)
from nokv.state.views.merge_bases import base_name, load_cloned, store_cloned
from nokv.state.views.snapshot_roots import place_of
from nokv.state.views.snapshots import need_snapshot
from nokv.types.events import EventKind
from nokv.types.formats import (
    CLONE_MAKER_FORMAT,
    LOGGED_TOKEN_FORMAT,
    MERGE_FORMAT,
    SNAPSHOT_ACCESS_FORMAT,
)
from nokv.types.logs import RecordKind
from nokv.types.merges import Region
from nokv.types.results import Done, Reaped
from nokv.types.values import At, Caller
from nokv.types.views import (
    HELD,
    Clone,
    CloneFirst,
    ExpireSnapshots,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotMade,
    SnapshotRenew,
    ViewMade,
    WorkspaceCreate,
)

STEP_MAX = 65_536
"""Limit of snapshots that one `ExpireSnapshots` may delete."""

PINS_A_STEP = 4096
"""`ExpireSnapshots` stops after the snapshot that brings it to this many deleted pins."""


# ---------------------------------------------------------------- snapshots


def check_snapshot_create(op: SnapshotCreate) -> None:
    """Raise the typed error of an invalid address, name, path or lease."""
    check_at(op.at)
    snapshots.check_name(op.name)
    snapshots.check_path(op.path)
    snapshots.check_lease(op.ttl_ns, may_hold=True)
    check_text(op.message.encode(), "the message")


def check_snapshot_renew(op: SnapshotRenew) -> None:
    """Raise InvalidArgument for an invalid lease."""
    snapshots.check_lease(op.ttl_ns, may_hold=True)


def snapshot_create(ctx: Context, op: SnapshotCreate) -> SnapshotMade:
    """Create a snapshot of a directory and all views below it, as they were before this command."""
    found = readable(ctx, op.at, session=0)
    snapshots.need_may_hold(found.inode.uid, ctx.caller, op.ttl_ns)
    ctx.needs_complete = found.view
    subject = subject_of(ctx, found.view, found.ino, found.inode)
    path = trusted_path(ctx, op.path, subject)
    made = snapshots.hold(ctx, op.name, path, subject, op.ttl_ns, message=op.message)
    if not op.is_temporary:
        kind = RecordKind.SNAPSHOT
        add_record(ctx, found.view, found.ino, kind, snapshot=op.name, message=op.message)
    _announce_snapshot(ctx, found, op.name)
    return snapshots.made(made)


def trusted_path(ctx: Context, path: bytes, subject: snapshots.Subject) -> bytes:
    """Return the stated path, or the true one if a token states one where it may not write.

    Clients find snapshots by their paths. Only shard 0 knows the paths of the volume.
    """
    cover = cover_of(ctx.txn, ctx.caller)
    if cover is None or ctx.counters.shard:
        return path
    is_own = cover.has_path(path, to_write=True) and b".." not in path.split(b"/")
    return path if is_own else path_of(ctx.txn, subject.view, subject.ino)


def snapshot_renew(ctx: Context, op: SnapshotRenew) -> SnapshotMade:
    """Restart the lease of a snapshot."""
    snapshot = need_snapshot(ctx.txn, op.name, ctx.cluster_ns)
    snapshots.need_snapshot_rights(snapshot, ctx.caller)
    snapshots.need_may_hold(snapshot.owner, ctx.caller, op.ttl_ns)
    return snapshots.made(snapshots.renew(ctx, op.name, snapshot, op.ttl_ns))


def snapshot_delete(ctx: Context, op: SnapshotDelete) -> Done:
    """Delete a snapshot."""
    snapshot = need_snapshot(ctx.txn, op.name, ctx.cluster_ns)
    snapshots.need_snapshot_rights(snapshot, ctx.caller)
    snapshots.let_go(ctx, op.name, snapshot)
    return Done()


def check_expire(op: ExpireSnapshots) -> None:
    """Raise InvalidArgument for a step outside its limits."""
    if not 1 <= op.limit <= STEP_MAX:
        message = f"a step of {op.limit} snapshots; 1 to {STEP_MAX}"
        raise InvalidArgument(message)


def expire_snapshots(ctx: Context, op: ExpireSnapshots) -> Reaped:
    """Delete up to `limit` snapshots whose lease has ended, with about PINS_A_STEP pins."""
    found = list(islice(snapshots.over(ctx.txn, ctx.cluster_ns), op.limit + 1))
    removed = pins = 0
    for name in found[: op.limit]:
        one = snapshots.stored(ctx.txn, name)
        assert one is not None, f"the lease of snapshot {name}, which does not exist"
        assert snapshots.is_over(one, ctx.cluster_ns), f"snapshot {name} is not over"
        if not retire_start(ctx, name, one, keep_ns(ctx.txn)):
            snapshots.let_go(ctx, name, one)
        pins += 1 + len(one.nested)
        removed += 1
        if pins >= PINS_A_STEP:
            break
    return Reaped(removed, more=removed < len(found))


def readable(ctx: Context, at: At, *, session: int) -> Found:
    """Return a directory that the caller may list and search."""
    found = resolve(ctx.txn, ctx.caller, session, at)
    if not is_directory(found.inode):
        message = "not a directory"
        raise NotADirectory(message)
    need(found.inode, ctx.caller, R | X)
    return found


def _announce_snapshot(ctx: Context, found: Found, name: str) -> None:
    """Record the event at the entry that leads to the directory, or for `/` at the root itself."""
    view, directory, entry = found.view, found.inode.parent, found.inode.name
    if found.ino == root_of(ctx.txn, view):
        view, directory, entry = view_of(ctx.txn, view).holder or (view, found.ino, b"")
    ctx.emit(
        EventKind.SNAPSHOT,
        view,
        directory,
        entry,
        found.ino,
        to_name=name.encode(),
        inode_view=found.view,
    )


# ---------------------------------------------------------------- clones and workspaces


def check_clone(op: Clone) -> None:
    """Raise the typed error of an invalid address or name."""
    check_at(op.source)
    check_at(op.parent)
    check_name(op.name)
    check_text(op.command, "the command line")
    if isinstance(op, CloneFirst) and (op.keep_base or op.command or op.is_sandboxed):
        message = "a clone that is part of a move has no base, command line or sandbox"
        raise InvalidArgument(message)


def clone(ctx: Context, op: Clone) -> ViewMade:
    """Create a writable copy of a directory, from its current state or from a snapshot."""
    txn, created = ctx.txn, ctx.version
    ctx.counters.version += op.keep_base
    parent = place(ctx, op.parent, op.name)
    snapshot = _snapshot_of(ctx, op) if op.snapshot else None
    if snapshot is not None:
        if ctx.counters.format >= SNAPSHOT_ACCESS_FORMAT:
            need_open(txn, ctx.caller, snapshot, op.snapshot)
        shown = shown_by(snapshot)
        root = need_inode(PinnedSource(txn, shown.version), shown.view, shown.ino)
        need(root, ctx.caller, R | X)
        need_reachable(ctx, parent)
    else:
        source = readable(ctx, op.source, session=ctx.source_session(op.source))
        if op.source.inode:  # otherwise it lies in the trash
            need_reachable(ctx, source)
        need_reachable(ctx, parent)
        ctx.needs_complete = source.view
        nested = nested_below(ctx, source.view, source.ino)
        shown, root = Shown(source.view, source.ino, created - 1, nested), source.inode
    is_moved = isinstance(op, CloneFirst)
    copy = add_clone(ctx, shown, root, parent, op.name, moved=is_moved)
    if is_moved and snapshot is None and may_reach(txn, Caller(), shown.view, shown.ino):
        sources = shown.view, *(one.view for one in shown.nested)
        for old, (new, record) in zip(sources, copy.views, strict=True):
            if record.root == view_of(txn, old).root:
                ctx.successors.append((old, new, record.root))
    if ctx.counters.format >= MERGE_FORMAT and not is_moved:
        _record_origin(ctx, op, snapshot, shown, root, copy)
    return ViewMade(copy.number, shown.ino, created)


def add_clone(
    ctx: Context, shown: Shown, root: Inode, parent: Found, name: bytes, *, moved: bool = False
) -> Copy:
    """Create a copy under a free name, with its event. `root` is the inode that is copied."""
    more = 1 + len(shown.nested)
    need_room(ctx, parent.view, parent.ino, more)
    need_room_in_itself(ctx, (shown.view, shown.ino), parent.view, parent.ino, more)
    holder = (parent.view, parent.ino, name)
    is_other_owner = root.uid != ctx.caller.uid and ctx.counters.format >= CLONE_MAKER_FORMAT
    copy = plan_copy(ctx, shown, holder, maker=ctx.caller.uid if is_other_owner else 0, moved=moved)
    make_copy(ctx, copy)
    touch_directory(ctx, parent.view, parent.ino, parent.inode, children=1, nlink=1)
    inside = ctx.usage(copy.number, shown.ino)
    entries, grafts = inside.entries + 1, inside.grafts + 1
    ctx.add_usage(parent.view, parent.ino, entries, inside.size_bytes, grafts)
    ctx.emit(EventKind.CLONE, *holder, shown.ino, inode_view=copy.number)
    return copy


def _record_origin(
    ctx: Context, op: Clone, snapshot: Snapshot | None, shown: Shown, root: Inode, copy: Copy
) -> None:
    """Record what a clone was made from, begin its log, and keep its base if that is wanted."""
    txn, uid, created = ctx.txn, ctx.caller.uid, ctx.version
    if snapshot is None:
        there = shown.view, shown.ino
        identity, record = identity_of(txn, *there), newest_record(txn, *there)
    else:
        there, identity, record = place_of(txn, snapshot), snapshot.identity, snapshot.snapshot
    path, grant = path_of(txn, *there), ctx.caller.grant
    name = grant.name if grant and ctx.counters.format >= LOGGED_TOKEN_FORMAT else ""
    add_record(
        *(ctx, copy.number, shown.ino, RecordKind.CLONE),
        snapshot=op.snapshot,
        source=path,
        source_record=record,
        base=shown.version,
        command=op.command,
        command_uid=uid if op.command else 0,
        token=name,
    )
    base = 0
    if op.keep_base:
        ctx.settle_usage()
        txn.version = base = created + 1
        subject = subject_of(ctx, copy.number, shown.ino, root)
        own_path = path_of(txn, copy.number, shown.ino)
        snapshots.hold(ctx, base_name(base), own_path, subject, HELD, automatic=True)
    number, regions = first_number(shown.ino, root), _origins(copy)
    cloned = Cloned(identity, path, number, shown.version, regions, created, uid, op.command, base)
    above = load_cloned(txn, there[0])
    is_marked = op.is_sandboxed or (above is not None and above.is_sandboxed)
    cloned = replace(cloned, is_sandboxed=is_marked, token_name=name)
    store_cloned(ctx, copy.number, replace(cloned, token=ctx.caller.token))


def _origins(copy: Copy) -> tuple[Region, ...]:
    """Return the state that a new copy shows, as the regions that its views pin."""
    index = {number: at for at, (number, _) in enumerate(copy.views)}
    regions: list[Region] = []
    for number, view in copy.views:
        assert view.origin is not None, f"copy {number} has no origin"
        assert view.holder is not None, f"copy {number} has no entry"
        entry = (index[view.holder[0]], *view.holder[1:]) if regions else (-1, 0, b"")
        regions.append(Region(view.origin, view.root, view.origin_version, *entry))
    return tuple(regions)


def _snapshot_of(ctx: Context, op: Clone) -> Snapshot:
    """Return the snapshot to clone. Raises NotFound."""
    snapshot = need_snapshot(ctx.txn, op.snapshot, ctx.cluster_ns)
    if op.snapshot_id not in (0, snapshot.snapshot):
        message = f"snapshot {op.snapshot!r} is another one than was looked up: it was made since"
        raise NotFound(message, hint="look at it, and try again")
    return snapshot


def check_workspace(op: WorkspaceCreate) -> None:
    """Raise the typed error of an invalid address, name or mode."""
    check_at(op.parent)
    check_name(op.name)
    if not 0 <= op.mode <= PERMISSIONS:
        message = f"mode {op.mode:o}"
        raise InvalidArgument(message)


def workspace_create(ctx: Context, op: WorkspaceCreate) -> ViewMade:
    """Create an empty directory that is a view of its own."""
    parent = place(ctx, op.parent, op.name)
    need_reachable(ctx, parent)
    need_room(ctx, parent.view, parent.ino, 1)
    mode, gid = inherit(parent.inode, ctx.caller, DIRECTORY | op.mode)
    mode, acls = inherited(parent.inode, mode, 0)
    now, number, ino = ctx.wall_ns, ctx.new_view(), ctx.new_inode()
    record = View(
        ino,
        ctx.version,
        holder=(parent.view, parent.ino, op.name),
        created_wall_ns=now,
        identity=(number, ino),
    )
    put_graft(ctx, number, record)
    root = Inode(mode, ctx.caller.uid, gid, 2, 0, now, now, now, 0, acls=acls)
    ctx.store_inode(number, ino, root)
    touch_directory(ctx, parent.view, parent.ino, parent.inode, children=1, nlink=1)
    ctx.add_usage(parent.view, parent.ino, 1, 0, 1)
    ctx.counters.files += 1
    ctx.emit(EventKind.CREATE, parent.view, parent.ino, op.name, ino, inode_view=number)
    return ViewMade(number, ino, ctx.version)


def need_reachable(ctx: Context, found: Found) -> None:
    """Raise CrossesView for a directory in a staged tree."""
    if ancestors_of(ctx.txn, found.view, found.ino)[-1] != root_of(ctx.txn, found.view):
        message = "a staged tree has no views, and none is made of it"
        raise CrossesView(message)


CHECKS: dict[type, Callable[[Any], None]] = {
    SnapshotCreate: check_snapshot_create,
    SnapshotRenew: check_snapshot_renew,
    Clone: check_clone,
    CloneFirst: check_clone,
    WorkspaceCreate: check_workspace,
    ExpireSnapshots: check_expire,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    SnapshotCreate: snapshot_create,
    SnapshotRenew: snapshot_renew,
    SnapshotDelete: snapshot_delete,
    ExpireSnapshots: expire_snapshots,
    Clone: clone,
    CloneFirst: clone,
    WorkspaceCreate: workspace_create,
}
