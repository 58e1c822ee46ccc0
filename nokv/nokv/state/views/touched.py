"""Find what a view changed after one of its pinned versions, by its TOUCHED rows."""

from __future__ import annotations

from collections.abc import Iterator

from nokv.errors import PredicateFailed
from nokv.state.context import Context, load_inode, names_inside, view_of
from nokv.state.store import keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.pinned import PinnedSource, Shard, Source
from nokv.state.store.records import Snapshot
from nokv.state.views.lifecycle import is_below

TOUCHED_MAX = 4096
"""Limit of changed inodes that `has_changed` looks at."""


def pins_since(shard: Shard, view: int, low: int, high: int = PRESENT) -> Iterator[int]:
    """Yield the pins of [low, high) under which a view recorded changes."""
    pin, end = low, keys.pack2(view, high)
    while pin < high:
        first = next(shard.own_scan(Family.TOUCHED, keys.pack2(view, pin), end), None)
        if first is None:
            return
        pin = keys.U64X2.unpack_from(first[0])[1]
        yield pin
        pin += 1


def touched(shard: Shard, view: int, pin: int, after: int = 0) -> Iterator[int]:
    """Yield the inodes above `after` that a view changed after a pin and before the next one."""
    prefix = keys.pack2(view, pin) + bytes([Family.INODE])
    start = prefix + keys.pack(after + 1)
    for key, _ in shard.own_scan(Family.TOUCHED, start, keys.after_prefix(prefix)):
        yield int.from_bytes(key[len(prefix) :], "big")


def need_unchanged(ctx: Context, snapshot: Snapshot) -> None:
    """Raise PredicateFailed if a directory may have changed since a snapshot of it."""
    need_same_trees(ctx, snapshot.version, tops_of(ctx, snapshot))


def tops_of(ctx: Context, snapshot: Snapshot) -> dict[int, list[int]]:
    """Return the top directory of a snapshot in each of its views."""
    nested = {one.view: [view_of(ctx.txn, one.view).root] for one in snapshot.nested}
    return {snapshot.view: [snapshot.inode], **nested}


def need_same_trees(ctx: Context, version: int, tops: dict[int, list[int]]) -> None:
    """Raise PredicateFailed if directories, listed by their view, changed since a pinned version.

    Also do so if the views changed in too many other places since, so that the cost has a limit.
    """
    if has_changed(ctx, version, tops) is not False:
        message = "the directory may have changed since the snapshot"
        raise PredicateFailed(message)


def has_changed(ctx: Context, version: int, tops: dict[int, list[int]]) -> bool | None:
    """Return whether such directories have changed; None after too many changes elsewhere."""
    left = TOUCHED_MAX
    then = PinnedSource(ctx.txn, version, leased=True)
    for view, directories in tops.items():
        here = {0: False, **dict.fromkeys(directories, True)}
        there = dict(here)
        for pin in pins_since(ctx.txn, view, version):
            for ino in touched(ctx.txn, view, pin):
                left -= 1
                is_here = is_inside(ctx.txn, view, ino, here)
                if not is_here and not left:
                    return None
                if is_here or is_inside(then, view, ino, there):
                    return True
    return False


def is_inside(source: Source, view: int, ino: int, below: dict[int, bool]) -> bool:
    """Whether an inode is the directory that `below` is about, or has a name at any depth in it."""
    if ino in below:
        return below[ino]
    inode = load_inode(source, view, ino)
    if inode is None:
        return False
    directories = {inode.parent, *(one for one, _ in names_inside(source, view, ino))}
    return any(is_below(source, view, one, below) for one in directories)
