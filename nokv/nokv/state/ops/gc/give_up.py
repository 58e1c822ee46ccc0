"""Give up removed bodies that only old moments show (docs/reference/rules.md: Recent states).

Missing chunk records read as zeros. So the old inode records get a mark before the collector may
delete anything. These records end with the last moment that shows them, and the mark with them.
"""

from __future__ import annotations

from bisect import bisect_left

from msgspec.structs import replace

from nokv.errors import InvalidArgument
from nokv.state.context import Context
from nokv.state.store import exclusive_bytes, keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.records import (
    BORN_BYTES,
    Drop,
    body_of,
    decode_drop,
    decode_inode,
    is_whiteout,
)
from nokv.state.store.txn import Txn
from nokv.state.views import moments
from nokv.types.moments import GIVEN_UP_MAX, GiveUpBodies, RemovedBody
from nokv.types.results import Done


def give_up_bodies(ctx: Context, op: GiveUpBodies) -> Done:
    """Mark each body that only dispensable moments show."""
    if len(op.bodies) > GIVEN_UP_MAX:
        raise InvalidArgument("more than {} bodies", GIVEN_UP_MAX)
    txn, holds = ctx.txn, set(moments.holds_of(ctx.txn))
    dispensable: dict[int, set[int]] = {}
    for named in op.bodies:
        if (drop := _load(txn, named)) is None:
            continue
        if drop.view not in dispensable:
            dispensable[drop.view] = set(moments.dispensable(txn, drop.view, holds, ctx.cluster_ns))
        pins = txn.pins(drop.view)
        showing = pins[bisect_left(pins, drop.born) : bisect_left(pins, drop.death)]
        if showing and dispensable[drop.view].issuperset(showing):
            _mark_inodes(txn, drop)
            exclusive_bytes.forget(txn, drop)
            marked = replace(drop, pins=None, is_given_up=True)
            txn.set_row(Family.DROP, keys.pack(named.drop), txn.encode(marked))
    return Done()


def _load(txn: Txn, named: RemovedBody) -> Drop | None:
    """Return the row of a whole body, unless it is gone or marked."""
    value = txn.get(Family.DROP, keys.pack(named.drop)) if 0 < named.drop < 2**64 else None
    if value is None:
        return None
    drop = decode_drop(value)
    is_named = (drop.view, drop.inode, drop.body) == (named.view, named.inode, named.body)
    is_whole = drop.body and not drop.history
    # Without a size, it may be inherited: then the moments show the origin's record of the inode.
    return drop if is_named and is_whole and drop.size_bytes and not drop.is_given_up else None


def _mark_inodes(txn: Txn, drop: Drop) -> None:
    """Mark the old records with this body. An inode has at most one for each pin and moment."""
    key = keys.inode(drop.view, drop.inode)
    start, end = (keys.history(Family.INODE, key, death) for death in (drop.born, PRESENT))
    for row, value in list(txn.own_scan(Family.HISTORY, start, end)):
        if not is_whiteout(value) and (inode := decode_inode(body_of(value))).body == drop.body:
            marked = txn.encode(replace(inode, is_given_up=True))
            txn.set_row(Family.HISTORY, row, value[:BORN_BYTES] + marked)
