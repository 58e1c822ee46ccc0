"""Run the operations of a token."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.state.context import Context
from nokv.state.scopes import needs
from nokv.state.scopes.guard import Guard
from nokv.state.scopes.replies import shown_result
from nokv.state.tree.permissions import as_owner


def check_command(ctx: Context, op: object) -> None:
    """Raise a typed error if the caller has a token that lacks what an operation needs."""
    if ctx.caller.grant is not None:
        needs.check(Guard(ctx.txn, ctx.caller, ctx.session_id, ctx.cluster_ns), op)


def run_checked[T](ctx: Context, op: object, handler: Callable[[Context, Any], T]) -> T:
    """Check an operation of a token, and apply it."""
    check_command(ctx, op)
    caller = ctx.caller
    if needs.is_by_handle(op):
        ctx.caller = as_owner(caller)
    try:
        value = handler(ctx, op)
    finally:
        ctx.caller = caller
    return shown_result(caller, value)
