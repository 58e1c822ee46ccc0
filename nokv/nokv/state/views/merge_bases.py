"""Keep what each clone was made from, and its base for merges (docs/reference/rules.md: Merges)."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Cloned, Snapshot, decode_cloned
from nokv.state.views import snapshots
from nokv.types.merges import BASE_PREFIX
from nokv.types.views import HELD


def base_name(snapshot: int) -> str:
    """Return the name that the snapshot with this id has as a base."""
    return f"{BASE_PREFIX}{snapshot}"


def find_base(source: Source, snapshot: int, cluster_ns: int) -> Snapshot | None:
    """Return a base by its id, or None if it was deleted or has expired."""
    found = snapshots.stored(source, base_name(snapshot))
    return None if found is None or snapshots.is_over(found, cluster_ns) else found


def load_cloned(source: Source, view: int) -> Cloned | None:
    """Return the record of a clone, or None if the view has none."""
    row = source.get(Family.META, keys.cloned(view))
    return None if row is None else decode_cloned(row)


def store_cloned(ctx: Context, view: int, cloned: Cloned) -> None:
    """Write the record of a clone."""
    ctx.txn.set_row(Family.META, keys.cloned(view), ctx.txn.encode(cloned))


def move_cloned(ctx: Context, old: int, new: int) -> None:
    """Pass a clone's record to the view that replaces it."""
    cloned = load_cloned(ctx.txn, old)
    if cloned is not None:
        ctx.txn.delete_row(Family.META, keys.cloned(old))
        store_cloned(ctx, new, cloned)


def end_cloned(ctx: Context, view: int) -> None:
    """Delete the record and the base of a clone that ends."""
    cloned = load_cloned(ctx.txn, view)
    if cloned is None:
        return
    ctx.txn.delete_row(Family.META, keys.cloned(view))
    base = snapshots.stored(ctx.txn, base_name(cloned.base))
    if base is not None:
        snapshots.let_go(ctx, base_name(cloned.base), base)


def move_base(ctx: Context, view: int, cloned: Cloned, base: int, keep_ns: int) -> None:
    """Give a clone another base, which is held. The previous one expires after `keep_ns`."""
    for number, ttl_ns in ((cloned.base, keep_ns), (base, HELD)):
        found = find_base(ctx.txn, number, ctx.cluster_ns)
        if found is not None:
            snapshots.renew(ctx, base_name(number), found, ttl_ns)
    store_cloned(ctx, view, replace(cloned, base=base, moved=ctx.version))
