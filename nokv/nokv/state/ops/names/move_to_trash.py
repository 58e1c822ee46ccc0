"""Move names to the trash, restore them, or delete them permanently.

See docs/reference/rules.md: trash.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nokv.errors import (
    CrossesView,
    InvalidArgument,
    NotFound,
    NotPermitted,
    Remedy,
    ResultTooLarge,
    Stale,
)
from nokv.state.arguments import check_at, check_name
from nokv.state.context import (
    Context,
    ancestors_of,
    is_directory,
    load_attr,
    load_dentry,
    need_inode,
    root_of,
    view_of,
)
from nokv.state.ops.names.create import place
from nokv.state.ops.names.remove import deletable, for_removal
from nokv.state.ops.names.replace_directory import put_away, take_over, take_quota
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable
from nokv.state.store.records import Inode, Usage
from nokv.state.tree.flags import need_no_flags_below
from nokv.state.tree.inodes import announce, touch_directory
from nokv.state.tree.other_owners import need_removable
from nokv.state.tree.permissions import X, may_create, need
from nokv.state.tree.reachability import is_left_to_owner, may_reach
from nokv.state.tree.resolve import Found, resolve_parent
from nokv.state.tree.token_cover import cover_of
from nokv.state.tree.trash import (
    Entry,
    discard,
    due_trashes,
    entries_of,
    keep_ns,
    load_entry,
    move,
    need_entry,
    remove_entry,
    settle,
    settle_before_move,
    take_entry,
    views_ending,
    weight,
)
from nokv.state.views.expired_copies import retire_start_of, revive_start
from nokv.state.views.lifecycle import need_room
from nokv.types.commands import RemoveTree
from nokv.types.events import EventKind
from nokv.types.formats import LASTING_TRASH_FORMAT
from nokv.types.results import Done, Made, Published, Reaped
from nokv.types.trash import (
    TRASH_EMPTY_MAX,
    TRASH_KEEP_NS_MAX,
    EmptyTrash,
    ExpireTrash,
    KeepTrash,
    RestoreTrash,
    Trash,
    Trashed,
)
from nokv.types.values import At, Caller

STEP_MAX = 65_536
"""Limit of entries that one `ExpireTrash` may remove."""

VIEWS_A_STEP = 4096
"""`ExpireTrash` and `EmptyTrash` stop after the entry that brings them to this many deleted
views."""


# ---------------------------------------------------------------- arguments


def check_trash(op: Trash) -> None:
    """Raise the typed error of an invalid address or name."""
    check_at(op.parent)
    check_name(op.name)


def check_restore(op: RestoreTrash) -> None:
    """Raise the typed error of an invalid address or name."""
    if op.parent is not None:
        check_at(op.parent)
    if op.name:
        check_name(op.name)


def check_empty(op: EmptyTrash) -> None:
    """Raise ResultTooLarge for more entries than one command may remove."""
    if len(op.entries) > TRASH_EMPTY_MAX:
        message = f"{len(op.entries)} entries; {TRASH_EMPTY_MAX} are removed at a time"
        raise ResultTooLarge(message)


def check_keep(op: KeepTrash) -> None:
    """Raise InvalidArgument for a retention outside its limits."""
    if not 0 <= op.keep_ns <= TRASH_KEEP_NS_MAX:
        message = f"a retention of {op.keep_ns} ns"
        raise InvalidArgument(message, hint="at most a hundred years")


def check_expire(op: ExpireTrash) -> None:
    """Raise InvalidArgument for a step outside its limits."""
    if not 1 <= op.limit <= STEP_MAX:
        message = f"a step of {op.limit} entries; 1 to {STEP_MAX}"
        raise InvalidArgument(message)


# ---------------------------------------------------------------- commands of users


def trash(ctx: Context, op: Trash) -> Trashed:
    """Move a name and everything below it to the trash of its view."""
    parent, view, ino, inode = deletable(ctx, RemoveTree(op.parent, op.name))
    _need_reachable(ctx, parent)
    if is_directory(inode) and inode.children:
        need_removable(ctx, (view, ino), for_removal(ctx, parent, view, inode))
        need_no_flags_below(ctx, view, ino)
    dentry = load_dentry(ctx.txn, parent.view, parent.ino, op.name)
    assert dentry is not None, "an entry that may be deleted"
    if view != parent.view:
        retire_start_of(ctx, view, op.name, keep_ns(ctx.txn))
    number, less = discard(ctx, parent, op.parent, op.name, dentry, inode)
    announce(ctx, EventKind.REMOVE, parent, op.name, ino, inode, inode_view=dentry.view)
    ctx.add_usage(parent.view, parent.ino, -less.entries, -less.size_bytes, -less.grafts)
    return Trashed(parent.view, number)


def _need_reachable(ctx: Context, parent: Found) -> None:
    if ancestors_of(ctx.txn, parent.view, parent.ino)[-1] != root_of(ctx.txn, parent.view):
        message = "a staged tree has no trash, and nothing comes back into one"
        raise CrossesView(message)


def restore(ctx: Context, op: RestoreTrash) -> Made | Published:
    """Restore an entry, to its old place by default."""
    if op.exchange:
        return _exchange(ctx, op)
    entry = need_entry(ctx.txn, op.view, op.trash)
    _need_restorable(ctx, entry)
    name = op.name or entry.record.name
    parent = _target(ctx, op, entry, lambda at: place(ctx, at, name))
    settle_before_move(ctx, entry.inode)
    more = weight(ctx.txn, entry.node, entry.inode, is_graft=entry.is_graft)
    need_room(ctx, parent.view, parent.ino, more.grafts)
    _put_back(ctx, entry, parent, parent.inode, name)
    ctx.add_usage(parent.view, parent.ino, more.entries, more.size_bytes, more.grafts)
    settle(ctx, entry.view)
    ino, view = entry.node[1], entry.dentry.view
    announce(ctx, EventKind.MOVE_IN, parent, name, ino, entry.inode, inode_view=view)
    attr = load_attr(ctx.txn, *entry.node)
    assert attr is not None
    return Made(attr)


def _exchange(ctx: Context, op: RestoreTrash) -> Published:
    """Restore an entry over an existing name, and move the old contents to the trash.

    An existing directory keeps its identity and gets the contents of the entry.
    """
    entry = need_entry(ctx.txn, op.view, op.trash)
    _need_restorable(ctx, entry)
    name = op.name or entry.record.name
    at = At(entry.view, entry.record.directory) if op.parent is None else op.parent
    find = partial(resolve_parent, ctx.txn, ctx.caller, ctx.session_id)
    parent = _target(ctx, op, entry, find)
    need(parent.inode, ctx.caller, X)
    dentry = load_dentry(ctx.txn, parent.view, parent.ino, name)
    before, freed = None, Usage(0, 0)
    if dentry is None:
        may_create(parent.inode, ctx.caller, ctx.counters.format)
    else:
        before = put_away(ctx, parent, at, name, dentry, to_trash=True)
        freed = before.freed
        entry = need_entry(ctx.txn, op.view, op.trash)  # the name may have led to the same file
    stays = before is not None and is_directory(before.inode) and is_directory(entry.inode)
    settle_before_move(ctx, entry.inode)
    more = weight(ctx.txn, entry.node, entry.inode, is_graft=entry.is_graft)
    need_room(ctx, parent.view, parent.ino, more.grafts - freed.grafts)
    _put_back(ctx, entry, parent, need_inode(ctx.txn, parent.view, parent.ino), name)
    if stays:
        assert before is not None
        inode = need_inode(ctx.txn, *entry.node)
        ctx.store_inode(*entry.node, take_over(ctx, before, *entry.node, inode))
        take_quota(ctx, before, *entry.node)
    ctx.add_usage(  # one update, so that quotas see the total change
        parent.view,
        parent.ino,
        more.entries - freed.entries,
        more.size_bytes - freed.size_bytes,
        more.grafts - freed.grafts,
    )
    settle(ctx, entry.view)
    ctx.emit(
        EventKind.MOVE_IN,
        parent.view,
        parent.ino,
        name,
        entry.node[1],
        size=entry.inode.size,
        generation=entry.inode.generation,
        inode_view=entry.dentry.view,
        replaces=before.event if before is not None and stays else None,
    )
    attr = load_attr(ctx.txn, *entry.node)
    replaced = None if before is None else before.reply
    return Published(entry.node[1], ctx.version, entry.inode.size, 0, attr, replaced)


def _put_back(ctx: Context, entry: Entry, parent: Found, directory: Inode, name: bytes) -> None:
    """Move an entry from the trash to a free name. `directory` is the current inode of `parent`."""
    hidden = take_entry(ctx, entry)
    ctx.put_dentry(parent.view, parent.ino, name, entry.dentry)
    nlink = int(is_directory(entry.inode))
    touch_directory(ctx, parent.view, parent.ino, directory, children=1, nlink=nlink)
    move(ctx, entry.view, entry.dentry, entry.inode, hidden, (parent.ino, name))
    if entry.is_graft and parent.ino == entry.record.directory:
        revive_start(ctx, entry.node[0])


def _target(ctx: Context, op: RestoreTrash, entry: Entry, find: Callable[[At], Found]) -> Found:
    """Return the directory to restore the entry to. Raises NotFound if its old one is gone."""
    if op.parent is not None:
        parent = find(op.parent)
    else:
        message = "the directory of {} is gone"
        gone = NotFound(message, printable(entry.record.path), hint=Remedy.RESTORE_ELSEWHERE)
        outlives_view = ctx.counters.format >= LASTING_TRASH_FORMAT
        root = view_of(ctx.txn, entry.view).root
        if outlives_view and not may_reach(ctx.txn, Caller(), entry.view, root):
            raise gone
        try:
            parent = find(At(entry.view, entry.record.directory))
        except Stale:
            raise gone from None
    if parent.view != entry.view:
        message = "entry {}-{} is in the trash of another view"
        hint = f"restore it with: nokv trash restore {entry.view}-{entry.trash}"
        raise CrossesView(message, entry.view, entry.trash, hint=hint)
    _need_reachable(ctx, parent)
    return parent


def _need_restorable(ctx: Context, entry: Entry) -> None:
    if not is_left_to_owner(ctx.txn, ctx.caller, entry.view, entry.record, entry.inode):
        _need_own(ctx, entry)


def _need_own(ctx: Context, entry: Entry) -> None:
    if not is_own(ctx.txn, ctx.caller, entry):
        message = f"entry {entry.view}-{entry.trash} of the trash is another user's"
        raise NotPermitted(message)


def is_own(source: Source, caller: Caller, entry: Entry) -> bool:
    """Whether the caller is root, moved the entry to the trash, or owns its inode.

    A token has only the entries in its scopes that its user has moved there.
    """
    cover = cover_of(source, caller)
    if cover is not None:
        return caller.uid == entry.record.uid and cover.reaches(caller, entry.view)
    return caller.uid in (0, entry.record.uid, entry.inode.uid)


def empty(ctx: Context, op: EmptyTrash) -> Reaped:
    """Delete entries permanently. Stops once about VIEWS_A_STEP views were deleted with them."""
    removed = ended = 0
    more = False
    for view, number in op.entries:
        entry = load_entry(ctx.txn, view, number)
        if entry is None:
            continue
        if ended >= VIEWS_A_STEP:
            more = True
            break
        _need_own(ctx, entry)
        ended += views_ending(ctx, entry)
        remove_entry(ctx, entry)
        removed += 1
    for view in sorted({view for view, _ in op.entries if 0 <= view < 2**64}):
        settle(ctx, view)
    return Reaped(removed, more)


def keep(ctx: Context, op: KeepTrash) -> Done:
    """Set how long the volume keeps deleted entries, including those already in the trash."""
    if ctx.caller.uid:
        message = "only root says for how long the trash is kept"
        raise NotPermitted(message)
    ctx.txn.set_row(Family.META, keys.TRASH, ctx.txn.encode(op.keep_ns))
    return Done()


# ---------------------------------------------------------------- commands of the leader


def expire(ctx: Context, op: ExpireTrash) -> Reaped:
    """Delete up to `limit` entries whose retention has ended, with about VIEWS_A_STEP views."""
    due = ctx.cluster_ns - keep_ns(ctx.txn)
    removed = ended = 0
    while (view := next(due_trashes(ctx.txn, due), None)) is not None:
        before = removed
        for entry in entries_of(ctx.txn, view):
            if entry.record.cluster_ns > due:
                break
            if removed == op.limit or ended >= VIEWS_A_STEP:
                settle(ctx, view)
                return Reaped(removed, more=True)
            ended += views_ending(ctx, entry)
            remove_entry(ctx, entry)
            removed += 1
        assert removed > before, f"the oldest entry in the trash of view {view} is younger"
        settle(ctx, view)
    return Reaped(removed, more=False)


CHECKS: dict[type, Callable[[Any], None]] = {
    Trash: check_trash,
    RestoreTrash: check_restore,
    EmptyTrash: check_empty,
    KeepTrash: check_keep,
    ExpireTrash: check_expire,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    Trash: trash,
    RestoreTrash: restore,
    EmptyTrash: empty,
    KeepTrash: keep,
    ExpireTrash: expire,
}
