"""Keep the first state of an expired or discarded private copy while the trash may have that copy.

See docs/reference/rules.md: Commands in private copies.
"""

from __future__ import annotations

import re

from nokv.state.context import Context, view_of
from nokv.state.store.records import Snapshot
from nokv.state.views import snapshots
from nokv.state.views.merge_bases import load_cloned
from nokv.types.formats import COPIES_FORMAT, REWIND_FORMAT
from nokv.types.runs import COPY_NAME, RESTORED_NS, START_PREFIX, SWEEP_NS
from nokv.types.tokens import label_of


def retire_start(ctx: Context, name: str, snapshot: Snapshot, trash_ns: int) -> bool:
    """Rename and renew an expired snapshot if a private copy began with it. Return whether so."""
    cloned = load_cloned(ctx.txn, snapshot.view) if ctx.counters.format >= COPIES_FORMAT else None
    if cloned is None or cloned.maker != snapshot.maker or name != _own_name(ctx, snapshot):
        return False
    return _rename(ctx, name, snapshot, f"{START_PREFIX}{snapshot.view}", trash_ns + SWEEP_NS)


def retire_start_of(ctx: Context, view: int, name: bytes, trash_ns: int) -> None:
    """Do the same for a view with this name that is about to move to the trash."""
    cloned = load_cloned(ctx.txn, view) if ctx.counters.format >= REWIND_FORMAT else None
    if cloned is None:
        return
    owner = label_of(cloned.token) if cloned.token else cloned.maker
    own = f"run-{owner}-{name.decode(errors='replace')}"
    found = snapshots.stored(ctx.txn, own)
    if found is not None and found.view == view:
        retire_start(ctx, own, found, trash_ns)


def revive_start(ctx: Context, view: int) -> None:
    """Make a view that has returned from the trash a private copy again, if it was one."""
    found = snapshots.stored(ctx.txn, name := f"{START_PREFIX}{view}")
    if found and not snapshots.is_over(found, ctx.cluster_ns) and (own := _own_name(ctx, found)):
        _rename(ctx, name, found, own, RESTORED_NS)


def _own_name(ctx: Context, snapshot: Snapshot) -> str:
    """Return the name with which a snapshot makes its view a private copy, or nothing."""
    holder = view_of(ctx.txn, snapshot.view).holder
    name = holder[2].decode(errors="replace") if holder else ""
    owner = label_of(snapshot.token) if snapshot.token else snapshot.maker
    return f"run-{owner}-{name}" if re.fullmatch(COPY_NAME, name) else ""


def _rename(ctx: Context, old: str, snapshot: Snapshot, new: str, ttl_ns: int) -> bool:
    is_free = snapshots.stored(ctx.txn, new) is None
    if is_free:
        snapshots.adopt(ctx, old, snapshots.renew(ctx, old, snapshot, ttl_ns), new)
    return is_free
