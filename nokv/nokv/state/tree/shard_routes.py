"""The paths that lead to directories on other shards (docs/reference/rules.md: Shards).

Clients remember such a way for a moment. A command that changes it, or who may go there, is
therefore answered later (`WayChanged`).
"""

from __future__ import annotations

from nokv.state.context import Context
from nokv.state.effects import WayChanged
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.tree.reachability import is_below
from nokv.types.values import ROOT_INODE


def placed_of(source: Source) -> tuple[int, ...]:
    """Return the views that lead to other shards."""
    rows = source.scan(Family.META, keys.PLACED_PREFIX, keys.after_prefix(keys.PLACED_PREFIX))
    return tuple(int.from_bytes(key[len(keys.PLACED_PREFIX) :], "big") for key, _ in rows)


def note_way(ctx: Context, view: int, directory: int) -> None:
    """Record that a directory was moved, or that others may search it now.

    It matters if the directory is on another shard, or contains one that is.
    """
    if not ctx.counters.newest_shard or not (view or ctx.usage(view, directory).grafts):
        return
    place = view, directory
    if any(is_below(ctx.txn, place, placed, ROOT_INODE) for placed in placed_of(ctx.txn)):
        ctx.effects.append(WayChanged(ctx.session_id, ctx.seq))
