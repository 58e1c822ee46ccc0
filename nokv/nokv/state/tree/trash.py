"""The trash of a view: a hidden directory that no path leads to, created when it is needed.

It is the root of its own tree, like a staged one. So its contents appear in no usage or event
outside, and addresses in it are Stale. Entries are named by the version that put them there, which
orders them by age. An attribute of the directory records where each entry came from.

The trash outlives its view: a dead view keeps the trash's records until the last entry is gone.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from nokv.errors import NotFound, ResultTooLarge
from nokv.state.context import (
    DIRECTORY,
    TRASH_RDEV,
    Context,
    enter,
    is_directory,
    is_kept,
    load_dentry,
    load_usage,
    need_inode,
    view_of,
)
from nokv.state.store import graves, keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable_at
from nokv.state.store.records import (
    Dentry,
    Inode,
    TrashEntry,
    Usage,
    body_of,
    decode_count,
    decode_dentry,
    decode_trash_entry,
)
from nokv.state.tree.inodes import destroy, drop_name, move_name, touch_directory
from nokv.state.tree.resolve import Found
from nokv.state.views.lifecycle import delete_records, detach, move_graft, need_all_here, need_here
from nokv.types.formats import TOKEN_FORMAT, TRASH_MARK_FORMAT
from nokv.types.limits import NESTED_VIEWS_MAX
from nokv.types.trash import TRASH_KEEP_NS_DEFAULT
from nokv.types.values import At

_NAME_BYTES = 17
"""Bytes that an entry's attribute adds to the directory's `xattr_bytes`."""


class Entry(msgspec.Struct, frozen=True):
    """An entry in the trash of a view."""

    view: int
    trash: int
    record: TrashEntry
    dentry: Dentry
    node: tuple[int, int]
    """The (view, inode) that it leads to."""
    inode: Inode

    @property
    def name(self) -> bytes:
        """Its name in the hidden directory."""
        return name_of(self.trash)

    @property
    def is_graft(self) -> bool:
        """Whether the entry is another view."""
        return self.dentry.view is not None


def name_of(trash: int) -> bytes:
    """Return the name of an entry in the hidden directory."""
    return b"%016x" % trash


def keep_ns(source: Source) -> int:
    """Return how long the volume keeps entries in the trash."""
    row = source.get(Family.META, keys.TRASH)
    return TRASH_KEEP_NS_DEFAULT if row is None else decode_count(row)


def trashes_of(source: Source, first: int = 0) -> Iterator[int]:
    """Yield the views from number `first` on that have entries in their trash, in order."""
    for key, _ in source.scan(Family.VIEW, keys.pack(first), b"\xff" * 9):
        number = int.from_bytes(key, "big")
        if view_of(source, number).trash and is_kept(source, number):
            yield number


def due_trashes(source: Source, cluster_ns: int) -> Iterator[int]:
    """Yield the views whose trash has entries from `cluster_ns` or earlier, oldest first."""
    end = keys.trash_of(max(0, cluster_ns + 1), 0)
    for key, _ in source.scan(Family.META, keys.TRASH_OF_PREFIX, end):
        number = int.from_bytes(key[-keys.VIEW_BYTES :], "big")
        if is_kept(source, number):
            yield number


def entries_of(source: Source, view: int, after: int = 0) -> Iterator[Entry]:
    """Yield the entries of a view's trash with an id above `after`, oldest first."""
    directory = view_of(source, view).trash
    prefix = keys.inode(view, directory)
    rows = source.scan(Family.DENTRY, prefix + name_of(after) + b"\0", keys.after_prefix(prefix))
    for key, value in rows:
        yield _entry(source, view, directory, key[16:], decode_dentry(body_of(value)))


def load_entry(source: Source, view: int, trash: int) -> Entry | None:
    """Return an entry by its id, or None if it does not exist."""
    record = source.view(view) if 0 <= view < 2**64 else None
    if record is None or not record.trash or not 0 < trash < 2**64 or not is_kept(source, view):
        return None
    name = name_of(trash)
    dentry = load_dentry(source, view, record.trash, name)
    return None if dentry is None else _entry(source, view, record.trash, name, dentry)


def need_entry(source: Source, view: int, trash: int) -> Entry:
    """Return an entry by its id. Raises NotFound."""
    entry = load_entry(source, view, trash)
    if entry is None:
        message = "entry {}-{} of the trash does not exist"
        raise NotFound(message, view, trash, hint="list the trash: nokv trash list")
    return entry


def _entry(source: Source, view: int, directory: int, name: bytes, dentry: Dentry) -> Entry:
    value = source.get(Family.XATTR, keys.xattr(view, directory, name))
    assert value is not None, f"entry {name!r} of the trash of view {view} came from nowhere"
    node = enter(view, dentry)
    record = decode_trash_entry(body_of(value))
    return Entry(view, int(name, 16), record, dentry, node, need_inode(source, *node))


def weight(source: Source, node: tuple[int, int], inode: Inode, *, is_graft: bool) -> Usage:
    """Return the usage that a name accounts for in its directory."""
    if not is_directory(inode):
        return Usage(1, inode.size)
    inside = load_usage(source, *node)
    return Usage(1 + inside.entries, inside.size_bytes, inside.grafts + int(is_graft))


def settle_before_move(ctx: Context, inode: Inode) -> None:
    """Add what earlier operations have changed below a directory, before it is weighed.

    The released formats do not, so they can count such a change twice.
    """
    if is_directory(inode) and ctx.counters.format >= TOKEN_FORMAT:
        ctx.settle_usage()


# ---------------------------------------------------------------- in and out


def put_entry(
    ctx: Context, view: int, directory: int, dentry: Dentry, inode: Inode, record: TrashEntry
) -> int:
    """Create a trash entry for what a name in `directory` led to, and return the entry's id.

    The caller has already removed the name and subtracted its usage.
    """
    trash, name = ctx.version, name_of(ctx.version)
    if dentry.view is None:
        graves.note(ctx.txn, view, dentry.inode, replace(inode, parent=directory, name=record.name))
    hidden = _hidden(ctx, view)
    before = need_inode(ctx.txn, view, hidden)
    after = touch_directory(ctx, view, hidden, before, children=1, nlink=int(is_directory(inode)))
    ctx.store_inode(view, hidden, replace(after, xattr_bytes=after.xattr_bytes + _NAME_BYTES))
    ctx.put_dentry(view, hidden, name, dentry)
    ctx.txn.put(Family.XATTR, keys.xattr(view, hidden, name), ctx.txn.encode(record))
    move(ctx, view, dentry, inode, directory, (hidden, name))
    more = weight(ctx.txn, enter(view, dentry), inode, is_graft=dentry.view is not None)
    ctx.add_usage(view, hidden, more.entries, more.size_bytes, more.grafts)
    if view_of(ctx.txn, view).trash_cluster_ns is None:
        _set_oldest(ctx, view, record.cluster_ns)
    return trash


def discard(
    ctx: Context, parent: Found, at: At, name: bytes, dentry: Dentry, inode: Inode
) -> tuple[int, Usage]:
    """Move what a name leads to into the trash, and return the entry's id and its usage.

    The caller subtracts the usage from the directories above. Raises ResultTooLarge.
    """
    settle_before_move(ctx, inode)
    less = weight(ctx.txn, enter(parent.view, dentry), inode, is_graft=dentry.view is not None)
    below = less.grafts - int(dentry.view is not None)
    if below > NESTED_VIEWS_MAX:
        path = printable_at(at, name)
        message = "{} views below {}; the limit is {}"
        hint = "move its subdirectories to the trash one by one"
        raise ResultTooLarge(message, below, path, NESTED_VIEWS_MAX, hint=hint)
    if less.grafts:
        node = enter(parent.view, dentry)
        need_here(ctx, node[0])
        need_all_here(ctx, *node)
    was = path_of(ctx.txn, parent.view, parent.ino).rstrip(b"/") + b"/" + name
    record = TrashEntry(was, parent.ino, name, ctx.caller.uid, ctx.wall_ns, ctx.cluster_ns)
    ctx.delete_dentry(parent.view, parent.ino, name)
    lost = int(is_directory(inode))
    touch_directory(ctx, parent.view, parent.ino, parent.inode, children=-1, nlink=-lost)
    return put_entry(ctx, parent.view, parent.ino, dentry, inode, record), less


def move(
    ctx: Context,
    view: int,
    dentry: Dentry,
    inode: Inode,
    directory: int,
    to: tuple[int, bytes],
) -> None:
    """Update an inode or view whose name moved from `directory` to another place in its view."""
    number, ino = enter(view, dentry)
    if dentry.view is not None:
        move_graft(ctx, number, *to)
        after = inode
    else:
        after = move_name(ctx, view, ino, inode, directory, *to)
    ctx.store_inode(number, ino, replace(after, ctime_ns=ctx.wall_ns))


def take_entry(ctx: Context, entry: Entry) -> int:
    """Remove an entry's name from the hidden directory, and return that directory.

    The caller decides what happens to the entry's contents, and then calls `settle`.
    """
    view, hidden = entry.view, view_of(ctx.txn, entry.view).trash
    less = weight(ctx.txn, entry.node, entry.inode, is_graft=entry.is_graft)
    ctx.add_usage(view, hidden, -less.entries, -less.size_bytes, -less.grafts)
    ctx.delete_dentry(view, hidden, entry.name)
    ctx.txn.delete(Family.XATTR, keys.xattr(view, hidden, entry.name))
    before = need_inode(ctx.txn, view, hidden)
    lost = int(is_directory(entry.inode))
    after = touch_directory(ctx, view, hidden, before, children=-1, nlink=-lost)
    ctx.store_inode(view, hidden, replace(after, xattr_bytes=after.xattr_bytes - _NAME_BYTES))
    return hidden


def remove_entry(ctx: Context, entry: Entry) -> None:
    """Delete an entry permanently. The caller then calls `settle`."""
    hidden = take_entry(ctx, entry)
    if is_directory(entry.inode):
        detach(ctx, entry.view, *entry.node, entry.inode)
    else:
        drop_name(ctx, entry.view, entry.node[1], entry.inode, hidden)


def views_ending(ctx: Context, entry: Entry) -> int:
    """Return how many views end at once if the entry is deleted."""
    return weight(ctx.txn, entry.node, entry.inode, is_graft=entry.is_graft).grafts


def settle(ctx: Context, view: int) -> None:
    """After entries were removed, update the age of the oldest one or delete the empty trash.

    A dead view ends with its trash. Does nothing if the view ended together with an entry.
    """
    record = ctx.txn.view(view)
    if record is None or not record.trash or not is_kept(ctx.txn, view):
        return
    inode = need_inode(ctx.txn, view, record.trash)
    if inode.children:
        _set_oldest(ctx, view, next(entries_of(ctx.txn, view)).record.cluster_ns)
        return
    _set_oldest(ctx, view, None)
    destroy(ctx, view, record.trash, inode)
    ctx.counters.trashes -= 1
    record = replace(view_of(ctx.txn, view), trash=0)
    if record.dead:
        delete_records(ctx, view, record, ctx.version)
    else:
        ctx.store_view(view, record)


def _set_oldest(ctx: Context, view: int, cluster_ns: int | None) -> None:
    record = view_of(ctx.txn, view)
    if record.trash_cluster_ns is not None:
        ctx.txn.delete_row(Family.META, keys.trash_of(record.trash_cluster_ns, view))
    if cluster_ns is not None:
        ctx.txn.set_row(Family.META, keys.trash_of(cluster_ns, view), b"")
    ctx.store_view(view, replace(record, trash_cluster_ns=cluster_ns))


def _hidden(ctx: Context, view: int) -> int:
    """Return the hidden directory of a view, and create it if necessary."""
    record = view_of(ctx.txn, view)
    if record.trash:
        return record.trash
    now, ino = ctx.wall_ns, ctx.new_inode()
    rdev = TRASH_RDEV if ctx.counters.format >= TRASH_MARK_FORMAT else 0
    ctx.store_inode(view, ino, Inode(DIRECTORY | 0o700, 0, 0, 2, 0, now, now, now, 0, rdev=rdev))
    ctx.store_view(view, replace(view_of(ctx.txn, view), trash=ino))
    ctx.counters.files += 1
    ctx.counters.trashes += 1
    return ino
