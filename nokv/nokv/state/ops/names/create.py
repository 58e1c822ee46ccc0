"""Create files, directories, special files and links (docs/reference/rules.md: creating)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import AlreadyExists, CrossesView, LinkLimit, NotPermitted
from nokv.state.arguments import DEVICES
from nokv.state.context import (
    DIRECTORY,
    REGULAR,
    S_IFMT,
    SYMLINK,
    Context,
    ancestors_of,
    is_directory,
    make_attr,
)
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Dentry, Inode
from nokv.state.tree.acl import inherited
from nokv.state.tree.directories import count_names, searchable
from nokv.state.tree.inodes import add_name, announce, touch_directory
from nokv.state.tree.parents import home
from nokv.state.tree.permissions import X, inherit, may_create, need, need_mutable, need_root
from nokv.state.tree.resolve import Found, resolve, resolve_parent
from nokv.types.commands import BulkCreate, Create, Link, Mkdir, Mknod, Symlink
from nokv.types.events import EventKind
from nokv.types.limits import LINK_MAX
from nokv.types.results import Made, MadeMany
from nokv.types.values import At

_CREATE = EventKind.CREATE
_INODE = Family.INODE
_DENTRY = Family.DENTRY
_MARK = b"\x00a name goes here"
"""Placeholder for the name in the record that all inodes of a bulk create share. Names have no
NUL."""


def place(ctx: Context, at: At, name: bytes) -> Found:
    """Return the parent directory, if the caller may create the unused `name` in it."""
    parent = resolve_parent(ctx.txn, ctx.caller, ctx.session_id, at)
    need(parent.inode, ctx.caller, X)
    need_free(ctx, parent, at, name)
    may_create(parent.inode, ctx.caller, ctx.counters.format)
    return parent


def _place(ctx: Context, op: Create | Mkdir | Symlink) -> Found:
    """Return what `place` does, with times and counts that may be old."""
    parent = searchable(ctx, op.parent)
    need_free(ctx, parent, op.parent, op.name)
    if not parent.is_writable:
        may_create(parent.inode, ctx.caller, ctx.counters.format)
    return parent


def need_free(ctx: Context, parent: Found, at: At, name: bytes) -> None:
    """Raise AlreadyExists if the directory at the address `at` already has the name."""
    key = keys.pack2(parent.view, parent.ino) + name
    if ctx.txn.get(_DENTRY, key) is not None:
        raise AlreadyExists("{}: file exists", printable_at(at, name))


def first_attributes(ctx: Context, parent: Inode, mode: int) -> tuple[int, int, int, int, int]:
    """Return mode, uid, gid, atime and ctime of a new inode. Call it before `new_inode`."""
    new = ctx.new
    if new is not None and ctx.caller.grant is None:
        return mode, new.uid, new.gid, new.atime_ns, new.ctime_ns
    mode, gid = inherit(parent, ctx.caller, mode)
    if new is not None:
        return mode, ctx.caller.uid, gid, new.atime_ns, new.ctime_ns
    return mode, ctx.caller.uid, gid, ctx.wall_ns, ctx.wall_ns


def add_entry(ctx: Context, view: int, directory: int, inode: Inode) -> Made:
    """Store a new inode and its name in the directory, which `count_entries` updates."""
    ino = ctx.new_inode()
    ctx.store_inode(view, ino, inode)
    ctx.put_dentry(view, directory, inode.name, Dentry(inode.mode >> 12, ino))
    return Made(make_attr(view, ino, inode, ctx.txn.version))


def count_entries(
    ctx: Context, view: int, directory: int, count: int, size: int = 0, nlink: int = 0
) -> None:
    """Count new inodes in the volume, and their names as `count_names` does."""
    count_names(ctx, view, directory, count, size, nlink)
    ctx.counters.files += count
    ctx.counters.size_bytes += size


def _make(
    ctx: Context,
    parent: Found,
    name: bytes,
    mode: int,
    *,
    umask: int = 0,
    rdev: int = 0,
    target: bytes = b"",
) -> Made:
    view, directory = parent.view, mode & S_IFMT == DIRECTORY
    mode, uid, gid, atime_ns, ctime_ns = first_attributes(ctx, parent.inode, mode)
    mode, acls = inherited(parent.inode, mode, umask)
    now, size, nlink = ctx.wall_ns, len(target), 2 if directory else 1
    inode = Inode(mode, uid, gid, nlink, size, atime_ns, now, ctime_ns, parent.ino, name=name)
    if rdev or target or acls is not None:  # each keyword costs time
        inode = replace(inode, rdev=rdev, target=target, acls=acls)
    made = add_entry(ctx, view, parent.ino, inode)
    count_entries(ctx, view, parent.ino, 1, size, nlink - 1)
    ctx.emit(_CREATE, view, parent.ino, name, made.attr.inode, size=size)
    return made


def mkdir(ctx: Context, op: Mkdir) -> Made:
    """Make a directory."""
    return _make(ctx, _place(ctx, op), op.name, DIRECTORY | op.mode, umask=op.umask)


def create(ctx: Context, op: Create) -> Made:
    """Make an empty regular file."""
    return _make(ctx, _place(ctx, op), op.name, REGULAR | op.mode, umask=op.umask)


def mknod(ctx: Context, op: Mknod) -> Made:
    """Make a special file, or an empty regular one."""
    parent = place(ctx, op.parent, op.name)
    device = op.mode >> 12 in DEVICES
    if device:
        need_root(ctx.caller, "a device")
    rdev = op.rdev if device else 0
    return _make(ctx, parent, op.name, op.mode, umask=op.umask, rdev=rdev)


def symlink(ctx: Context, op: Symlink) -> Made:
    """Make a symbolic link."""
    return _make(ctx, _place(ctx, op), op.name, SYMLINK | 0o777, target=op.target)


def bulk_create(ctx: Context, op: BulkCreate) -> MadeMany:
    """Create many empty files with one update of the parent, one of the usage, and one event."""
    txn, caller, names = ctx.txn, ctx.caller, op.names
    parent = resolve_parent(txn, caller, ctx.session_id, op.parent)
    need(parent.inode, caller, X)
    if parent.inode.children:
        for name in names:
            need_free(ctx, parent, op.parent, name)
    may_create(parent.inode, caller, ctx.counters.format)
    view, now, count = parent.view, ctx.wall_ns, len(names)
    mode, gid = inherit(parent.inode, caller, REGULAR | op.mode)
    mode, acls = inherited(parent.inode, mode, op.umask)
    inode = Inode(mode, caller.uid, gid, 1, 0, now, now, now, parent.ino, name=_MARK, acls=acls)
    head, tail = txn.encode(inode).split(txn.encode(_MARK), 1)
    first = ctx.counters.next_inode
    ctx.counters.next_inode += count
    numbers = range(first, first + count)
    pack, prefix, file_type = keys.pack2, keys.pack2(view, parent.ino), mode >> 12
    encode, rows = txn.encode, list(zip(names, numbers, strict=True))
    txn.put_fresh(_INODE, [(pack(view, ino), head + encode(name) + tail) for name, ino in rows])
    txn.put_fresh(_DENTRY, [(prefix + name, encode(Dentry(file_type, ino))) for name, ino in rows])
    count_entries(ctx, view, parent.ino, count)
    ctx.emit(_CREATE, view, parent.ino, b"", first, names=names)
    return MadeMany(first, count)


def link(ctx: Context, op: Link) -> Made:
    """Add another name to a file."""
    txn, caller = ctx.txn, ctx.caller
    source = resolve(txn, caller, ctx.session_id, op.source)
    parent = resolve_parent(txn, caller, ctx.session_id, op.parent)
    view, ino, inode = source.view, source.ino, source.inode
    need(parent.inode, caller, X)
    need_free(ctx, parent, op.parent, op.name)
    root = ancestors_of(txn, parent.view, parent.ino)[-1]
    if parent.view != view or home(txn, view, ino, inode, root)[1] != root:
        message = "the file and its new name lie in different views or staged trees"
        raise CrossesView(message)
    may_create(parent.inode, caller, ctx.counters.format)
    need_mutable(inode, "the file")
    if is_directory(inode):
        message = "a directory has one name"
        raise NotPermitted(message)
    if inode.nlink >= LINK_MAX:
        message = f"the file has {inode.nlink} names"
        raise LinkLimit(message)
    after = add_name(ctx, view, ino, replace(inode, ctime_ns=ctx.wall_ns), parent.ino)
    ctx.store_inode(view, ino, after)
    ctx.put_dentry(view, parent.ino, op.name, Dentry(inode.mode >> 12, ino))
    touch_directory(ctx, view, parent.ino, parent.inode, children=1)
    ctx.add_usage(view, parent.ino, 1, inode.size)
    announce(ctx, EventKind.LINK, parent, op.name, ino, after)
    return Made(make_attr(view, ino, after, ctx.version))


HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    Mkdir: mkdir,
    Create: create,
    BulkCreate: bulk_create,
    Mknod: mknod,
    Symlink: symlink,
    Link: link,
}
