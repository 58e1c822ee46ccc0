"""Update inodes when their names change: link counts, backlinks, usage and deletion.

If several directories name an inode, its `parent` is the one with the smallest number.
"""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from nokv.errors import ResultTooLarge
from nokv.state.bodies.deletion_queue import drop_body
from nokv.state.context import Context, above, ancestors_of, is_directory, names_inside, root_of
from nokv.state.store import graves, keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Inode, body_of, decode_count
from nokv.state.tree.acl import names_bytes
from nokv.state.tree.lock_tables import end_inode_locks
from nokv.state.tree.logs import end_log
from nokv.state.tree.resolve import Found
from nokv.state.views.flatten import moved
from nokv.types.events import EventKind
from nokv.types.limits import XATTR_LIST_BYTES_MAX

_BACKLINK = Family.BACKLINK


def xattrs_of(source: Source, view: int, ino: int) -> tuple[tuple[bytes, bytes], ...]:
    """Return the names and encoded values of an inode's extended attributes."""
    prefix = keys.inode(view, ino)
    rows = source.scan(Family.XATTR, prefix, keys.after_prefix(prefix))
    return tuple((key[len(prefix) :], body_of(value)) for key, value in rows)


def with_xattr(
    ctx: Context, view: int, ino: int, inode: Inode, name: bytes, encoded: bytes | None
) -> Inode:
    """Set or remove an attribute, and return the inode to write. Raises ResultTooLarge."""
    key = keys.xattr(view, ino, name)
    had = bool(inode.xattr_bytes) and ctx.txn.get(Family.XATTR, key) is not None
    size = inode.xattr_bytes + ((encoded is not None) - had) * (len(name) + 1)
    if size + names_bytes(inode) > XATTR_LIST_BYTES_MAX:
        message = f"names of attributes over {XATTR_LIST_BYTES_MAX} bytes"
        raise ResultTooLarge(message)
    if encoded is not None:
        ctx.txn.put(Family.XATTR, key, encoded)
    elif had:
        ctx.txn.delete(Family.XATTR, key)
    return replace(inode, xattr_bytes=size)


def add_size(ctx: Context, view: int, ino: int, inode: Inode, delta: int) -> None:
    """Add a change of size to the usage of all directories above every name of the inode.

    The caller updates `counters.size_bytes`.
    """
    if not delta:
        return
    if inode.nlink <= 1:
        if inode.parent:
            ctx.add_usage(view, inode.parent, 0, delta)
        return
    ancestors: Counter[int] = Counter()
    for directory, count in names_inside(ctx.txn, view, ino):
        for ancestor in ancestors_of(ctx.txn, view, directory):
            ancestors[ancestor] += count
    for ancestor, count in ancestors.items():
        ctx.add_usage_to(view, (ancestor,), 0, delta * count)
    holder = above(ctx.txn, view)
    if holder is not None:
        ctx.add_usage(holder[0], holder[1], 0, delta * ancestors[root_of(ctx.txn, view)])


def touch_directory(
    ctx: Context, view: int, ino: int, directory: Inode, *, children: int = 0, nlink: int = 0
) -> Inode:
    """Write a directory whose entries changed, with the current time, and return it."""
    now = ctx.wall_ns
    after = replace(
        directory,
        mtime_ns=now,
        ctime_ns=now,
        children=directory.children + children,
        nlink=directory.nlink + nlink,
    )
    assert after.children >= 0, f"directory {ino} with fewer than no entries"
    assert after.nlink >= 2, f"directory {ino} with {after.nlink} links"
    ctx.store_inode(view, ino, after)
    return after


def add_name(ctx: Context, view: int, ino: int, inode: Inode, directory: int) -> Inode:
    """Return the file with one more name, in `directory`. The caller writes the record."""
    if inode.nlink == 1 and ctx.txn.get(_BACKLINK, keys.backlink(view, ino, inode.parent)) is None:
        _count(ctx, view, ino, inode.parent, 1)
    _count(ctx, view, ino, directory, 1)
    parent = min(inode.parent, directory)
    moved(ctx, view, ino)
    return replace(inode, nlink=inode.nlink + 1, parent=parent, name=b"")


def drop_name(
    ctx: Context, view: int, ino: int, inode: Inode, directory: int, *, death: int | None = None
) -> None:
    """Update a file after one of its names in `directory` was removed. The last one deletes it.

    The caller removes the name's record and updates the directory and its usage.
    """
    if inode.nlink <= 1:
        destroy(ctx, view, ino, inode, death=death)
        return
    if not _count(ctx, view, ino, directory, -1):
        _unnote(ctx, view, directory, ino)
    left = names_inside(ctx.txn, view, ino)
    assert sum(count for _, count in left) == inode.nlink - 1, f"inode {ino}: names are missing"
    parent = left[0][0]
    if inode.nlink == 2:
        _count(ctx, view, ino, parent, -1)
    after = replace(inode, nlink=inode.nlink - 1, parent=parent, ctime_ns=ctx.wall_ns)
    ctx.store_inode(view, ino, after)


def move_name(
    ctx: Context,
    view: int,
    ino: int,
    inode: Inode,
    directory: int,
    to_directory: int,
    to_name: bytes,
) -> Inode:
    """Return the inode after one of its names moved. The caller writes the record."""
    moved(ctx, view, ino)
    if is_directory(inode) or inode.nlink <= 1:
        _unnote(ctx, view, directory, ino)
        return replace(inode, parent=to_directory, name=to_name)
    if not _count(ctx, view, ino, directory, -1):
        _unnote(ctx, view, directory, ino)
    _count(ctx, view, ino, to_directory, 1)
    return replace(inode, parent=names_inside(ctx.txn, view, ino)[0][0])


def _unnote(ctx: Context, view: int, directory: int, ino: int) -> None:
    """Delete the `changed` row of an inode that the directory no longer names."""
    if view:
        ctx.txn.delete_row(Family.META, keys.changed(view, directory, ino))


def _count(ctx: Context, view: int, ino: int, directory: int, more: int) -> int:
    """Add to the number of a file's names in a directory, and return it."""
    key = keys.backlink(view, ino, directory)
    value = ctx.txn.get(Family.BACKLINK, key)
    count = more if value is None else decode_count(body_of(value)) + more
    assert count >= 0, f"inode {ino} has {count} names in directory {directory}"
    if count:
        ctx.txn.put(Family.BACKLINK, key, ctx.txn.encode(count))
    else:
        ctx.txn.delete(Family.BACKLINK, key)
    return count


def announce(
    ctx: Context,
    kind: EventKind,
    parent: Found,
    name: bytes,
    ino: int,
    inode: Inode,
    *,
    to_directory: int = 0,
    to_name: bytes = b"",
    inode_view: int | None = None,
    other: tuple[int, int] | None = None,
) -> None:
    """Record an event for a name in `parent`. `inode_view` is the view that a graft leads to."""
    ctx.emit(
        kind,
        parent.view,
        parent.ino,
        name,
        ino,
        to_directory=to_directory,
        to_name=to_name,
        size=inode.size,
        generation=inode.generation,
        inode_view=inode_view,
        other=other,
        is_directory=is_directory(inode),
    )


def destroy(ctx: Context, view: int, ino: int, inode: Inode, *, death: int | None = None) -> None:
    """Delete an inode that has no name left: its record, attributes, body and counts.

    `death` is the version at which the inode ends in history. It is this command's version, or the
    earlier one at which the inode's tree was detached.
    """
    if is_directory(inode):
        ctx.settle_usage()
        end_log(ctx, view, ino)
    graves.note(ctx.txn, view, ino, inode)
    drop_body(ctx, view, ino, inode, death=death)
    end_inode_locks(ctx, view, ino)
    key = keys.inode(view, ino)
    own = not view or ctx.txn.own(Family.INODE, key) is not None
    _destroy_rows(ctx, view, ino, inode, death)
    ctx.txn.delete(Family.INODE, key, death=death)
    ctx.txn.parents.pop((view, ino), None)
    if not own:  # only the record in the origin was counted
        return
    ctx.counters.files -= 1
    ctx.counters.size_bytes -= inode.size
    assert ctx.counters.files >= 0, "fewer than no inodes"
    assert ctx.counters.size_bytes >= 0, "fewer than no bytes"


def _destroy_rows(ctx: Context, view: int, ino: int, inode: Inode, death: int | None) -> None:
    """Delete the rows of an inode. In a view, delete its own rows; a whiteout hides the others."""
    if not view and not inode.xattr_bytes and not is_directory(inode):
        return
    prefix = keys.inode(view, ino)
    end = keys.after_prefix(prefix)
    families = [Family.XATTR] if inode.xattr_bytes or view else []
    if view:
        _unnote(ctx, view, inode.parent, ino)
        death = ctx.version if death is None else death
        families.append(Family.BACKLINK)
    for family in families:
        for key in [key for key, _ in ctx.txn.own_scan(family, prefix, end)]:
            ctx.txn.delete(family, key, death=death)
    if is_directory(inode) and (not view or ctx.txn.own(Family.USAGE, prefix) is not None):
        ctx.txn.delete(Family.USAGE, prefix, death=death)
