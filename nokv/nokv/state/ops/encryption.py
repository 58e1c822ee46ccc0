"""`SetKmsKey`: the key with which the volume's store encrypts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from nokv.errors import InvalidArgument
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import decode_volume
from nokv.types.encryption import SetKmsKey, kms_key_flaw
from nokv.types.results import Done


def decode_kms_key(row: bytes | None) -> str | None:
    """Return the key in the row KMS_KEY; None without that row."""
    return None if row is None else msgspec.msgpack.decode(row, type=str)


def set_kms_key(ctx: Context, op: SetKmsKey) -> Done:
    """Store the name of the key."""
    if ctx.counters.shard:
        message = f"shard 0 keeps the KMS key, not shard {ctx.counters.shard}"
        raise InvalidArgument(message)
    volume = ctx.txn.get(Family.META, keys.VOLUME)
    if flaw := kms_key_flaw(op.key, decode_volume(volume).kind if volume else ""):
        raise InvalidArgument(flaw)
    if not op.if_unset or ctx.txn.get(Family.META, keys.KMS_KEY) is None:
        ctx.txn.set_row(Family.META, keys.KMS_KEY, msgspec.msgpack.encode(op.key))
    return Done()


HANDLERS: dict[type, Callable[[Context, Any], Any]] = {SetKmsKey: set_kms_key}
