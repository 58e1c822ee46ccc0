"""Merge in one command: checks, steps, snapshots for an undo, the next base and the log.

Rules: docs/reference/rules.md, Merges. The client has compared the states and chosen the steps.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Any

from msgspec.structs import replace

from nokv.errors import (
    DryRunPassed,
    InvalidArgument,
    NokvError,
    NotPermitted,
    ResultTooLarge,
    TooLarge,
)
from nokv.state.arguments import check_name
from nokv.state.context import Context, is_alive, need_inode, view_of
from nokv.state.ops.delegations.write_back import need_complete
from nokv.state.ops.merging.merge_checks import need_as_seen
from nokv.state.ops.merging.merge_locks import locked_below, need_unchanged_locked
from nokv.state.ops.merging.merge_rights import Update
from nokv.state.ops.merging.merge_steps import check_steps, run_steps
from nokv.state.ops.views.rollback import take_copy
from nokv.state.store.records import Cloned, Inode, Snapshot
from nokv.state.tree.logs import add_record, check_text, load_record
from nokv.state.tree.merge_sides import (
    base_of,
    find_clone,
    is_sandboxed,
    merge_to_undo,
    need_target,
    open_snapshot,
    open_target,
    open_undo,
    own_clone,
    regions_of,
    source_fields,
)
from nokv.state.tree.permissions import R, W, X, need, need_owner, owns
from nokv.state.tree.token_cover import cover_of
from nokv.state.views import snapshots
from nokv.state.views.lifecycle import subject_of
from nokv.state.views.merge_bases import base_name, find_base, load_cloned, move_base, store_cloned
from nokv.types.commands import Merge
from nokv.types.formats import INHERITING_FORMAT, SAFE_MERGE_FORMAT, WORK_FORMAT
from nokv.types.limits import (
    IGNORED_BYTES_MAX,
    MERGE_CHECKS_MAX,
    STAGED_RANGES_MAX,
    UNDOS_MAX,
    UNDOS_PER_USER_MAX,
)
from nokv.types.logs import LogRecord, RecordKind
from nokv.types.merges import BEFORE_SUFFIX, UNDO_PREFIX, Merged
from nokv.types.values import At
from nokv.types.views import Accept


def check_merge(op: Merge) -> None:
    """Raise the typed error of an argument that is invalid in any state."""
    if len(op.checks) > MERGE_CHECKS_MAX:
        message = f"a merge with {len(op.checks)} checks; the limit is {MERGE_CHECKS_MAX}"
        raise TooLarge(message)
    if len(op.staged) > STAGED_RANGES_MAX:
        message = f"a merge with {len(op.staged)} ranges; the limit is {STAGED_RANGES_MAX}"
        raise TooLarge(message)
    snapshots.check_lease(op.keep_ns, may_hold=False)
    check_text(op.message.encode(), "the message")
    if bool(op.source) == bool(op.undoes) or (op.replacement and (op.steps or op.checks)):
        message = "a merge needs a source or a merge to undo, and steps or a replacement"
        raise InvalidArgument(message)
    for check in op.checks:
        if check.name:
            check_name(check.name)
    check_steps(op.steps)


def merge(ctx: Context, op: Merge) -> Merged:
    """Apply a merge, or the undo of one."""
    txn, caller, first = ctx.txn, ctx.caller, ctx.version
    ctx.counters.version = last = first + len(op.steps) + 1
    seen, top = _target(ctx, op)
    if op.undoes:
        undone = merge_to_undo(txn, seen, op.undoes)
        source = open_undo(txn, caller, undone.before, ctx.cluster_ns)
        clone, cloned, base = undone.clone, _restorable(ctx, undone), undone.bases[0]
        fields: dict[str, object] = {"undoes": op.undoes}
    else:
        source = _own_source(ctx, op)
        (clone, cloned), base = find_clone(txn, source, seen), source.snapshot
        cloned = _with_options(cloned, op, top, is_target=clone == seen.view)
        fields = source_fields(ctx, source, cloned)
    is_author = caller.uid == (undone.uid if op.undoes else cloned and cloned.maker)
    if not (is_author or owns(top, caller)):
        need(top, caller, W)
    need_as_seen(ctx, seen, op.checks)
    ctx.needs_complete = seen.view
    _forget_old_undos(ctx, op.undoes)
    locked = locked_below(ctx, seen)

    name, place, made_from = f"{UNDO_PREFIX}{last}", (seen.view, seen.inode), first
    if op.replacement:
        prepared = snapshots.stored(txn, op.replacement)
        made_from = view_of(txn, prepared.view).created if prepared else 0
        place = _replace(ctx, op, seen, name + BEFORE_SUFFIX)
    else:
        _keep(ctx, name + BEFORE_SUFFIX, seen, place, op.keep_ns)
        run_steps(ctx, source, op, first + 1, _update(ctx, op, seen, source, clone))
        need_target(txn, seen)
    need_unchanged_locked(ctx, locked)
    ctx.settle_usage()  # before the version that the next snapshot shows has passed
    txn.version = last
    _keep(ctx, name, seen, place, op.keep_ns)

    clone = place[0] if clone and clone == seen.view else clone
    cloned = cloned if cloned and is_alive(txn, clone) else None  # it may have lain in the target
    if cloned is not None:
        if not op.undoes:
            snapshots.adopt(ctx, op.source, source, base_name(base))
        move_base(ctx, clone, cloned, base, op.keep_ns)
        fields |= {"clone": clone, "bases": (cloned.base, base)}
    _note_merged(ctx, clone, place[0], op.undoes)
    fields |= {"message": op.message, "before": name + BEFORE_SUFFIX, "first": made_from}
    add_record(
        ctx, *place, RecordKind.MERGE, is_replaced=bool(op.replacement), staged=op.staged, **fields
    )
    if op.dry_run:
        ctx.check_quotas()
        raise DryRunPassed
    return Merged(last, cloned is not None)


def _target(ctx: Context, op: Merge) -> tuple[Snapshot, Inode]:
    """Return the snapshot of the target, and its directory as it is now."""
    seen = open_target(ctx.txn, ctx.caller, op.seen, ctx.cluster_ns)
    top = need_inode(ctx.txn, seen.view, seen.inode)
    need(top, ctx.caller, R | X)
    snapshots.need_may_hold(top.uid, ctx.caller, op.keep_ns)
    if op.chown:
        need_owner(top, ctx.caller)
    return seen, top


def _note_merged(ctx: Context, clone: int, target: int, undoes: int) -> None:
    """Record that a clone is merged into its origin, or reverse that with its last merge."""
    if ctx.counters.format < WORK_FORMAT or clone == target:
        return
    cloned, cover = load_cloned(ctx.txn, clone), cover_of(ctx.txn, ctx.caller)
    if cloned and undoes in (0, cloned.last_merge) and (cover is None or cover.has(clone)):
        is_merged = not (undoes and cloned.is_merged)
        store_cloned(ctx, clone, replace(cloned, is_merged=is_merged, last_merge=ctx.version))


def _update(ctx: Context, op: Merge, seen: Snapshot, source: Snapshot, clone: int) -> Update | None:
    """Return the changes that a merge into the caller's clone may repeat, or None."""
    txn, caller, now_ns = ctx.txn, ctx.caller, ctx.cluster_ns
    if ctx.counters.format < SAFE_MERGE_FORMAT or not caller.uid or op.chown:
        return None
    cloned = own_clone(txn, caller, seen, clone)
    if cloned is None:
        return None
    try:
        if op.undoes:
            base = regions_of(txn, open_undo(txn, caller, f"{UNDO_PREFIX}{op.undoes}", now_ns))
        elif source.version < cloned.version:  # it would repeat changes backwards
            return None
        else:
            start = op.start if cloned.maker == caller.uid else ""
            base = base_of(txn, caller, cloned, seen, start, now_ns)
    except NokvError:
        return None
    return Update(ctx, (seen.view, seen.inode), base, regions_of(txn, source))


def _own_source(ctx: Context, op: Merge) -> Snapshot:
    """Return the snapshot of the source, which the caller gives away as the next base."""
    source = open_snapshot(ctx.txn, ctx.caller, op.source, ctx.cluster_ns)
    if source.automatic or source.maker != ctx.caller.uid:
        message = "snapshot {!r} is automatic or another user's, so it cannot become a base"
        raise NotPermitted(message, op.source)
    if not op.force:
        need_complete(ctx.txn, source, "merge")
        if not op.guards_git and is_sandboxed(ctx.txn, source):
            message = "the source is sandboxed, and this merge would also take its git hooks"
            hint = "merge it with nokv 0.4 or later, and without --git files; or add --force"
            raise NotPermitted(message, hint=hint)
    return source


def _with_options(cloned: Cloned, op: Merge, top: Inode, *, is_target: bool) -> Cloned:
    """Return a clone's record with the patterns and owner of a merge. Raises ResultTooLarge."""
    if op.chown:
        old, new = cloned.chowned, (top.uid, top.gid)
        cloned = replace(cloned, chowned=(old[0], new) if is_target else (new, old[1]))
    out, back = cloned.ignored
    patterns = tuple(dict.fromkeys((back if is_target else out) + op.ignored))
    if sum(len(one) + 1 for one in patterns) > IGNORED_BYTES_MAX:
        message = f"the ignored patterns of this clone would have over {IGNORED_BYTES_MAX} bytes"
        raise ResultTooLarge(message, hint="use fewer and wider patterns, or a new clone")
    return replace(cloned, ignored=(out, patterns) if is_target else (patterns, back))


def _restorable(ctx: Context, undone: LogRecord) -> Cloned | None:
    """Return the record of a merge's clone if an undo can bring back its previous base.

    After a later merge, an older base would bring back what was removed since.
    """
    cloned, (before, after) = load_cloned(ctx.txn, undone.clone), undone.bases
    is_kept = not before or find_base(ctx.txn, before, ctx.cluster_ns) is not None
    cover = cover_of(ctx.txn, ctx.caller)
    if cover is not None and not cover.has(undone.clone):
        return None
    return cloned if cloned is not None and cloned.base == after and is_kept else None


def _keep(ctx: Context, name: str, seen: Snapshot, place: tuple[int, int], keep_ns: int) -> None:
    """Create a snapshot of the target for an undo."""
    subject = subject_of(ctx, *place, need_inode(ctx.txn, *place))
    snapshots.hold(ctx, name, seen.path, subject, keep_ns, automatic=True)


def _replace(ctx: Context, op: Merge, seen: Snapshot, before: str) -> tuple[int, int]:
    """Give the target the contents of the prepared copy, and return its new view and inode."""
    view, inode = view_of(ctx.txn, seen.view), need_inode(ctx.txn, seen.view, seen.inode)
    holder = view.holder if seen.inode == view.root else (seen.view, inode.parent, inode.name)
    if holder is None:
        message = "the root cannot be replaced"
        raise InvalidArgument(message, hint="clone and merge a directory in it instead")
    accept = Accept(At(*holder[:2]), holder[2], op.seen, op.replacement, seen.path, op.keep_ns)
    # The prepared copy has inherited the target's own marks.
    done = take_copy(ctx, replace(accept, force=ctx.counters.format >= INHERITING_FORMAT), before)
    return done.view, done.inode


def _forget_old_undos(ctx: Context, in_use: int) -> None:
    """Delete the snapshots of the oldest merges, so that merging never uses up a limit."""
    txn, makers = ctx.txn, dict[int, int]()
    rows = snapshots.snapshots_of(txn, UNDO_PREFIX)
    for name, one in takewhile(lambda row: row[0].startswith(UNDO_PREFIX), rows):
        if one.until_cluster_ns:
            number = int(name.removeprefix(UNDO_PREFIX).removesuffix(BEFORE_SUFFIX))
            makers[number] = one.token or one.maker
    caller = ctx.caller.token or ctx.caller.uid
    own = {number for number, maker in makers.items() if maker == caller}
    ending = _oldest(own, UNDOS_PER_USER_MAX, in_use)
    for old in ending + _oldest(makers.keys() - ending, UNDOS_MAX, in_use):
        name, record = f"{UNDO_PREFIX}{old}", load_record(txn, old)
        names = [name, name + BEFORE_SUFFIX]
        if record is not None:
            base, after = (snapshots.stored(txn, one) for one in (base_name(record.bases[0]), name))
            if base and after and base.until_cluster_ns == after.until_cluster_ns:
                names.append(base_name(base.snapshot))
        for name in names:
            found = snapshots.stored(txn, name)
            if found is not None and found.until_cluster_ns:
                snapshots.let_go(ctx, name, found)


def _oldest(merges: set[int], limit: int, in_use: int) -> list[int]:
    """Return the merges that must end, so that a limit has room for one more."""
    return sorted(merges - {in_use})[: max(0, len(merges) - limit + 1)]


CHECKS: dict[type, Callable[[Any], None]] = {Merge: check_merge}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {Merge: merge}
