"""Directories whose contents another shard keeps (docs/reference/rules.md: Shards).

The entry comes first, and it decides. Then the other shard makes the tree, once: only above the
highest number for which it ever made one. A tree ends only there, and only while it is empty; its
entry is removed last. So no tree is ever without an entry, also if a client dies between two steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from nokv.errors import (
    CrossesShard,
    InvalidArgument,
    NotEmpty,
    NotFound,
    ResultTooLarge,
)
from nokv.state.arguments import ID_MAX, PERMISSIONS, check_at, check_name
from nokv.state.context import (
    DIRECTORY,
    Context,
    enter,
    load_dentry,
    need_inode,
    view_of,
)
from nokv.state.ops.names.create import add_entry, count_entries, place
from nokv.state.ops.names.remove import end_empty
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Inode, View
from nokv.state.tree.inodes import touch_directory
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.shard_routes import placed_of
from nokv.state.views.lifecycle import displace_view, need_room, put_graft
from nokv.types.events import EventKind
from nokv.types.results import Done
from nokv.types.shards import (
    HOSTS_MAX,
    JOIN_STEP,
    MEMBERS_MAX,
    NODE_MAX,
    PLACED_MAX,
    SHARDS_MAX,
    AddShard,
    Displace,
    EndShard,
    EndTree,
    JoinShard,
    LeaveShard,
    ListedShard,
    MakeTree,
    Place,
    RemoveShard,
    ShardMember,
    node_of,
)
from nokv.types.values import ROOT_INODE, ROOT_VIEW, Caller
from nokv.types.views import ViewMade

_decode_shard = msgspec.msgpack.Decoder(tuple[tuple[ShardMember, ...], bool]).decode


def _need_first(ctx: Context) -> None:
    if ctx.counters.shard:
        message = f"a directory on shard {ctx.counters.shard} cannot lead to other shards"
        raise InvalidArgument(message)


def _need_further(ctx: Context) -> None:
    if not ctx.counters.shard:
        message = "shard 0 has no trees of entries"
        raise InvalidArgument(message)


# ---------------------------------------------------------------- shards


def shards_of(source: Source) -> tuple[ListedShard, ...]:
    """Return the shards, with the nodes that have a part of them."""
    rows = source.scan(Family.META, keys.SHARD_PREFIX, keys.after_prefix(keys.SHARD_PREFIX))
    return tuple(
        [
            ListedShard(int.from_bytes(key[len(keys.SHARD_PREFIX) :], "big"), *_decode_shard(value))
            for key, value in rows
        ]
    )


def _shard(source: Source, number: int) -> ListedShard | None:
    return next((one for one in shards_of(source) if one.number == number), None)


def check_add_shard(op: AddShard) -> None:
    """Raise InvalidArgument without members, or with too many."""
    if not 1 <= len(op.members) <= MEMBERS_MAX:
        message = f"a shard with {len(op.members)} members; it has 1 to {MEMBERS_MAX}"
        raise InvalidArgument(message)


def add_shard(ctx: Context, op: AddShard) -> Done:
    """Allow entries that lead to a shard, whose number no other ever had."""
    _need_first(ctx)
    if not ctx.counters.newest_shard < op.shard <= SHARDS_MAX:
        message = f"shard {op.shard}; the next one is {ctx.counters.newest_shard + 1}"
        raise InvalidArgument(message, hint=f"a volume has at most {SHARDS_MAX}, over its life")
    ctx.counters.newest_shard = op.shard
    _set_shard(ctx, op.shard, op.members, ending=False)
    return Done()


def remove_shard(ctx: Context, op: RemoveShard) -> Done:
    """Refuse new entries for a shard to which none leads."""
    _need_first(ctx)
    used = [one for one in placed_of(ctx.txn) if view_of(ctx.txn, one).shard == op.shard]
    if used:
        message = f"{len(used)} directories are placed on shard {op.shard}"
        raise NotEmpty(message, hint="remove them: nokv shard list shows their paths")
    found = _shard(ctx.txn, op.shard)
    if found is not None:
        _set_shard(ctx, op.shard, found.members, ending=True)
    return Done()


def check_join_shard(op: JoinShard) -> None:
    """Raise InvalidArgument for an invalid number of a node."""
    if not 1 <= op.member.node <= NODE_MAX:
        message = f"node {op.member.node}; numbers are 1 to {NODE_MAX}"
        raise InvalidArgument(message)


def join_shard(ctx: Context, op: JoinShard) -> Done:
    """Let a node begin a part of a shard, under a number that its group never used."""
    _need_first(ctx)
    found = _shard(ctx.txn, op.shard)
    if found is None or found.ending:
        raise _no_shard(op.shard)
    node = op.member.node
    if any(node_of(one.node) == node for one in found.members):
        return Done()
    if len(found.members) >= HOSTS_MAX:
        message = f"shard {op.shard} is on {HOSTS_MAX} nodes, the maximum"
        raise ResultTooLarge(message, hint="remove one first: nokv member remove --shard")
    joined = replace(op.member, node=ctx.version * JOIN_STEP + node)
    _set_shard(ctx, op.shard, (*found.members, joined), ending=False)
    return Done()


def leave_shard(ctx: Context, op: LeaveShard) -> Done:
    """Let a node delete its part of a shard."""
    _need_first(ctx)
    found = _shard(ctx.txn, op.shard)
    if found is not None:
        left = tuple([one for one in found.members if node_of(one.node) != op.node])
        if not left:
            message = f"node {op.node} is the only one with shard {op.shard}"
            raise InvalidArgument(message, hint="add another first: nokv member add --shard")
        _set_shard(ctx, op.shard, left, ending=found.ending)
    return Done()


def _set_shard(
    ctx: Context, number: int, members: tuple[ShardMember, ...], *, ending: bool
) -> None:
    ctx.txn.set_row(Family.META, keys.shard(number), ctx.txn.encode((members, ending)))


def _no_shard(number: int) -> NotFound:
    message = f"the volume has no shard {number}"
    return NotFound(message, hint="list them: nokv shard list")


def end_shard(ctx: Context, op: EndShard) -> Done:
    """Forget a removed shard, so that the nodes delete it."""
    _need_first(ctx)
    found = _shard(ctx.txn, op.shard)
    if found is not None:
        if not found.ending:
            message = f"shard {op.shard} is in use"
            raise InvalidArgument(message, hint="remove it first: nokv shard remove")
        ctx.txn.delete_row(Family.META, keys.shard(op.shard))
    return Done()


# ---------------------------------------------------------------- entries, in shard 0


def check_place(op: Place) -> None:
    """Raise the typed error of an invalid address, name or mode."""
    check_at(op.parent)
    check_name(op.name)
    if not 0 <= op.mode <= PERMISSIONS:
        message = f"mode {op.mode:o}"
        raise InvalidArgument(message)


def place_directory(ctx: Context, op: Place) -> ViewMade:
    """Create the entry of an empty directory on another shard."""
    _need_first(ctx)
    parent = place(ctx, op.parent, op.name)
    if not may_reach(ctx.txn, Caller(), parent.view, parent.ino):
        message = "a staged tree and the trash have no directories on other shards"
        raise CrossesShard(message, hint="make it where it is needed")
    shard = _shard(ctx.txn, op.shard)
    if shard is None or shard.ending:
        raise _no_shard(op.shard)
    if len(placed_of(ctx.txn)) >= PLACED_MAX:
        message = f"{PLACED_MAX} directories are placed on other shards"
        raise ResultTooLarge(message, hint="place one above several of them")
    need_room(ctx, parent.view, parent.ino, 1)
    now, number = ctx.wall_ns, ctx.new_view()
    record = View(
        ROOT_INODE,
        ctx.version,
        holder=(parent.view, parent.ino, op.name),
        created_wall_ns=now,
        identity=(number, ROOT_INODE),
        shard=op.shard,
    )
    put_graft(ctx, number, record)
    caller = ctx.caller
    root = Inode(DIRECTORY | op.mode, caller.uid, caller.gid, 2, 0, now, now, now, 0)
    ctx.store_inode(number, ROOT_INODE, root)
    ctx.txn.set_row(Family.META, keys.placed(number), b"")
    touch_directory(ctx, parent.view, parent.ino, parent.inode, children=1, nlink=1)
    ctx.add_usage(parent.view, parent.ino, 1, 0, 1)
    ctx.counters.files += 1
    ctx.emit(EventKind.CREATE, parent.view, parent.ino, op.name, ROOT_INODE, inode_view=number)
    return ViewMade(number, ROOT_INODE, ctx.version)


def displace(ctx: Context, op: Displace) -> Done:
    """Remove the entry of a tree that has ended."""
    _need_first(ctx)
    if ctx.txn.get(Family.META, keys.placed(op.number)) is None:
        return Done()
    holder = view_of(ctx.txn, op.number).holder
    assert holder is not None, f"placed directory {op.number} has no name"
    view, directory, name = holder
    ctx.delete_dentry(view, directory, name)
    touch_directory(
        ctx, view, directory, need_inode(ctx.txn, view, directory), children=-1, nlink=-1
    )
    ctx.add_usage(view, directory, -1, 0, -1)
    displace_view(ctx, op.number)
    ctx.txn.delete_row(Family.META, keys.placed(op.number))
    ctx.emit(EventKind.REMOVE, view, directory, name, ROOT_INODE, inode_view=op.number)
    return Done()


# ---------------------------------------------------------------- trees, in the other shards


def check_make_tree(op: MakeTree) -> None:
    """Raise InvalidArgument for an invalid mode or owner."""
    if not (0 <= op.mode <= PERMISSIONS and 0 <= op.uid <= ID_MAX and 0 <= op.gid <= ID_MAX):
        message = f"mode {op.mode:o}, owner {op.uid}:{op.gid}"
        raise InvalidArgument(message)


def make_tree(ctx: Context, op: MakeTree) -> Done:
    """Make the tree of an entry, unless it is there."""
    _need_further(ctx)
    name = b"%d" % op.number
    if load_dentry(ctx.txn, ROOT_VIEW, ROOT_INODE, name) is not None:
        return Done()
    if op.number <= ctx.counters.newest_tree:
        message = f"directory {op.number} was removed, or a later one was made first"
        raise NotFound(message)
    ctx.counters.newest_tree = op.number
    now = ctx.wall_ns
    inode = Inode(DIRECTORY | op.mode, op.uid, op.gid, 2, 0, now, now, now, ROOT_INODE, name=name)
    made = add_entry(ctx, ROOT_VIEW, ROOT_INODE, inode).attr.inode
    count_entries(ctx, ROOT_VIEW, ROOT_INODE, 1, nlink=1)
    ctx.emit(EventKind.CREATE, ROOT_VIEW, ROOT_INODE, name, made)
    return Done()


def end_tree(ctx: Context, op: EndTree) -> Done:
    """Remove the tree of an entry if it is empty."""
    _need_further(ctx)
    name = b"%d" % op.number
    dentry = load_dentry(ctx.txn, ROOT_VIEW, ROOT_INODE, name)
    if dentry is None:
        return Done()
    view, ino = enter(ROOT_VIEW, dentry)
    inode = need_inode(ctx.txn, view, ino)
    if inode.children:
        raise NotEmpty("the placed directory is not empty", hint="remove what is in it: nokv ls -a")
    ctx.delete_dentry(ROOT_VIEW, ROOT_INODE, name)
    root = need_inode(ctx.txn, ROOT_VIEW, ROOT_INODE)
    touch_directory(ctx, ROOT_VIEW, ROOT_INODE, root, children=-1, nlink=-1)
    ctx.add_usage(ROOT_VIEW, ROOT_INODE, -1, 0, -int(view != ROOT_VIEW))
    end_empty(ctx, ROOT_VIEW, view, ino, inode)
    ctx.emit(EventKind.REMOVE, ROOT_VIEW, ROOT_INODE, name, ino, inode_view=view)
    return Done()


CHECKS: dict[type, Callable[[Any], None]] = {
    AddShard: check_add_shard,
    JoinShard: check_join_shard,
    Place: check_place,
    MakeTree: check_make_tree,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    AddShard: add_shard,
    RemoveShard: remove_shard,
    JoinShard: join_shard,
    LeaveShard: leave_shard,
    EndShard: end_shard,
    Place: place_directory,
    Displace: displace,
    MakeTree: make_tree,
    EndTree: end_tree,
}
