"""Replace the contents of a directory that keeps its identity (from state format 2 on).

The new contents have another inode number. Their inode takes over what belongs to the directory
itself: owner, mode, ACLs, extended attributes, quota and identity. So snapshots of the
directory still match, and watches continue. The old contents move to the trash or are deleted.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from nokv.state.context import Context, enter, is_directory, need_inode, view_of
from nokv.state.ops.attributes.set_quota import set_limits
from nokv.state.ops.names.remove import take_tree
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Dentry, Inode, Replacement, Usage
from nokv.state.tree.flags import need_no_flags_below
from nokv.state.tree.inodes import drop_name, touch_directory, xattrs_of
from nokv.state.tree.logs import move_log
from nokv.state.tree.other_owners import need_removable
from nokv.state.tree.permissions import may_delete
from nokv.state.tree.resolve import Found
from nokv.state.tree.trash import discard, keep_ns
from nokv.state.views.lifecycle import first_number, identity_of
from nokv.state.views.snapshot_roots import move_tracks
from nokv.types.trash import Replaced
from nokv.types.values import At


class Before(msgspec.Struct, frozen=True):
    """The inode that a name led to before it was replaced."""

    view: int
    ino: int
    inode: Inode
    usage: Usage
    """The usage of everything below the inode, and its quota."""
    xattrs: tuple[tuple[bytes, bytes], ...]
    identity: tuple[int, int]
    since: int
    """Version at which this inode itself replaced another one, or 0 if it did not."""
    freed: Usage
    """The usage of the name, which the caller subtracts from the directories above."""
    reply: Replaced

    @property
    def event(self) -> tuple[int, int, int]:
        """The replaced inode as the event reports it (`StoredEvent.replaces`)."""
        return self.view, self.ino, self.since


def put_away(
    ctx: Context, parent: Found, at: At, name: bytes, dentry: Dentry, *, to_trash: bool
) -> Before:
    """Remove a name, to the trash or permanently, and return what it led to.

    The caller has checked the search permission for the parent. Raises PermissionDenied,
    NotPermitted, Immutable, and ResultTooLarge for too many views below.
    """
    view, ino = enter(parent.view, dentry)
    inode = need_inode(ctx.txn, view, ino)
    may_delete(parent.inode, inode, ctx.caller, ctx.counters.format)
    usage, identity, since = Usage(0, 0), (0, 0), 0
    xattrs: tuple[tuple[bytes, bytes], ...] = ()
    if is_directory(inode):
        need_removable(ctx, (view, ino), inode)
        need_no_flags_below(ctx, view, ino)
        usage, xattrs = ctx.usage(view, ino), xattrs_of(ctx.txn, view, ino)
        identity, since = identity_of(ctx.txn, view, ino), replaced_at(ctx.txn, view, ino, inode)
    kept_ns, trash = keep_ns(ctx.txn) if to_trash else 0, 0
    if kept_ns:
        trash, freed = discard(ctx, parent, at, name, dentry, inode)
    elif is_directory(inode):
        freed = take_tree(ctx, parent, name, view, ino, inode)
    else:
        freed = Usage(1, inode.size)
        ctx.delete_dentry(parent.view, parent.ino, name)
        touch_directory(ctx, parent.view, parent.ino, parent.inode, children=-1)
        drop_name(ctx, parent.view, ino, inode, parent.ino)
    size_bytes = usage.size_bytes if is_directory(inode) else inode.size
    reply = Replaced(inode.mode >> 12, usage.entries, size_bytes, parent.view, trash, kept_ns)
    return Before(view, ino, inode, usage, xattrs, identity, since, freed, reply)


def take_over(ctx: Context, before: Before, view: int, ino: int, inode: Inode) -> Inode:
    """Return the inode of a directory's new contents with the attributes of the old one.

    This writes the extended attributes, tracks and log, and the caller writes the inode. Call
    `take_quota` once the name leads to the new inode.
    """
    prefix = keys.inode(view, ino)
    for name, _ in xattrs_of(ctx.txn, view, ino):
        ctx.txn.delete(Family.XATTR, prefix + name)
    for name, value in before.xattrs:
        ctx.txn.put(Family.XATTR, prefix + name, value)
    move_tracks(ctx, (before.view, before.ino), (view, ino))
    move_log(ctx, (before.view, before.ino), (view, ino))
    if before.ino == view_of(ctx.txn, before.view).root:
        ctx.successors.append((before.view, view, ino))
    was = before.inode
    return replace(
        inode,
        mode=was.mode,
        uid=was.uid,
        gid=was.gid,
        flags=was.flags,
        acls=was.acls,
        xattr_bytes=was.xattr_bytes,
        replacement=Replacement(view, before.identity, ctx.version, first_number(before.ino, was)),
    )


def take_quota(ctx: Context, before: Before, view: int, ino: int) -> None:
    """Transfer the quota to a directory's new contents, which may not grow beyond it."""
    was, now = before.usage, ctx.usage(view, ino)
    if (was.entries_max, was.size_bytes_max) != (now.entries_max, now.size_bytes_max):
        set_limits(ctx, view, ino, was.entries_max, was.size_bytes_max)
    ctx.limited[view, ino] = ctx.limited.get((before.view, before.ino), was)


def replaced_at(source: Source, view: int, ino: int, inode: Inode) -> int:
    """Return the version at which a directory's inode replaced another one, or 0 if it did not."""
    if inode.replacement is not None and inode.replacement.view == view:
        return inode.replacement.version
    if not view:
        return 0
    record = view_of(source, view)
    return record.created if ino == record.root and record.identity != (view, ino) else 0
