"""End the sessions of a client, and lock it out (docs/reference/rules.md: Clients)."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from nokv.errors import InvalidArgument
from nokv.state.context import Context
from nokv.state.effects import ClientEvicted
from nokv.state.ops.session import end_session
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.tree.clients import client_of
from nokv.types.clients import EVICTED_MAX, EvictClient
from nokv.types.results import Done

_ID = re.compile(r"[0-9a-f]{12}")


def _check(op: EvictClient) -> None:
    if not _ID.fullmatch(op.client):
        message = "a client's id has 12 hex digits, got {!r}"
        raise InvalidArgument(message, op.client[:80], hint="list them: nokv status --clients")


def evict_client(ctx: Context, op: EvictClient) -> Done:
    """End each living session of the client. Their locks cannot be reclaimed."""
    txn = ctx.txn
    rows = txn.scan(Family.META, keys.LIVE_PREFIX, keys.after_prefix(keys.LIVE_PREFIX))
    for session_id in [int.from_bytes(key[-8:], "big") for key, _ in rows]:
        if client_of(txn, session_id).id == op.client:
            end_session(ctx, session_id, may_reclaim=False)
    txn.set_row(Family.META, keys.evicted(op.client), keys.pack(ctx.version))
    rows = txn.scan(Family.META, keys.EVICTED_PREFIX, keys.after_prefix(keys.EVICTED_PREFIX))
    by_age = sorted((version, key) for key, version in rows)
    if len(by_age) > EVICTED_MAX:
        txn.delete_row(Family.META, by_age[0][1])
    ctx.effects.append(ClientEvicted(op.client))
    return Done()


CHECKS: dict[type, Callable[[Any], None]] = {EvictClient: _check}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {EvictClient: evict_client}
