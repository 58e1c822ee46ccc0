"""Write delegations: while a session holds a view, no other one changes or copies it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from msgspec import structs

from nokv.errors import (
    CrossesView,
    InvalidArgument,
    NotPermitted,
    ResultTooLarge,
    Stale,
    TooLarge,
)
from nokv.types import commands as c
from nokv.types.limits import UINT63_MAX
from nokv.types.results import Done, Replayed, WritesDelegated
from nokv.types.shards import SHARD_BITS
from nokv.types.values import ROOT_VIEW, At, Caller
from nokv.types.write_back import (
    GRANTED_INODES_MAX,
    STEPS_MAX,
    GetWriteBack,
    WriteBackReply,
)
from nokv_model.core.access import Resolver, check_at, is_root
from nokv_model.core.state import State, Writer
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode
from nokv_model.ops.arguments import ID_MAX, check_arguments
from nokv_model.ops.sessions_maintenance import check_predicates


def _require(condition: object, message: str) -> None:
    if not condition:
        raise InvalidArgument(message)


def _require_root(step: Step) -> None:
    if not is_root(step.caller):
        message = "only root writes back"
        raise NotPermitted(message)


def _is_view_root(state: State, inode: Inode) -> bool:
    return inode.view != ROOT_VIEW and state.root_of(inode.view) == inode.key


def delegate_writes(step: Step, op: c.DelegateWrites) -> WritesDelegated:
    """Give a view to the session, with a new token and new inode numbers."""
    _require_root(step)
    state, root = step.state, Resolver(step.forest, step.caller).resolve(op.root)
    _require(_is_view_root(state, root), "not the root of a view")
    if not step.forest.is_shown(root):
        message = "the view is in a trash"
        raise Stale(message)
    numbers = range(state.next_inode, state.next_inode + op.inodes)
    if numbers.stop - (step.forest.shard << SHARD_BITS) > GRANTED_INODES_MAX:
        message = "no inode numbers are left to grant"
        raise ResultTooLarge(message)
    state.next_inode = numbers.stop
    if op.clear:
        state.incomplete.discard(root.view)
    elif state.is_incomplete(root.view):
        state.incomplete.add(root.view)
    state.writers[root.view] = Writer(step.session_number, step.version, numbers)
    step.taken.add(root.view)
    return WritesDelegated(step.version, numbers.start, step.wall_ns, root.view in state.incomplete)


def return_writes(step: Step, op: c.ReturnWrites) -> Done:
    """End the delegation with the token, if there is one."""
    _require_root(step)
    view, writers = _view_of(step, op.root), step.state.writers
    if view in writers and writers[view].token == op.token:
        del writers[view]
    if view and op.lost:
        step.state.incomplete.add(view)
    return Done()


def _view_of(step: Step, root: At) -> int:
    """Return the view, alive or dead, whose root has the address; 0 for any other address."""
    key = root.view, root.inode
    if root.path:
        key = Resolver(step.forest, step.caller).resolve(root).key
    return key[0] if key[0] in step.state.views and step.state.root_of(key[0]) == key else 0


def get_write_back(state: State, caller: Caller, read: GetWriteBack) -> WriteBackReply:
    """Return the state of the view that an address lies in."""
    inode = Resolver(state.forest, caller).resolve(read.at)
    is_root_of_view, view = _is_view_root(state, inode), inode.view
    is_wanted = view in state.writers and state.writers[view].is_wanted
    return WriteBackReply(
        is_root_of_view, state.is_held(view), state.is_incomplete(view), is_wanted
    )


# ---------------------------------------------------------------- batches


def replay(
    step: Step,
    op: c.Replay,
    predicates: tuple[c.Predicate, ...],
    run: Callable[[Step, c.InnerOp], Any],
) -> Replayed:
    """Apply the next batch, or nothing for the last one. A newer session becomes the holder."""
    if len(op.steps) > STEPS_MAX:
        message = "a batch over its limit"
        raise TooLarge(message)
    check_at(op.root)
    check_predicates(step, predicates)
    _require_root(step)
    state, view = step.state, _view_of(step, op.root)
    writer = state.writers.get(view)
    if writer is None or writer.token != op.token or state.views[view].dead:
        message = "not the present token"
        raise Stale(message)
    is_next = op.number == writer.batches + 1
    is_repeated = op.number == writer.batches and (op.number > 0 or not op.steps)
    _require(is_next or is_repeated, "a batch out of order")
    values, numbers = [], writer.numbers
    for version, one in enumerate(op.steps if is_next else (), step.version):
        _check_step(state, view, one, numbers)
        inner = replace(step, version=version, wall_ns=one.time_ns, new=one.new, places=set())
        known = set(step.forest.inodes)
        values.append(run(inner, one.op))
        made = step.forest.inodes.keys() - known
        _require(made == ({(view, one.new.inode)} if one.new else set()), "another new inode")
        if one.new:
            numbers = range(one.new.inode + 1, numbers.stop)
    step.events[:] = [structs.replace(event, wall_ns=step.wall_ns) for event in step.events]
    state.writers[view] = replace(
        writer, session=max(writer.session, step.session_number), numbers=numbers, batches=op.number
    )
    is_shown = step.forest.is_shown(step.forest.inodes[state.root_of(view)])
    return Replayed(writer.is_wanted or not is_shown, tuple(values))


def _check_step(state: State, view: int, step: c.Step, numbers: range) -> None:
    op, new = step.op, step.new
    places = _places(op)
    check_arguments(op)
    _require(all(at.view == view and not at.path for at, _ in places), "not an inode of the view")
    times = step.time_ns, *((new.atime_ns, new.ctime_ns) if new else ())
    _require(all(0 <= time <= UINT63_MAX for time in times), "a time out of range")
    if new:
        _require(new.inode in numbers, "a number that is used or was not granted")
        _require(0 <= new.uid <= ID_MAX and 0 <= new.gid <= ID_MAX, "an id out of range")
    for at, moved in places:
        directory = state.forest.inodes.get((view, at.inode))
        if directory and moved in directory.entries and directory.entries[moved][0] != view:
            message = "the name of a nested view"
            raise CrossesView(message)


def _places(op: c.InnerOp) -> list[tuple[At, bytes]]:
    """Return the addresses of a step, each with the name of a directory that it may take away."""
    match op:
        case c.Mkdir() | c.Create() | c.Symlink() | c.Unlink() | c.Publish() | c.PublishPacked():
            return [(op.parent, b"")]
        case c.Rmdir():
            return [(op.parent, op.name)]
        case c.Rename():
            return [(op.source, op.source_name), (op.target, op.target_name)]
        case c.Link():
            return [(op.source, b""), (op.parent, b"")]
        case c.SetAttr():
            return [(op.target, b"")]
        case c.Pack():
            return []
    message = "no such step"
    raise InvalidArgument(message)


# ---------------------------------------------------------------- the fence


def fence(before: State, step: Step, op: c.Op) -> set[int]:
    """Return the views whose holders a command waits for; revoke those of ended sessions."""
    if isinstance(op, (*c.INTERNAL_OPS, c.ExpireSession, c.Replay, c.ReturnWrites)):
        return set()
    met = {
        view
        for view, writer in before.writers.items()
        if writer.session != step.session_number
        and not before.views[view].dead
        and (view in step.taken or _shown(before, view) != _shown(step.state, view))
    }
    held = set(filter(before.is_held, met))
    for view in met - held:
        if step.state.writers[view] == before.writers[view]:
            del step.state.writers[view]
            step.state.incomplete.add(view)
    return held


def _shown(state: State, view: int) -> dict[int, int]:
    """Return the version of each inode of a view. Every change but compaction gives a new one."""
    return {one.number: one.version for one in state.forest.inodes.values() if one.view == view}


def recall(state: State, views: set[int]) -> None:
    """Note that a command waits for these delegations."""
    for view in views:
        state.writers[view] = replace(state.writers[view], is_wanted=True)
