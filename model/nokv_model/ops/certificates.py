"""The list of revoked client certificates. It only grows, also through a restore."""

from __future__ import annotations

import re

from nokv.errors import InvalidArgument, ResultTooLarge
from nokv.types import limits
from nokv.types.certificates import ListRevoked, Revocation, RevokeCertificate, RevokedReply
from nokv.types.results import Done
from nokv_model.core.state import State
from nokv_model.core.step import Step


def check(op: RevokeCertificate) -> None:
    """Raise InvalidArgument for an invalid name or serial number."""
    is_name = re.fullmatch(r"[A-Za-z0-9][\w.-]{0,63}", op.name, re.ASCII)
    if not is_name or not re.fullmatch(r"(?!0.)[0-9a-f]{0,40}", op.serial):
        raise InvalidArgument("an invalid certificate")


def revoke(step: Step, op: RevokeCertificate) -> Done:
    """Append a revocation, unless the list has it."""
    state = step.state
    if step.forest.shard:
        raise InvalidArgument("only shard 0 has revocations")
    if all((one.name, one.serial) != (op.name, op.serial) for one in state.revocations):
        if len(state.revocations) >= limits.REVOKED_MAX:
            raise ResultTooLarge("too many revocations")
        state.revocations += (Revocation(op.name, op.serial, step.wall_ns),)
    return Done()


def read_revoked(state: State, read: ListRevoked) -> RevokedReply:
    """Return a page of the list."""
    return RevokedReply(state.revocations[max(0, read.first) :][: limits.PAGE_MAX])
