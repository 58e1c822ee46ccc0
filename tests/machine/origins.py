"""Keeps the machine from copying from a version that only a clone holds.

The rules leave open whether that works. The model refuses, and the state machine allows it
until it releases the clone's origin.
"""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import VersionNotPinned
from nokv.types import commands as c
from nokv.types.views import CloneFirst
from nokv_model.model import Model

NEVER_PINNED = 1
"""No session exists yet at this version."""


def without_open_copies(
    model: Model, wall_ns: int, cluster_ns: int, commands: list[c.Command]
) -> list[c.Command]:
    """Return an entry in which both sides must refuse the copies whose result was open.

    It tries the entry on the model first, because the entry itself may end a snapshot.
    """
    ops = (op for one in commands for op in getattr(one.op, "ops", (one.op,)))
    if not any(getattr(op, "at_version", 0) for op in ops):
        return commands
    trial = model.copy()
    results = trial.apply(wall_ns, cluster_ns, commands)
    origins = {version for view in trial.state.views.values() for _, version in view.origins}

    def refused(op: c.Op, *, follows_clone: bool = False) -> c.Op:
        if isinstance(op, c.Atomic):  # it has failed, so the model has undone its clone
            clones = isinstance(op.ops[0], CloneFirst)
            return replace(op, ops=tuple(refused(one, follows_clone=clones) for one in op.ops))
        version = getattr(op, "at_version", 0)
        is_unpinned = version and not trial.state.forest_at(version, cluster_ns).pinned
        is_open = is_unpinned and (follows_clone or version in origins)
        return replace(op, at_version=NEVER_PINNED) if is_open else op

    return [
        replace(one, op=refused(one.op)) if result.code == VersionNotPinned.code else one
        for one, result in zip(commands, results, strict=True)
    ]
