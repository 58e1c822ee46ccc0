"""Pin a version of a view, within the limit of pins."""

from __future__ import annotations

from nokv.errors import ResultTooLarge
from nokv.state.context import Context
from nokv.state.store.records import Pin
from nokv.types.formats import FREE_ERROR_TEXT_FORMAT
from nokv.types.limits import PINS_MAX


def share_of(ctx: Context, limit: int) -> int:
    """Return the part of a shared limit that the caller may use. Tokens leave room for others."""
    return limit if ctx.caller.grant is None else limit * 3 // 4


def add_pin(ctx: Context, view: int, version: int, pin_id: int, pin: Pin) -> None:
    """Pin a view at a version. Raises ResultTooLarge."""
    if ctx.txn.limited_pins(view) >= share_of(ctx, PINS_MAX):
        raise too_many_pins(ctx, view, "delete snapshots, or end readers, of it")
    ctx.txn.put_pin(view, version, pin_id, pin)


def too_many_pins(ctx: Context, view: int, first_hint: str) -> ResultTooLarge:
    """Return the error for a view with PINS_MAX pins. `first_hint` is that of state format 1."""
    if ctx.counters.format < FREE_ERROR_TEXT_FORMAT:
        return ResultTooLarge(f"view {view} has {PINS_MAX} pins", hint=first_hint)
    what = f"view {view}" if view else "the tree outside of workspaces"
    hint = (
        "delete some: see nokv snapshot list and nokv workspace list; "
        "a removed clone counts during the grace period, and while a backup has it"
    )
    return ResultTooLarge(
        "{} has {} snapshots, clones and readers", what, share_of(ctx, PINS_MAX), hint=hint
    )
