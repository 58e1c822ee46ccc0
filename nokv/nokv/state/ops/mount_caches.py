"""`SetMountCaches`: whether mounts without options use their caches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from nokv.errors import InvalidArgument
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types.mount_caches import SetMountCaches
from nokv.types.results import Done

CACHES_ON: Final = b"\xc3"
"""The row MOUNT_CACHES while the setting is on: `true` in MessagePack."""


def set_mount_caches(ctx: Context, op: SetMountCaches) -> Done:
    """Store the setting."""
    if ctx.counters.shard:
        message = f"shard 0 keeps the defaults of mounts, not shard {ctx.counters.shard}"
        raise InvalidArgument(message)
    ctx.txn.set_row(Family.META, keys.MOUNT_CACHES, ctx.txn.encode(op.is_on))
    return Done()


HANDLERS: dict[type, Callable[[Context, Any], Any]] = {SetMountCaches: set_mount_caches}
