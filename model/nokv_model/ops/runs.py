"""The commands that work in a clone."""

from __future__ import annotations

import re
from dataclasses import replace

from nokv.errors import InvalidArgument, NotPermitted
from nokv.types.formats import COPIES_FORMAT, REWIND_FORMAT
from nokv.types.locks import LockKind
from nokv.types.results import Done
from nokv.types.runs import (
    COPY_NAME,
    RESTORED_NS,
    START_PREFIX,
    SWEEP_NS,
    BeginWork,
    EndWork,
    GetWork,
    WorkReply,
)
from nokv.types.values import At, Caller
from nokv_model.core.access import Resolver
from nokv_model.core.locks import Table
from nokv_model.core.state import Origin, Snapshot, State
from nokv_model.core.step import Step
from nokv_model.core.tree import Key


def begin_work(step: Step, op: BeginWork) -> Done:
    """Record a command. No more are unfinished than hold a lock."""
    key, origin = _own(step, op.root)
    step.state.origins[key[0]] = replace(
        origin,
        commands=(*origin.commands, (op.command, step.caller.uid)),
        unfinished=min(origin.unfinished + 1, _sharing(step.state, key) or 1),
        is_sandboxed=origin.is_sandboxed or op.is_sandboxed,
        merges=(),
    )
    return Done()


def end_work(step: Step, op: EndWork) -> Done:
    """Record an exit code."""
    key, origin = _own(step, op.root)
    if origin.commands:
        left = max(0, origin.unfinished - 1)
        step.state.origins[key[0]] = replace(origin, unfinished=left, exit_code=op.exit_code)
    return Done()


def get_work(state: State, caller: Caller, read: GetWork) -> WorkReply:
    """Return what a clone has recorded."""
    key, origin = _find(state, caller, read.at)
    if origin is None:
        return WorkReply(bool(_sharing(state, key)))
    line, uid = [(origin.command, origin.uid), *(one for one in origin.commands if one[0])][-1]
    return WorkReply(
        is_running=bool(_sharing(state, key)),
        begun=len(origin.commands),
        exit_code=None if origin.unfinished else origin.exit_code,
        is_sandboxed=origin.is_sandboxed,
        is_merged=len(origin.merges) % 2 == 1,
        command=line if caller.uid in {0, uid} else b"",
    )


def retire_start(step: Step, expired: Snapshot) -> None:
    """Keep the first state of a private copy under another name, for longer than the trash."""
    state, view = step.state, expired.root[0]
    origin, name = state.origins.get(view), f"{START_PREFIX}{view}"
    if state.format < COPIES_FORMAT or origin is None or name in state.snapshots:
        return
    if origin.uid == expired.maker and expired.name == _name_of_start(state, expired):
        until = step.cluster_ns + state.keep_ns + SWEEP_NS
        state.renewed(replace(expired, name=name, automatic=True), until)


def retire_start_of(step: Step, view: int) -> None:
    """Let the first state of a private copy that moves to the trash end as by expiry."""
    state = step.state
    if state.format < REWIND_FORMAT:
        return
    for start in [one for one in state.snapshots.values() if one.root[0] == view]:
        is_free = f"{START_PREFIX}{view}" not in state.snapshots
        retire_start(step, start)
        if is_free and f"{START_PREFIX}{view}" in state.snapshots:
            del state.snapshots[start.name]


def revive_start(step: Step, view: int) -> None:
    """Give a restored private copy its first state again."""
    state = step.state
    kept = state.snapshots.get(f"{START_PREFIX}{view}")
    if kept is None or kept.is_over(step.cluster_ns):
        return
    if (name := _name_of_start(state, kept)) and name not in state.snapshots:
        del state.snapshots[kept.name]
        state.renewed(replace(kept, name=name), step.cluster_ns + RESTORED_NS)


def _name_of_start(state: State, start: Snapshot) -> str | None:
    for _, name in state.forest.inodes[state.root_of(start.root[0])].names:
        if re.fullmatch(COPY_NAME.encode(), name):
            return f"run-{start.maker}-{name.decode()}"
    return None


def _find(state: State, caller: Caller, at: At) -> tuple[Key, Origin | None]:
    key = Resolver(state.forest, caller).resolve(at).key
    return key, state.origins.get(key[0]) if key == state.root_of(key[0]) else None


def _own(step: Step, at: At) -> tuple[Key, Origin]:
    key, origin = _find(step.state, step.caller, at)
    if origin is None:
        message = "it is no clone with a record"
        raise InvalidArgument(message)
    if step.caller.uid not in {0, origin.uid}:
        message = "another user has made the clone"
        raise NotPermitted(message)
    return key, origin


def _sharing(state: State, key: Key) -> int:
    table = state.locks.get((*key, LockKind.FLOCK), Table())
    owners = sorted({one.owner for one in table.done})
    return sum(table.mode(owner, 0) is False for owner in owners)
