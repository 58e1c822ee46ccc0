"""Apply a batch of the holder of a write delegation (docs/reference/rules.md: Write-back).

The steps run their usual functions in one context, with the times and inode numbers that the holder
has chosen. Each directory and its usage are written once, unless a step reads them.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from nokv.errors import CrossesView, InvalidArgument, NokvError, Stale, TooLarge
from nokv.state import dispatch
from nokv.state.arguments import ID_MAX, check_at
from nokv.state.context import Context, load_dentry, view_of
from nokv.state.ops.delegations.write_back import is_reachable, need_writer, view_at
from nokv.state.predicates import check_predicates
from nokv.state.scopes.running import check_command
from nokv.state.store.records import Writer
from nokv.state.tree.directories import write_listings
from nokv.state.tree.permissions import as_owner
from nokv.types.commands import (
    Create,
    Link,
    Mkdir,
    Pack,
    Predicate,
    Publish,
    PublishPacked,
    Rename,
    Replay,
    Rmdir,
    SetAttr,
    Step,
    Symlink,
    Unlink,
)
from nokv.types.limits import UINT63_MAX
from nokv.types.results import InnerValue, Replayed
from nokv.types.values import At
from nokv.types.write_back import STEPS_MAX

_ADDRESSES: dict[type, Callable[[Any], tuple[At, ...]]] = {
    **dict.fromkeys(
        (Mkdir, Create, Symlink, Unlink, Rmdir, Publish, PublishPacked), lambda op: (op.parent,)
    ),
    Link: attrgetter("source", "parent"),
    Rename: attrgetter("source", "target"),
    SetAttr: lambda op: (op.target,),
    Pack: lambda _: (),
}
"""The operations that can be steps."""

_READING_DIRECTORIES = frozenset({Link, Rename, Rmdir, SetAttr})


def run(ctx: Context, op: Replay, predicates: tuple[Predicate, ...]) -> Replayed:
    """Apply a batch unless it is a repetition, and make a newer session the holder."""
    txn, first = ctx.txn, ctx.version
    if len(op.steps) > STEPS_MAX:
        message = f"a batch of {len(op.steps)} steps; the limit is {STEPS_MAX}"
        raise TooLarge(message)
    ctx.counters.version = last = first + max(len(op.steps), 1) - 1
    check_at(op.root)
    check_predicates(ctx, predicates)
    need_writer(ctx.caller)
    check_command(ctx, op)
    view, record = view_at(ctx, op.root)
    writer = None if record is None or record.dead else record.writer
    if writer is None or writer.token != op.token:
        message = f"view {view} is not delegated with token {op.token}"
        raise Stale(message)
    values: list[InnerValue] = []
    if op.number == writer.batches + 1:
        writer = _apply(ctx, view, writer, op.steps, values)
    elif op.number != writer.batches or (op.steps and not op.number):
        message = f"batch {op.number} cannot follow batch {writer.batches}"
        raise InvalidArgument(message)
    txn.version = last
    # A batch of the holder's last session may arrive after one of its next session.
    writer = replace(writer, session=max(writer.session, ctx.session_id), batches=op.number)
    ctx.store_view(view, replace(view_of(txn, view), writer=writer))
    return Replayed(writer.wanted or not is_reachable(txn, view), tuple(values))


def _apply(
    ctx: Context, view: int, writer: Writer, steps: tuple[Step, ...], values: list[Any]
) -> Writer:
    """Append the result of each step, and return the delegation with the unused inode numbers."""
    txn, counters, lowest = ctx.txn, ctx.counters, writer.next_inode
    next_inode = counters.next_inode
    ctx.listings = {}
    if ctx.caller.uid:
        ctx.caller = as_owner(ctx.caller)
    try:
        for txn.version, step in enumerate(steps, ctx.version):
            op, new = step.op, step.new
            _check(step, view, lowest, writer.end_inode)
            if type(op) in _READING_DIRECTORIES:
                _prepare(ctx, view, op)
            ctx.wall_ns, ctx.new = step.time_ns, new
            value = dispatch.run(ctx, op)
            if ctx.new is not None or counters.next_inode != next_inode:
                message = "a step needs `new` if it makes an inode, and only then"
                raise InvalidArgument(message)
            if new is not None:
                lowest = new.inode + 1
            values.append(value)
    except NokvError as error:
        error.operation = len(values)
        raise
    write_listings(ctx)
    return replace(writer, next_inode=lowest)


def _check(step: Step, view: int, lowest: int, end: int) -> None:
    """Raise the typed error of a step that is invalid in any state of the view."""
    op, new = step.op, step.new
    addresses = _ADDRESSES.get(type(op))
    if addresses is None:
        message = f"{type(op).__name__} cannot be a step of a batch"
        raise InvalidArgument(message)
    dispatch.check_arguments(op)
    for at in addresses(op):
        if at.view != view or at.path:
            message = f"a step must address an inode of view {view} by its number"
            raise InvalidArgument(message)
    if not 0 <= step.time_ns <= UINT63_MAX:
        message = f"time_ns must be between 0 and 2^63 - 1, got {step.time_ns}"
        raise InvalidArgument(message)
    if new is None:
        return
    if not lowest <= new.inode < end:
        message = f"a new inode must be at least {lowest} and below {end}, got {new.inode}"
        raise InvalidArgument(message)
    are_ids_valid = 0 <= new.uid <= ID_MAX and 0 <= new.gid <= ID_MAX
    if not (are_ids_valid and 0 <= new.atime_ns <= UINT63_MAX and 0 <= new.ctime_ns <= UINT63_MAX):
        message = f"an id or a time is out of range in {new}"
        raise InvalidArgument(message)


def _prepare(ctx: Context, view: int, op: object) -> None:
    """Write the directories that a step may read. Raises CrossesView if it names a nested view."""
    if type(op) is SetAttr and (view, op.target.inode) not in (ctx.listings or ()):
        return
    write_listings(ctx)
    names: tuple[tuple[At, bytes], ...] = ()
    if type(op) is Rmdir:
        names = ((op.parent, op.name),)
    elif type(op) is Rename:
        names = (op.source, op.source_name), (op.target, op.target_name)
    for at, name in names:
        dentry = load_dentry(ctx.txn, view, at.inode, name) if 0 < at.inode < 2**64 else None
        if dentry is not None and dentry.view is not None:
            message = "a step cannot move or remove a nested view"
            raise CrossesView(message)
        ctx.forget_places()
