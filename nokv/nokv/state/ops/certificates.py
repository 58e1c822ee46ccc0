"""Revoke client certificates, and list the revocations. The list only grows."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import msgspec

from nokv.errors import InvalidArgument, ResultTooLarge
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.txn import Txn
from nokv.types.certificates import ListRevoked, Revocation, RevokeCertificate, RevokedReply
from nokv.types.limits import PAGE_MAX, REVOKED_MAX
from nokv.types.results import Done
from nokv.types.values import Caller
from nokv.wire.identity import NAME

_SERIAL = re.compile(r"|0|[1-9a-f][0-9a-f]{0,39}")
_META = Family.META


def check_revoke(op: RevokeCertificate) -> None:
    """Raise InvalidArgument for an invalid name or serial number."""
    if not NAME.fullmatch(op.name):
        hint = "list the names: nokv status --clients"
        raise InvalidArgument("{!r} is not a valid name of a client", op.name[:80], hint=hint)
    if not _SERIAL.fullmatch(op.serial):
        raise InvalidArgument("a serial number has up to 40 hex digits, got {!r}", op.serial[:80])


def revoke_certificate(ctx: Context, op: RevokeCertificate) -> Done:
    """Append a revocation, unless the list has it."""
    txn, known = ctx.txn, keys.revoked_name(op.name, op.serial)
    if ctx.counters.shard:
        message = f"shard 0 lists the revoked certificates, not shard {ctx.counters.shard}"
        raise InvalidArgument(message)
    if txn.get(_META, known) is not None:
        return Done()
    newest = txn.scan(_META, keys.revoked(0), keys.revoked(REVOKED_MAX), reverse=True)
    count = next((int.from_bytes(key[-8:], "big") + 1 for key, _ in newest), 0)
    if count >= REVOKED_MAX:
        message = f"the volume has {REVOKED_MAX} revocations"
        raise ResultTooLarge(message, hint="switch to a new certificate authority instead")
    txn.set_row(_META, keys.revoked(count), txn.encode(Revocation(op.name, op.serial, ctx.wall_ns)))
    txn.set_row(_META, known, b"")
    return Done()


def revocations(source: Rows, first: int, limit: int = REVOKED_MAX) -> list[Revocation]:
    """Return the revocations from a position on. Finding none costs one lookup."""
    found: list[Revocation] = []
    while len(found) < limit and (row := source.get(_META, keys.revoked(first + len(found)))):
        found.append(msgspec.msgpack.decode(row, type=Revocation))
    return found


def list_revoked(txn: Txn, _caller: Caller, request: ListRevoked) -> RevokedReply:
    """Answer `ListRevoked`."""
    first = min(max(0, request.first), REVOKED_MAX)
    return RevokedReply(tuple(revocations(txn.present, first, PAGE_MAX)))


CHECKS: dict[type, Callable[[Any], None]] = {RevokeCertificate: check_revoke}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {RevokeCertificate: revoke_certificate}
READS: dict[type, Callable[[Txn, Caller, Any], Any]] = {ListRevoked: list_revoked}
