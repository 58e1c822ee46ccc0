"""Grant, return and revoke write delegations, and find the commands that they hold back.

Rules: docs/reference/rules.md, Write-back. `state/write_back_replay.py` applies the holder's
batches.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument, NotPermitted, ResultTooLarge, Stale
from nokv.state.arguments import check_at
from nokv.state.context import Context, iter_ancestors, view_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Snapshot, View, Writer
from nokv.state.store.txn import Txn
from nokv.state.tree.permissions import need_root
from nokv.state.tree.resolve import resolve
from nokv.state.views.lifecycle import incomplete_in, is_incomplete, is_live, shown_by
from nokv.types.commands import (
    INTERNAL_OPS,
    DelegateWrites,
    ExpireSession,
    Op,
    Publish,
    Replay,
    ReturnWrites,
)
from nokv.types.inline import MoveClosed, MoveInline
from nokv.types.results import Done, WritesDelegated
from nokv.types.shards import SHARD_BITS
from nokv.types.space import Repack
from nokv.types.values import At, Caller
from nokv.types.write_back import GRANTED_INODES_MAX, INODES_MAX, GetWriteBack, WriteBackReply

_NEVER_FENCED = frozenset(
    {*INTERNAL_OPS, ExpireSession, MoveClosed, MoveInline, Repack, Replay, ReturnWrites}
)


def check_delegate(op: DelegateWrites) -> None:
    """Raise the typed error of an invalid address or count."""
    check_at(op.root)
    if not 0 <= op.inodes <= INODES_MAX:
        message = f"inodes must be between 0 and {INODES_MAX}, got {op.inodes}"
        raise InvalidArgument(message)


def check_return(op: ReturnWrites) -> None:
    """Raise the typed error of an invalid address."""
    check_at(op.root)


def need_writer(caller: Caller) -> None:
    """Raise NotPermitted unless the caller is root or has a token."""
    if caller.grant is None:
        need_root(caller, "write-back")


def delegate_writes(ctx: Context, op: DelegateWrites) -> WritesDelegated:
    """Make the session the only writer of a view. The fence undoes this if another one is."""
    need_writer(ctx.caller)
    txn, first = ctx.txn, ctx.counters.next_inode
    found = resolve(txn, ctx.caller, 0, op.root)
    record = view_of(txn, found.view)
    if not found.view or found.ino != record.root:
        message = "{} is not the root of a workspace or clone"
        raise InvalidArgument(
            message, printable_at(op.root), hint="create one: nokv workspace create"
        )
    if not is_reachable(txn, found.view):
        message = f"view {found.view} lies in the trash"
        raise Stale(message, hint="restore it: nokv trash restore")
    if first % 2**SHARD_BITS + op.inodes > GRANTED_INODES_MAX:
        message = "the shard has granted half of its inode numbers"
        raise ResultTooLarge(message, hint="work without write-back")
    ctx.counters.next_inode += op.inodes
    ctx.needs_complete = found.view
    is_marked = is_incomplete(txn, record) and not op.clear
    writer = Writer(ctx.session_id, ctx.version, first, first + op.inodes)
    ctx.store_view(found.view, replace(record, writer=writer, incomplete=is_marked))
    return WritesDelegated(writer.token, first, ctx.wall_ns, is_marked)


def return_writes(ctx: Context, op: ReturnWrites) -> Done:
    """End the delegation if it has the token, and mark the view if changes were lost."""
    need_writer(ctx.caller)
    number, record = view_at(ctx, op.root)
    if record is not None:
        is_returned = record.writer is not None and record.writer.token == op.token
        writer = None if is_returned else record.writer
        after = replace(record, writer=writer, incomplete=record.incomplete or op.lost)
        if after != record:
            ctx.store_view(number, after)
    return Done()


def view_at(ctx: Context, root: At) -> tuple[int, View | None]:
    """Return the view whose root has this address, even a dead one; no record if it has none."""
    view, ino = root.view, root.inode
    if root.path:
        found = resolve(ctx.txn, ctx.caller, 0, root)
        view, ino = found.view, found.ino
    record = ctx.txn.view(view) if 0 < view < 2**64 else None
    return view, record if record is not None and record.root == ino else None


def get_write_back(txn: Txn, caller: Caller, request: GetWriteBack) -> WriteBackReply:
    """Return the write-back state of the view that an address lies in."""
    check_at(request.at)
    source = txn.present
    found = resolve(source, caller, 0, request.at)
    record = view_of(source, found.view)
    is_root = bool(found.view) and found.ino == record.root
    is_held = record.writer is not None and is_live(source, record.writer)
    is_wanted = record.writer is not None and record.writer.wanted
    return WriteBackReply(is_root, is_held, is_incomplete(source, record), is_wanted)


def is_reachable(source: Source, view: int) -> bool:
    """Whether a path leads from the root to a view."""
    while view:
        record = view_of(source, view)
        if record.dead or record.holder is None:
            return False
        view, directory, _ = record.holder
        *_, top = iter_ancestors(source, view, directory)
        if top != view_of(source, view).root:
            return False
    return True


def lacks_changes(source: Source, snapshot: Snapshot) -> bool:
    """Whether a view that a snapshot shows was incomplete then, or is now."""
    now = replace(shown_by(snapshot), incomplete=None)
    return bool(snapshot.incomplete or incomplete_in(source, now))


def need_complete(source: Source, snapshot: Snapshot, verb: str = "accept") -> None:
    """Raise NotPermitted if a snapshot `lacks_changes`."""
    if lacks_changes(source, snapshot):
        message = "the copy is incomplete: its mount ended before all changes were stored"
        raise NotPermitted(message, hint=f"check its files, then {verb} it with --force")


# ---------------------------------------------------------------- the fence


def fence(ctx: Context, op: Op) -> list[int]:
    """Return the views whose holders a command must wait for. Revoke those of ended sessions."""
    txn = ctx.txn
    if type(op) in _NEVER_FENCED or (type(op) is Publish and op.body):
        return []
    waits_for = []
    for view in sorted(changed(txn) | (txn.writers.keys() & {ctx.needs_complete})):
        writer = txn.writers[view]
        if writer.session == ctx.session_id:
            continue
        if is_live(txn, writer):
            waits_for.append(view)
        elif type(op) is not DelegateWrites:  # it has replaced the holder itself
            revoke(txn, view)
    return waits_for


def changed(txn: Txn) -> set[int]:
    """Return the delegated views that the writes since the last merge change, move or end.

    Each change of a name, an attribute, a body or a quota writes an inode. A change in a nested
    view writes only usage records of the views around it.
    """
    heads = {key[: keys.VIEW_BYTES] for key in txn.written(Family.INODE)}
    views = {int.from_bytes(head, "big") for head in heads}
    for key in txn.written(Family.VIEW):
        view = int.from_bytes(key, "big")
        if view in txn.writers and view_of(txn, view).dead:
            views.add(view)
    return views & txn.writers.keys()


def revoke(txn: Txn, view: int) -> None:
    """End a delegation that its holder has not returned, and mark the view."""
    txn.set_view(view, replace(view_of(txn, view), writer=None, incomplete=True))


def hold_back(txn: Txn, views: list[int]) -> None:
    """Recall the delegations that an undone command waits for."""
    for view in views:
        writer = txn.writers[view]
        if not writer.wanted:
            txn.set_view(view, replace(view_of(txn, view), writer=replace(writer, wanted=True)))
    txn.delegations.note_blocked_by_writer(txn.version, views[0], txn.writers[views[0]].token)


CHECKS: dict[type, Callable[[Any], None]] = {
    DelegateWrites: check_delegate,
    ReturnWrites: check_return,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    DelegateWrites: delegate_writes,
    ReturnWrites: return_writes,
}
