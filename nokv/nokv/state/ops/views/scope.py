"""Make directories workspaces and scopes, and let scopes follow.

See docs/reference/rules.md: Tokens.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument
from nokv.state.arguments import check_at, check_name
from nokv.state.context import Context, need_inode, view_of
from nokv.state.ops.gc.collect_objects import leases_in
from nokv.state.ops.names.remove import find_entry, need_directory
from nokv.state.ops.names.replace_directory import replaced_at
from nokv.state.ops.views.snapshot_clone import need_reachable
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.printable import printable_at
from nokv.state.store.txn import Txn
from nokv.state.tree.inodes import touch_directory
from nokv.state.tree.logs import move_log
from nokv.state.tree.permissions import need_mutable, need_owner
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.resolve import resolve_parent
from nokv.state.tree.token_cover import path_along, view_of_scope, way_to
from nokv.state.views.lifecycle import (
    Shown,
    detach,
    identity_of,
    make_copy,
    need_here,
    need_room,
    nested_below,
    plan_copy,
)
from nokv.state.views.merge_bases import move_cloned
from nokv.state.views.snapshot_roots import move_tracks
from nokv.state.views.snapshots import is_over, snapshots_of
from nokv.state.views.touched import is_inside
from nokv.types.events import EventKind
from nokv.types.formats import HISTORY_FORMAT
from nokv.types.limits import PAGE_MAX
from nokv.types.tokens import FindScopes, MakeScope, ScopeMade, ScopesReply
from nokv.types.values import ROOT_INODE, ROOT_VIEW, Caller, Scope, ScopeKind
from nokv.types.views import ViewMade, WorkspaceConvert

# ---------------------------------------------------------------- converting a directory


def check_convert(op: WorkspaceConvert) -> None:
    """Raise the typed error of an invalid address or name."""
    check_at(op.parent)
    check_name(op.name)


def workspace_convert(ctx: Context, op: WorkspaceConvert) -> ViewMade:
    """Give a directory a view of its own, unless it has one."""
    parent, view, ino, inode = find_entry(ctx, op)
    need_directory(inode, op)
    need_owner(inode, ctx.caller)
    need_mutable(inode, "the directory")
    need_here(ctx, view)
    if view == parent.view:
        need_reachable(ctx, parent)
        view = _convert(ctx, view, ino)
    return ViewMade(view, ino, view_of(ctx.txn, view).created)


def _convert(ctx: Context, view: int, ino: int) -> int:
    """Replace a plain directory by a copy of its previous version, and return the new view."""
    txn, inode = ctx.txn, need_inode(ctx.txn, view, ino)
    holder, nested = (view, inode.parent, inode.name), nested_below(ctx, view, ino)
    need_room(ctx, view, inode.parent, 1)
    shown, identity = Shown(view, ino, ctx.version - 1, nested), identity_of(txn, view, ino)
    copy = plan_copy(ctx, shown, holder, identity=identity, moved=True, restorer=ctx.caller.uid)
    for old, (new, record) in zip((view, *(one.view for one in nested)), copy.views, strict=True):
        move_tracks(ctx, (old, record.root), (new, record.root))
        move_log(ctx, (old, record.root), (new, record.root))
        if old != view:
            move_cloned(ctx, old, new)
            ctx.successors.append((old, new, record.root))
    replaces = view, ino, replaced_at(txn, view, ino, inode)
    detach(ctx, view, view, ino, inode)
    make_copy(ctx, copy)
    touch_directory(ctx, view, inode.parent, need_inode(txn, view, inode.parent))
    ctx.add_usage(view, inode.parent, 0, 0, 1)
    ctx.emit(EventKind.ROLLBACK, *holder, ino, inode_view=copy.number, replaces=replaces)
    return copy.number


# ---------------------------------------------------------------- scopes


def make_scope(ctx: Context, op: MakeScope) -> ScopeMade:
    """Return the number by which tokens refer to a view."""
    found = resolve_parent(ctx.txn, ctx.caller, 0, op.at)
    view = found.view
    is_tree = ctx.counters.shard and (view, found.inode.parent) == (ROOT_VIEW, ROOT_INODE)
    if is_tree and not _has_open_files(ctx.txn, found.ino):
        view = _convert(ctx, view, found.ino)
    if found.ino != view_of(ctx.txn, view).root or not way_to(ctx.txn, view):
        hint = "choose a directory in it" if found.ino == ROOT_INODE and not view else ""
        message = "{} is not a workspace or clone"
        raise InvalidArgument(
            message, printable_at(op.at), hint=hint or "nokv workspace convert PATH"
        )
    scope = view_of(ctx.txn, view).scope or view
    if ctx.counters.shard and ctx.counters.format >= HISTORY_FORMAT:
        ctx.txn.set_row(Family.META, keys.granted(scope), keys.pack(ctx.version))
    _assign(ctx, scope, view)
    return ScopeMade(scope)


def _has_open_files(txn: Txn, tree: int) -> bool:
    """Whether a session leases a file in a placed directory, which a conversion makes stale."""
    below = {0: False, tree: True}
    leases = leases_in(txn, (ROOT_VIEW,), txn.counters.format)
    return any(is_inside(txn, ROOT_VIEW, one.inode, below) for _, one in leases)


def _assign(ctx: Context, scope: int, view: int) -> None:
    """Make a view a scope. If it was another one, that ends."""
    record = view_of(ctx.txn, view)
    if record.scope:
        ctx.txn.delete_row(Family.META, keys.scope(record.scope))
    ctx.txn.set_row(Family.META, keys.scope(scope), keys.pack(view))
    ctx.store_view(view, replace(record, scope=scope))


def follow(ctx: Context) -> None:
    """Pass scopes on to what has replaced their views. Call it at the end of a command."""
    txn = ctx.txn
    for old, view, ino in ctx.successors:
        record = view_of(txn, old)
        if not record.scope or view_of_scope(txn, record.scope) != old or way_to(txn, old):
            continue
        new = view
        if ino != view_of(txn, view).root:
            if not may_reach(txn, Caller(), view, ino):
                continue
            txn.begin()
            ctx.forget_places()
            new = _convert(ctx, view, ino)
            ctx.settle_usage()
        if not record.dead:  # it lies in a trash, from which it can return beside its successor
            ctx.store_view(old, replace(record, scope=0))
        _assign(ctx, record.scope, new)
        txn.walks.clear()


def find_scopes(txn: Txn, caller: Caller, request: FindScopes) -> ScopesReply:
    """Answer `FindScopes`."""
    if len(request.scopes) > PAGE_MAX:
        message = f"ask for at most {PAGE_MAX} scopes, got {len(request.scopes)}"
        raise InvalidArgument(message)
    source, names = txn.present, dict[int, bytes]()
    if any(one.kind == ScopeKind.SNAPSHOT for one in request.scopes):
        alive = (
            one for one in snapshots_of(source) if not is_over(one[1], txn.counters.cluster_ns)
        )
        names = {snapshot.snapshot: name.encode() for name, snapshot in alive}

    def place(scope: Scope) -> bytes:
        if caller.grant is not None and scope not in caller.grant.scopes:
            return b""
        if scope.kind == ScopeKind.SNAPSHOT:
            return names.get(scope.number, b"")
        return path_along(way_to(source, view_of_scope(source, scope.number)))

    return ScopesReply(tuple(map(place, request.scopes)))


CHECKS: dict[type, Callable[[Any], None]] = {
    WorkspaceConvert: check_convert,
    MakeScope: lambda op: check_at(op.at),
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    WorkspaceConvert: workspace_convert,
    MakeScope: make_scope,
}
