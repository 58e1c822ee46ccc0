"""Record the commands that work in a clone (docs/reference/rules.md: Runs)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument, NotPermitted
from nokv.state.arguments import check_at
from nokv.state.context import Context, view_of
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Cloned, Work
from nokv.state.store.txn import Txn
from nokv.state.tree.lock_tables import load_table
from nokv.state.tree.logs import check_text
from nokv.state.tree.resolve import Found, resolve
from nokv.state.views.merge_bases import load_cloned, store_cloned
from nokv.types.locks import LockKind
from nokv.types.results import Done
from nokv.types.runs import BeginWork, EndWork, GetWork, WorkReply
from nokv.types.values import At, Caller


def check_begin(op: BeginWork) -> None:
    """Raise the typed error of an invalid address or command line."""
    check_at(op.root)
    check_text(op.command, "the command line")


def begin_work(ctx: Context, op: BeginWork) -> Done:
    """Count a command. Earlier ones that have lost their lock no longer count as unfinished."""
    found, cloned = _own_clone(ctx, op.root)
    before = cloned.work or Work()
    unfinished = min(before.unfinished + 1, max(1, _holders(ctx.txn, found)))
    work = replace(before, begun=before.begun + 1, unfinished=unfinished)
    if op.command:
        work = replace(work, command=op.command, uid=ctx.caller.uid)
    cloned = replace(cloned, work=work, is_sandboxed=cloned.is_sandboxed or op.is_sandboxed)
    store_cloned(ctx, found.view, replace(cloned, last_merge=0, is_merged=False))
    return Done()


def end_work(ctx: Context, op: EndWork) -> Done:
    """Store the exit code of a command, if one has begun."""
    found, cloned = _own_clone(ctx, op.root)
    if (work := cloned.work) is not None:
        work = replace(work, unfinished=max(0, work.unfinished - 1), exit_code=op.exit_code)
        store_cloned(ctx, found.view, replace(cloned, work=work))
    return Done()


def get_work(txn: Txn, caller: Caller, request: GetWork) -> WorkReply:
    """Answer `GetWork`."""
    check_at(request.at)
    found, cloned = _find(txn.present, caller, request.at)
    is_running = _holders(txn.present, found) > 0
    if cloned is None:
        return WorkReply(is_running)
    work = cloned.work or Work()
    command, uid = (work.command, work.uid) if work.command else (cloned.command, cloned.maker)
    is_shown = caller.uid in (0, uid) and caller.token in (0, cloned.token)
    return WorkReply(
        *(is_running, work.begun, None if work.unfinished else work.exit_code),
        *(cloned.is_sandboxed, cloned.is_merged, command if is_shown else b""),
    )


def _find(source: Source, caller: Caller, at: At) -> tuple[Found, Cloned | None]:
    found = resolve(source, caller, 0, at)
    is_root = found.ino == view_of(source, found.view).root
    return found, load_cloned(source, found.view) if is_root else None


def _own_clone(ctx: Context, at: At) -> tuple[Found, Cloned]:
    found, cloned = _find(ctx.txn, ctx.caller, at)
    if cloned is None:
        raise InvalidArgument("{} is not a clone with a known origin", printable_at(at))
    if ctx.caller.uid not in (0, cloned.maker):
        raise NotPermitted("{} was cloned by another user", printable_at(at))
    return found, cloned


def _holders(source: Source, found: Found) -> int:
    table = load_table(source, found.view, found.ino, LockKind.FLOCK)
    return sum(not hold.write for hold in table.holds)


CHECKS: dict[type, Callable[[Any], None]] = {
    BeginWork: check_begin,
    EndWork: lambda op: check_at(op.root),
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {BeginWork: begin_work, EndWork: end_work}
