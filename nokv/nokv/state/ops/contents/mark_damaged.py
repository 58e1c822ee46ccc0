"""Keep the list of damaged objects (`types/damage.py`) in one row."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import msgpack

from nokv.errors import InvalidArgument
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.txn import Txn
from nokv.types.damage import DAMAGED_MAX, DamagedReply, ListDamaged, MarkDamaged
from nokv.types.results import Done
from nokv.types.values import Caller


def _entries(source: Source) -> tuple[int, ...]:
    row = source.get(Family.META, keys.DAMAGED)
    return () if row is None else msgpack.decode(row, type=tuple[int, ...])


def mark_damaged(ctx: Context, op: MarkDamaged) -> Done:
    """Change the list."""
    if max(len(op.added), len(op.removed)) > DAMAGED_MAX:
        raise InvalidArgument("more than {} damaged objects", DAMAGED_MAX)
    removed = set(op.removed)
    kept = (one for one in _entries(ctx.txn) if one not in removed)
    entries = [*dict.fromkeys((*kept, *op.added))][:DAMAGED_MAX]
    ctx.txn.set_row(Family.META, keys.DAMAGED, msgpack.encode(entries))
    return Done()


def list_damaged(txn: Txn, _caller: Caller, _request: ListDamaged) -> DamagedReply:
    """Answer `ListDamaged`."""
    return DamagedReply(_entries(txn.present))


HANDLERS: dict[type, Callable[[Context, Any], Any]] = {MarkDamaged: mark_damaged}
