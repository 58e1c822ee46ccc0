"""Pass on what belongs to the directories below one that is replaced.

An accept or a rollback gives each of them a new view. Without this, an import or a clone below
would lose its origin, and a directory its log.

See docs/reference/rules.md: Views.
"""

from __future__ import annotations

from itertools import islice

from msgspec.structs import replace

from nokv.state.context import Context, need_inode, view_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import Snapshot
from nokv.state.tree.logs import move_log
from nokv.state.tree.token_cover import Place
from nokv.state.views.lifecycle import Copy, identity_of, is_below, line_of
from nokv.state.views.merge_bases import load_cloned, move_cloned
from nokv.state.views.snapshot_roots import move_tracks
from nokv.state.views.snapshots import Subject
from nokv.types.limits import ACCEPT_LOGS_MAX

Move = tuple[Place, Place]


def after_rollback(ctx: Context, old: Subject, snapshot: Snapshot, copy: Copy) -> None:
    """Keep the record of each nested clone whose base is not newer than its restored contents."""
    before = _predecessors(ctx, old, snapshot)
    for one, (number, _) in zip(snapshot.nested, copy.views[1:], strict=True):
        cloned = load_cloned(ctx.txn, before[one.view]) if one.view in before else None
        if cloned is not None and cloned.moved <= snapshot.version:
            move_cloned(ctx, before[one.view], number)


def after_accept(
    ctx: Context, old: Subject, snapshot: Snapshot, copy: Copy
) -> tuple[Copy, list[Move]]:
    """Let the nested views remain the same directories. Return the copy, and the logs to move."""
    txn, caller, before = ctx.txn, ctx.caller, _predecessors(ctx, old, snapshot)
    views, tops = [copy.views[0]], [(old.view, old.ino, copy.number)]
    for one, (number, record) in zip(snapshot.nested, copy.views[1:], strict=True):
        was, cloned = before.get(one.view), load_cloned(txn, one.view)
        if was is None:
            if cloned is not None and (cloned.maker, cloned.token) == (caller.uid, caller.token):
                move_cloned(ctx, one.view, number)  # the caller has made it in the copy
            views.append((number, record))
            continue
        root = view_of(txn, was).root
        move_cloned(ctx, was, number)
        move_tracks(ctx, (was, root), (number, record.root))
        move_log(ctx, (was, root), (number, record.root))
        tops.append((was, root, number))
        views.append((number, replace(record, identity=identity_of(txn, was, root))))
    return Copy(copy.number, tuple(views)), _logs_below(ctx, tops)


def _predecessors(ctx: Context, old: Subject, snapshot: Snapshot) -> dict[int, int]:
    """Return for each view of a snapshot the present view that it continues, if there is one."""
    txn, found = ctx.txn, {snapshot.view: old.view}
    by_line = {(one.in_view, line_of(txn, one.view)): one.view for one in old.nested}
    for one in snapshot.nested:
        was = by_line.pop((found.get(one.in_view, -1), line_of(txn, one.view)), None)
        if was is not None:
            found[one.view] = was
    return found


def _logs_below(ctx: Context, tops: list[tuple[int, int, int]]) -> list[Move]:
    """Return the plain directories with logs below each (view, top, new view), youngest first."""
    txn, left, found = ctx.txn, ACCEPT_LOGS_MAX, list[Move]()
    for view, top, new in reversed(tops):
        below = {0: False, view_of(txn, view).root: False, top: True}
        rows = txn.scan(Family.META, keys.log_of(view, 0), keys.log_of(view + 1, 0), reverse=True)
        for key, _ in islice(rows, left):
            ino, left = int.from_bytes(key[-8:], "big"), left - 1
            if ino != top and is_below(txn, view, ino, below):
                found.append(((view, ino), (new, ino)))
    return found


def move_logs(ctx: Context, logs: list[Move]) -> None:
    """Move the logs of the directories that the new views have too."""
    txn, inside = ctx.txn, dict[int, dict[int, bool]]()
    for old, (view, ino) in logs:
        below = inside.setdefault(view, {0: False, view_of(txn, view).root: True})
        if is_below(txn, view, ino, below):
            ctx.note_changed(view, need_inode(txn, view, ino).parent, ino)  # as `add_record` does
            move_log(ctx, old, (view, ino))
