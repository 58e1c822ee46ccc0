"""Remove names: unlink, rmdir and whole trees (docs/reference/rules.md: removing)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import IsADirectory, NotADirectory, NotEmpty, NotFound
from nokv.state.context import (
    Context,
    enter,
    is_directory,
    is_symlink,
    load_dentry,
    need_inode,
    view_of,
)
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Inode, Usage
from nokv.state.tree.directories import count_names, searchable
from nokv.state.tree.flags import need_no_flags_below
from nokv.state.tree.inodes import announce, destroy, drop_name, touch_directory
from nokv.state.tree.other_owners import need_removable
from nokv.state.tree.permissions import X, may_delete, need
from nokv.state.tree.reserved import is_for_private_copies
from nokv.state.tree.resolve import Found, resolve_parent
from nokv.state.tree.token_cover import Above
from nokv.state.views.lifecycle import detach, detach_tree, kill
from nokv.types.commands import RemoveTree, Rmdir, Unlink
from nokv.types.events import EventKind
from nokv.types.formats import REMOVAL_TIME_FORMAT
from nokv.types.results import Done
from nokv.types.views import Accept, Rollback, WorkspaceConvert


def removed(ctx: Context) -> Done:
    """Return the result of a command that removed or moved a name."""
    return Done(ctx.wall_ns if ctx.counters.format >= REMOVAL_TIME_FORMAT else 0)


Named = Unlink | Rmdir | RemoveTree | Rollback | Accept | WorkspaceConvert


def find_entry(ctx: Context, op: Named) -> tuple[Found, int, int, Inode]:
    """Return the parent and the (view, inode, record) of an entry that the caller may look up."""
    try:
        parent = resolve_parent(ctx.txn, ctx.caller, ctx.session_id, op.parent)
        need(parent.inode, ctx.caller, X)
    except Above as above:  # `scopes/needs.py` has admitted the entry, which is a write scope
        parent = Found(*above.place, need_inode(ctx.txn, *above.place), 0)
    return parent, *_entry_in(ctx, parent, op)


def _entry_in(ctx: Context, parent: Found, op: Named) -> tuple[int, int, Inode]:
    dentry = load_dentry(ctx.txn, parent.view, parent.ino, op.name)
    if dentry is None:
        raise NotFound("{}: no such file or directory", printable_at(op.parent, op.name))
    view, ino = enter(parent.view, dentry)
    return view, ino, need_inode(ctx.txn, view, ino)


def deletable(ctx: Context, op: Rmdir | RemoveTree) -> tuple[Found, int, int, Inode]:
    """Return the parent and the (view, inode, record) of an entry that the caller may remove."""
    parent, view, ino, inode = find_entry(ctx, op)
    may_delete(parent.inode, for_removal(ctx, parent, view, inode), ctx.caller, ctx.counters.format)
    return parent, view, ino, inode


def for_removal(ctx: Context, parent: Found, view: int, inode: Inode) -> Inode:
    """Return an entry's inode for the checks of a removal: a clone's maker counts as its owner."""
    made = view != parent.view and view_of(ctx.txn, view).maker == ctx.caller.uid
    return replace(inode, uid=ctx.caller.uid) if made else inode


def need_directory(inode: Inode, op: Named) -> None:
    """Raise NotADirectory if an entry is not a directory."""
    if not is_directory(inode):
        raise NotADirectory("{} is not a directory", printable_at(op.parent, op.name))


def unlink(ctx: Context, op: Unlink) -> Done:
    """Remove a name that is not a directory. The inode is deleted with its last name."""
    parent = searchable(ctx, op.parent)
    view, ino, inode = _entry_in(ctx, parent, op)
    may_delete(parent.inode, for_removal(ctx, parent, view, inode), ctx.caller, ctx.counters.format)
    if is_directory(inode):
        raise IsADirectory("{} is a directory", printable_at(op.parent, op.name))
    if is_symlink(inode):
        ctx.txn.walks.clear()
    ctx.delete_dentry(parent.view, parent.ino, op.name)
    count_names(ctx, parent.view, parent.ino, -1, -inode.size)
    drop_name(ctx, parent.view, ino, inode, parent.ino)
    announce(ctx, EventKind.REMOVE, parent, op.name, ino, inode)
    return removed(ctx)


def rmdir(ctx: Context, op: Rmdir) -> Done:
    """Remove an empty directory."""
    parent, view, ino, inode = deletable(ctx, op)
    need_directory(inode, op)
    if inode.children:
        raise NotEmpty("{}: directory not empty", printable_at(op.parent, op.name))
    remove_empty(ctx, parent, op.name, view, ino, inode)
    return removed(ctx)


def remove_empty(
    ctx: Context, parent: Found, name: bytes, view: int, ino: int, inode: Inode
) -> None:
    """Remove a directory that the caller has checked."""
    _take_directory(ctx, parent, name)
    ctx.add_usage(parent.view, parent.ino, -1, 0, -int(view != parent.view))
    end_empty(ctx, parent.view, view, ino, inode)
    announce(ctx, EventKind.REMOVE, parent, name, ino, inode, inode_view=view)


def remove_tree(ctx: Context, op: RemoveTree) -> Done:
    """Detach a directory and everything below it. `Reap` deletes them in the background."""
    parent, view, ino, inode = deletable(ctx, op)
    need_directory(inode, op)
    need_removable(ctx, (view, ino), for_removal(ctx, parent, view, inode))
    if view == parent.view or not is_for_private_copies(ctx.txn, parent.view, parent.inode):
        need_no_flags_below(ctx, view, ino)
    freed = take_tree(ctx, parent, op.name, view, ino, inode)
    ctx.add_usage(parent.view, parent.ino, -freed.entries, -freed.size_bytes, -freed.grafts)
    announce(ctx, EventKind.REMOVE, parent, op.name, ino, inode, inode_view=view)
    return removed(ctx)


def end_empty(ctx: Context, holder: int, view: int, ino: int, inode: Inode) -> None:
    """Clean up after the name of an empty directory, or of an empty view, was removed."""
    if view != holder:
        kill(ctx, view)
    elif _leaves_rows(ctx, view, ino):
        detach_tree(ctx, view, ino, inode)
    else:
        destroy(ctx, view, ino, inode)


def _leaves_rows(ctx: Context, view: int, ino: int) -> bool:
    """Whether an empty directory has whiteouts. There may be many, so `Reap` deletes them."""
    if not view:
        return False
    prefix = keys.inode(view, ino)
    rows = ctx.txn.own_scan(Family.DENTRY, prefix, keys.after_prefix(prefix))
    return next(iter(rows), None) is not None


def take_tree(ctx: Context, parent: Found, name: bytes, view: int, ino: int, inode: Inode) -> Usage:
    """Remove the name of a directory and detach its tree. Raises ResultTooLarge (`detach`).

    Returns the usage that the caller must subtract from the parent.
    """
    inside = ctx.usage(view, ino)
    _take_directory(ctx, parent, name)
    detach(ctx, parent.view, view, ino, inode)
    grafts = inside.grafts + int(view != parent.view)
    return Usage(1 + inside.entries, inside.size_bytes, grafts)


def _take_directory(ctx: Context, parent: Found, name: bytes) -> None:
    ctx.delete_dentry(parent.view, parent.ino, name)
    touch_directory(ctx, parent.view, parent.ino, parent.inode, children=-1, nlink=-1)


HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    Unlink: unlink,
    Rmdir: rmdir,
    RemoveTree: remove_tree,
}
