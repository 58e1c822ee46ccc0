"""Refuse to remove or replace a tree that contains an immutable or append-only inode.

The search reads the index of such inodes. If that takes more reads than the tree has entries, or if
the index is incomplete, it walks the tree instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate

from nokv.errors import Immutable, ResultTooLarge
from nokv.state.context import Context, enter, is_directory, names_inside, root_of
from nokv.state.store import flag_index, keys
from nokv.state.store.families import Family
from nokv.state.store.flag_index import ANYWHERE
from nokv.state.store.paths import path_of
from nokv.state.store.printable import printable
from nokv.state.store.records import Inode, body_of, decode_dentry
from nokv.state.store.txn import Txn
from nokv.state.views.lifecycle import depth_of, is_below, nested_below
from nokv.types.formats import FLAGS_BELOW_FORMAT
from nokv.types.limits import FLAG_SEARCH_MAX
from nokv.types.values import FileType

PRUNED_MAX = 1024
"""Outdated rows of the index that one search deletes on its way, beyond its limit."""

Search = Iterator[int]
"""Raises Immutable, and yields its reads as it goes. A read in a clone counts for each origin."""


def need_no_flags_below(ctx: Context, view: int, top: int) -> None:
    """Raise Immutable if an inode below a directory has flags, also in the views below it.

    Raises ResultTooLarge if both index and tree need more than FLAG_SEARCH_MAX reads.
    """
    txn = ctx.txn
    if ctx.counters.format < FLAGS_BELOW_FORMAT:
        return
    is_indexed = flag_index.is_complete(txn)
    if is_indexed and flag_index.next_row(txn) is None:
        return
    entries = ctx.usage(view, top).entries
    if is_indexed and _ends_within(_search_index(ctx, view, top), min(entries, FLAG_SEARCH_MAX)):
        return
    if entries > FLAG_SEARCH_MAX or not _ends_within(_walk(txn, view, top), FLAG_SEARCH_MAX):
        message = "{} has {} entries, too many to search for immutable or append-only ones"
        hint = "take its subdirectories one by one, or clear flags elsewhere in the volume"
        if not is_indexed:
            hint = "try again shortly: the cluster indexes its flags after an upgrade"
        raise ResultTooLarge(message, printable(path_of(txn, view, top)), entries, hint=hint)


def _ends_within(search: Search, limit: int) -> bool:
    return all(reads <= limit for reads in accumulate(search))


def _search_index(ctx: Context, view: int, top: int) -> Search:
    """Look at each directory of the index in each view of the tree."""
    txn, pruned = ctx.txn, 0
    yield ctx.usage(view, top).grafts
    tops = {view: {0: False, root_of(txn, view): False, top: True}}
    """For each view in the tree: whether a directory lies below the top (`is_below`)."""
    for one in nested_below(ctx, view, top, limit=FLAG_SEARCH_MAX):
        tops[one.view] = {0: False, root_of(txn, one.view): True}
    levels = {number: 1 + depth_of(txn, number) for number in tops}
    row = flag_index.next_row(txn)
    while row is not None:
        if pruned < PRUNED_MAX and flag_index.prune(txn, row):
            pruned += 1
            row = flag_index.next_row(txn, row.directory, row.ino, row.view + 1)
            continue
        yield 2
        is_inside = False
        for number, below in tops.items():
            known, names = len(below), 0
            if row.directory == ANYWHERE or is_below(txn, number, row.directory, below):
                is_inside, names = True, _check_inode(txn, number, row.ino, below)
            yield max(1, names + len(below) - known) * levels[number]
        after = (row.directory, row.ino + 1) if is_inside else (row.directory + 1, 0)
        row = flag_index.next_row(txn, *after)


def _check_inode(txn: Txn, view: int, ino: int, below: dict[int, bool]) -> int:
    """Raise Immutable if an inode has flags and a name in the tree. Return the names read."""
    inode = _flagged(txn, view, ino)
    if inode is None:
        return 1
    if is_directory(inode):
        directories, name = [ino], b""
    elif inode.nlink > 1:
        directories, name = [one for one, _ in names_inside(txn, view, ino)], b""
    else:
        directories, name = [inode.parent], inode.name
    for directory in directories:
        if is_below(txn, view, directory, below):
            raise _refusal(txn, view, directory, name, is_itself=is_directory(inode))
    return 1 if is_directory(inode) else 2 * inode.nlink


def _walk(txn: Txn, view: int, top: int) -> Search:
    """Look at all inodes of the tree."""
    waiting = [(view, top)]
    while waiting:
        view, directory = waiting.pop()
        prefix, levels = keys.inode(view, directory), 1 + depth_of(txn, view)
        for key, value in txn.scan(Family.DENTRY, prefix, keys.after_prefix(prefix)):
            dentry = decode_dentry(body_of(value))
            if _flagged(txn, *enter(view, dentry)):
                raise _refusal(txn, view, directory, key[len(prefix) :])
            if dentry.file_type == FileType.DIRECTORY:
                waiting.append(enter(view, dentry))
            yield levels


def _flagged(txn: Txn, view: int, ino: int) -> Inode | None:
    """Return an inode if it has flags. `load_inode` would also read all its names."""
    value = txn.get(Family.INODE, keys.inode(view, ino))
    return None if value is None else flag_index.if_flagged(value)


def _refusal(
    txn: Txn, view: int, directory: int, name: bytes, *, is_itself: bool = False
) -> Immutable:
    """Return the error for a directory itself, or for its entry, whose name may be unknown."""
    path = path_of(txn, view, directory)
    what = "{}" if name or is_itself else "a file in {}"
    return Immutable(
        f"{what} is immutable or append-only",
        printable(path.rstrip(b"/") + b"/" + name if name else path),
        hint="root can clear the flags in a mount: chattr -ia",
    )
