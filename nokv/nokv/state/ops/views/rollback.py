"""Replace the contents of a directory by a snapshot of it, or of a copy.

The name then leads to a new view. The previous state remains readable in an automatic snapshot, and
is deleted in the background when that ends.

See docs/reference/rules.md: views.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument, NotPermitted, PredicateFailed, quoted
from nokv.state.arguments import check_at, check_name
from nokv.state.context import Context, need_inode, view_of
from nokv.state.ops.attributes.set_quota import set_limits
from nokv.state.ops.delegations.write_back import need_complete
from nokv.state.ops.names.remove import find_entry, need_directory
from nokv.state.ops.names.replace_directory import replaced_at
from nokv.state.ops.views import nested_views
from nokv.state.ops.views.snapshot_clone import trusted_path
from nokv.state.store.printable import printable
from nokv.state.store.records import Nested, Snapshot
from nokv.state.tree.flags import need_no_flags_below
from nokv.state.tree.inodes import touch_directory
from nokv.state.tree.logs import add_record, move_log
from nokv.state.tree.merge_sides import cloned_of, is_sandboxed, open_snapshot, source_fields
from nokv.state.tree.other_owners import need_revertible
from nokv.state.tree.permissions import may_create, may_delete, need_mutable, need_owner
from nokv.state.tree.resolve import Found
from nokv.state.views import snapshots
from nokv.state.views.lifecycle import (
    Copy,
    detach,
    identity_of,
    make_copy,
    need_here,
    need_room,
    plan_copy,
    shown_by,
    subject_of,
)
from nokv.state.views.merge_bases import move_cloned
from nokv.state.views.snapshot_roots import move_tracks
from nokv.state.views.snapshots import need_snapshot
from nokv.state.views.touched import need_unchanged
from nokv.types.events import EventKind
from nokv.types.formats import (
    INHERITING_FORMAT,
    MERGE_FORMAT,
    OWNER_ROLLBACK_FORMAT,
    PATH_ROLLBACK_FORMAT,
    SAME_DIRECTORY_FORMAT,
    SNAPSHOT_ACCESS_FORMAT,
)
from nokv.types.logs import RecordKind
from nokv.types.views import Accept, Rollback, RolledBack


def check_arguments(op: Rollback | Accept) -> None:
    """Raise the typed error of an invalid address, name, path or lease."""
    check_at(op.parent)
    check_name(op.name)
    snapshots.check_path(op.path)
    snapshots.check_lease(op.keep_ns, may_hold=False)


def rollback(ctx: Context, op: Rollback) -> RolledBack:
    """Restore a directory from a snapshot, and keep its previous state as another snapshot."""
    parent, before = _directory(ctx, op)
    snapshot = need_snapshot(ctx.txn, op.snapshot, ctx.cluster_ns)
    if snapshot.identity != identity_of(ctx.txn, before.view, before.ino):
        if ctx.counters.format < PATH_ROLLBACK_FORMAT or snapshot.path != op.path:
            message, path = "{!r} is a snapshot of another directory, {}", printable(snapshot.path)
            hint = f"copy it to a new path: nokv clone --at {op.snapshot} {quoted(path)} NEW"
            raise InvalidArgument(message, op.snapshot, path, hint=hint)
        snapshots.need_snapshot_rights(snapshot, ctx.caller)
    done = _replace(ctx, op, parent, before, snapshot, _automatic(ctx))
    fields = {"snapshot": op.snapshot, "source_record": snapshot.snapshot, "base": snapshot.version}
    add_record(ctx, done.view, done.inode, RecordKind.ROLLBACK, before=done.name, **fields)
    return done


def accept(ctx: Context, op: Accept) -> RolledBack:
    """Replace the contents of an unchanged directory by those of a copy."""
    fields = _of_copy(ctx, op) if ctx.counters.format >= MERGE_FORMAT else {}
    done = take_copy(ctx, op, _automatic(ctx))
    if (view := view_of(ctx.txn, done.view)).incomplete:  # the caller has checked the files
        ctx.store_view(done.view, replace(view, incomplete=False))
    add_record(ctx, done.view, done.inode, RecordKind.ACCEPT, before=done.name, **fields)
    return done


def _of_copy(ctx: Context, op: Accept) -> dict[str, object]:
    """Return what the log records of an accepted copy; nothing if its snapshot is unknown."""
    snapshot = snapshots.stored(ctx.txn, op.snapshot)
    if snapshot is None:
        return {}
    cloned = cloned_of(ctx.txn, snapshot)
    first = view_of(ctx.txn, snapshot.view).created if cloned is None else cloned.created
    return {"first": first, **source_fields(ctx, snapshot, cloned)}


def _automatic(ctx: Context) -> str:
    return f"{snapshots.AUTOMATIC}{ctx.version}"


def take_copy(ctx: Context, op: Accept, name: str) -> RolledBack:
    """Apply an `Accept` without its record. The snapshot of the previous state gets `name`."""
    parent, before = _directory(ctx, op)
    since = need_snapshot(ctx.txn, op.since, ctx.cluster_ns)
    if (since.view, since.inode) != (before.view, before.ino):
        message = "the directory was replaced since the snapshot"
        raise PredicateFailed(message)
    need_unchanged(ctx, since)
    snapshot = open_snapshot(ctx.txn, ctx.caller, op.snapshot, ctx.cluster_ns)
    if snapshot.inode != before.ino:
        message = "{!r} is not a snapshot of a copy of this directory"
        raise InvalidArgument(message, op.snapshot)
    if not op.force:
        need_complete(ctx.txn, snapshot)
        if is_sandboxed(ctx.txn, snapshot):
            message = "the copy is sandboxed, and an accept would also take its git hooks"
            raise NotPermitted(message, hint="merge it instead: nokv run --merge NAME")
    done = _replace(ctx, op, parent, before, snapshot, name)
    root = need_inode(ctx.txn, done.view, done.inode)
    own = before.inode
    kept = replace(root, mode=own.mode, uid=own.uid, gid=own.gid, acls=own.acls)
    if kept != root:
        ctx.store_inode(done.view, done.inode, kept)
    return done


def _directory(ctx: Context, op: Rollback | Accept) -> tuple[Found, Found]:
    """Return the parent, and the directory to replace, whose owner the caller must be.

    Under state format 1, the caller must also be allowed to create and delete in the parent.
    """
    parent, view, ino, inode = find_entry(ctx, op)
    need_directory(inode, op)
    if ctx.counters.format < OWNER_ROLLBACK_FORMAT:
        may_delete(parent.inode, inode, ctx.caller, ctx.counters.format)
        may_create(parent.inode, ctx.caller, ctx.counters.format)
    need_owner(inode, ctx.caller)
    need_mutable(inode, "the directory")
    need_no_flags_below(ctx, view, ino)
    need_here(ctx, view)
    return parent, Found(view, ino, inode, 0)


def _replace(
    ctx: Context, op: Rollback | Accept, parent: Found, before: Found, snapshot: Snapshot, name: str
) -> RolledBack:
    """Let the name lead to a new view over a snapshot, with the identity and quota of before."""
    need_revertible(ctx, (before.view, before.ino), snapshot)
    identity = identity_of(ctx.txn, before.view, before.ino)
    subject = subject_of(ctx, before.view, before.ino, before.inode)
    path = trusted_path(ctx, op.path, subject)
    kept = snapshots.hold(ctx, name, path, subject, op.keep_ns, automatic=True)
    replaced = before.view if before.view != parent.view else None
    more = int(replaced is None) + len(snapshot.nested) - len(subject.nested)
    need_room(ctx, parent.view, parent.ino, more)
    holder = (parent.view, parent.ino, op.name)
    shown = shown_by(snapshot)
    maker = 0 if replaced is None else view_of(ctx.txn, replaced).maker
    restorer = ctx.caller.uid if ctx.counters.format >= SNAPSHOT_ACCESS_FORMAT else None
    copy = plan_copy(
        ctx, shown, holder, identity=identity, replaces=replaced, maker=maker, restorer=restorer
    )
    move_tracks(ctx, (before.view, before.ino), (copy.number, snapshot.inode))
    move_log(ctx, (before.view, before.ino), (copy.number, snapshot.inode))
    if replaced is not None:
        move_cloned(ctx, replaced, copy.number)
        ctx.successors.append((replaced, copy.number, snapshot.inode))
    for old in subject.nested:
        _note_successor(ctx, old, snapshot, copy, is_accepted=isinstance(op, Accept))
    logs: list[nested_views.Move] = []
    if ctx.counters.format >= INHERITING_FORMAT and isinstance(op, Accept):
        copy, logs = nested_views.after_accept(ctx, subject, snapshot, copy)
    elif ctx.counters.format >= INHERITING_FORMAT:
        nested_views.after_rollback(ctx, subject, snapshot, copy)
    was = ctx.usage(before.view, before.ino)
    replaces = None
    if ctx.counters.format >= SAME_DIRECTORY_FORMAT:
        since = replaced_at(ctx.txn, before.view, before.ino, before.inode)
        replaces = before.view, before.ino, since
    detach(ctx, parent.view, before.view, before.ino, before.inode)
    make_copy(ctx, copy)
    nested_views.move_logs(ctx, logs)
    touch_directory(ctx, parent.view, parent.ino, parent.inode)
    now = ctx.usage(copy.number, snapshot.inode)
    limits = was.entries_max, was.size_bytes_max
    if limits != (now.entries_max, now.size_bytes_max):  # the caller need not be root
        set_limits(ctx, copy.number, snapshot.inode, *limits)
    ctx.add_usage(
        parent.view,
        parent.ino,
        now.entries - was.entries,
        now.size_bytes - was.size_bytes,
        now.grafts - was.grafts + int(replaced is None),
    )
    ctx.emit(
        EventKind.ROLLBACK,
        *holder,
        snapshot.inode,
        to_name=op.snapshot.encode(),
        inode_view=copy.number,
        replaces=replaces,
    )
    return RolledBack(copy.number, snapshot.inode, kept.snapshot, name)


def _note_successor(
    ctx: Context, old: Nested, snapshot: Snapshot, copy: Copy, *, is_accepted: bool
) -> None:
    """Find the new view for a scope below a replaced directory.

    After a rollback, the same name may lead to what was another token's workspace at the time.
    """
    was = view_of(ctx.txn, old.view)
    for one, (number, _) in zip(snapshot.nested, copy.views[1:], strict=True) if was.scope else ():
        then = view_of(ctx.txn, one.view)
        if is_accepted:
            is_same = (one.directory, one.name, then.root) == (old.directory, old.name, was.root)
        else:
            is_same = then.scope == was.scope or then.identity == was.identity
        if is_same:
            ctx.successors.append((old.view, number, then.root))
            return


CHECKS: dict[type, Callable[[Any], None]] = {Rollback: check_arguments, Accept: check_arguments}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {Rollback: rollback, Accept: accept}
