"""Replace the admin secret, in two steps between which both secrets are valid."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from nokv.errors import InvalidArgument, PredicateFailed, ResultTooLarge
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.txn import Txn
from nokv.types.admin_secrets import (
    UNCHANGED,
    AdminSecrets,
    BeginSecretChange,
    FinishSecretChange,
    GetAdminSecrets,
)
from nokv.types.limits import ADMIN_SECRETS_MAX
from nokv.types.results import Done
from nokv.types.values import Caller

_decode = msgspec.msgpack.Decoder(AdminSecrets).decode


def check_begin(op: BeginSecretChange) -> None:
    """Raise InvalidArgument unless both hashes have 32 bytes."""
    if not len(op.current) == len(op.new) == 32:
        raise InvalidArgument("the hash of a secret has 32 bytes")


def begin_change(ctx: Context, op: BeginSecretChange) -> Done:
    """Set the pending secret."""
    if ctx.counters.shard:
        raise InvalidArgument(f"shard 0 keeps the admin secret, not shard {ctx.counters.shard}")
    before = admin_secrets_of(ctx.txn)
    digests = before.digests or (op.current,)
    after = AdminSecrets(op.step + 1, digests, op.new)
    if after != before:
        if (op.step, op.current) != (before.step, digests[-1]):
            raise _overtaken()
        if op.new in digests:
            raise InvalidArgument("this cluster has had that admin secret before")
        if len(digests) >= ADMIN_SECRETS_MAX:
            message = f"this cluster has had {ADMIN_SECRETS_MAX} admin secrets"
            raise ResultTooLarge(message, hint="restore a backup into a new cluster")
        ctx.txn.set_row(Family.META, keys.ADMIN_SECRETS, ctx.txn.encode(after))
    return Done()


def finish_change(ctx: Context, op: FinishSecretChange) -> Done:
    """Put the pending secret in force."""
    before = admin_secrets_of(ctx.txn)
    if before.pending and (op.step, op.new) == (before.step, before.pending):
        after = AdminSecrets(op.step + 1, (*before.digests, op.new), b"")
        ctx.txn.set_row(Family.META, keys.ADMIN_SECRETS, ctx.txn.encode(after))
    elif before != AdminSecrets(op.step + 1, (*before.digests[:-1], op.new), b""):
        raise _overtaken()
    return Done()


def _overtaken() -> PredicateFailed:
    message = "another client has changed the admin secret meanwhile"
    return PredicateFailed(message, hint="begin again on a node: nokv token rotate")


def forget_admin_secrets(txn: Txn) -> None:
    """Delete the record of a restored volume, because its new cluster has its own secret."""
    if txn.get(Family.META, keys.ADMIN_SECRETS):
        txn.delete_row(Family.META, keys.ADMIN_SECRETS)


def admin_secrets_of(source: Rows) -> AdminSecrets:
    """Return the hashes of the admin secrets."""
    row = source.get(Family.META, keys.ADMIN_SECRETS)
    return UNCHANGED if row is None else _decode(row)


def get_admin_secrets(txn: Txn, _caller: Caller, _request: GetAdminSecrets) -> AdminSecrets:
    """Answer `GetAdminSecrets`."""
    return admin_secrets_of(txn.present)


CHECKS: dict[type, Callable[[Any], None]] = {BeginSecretChange: check_begin}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    BeginSecretChange: begin_change,
    FinishSecretChange: finish_change,
}
READS: dict[type, Callable[[Txn, Caller, Any], Any]] = {GetAdminSecrets: get_admin_secrets}
