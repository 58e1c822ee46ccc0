"""Find the directory in which a command adds or removes a name, and count that name there."""

from __future__ import annotations

from nokv.state.context import Context, need_inode
from nokv.state.tree.inodes import touch_directory
from nokv.state.tree.permissions import X, may, need, to_change
from nokv.state.tree.resolve import Found, resolve_parent
from nokv.state.tree.token_cover import WALKS_MAX
from nokv.types.values import At


class Directory(Found, frozen=True):
    """A directory that the caller may search."""

    is_writable: bool
    """Whether `may_create` is known to pass."""


def searchable(ctx: Context, at: At) -> Directory:
    """Return the directory at an address, in which the caller may look up names.

    The answer is remembered across commands and entries (`Txn.walks`). So its owner, permissions
    and flags are current, but its times and counts may be old: never store it.
    """
    txn = ctx.txn
    # A walk along a trail does not know through which graft it came, so it may fail at `..`.
    key = ctx.caller, ctx.session_id, at, txn.trail is None
    known = txn.walks.get(key)
    if type(known) is Directory:
        return known
    found = resolve_parent(txn, ctx.caller, ctx.session_id, at)
    need(found.inode, ctx.caller, X)
    if len(txn.walks) >= WALKS_MAX:
        txn.walks.clear()
    inode = found.inode
    is_writable = (
        may(inode, ctx.caller, to_change(ctx.caller, ctx.counters.format)) and not inode.flags
    )
    known = txn.walks[key] = Directory(found.view, found.ino, inode, 0, is_writable)
    return known


def count_names(ctx: Context, view: int, ino: int, count: int, size: int, nlink: int = 0) -> None:
    """Count added or removed names in their directory and in the usage of its ancestors.

    `size` is in bytes; `nlink` is the number of directories among them. A series writes its first
    change of a directory at once, which makes the history and the view's own records. Later changes
    only overwrite that, so they are summed. A `Replay` sums all of them.
    """
    if ctx.listings is not None:
        _, _, entries, links = ctx.listings.get((view, ino), (0, 0, 0, 0))
        ctx.listings[view, ino] = ctx.txn.version, ctx.wall_ns, entries + count, links + nlink
        ctx.add_usage(view, ino, count, size)
        return
    if ctx.counted is not None:
        place = view, ino
        if place in ctx.counted:
            _, entries, n_bytes, links = ctx.postponed.get(place, (0, 0, 0, 0))
            ctx.postponed[place] = ctx.txn.version, entries + count, n_bytes + size, links + nlink
            return
        ctx.counted.add(place)
    touch_directory(ctx, view, ino, need_inode(ctx.txn, view, ino), children=count, nlink=nlink)
    ctx.add_usage(view, ino, count, size)


def write_listings(ctx: Context) -> None:
    """Write the directories that a `Replay` has changed, each as its last step would have."""
    if not ctx.listings:
        return
    txn, now = ctx.txn, (ctx.txn.version, ctx.wall_ns)
    for (view, ino), sums in ctx.listings.items():
        txn.version, ctx.wall_ns, entries, nlink = sums
        touch_directory(ctx, view, ino, need_inode(txn, view, ino), children=entries, nlink=nlink)
    ctx.listings.clear()
    txn.version, ctx.wall_ns = now
