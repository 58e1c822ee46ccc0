"""Remove or hide a directory that has lost its last S3 key (docs/reference/rules.md: Prune)."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

from nokv.errors import InvalidArgument, NotEmpty, NotPermitted, PermissionDenied
from nokv.state.arguments import check_at
from nokv.state.context import Context, above, ancestors_of, name_of, need_inode, root_of, view_of
from nokv.state.ops.attributes.set_attr import store_xattrs
from nokv.state.ops.names.remove import remove_empty
from nokv.state.ops.views.schedules import has_schedule
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Cloned, decode_cloned
from nokv.state.tree.acl import inherited
from nokv.state.tree.inodes import with_xattr, xattrs_of
from nokv.state.tree.logs import load_log
from nokv.state.tree.permissions import W, may_delete, need, need_mutable
from nokv.state.tree.resolve import Found, resolve_parent
from nokv.state.views.lifecycle import first_number, identity_of
from nokv.types.results import Done
from nokv.types.s3 import (
    CLONES_MAX,
    HIDDEN,
    IMPLICIT,
    MARKS,
    PROPERTIES,
    Prune,
    Removal,
    first_rights,
)


def check_prune(op: Prune) -> None:
    """Raise the typed error of an invalid address or kind of removal."""
    check_at(op.target)
    if not Removal.NEVER <= op.removal <= Removal.REQUIRED:
        raise InvalidArgument("removal must be 0 to 2, got {}", op.removal)


def prune(ctx: Context, op: Prune) -> Done:
    """Remove a directory, change its marks, or leave it as it is."""
    found = resolve_parent(ctx.txn, ctx.caller, 0, op.target)
    view, ino, inode = found.view, found.ino, found.inode
    xattrs = dict(xattrs_of(ctx.txn, view, ino)) if op.deletes_marker or not inode.children else {}
    unmarks = op.deletes_marker and PROPERTIES in xattrs
    is_empty = not inode.children and (unmarks or PROPERTIES not in xattrs)
    if op.removal == Removal.REQUIRED and not is_empty:
        raise NotEmpty("{}: directory not empty", printable_at(op.target))
    parent = _changeable_parent(ctx, found) if is_empty else None
    if op.removal == Removal.REQUIRED and (parent is None or _is_protected(ctx, found)):
        message = "{} is a workspace, has a quota, schedule or clone, or is not yours to remove"
        raise NotPermitted(message, printable_at(op.target))
    if parent and (
        op.removal == Removal.REQUIRED
        or (op.removal == Removal.IF_UNUSED and _is_unused(ctx, found, parent, xattrs))
    ):
        remove_empty(ctx, parent, name_of(ctx.txn, view, ino), view, ino, inode)
        ctx.txn.walks.clear()
    elif unmarks or (is_empty and HIDDEN not in xattrs):
        if parent is None:
            need(inode, ctx.caller, W)
            need_mutable(inode, "the directory")
        inode = with_xattr(ctx, view, ino, inode, PROPERTIES, None)
        if is_empty:
            inode = with_xattr(ctx, view, ino, inode, HIDDEN, ctx.txn.encode(b""))
        store_xattrs(ctx, found, inode)
    return Done()


def _changeable_parent(ctx: Context, found: Found) -> Found | None:
    """Return the parent in the same view, if the caller may remove the directory from it."""
    if found.ino == root_of(ctx.txn, found.view):
        return None
    parent = need_inode(ctx.txn, found.view, found.inode.parent)
    try:
        may_delete(parent, found.inode, ctx.caller, ctx.counters.format)
    except PermissionDenied, NotPermitted:
        return None
    is_placed = ctx.counters.shard and not found.view and not parent.parent
    return None if is_placed else Found(found.view, found.inode.parent, parent, 0)


def _is_protected(ctx: Context, found: Found) -> bool:
    """Return whether a directory has a quota, a schedule or a clone."""
    txn, place = ctx.txn, (found.view, found.ino)
    usage, clones = ctx.usage(*place), _clones(ctx)
    if usage.entries_max or usage.size_bytes_max or len(clones) > CLONES_MAX:
        return True
    first = first_number(found.ino, found.inode)
    return has_schedule(txn, found) or any(
        one.identity == identity_of(txn, *place) or one.path == path_of(txn, *place)
        for one in clones.values()
        if one.first_number == first
    )


def _is_unused(ctx: Context, found: Found, parent: Found, xattrs: dict[bytes, bytes]) -> bool:
    """Return whether a directory is as a PUT has created it, and nothing refers to it."""
    txn, view, ino, inode = ctx.txn, found.view, found.ino, found.inode
    return (
        xattrs.get(IMPLICIT) == txn.encode(first_rights(inode.uid, inode.gid, inode.mode))
        and xattrs.keys() <= MARKS
        and inode.acls == inherited(parent.inode, inode.mode | 0o777, 0)[1]
        and (view, ino) not in txn.delegations.rows
        and load_log(txn, view, ino) is None
        and not any(
            txn.scan(Family.META, keys.tracked(view, ino, 0), keys.tracked(view, ino + 1, 0))
        )
        and not any(txn.scan(Family.LOCK, keys.lock(view, ino, 0), keys.lock(view, ino + 1, 0)))
        and not _is_protected(ctx, found)
        and not _is_shared(ctx, found)
    )


def _is_shared(ctx: Context, found: Found) -> bool:
    """Return whether a clone and its origin may both have a directory.

    A merge would repeat its removal on the other side, which may use it.
    """
    txn = ctx.txn
    tops = {
        one.first_number
        for view, one in _clones(ctx).items()
        if one.moved or found.ino < view_of(txn, view).first_inode
    }
    holder: tuple[int, int, bytes] | None = found.view, found.ino, b""
    while tops and holder is not None:
        view, directory, _ = holder
        inodes = ancestors_of(txn, view, directory)
        if any(first_number(one, need_inode(txn, view, one)) in tops for one in inodes):
            return True
        holder = above(txn, view)
    return False


def _clones(ctx: Context) -> dict[int, Cloned]:
    rows = ctx.txn.scan(Family.META, keys.CLONED_PREFIX, keys.after_prefix(keys.CLONED_PREFIX))
    some = islice(rows, CLONES_MAX + 1)
    return {int.from_bytes(key[-8:], "big"): decode_cloned(row) for key, row in some}


CHECKS: dict[type, Callable[[Any], None]] = {Prune: check_prune}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {Prune: prune}
