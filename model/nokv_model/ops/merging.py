"""Merges: their checks, the snapshots for an undo, and the bases of clones."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from msgspec.structs import astuple

from nokv.errors import (
    Delegated,
    InvalidArgument,
    LockHeld,
    NokvError,
    NotFound,
    NotPermitted,
    PredicateFailed,
    ResultTooLarge,
)
from nokv.types.commands import Merge, MergeStep, MergeSteps
from nokv.types.formats import INHERITING_FORMAT, SAFE_MERGE_FORMAT, WORK_FORMAT
from nokv.types.limits import IGNORED_BYTES_MAX, UNDOS_MAX, UNDOS_PER_USER_MAX
from nokv.types.logs import LogRecord, RecordKind
from nokv.types.merges import (
    BASE_PREFIX,
    BEFORE_SUFFIX,
    JOURNAL_SUFFIXES,
    UNDO_PREFIX,
    Aspect,
    Bring,
    BringStaged,
    Check,
    Merged,
    Refill,
)
from nokv.types.results import Done
from nokv.types.values import At, Caller
from nokv.types.views import Accept
from nokv_model.core import access
from nokv_model.core.access import Merger, R, W, X
from nokv_model.core.locks import Table
from nokv_model.core.snapshot_access import may_reach, require_open
from nokv_model.core.state import Origin, Snapshot, State, Undo
from nokv_model.core.step import Merging, Step
from nokv_model.core.tree import Forest, Inode, Key
from nokv_model.ops import logs, views
from nokv_model.ops.merge_rights import Side, Update

Run = Callable[[Step, MergeStep], Any]


def merge_steps(step: Step, op: MergeSteps, run: Run) -> Done:
    """Apply steps, the first one at the step's version."""
    _apply(step, _readable(step, op.source), op, run, None)
    return Done()


def merge(step: Step, op: Merge, run: Run) -> Merged:
    """Apply a merge whose first version is the step's."""
    state, last = step.state, step.version + len(op.steps) + 1
    seen = _seen(step, op.seen)
    target = step.forest.inodes[seen.root]
    access.require(step.caller, target, R | X)
    views.require_may_hold(step, target, op.keep_ns)
    owner = _chown_to(step, op)
    undone = _undone(target, op.undoes) if op.undoes else None
    source = _readable(step, undone.before) if undone else _source(step, op)
    clone = None if undone else _clone(step, source, seen)
    origin = None if clone is None else _ignore(state, clone, op.ignored, seen)
    if step.caller.uid not in {target.uid, undone.uid if undone else origin and origin.uid}:
        access.require(step.caller, target, W)
    for check in op.checks:
        _require(_holds(seen, step.forest, check), "the target has changed")
    fields = {} if undone else views.source_fields(step, source, origin)
    prepared = state.snapshots.get(op.replacement)
    fields["first"] = state.views[prepared.root[0]].created if prepared else step.version
    into = undone.clone if undone else clone
    clone, base = _restored(step, undone) if undone else (clone, source.number)
    _evict(step, op.undoes)
    name, until = f"{UNDO_PREFIX}{last}", step.cluster_ns + op.keep_ns
    step.taken.add(target.view)
    locked = _locked(step, target, Table.is_held_by_program)
    cached = _locked(step, target, Table.is_held)
    if op.replacement:
        target = _replaced(step, op, target, seen, name + BEFORE_SUFFIX)
    else:
        views.take(step, target, name + BEFORE_SUFFIX, seen.path, until, automatic=True)
        update = _update(step, op, seen, source) if into == target.view else None
        _apply(replace(step, version=step.version + 1), source, op, run, update)
        _require(may_reach(step.forest, Caller(), target.key), "the steps removed the target")
    if any(_protected(step.forest, *name) != before for name, before in locked.items()):
        message = "a locked file would change"
        raise LockHeld(message)
    if any(_protected(step.forest, *name) != before for name, before in cached.items()):
        raise Delegated
    end = replace(step, version=last)
    views.take(end, target, name, seen.path, until, automatic=True)
    state.undos[last] = Undo(step.caller.uid)
    clone = target.view if clone == seen.root[0] else clone
    _remember(end, op, target.view if into == seen.root[0] else into, target, owner)
    if clone in state.origins:
        fields |= {"clone": clone, "bases": (state.origins[clone].base, base)}
        _move_base(end, clone, base, until)
    fields |= {"message": op.message, "undoes": op.undoes, "is_replaced": bool(op.replacement)}
    logs.add(end, target, RecordKind.MERGE, before=name + BEFORE_SUFFIX, staged=op.staged, **fields)
    return Merged(last, moved_base="clone" in fields)


def _chown_to(step: Step, op: Merge | MergeSteps) -> Inode | None:
    """Return the directory whose owner gets what the steps bring, if they change owners."""
    if not (op.chown if isinstance(op, Merge) else op.chown_to):
        return None
    target = step.forest.inodes[_seen(step, op.seen if isinstance(op, Merge) else op.chown_to).root]
    if not access.owns(step.caller, target):
        message = "the target is not the caller's"
        raise NotPermitted(message)
    return target.copy()


def _remember(step: Step, op: Merge, clone: int | None, target: Inode, owner: Inode | None) -> None:
    """Record a merge or an undo in its clone."""
    if clone not in step.state.origins or step.state.format < WORK_FORMAT:
        return
    origin, is_target = step.state.origins[clone], clone == target.view
    if owner and not op.undoes:
        origin = replace(origin, chowned=(*origin.chowned, (is_target, (owner.uid, owner.gid))))
    if not is_target and op.undoes in (0, *origin.merges[-1:]):
        origin = replace(origin, merges=(*(origin.merges if op.undoes else ()), step.version))
    step.state.origins[clone] = origin


def _require(condition: object, message: str) -> None:
    if not condition:
        raise PredicateFailed(message)


def _apply(
    step: Step, source: Snapshot, op: Merge | MergeSteps, run: Run, update: Update | None
) -> None:
    caller = Merger(*astuple(step.caller))
    merging = Merging(source, op.dry_run, caller, _chown_to(step, op))
    step = replace(step, caller=caller, merging=merging)
    for version, one in enumerate(op.steps, step.version):
        is_repeated = update and update.repeats(replace(step, version=version), one)
        merging.writer = Caller() if is_repeated else caller
        actor = caller if isinstance(one, Bring | BringStaged | Refill) else merging.writer
        run(replace(step, caller=actor, version=version, places=set(), continued={}), one)
    if update:
        update.require_whole(step)
    if any(stage.entries for stage in merging.stages):
        message = "a staged root has entries left"
        raise InvalidArgument(message)


def _update(step: Step, op: Merge, seen: Snapshot, source: Snapshot) -> Update | None:
    """Return what a merge into a clone may repeat, if the clone is the caller's and has a base."""
    state, uid = step.state, step.caller.uid
    origin = views.origin_of(state, seen.root)
    if state.format < SAFE_MERGE_FORMAT or origin is None or op.chown:
        return None
    if origin.uid not in {0, uid} and step.forest.inodes[seen.root].uid != uid:
        return None
    if not uid or (not op.undoes and source.version < origin.version):
        return None
    start = state.snapshots.get(op.start)
    base: Snapshot | Origin = origin
    try:
        if op.undoes:
            base = _readable(step, f"{UNDO_PREFIX}{op.undoes}")
        elif origin.base:
            base = views.known(step, f"{BASE_PREFIX}{origin.base}")
        elif start and start.identity == seen.identity and origin.uid == uid:
            base = _readable(step, op.start)
    except NokvError:
        return None
    return Update(seen.root, Side(base.shown, base.root), Side(source.shown, source.root))


def _locked(
    step: Step, target: Inode, counts: Callable[[Table], bool]
) -> dict[tuple[Key, bytes], object]:
    """Return each name of a locked inode below the target, with what must not change."""
    if step.state.format < SAFE_MERGE_FORMAT:
        return {}
    locked = {key[:2] for key, table in step.state.locks.items() if counts(table)}
    return {
        (directory.key, name): _protected(step.forest, directory.key, name)
        for directory in step.forest.walk(target)
        for name, key in directory.entries.items()
        if key in locked
    }


def _protected(forest: Forest, key: Key, name: bytes) -> object:
    directory = forest.inodes.get(key)
    if directory is None or name not in directory.entries:
        return None
    others = () if forest.is_subdirectory(directory, name) else (b"-shm", *JOURNAL_SUFFIXES)
    entries = [directory.entries.get(name + suffix) for suffix in (b"", *others)]
    inodes = [forest.inodes[one] for one in entries if one]
    return forest.path(directory), entries, [one.version for one in inodes if not one.is_directory]


def _replaced(step: Step, op: Merge, target: Inode, seen: Snapshot, before: str) -> Inode:
    """Accept the replacement; return the target's new inode."""
    if not target.names:
        message = "the root has no name"
        raise InvalidArgument(message)
    [(parent, name)] = target.names
    force = step.state.format >= INHERITING_FORMAT
    accept = Accept(At(*parent), name, op.seen, op.replacement, seen.path, op.keep_ns, force)
    done = views.accepted(step, accept, before)
    step.places.add(parent)
    return step.forest.inodes[done.view, done.inode]


# ---------------------------------------------------------------- the two sides


def _readable(step: Step, name: str) -> Snapshot:
    snapshot = views.known(step, name)
    require_open(step.state, step.caller, snapshot)
    return snapshot


def _seen(step: Step, name: str) -> Snapshot:
    seen = _readable(step, name)
    _require(may_reach(step.forest, Caller(), seen.root), "the target is gone")
    return seen


def related(state: State, cluster_ns: int, seen: str, source: str) -> tuple[int, Origin]:
    """Return the view and the record of the clone that a merge of two snapshots would use."""
    step = Step(state.copy(), 0, cluster_ns, Caller(), None, 0, 0)
    target = _seen(step, seen)
    clone = _clone(step, _readable(step, source), target)
    return clone, step.state.origins[clone]


def _undone(target: Inode, merge: int) -> LogRecord:
    for record in logs.retained(target):
        if (record.version, record.kind) == (merge, RecordKind.MERGE):
            return record
    message = "no such merge"
    raise NotFound(message)


def _source(step: Step, op: Merge) -> Snapshot:
    """Return the snapshot to merge, if it may become a base."""
    source = _readable(step, op.source)
    if source.automatic or step.caller.uid != source.maker:
        message = "the snapshot is not the caller's"
        raise NotPermitted(message)
    views.require_complete(step.state, source, force=op.force)
    views.require_trusted(step.state, source, force=op.force or op.guards_git)
    return source


def _clone(step: Step, source: Snapshot, seen: Snapshot) -> int:
    """Return the view of the side that is a clone of the other one, and give it a record."""
    state = step.state
    _require(not state.views[source.root[0]].dead, "the source's view has ended")
    for one, other in ((source, seen), (seen, source)):
        view, origin = one.root[0], views.origin_of(state, one.root)
        if origin is not None and view != other.root[0] and _is_origin(step, origin, other):
            _require(origin.moved <= min(source.number, seen.number), "the base has moved")
            state.origins[view] = origin
            return view
    message = "neither is a clone of the other"
    raise InvalidArgument(message)


def _ignore(state: State, clone: int, patterns: tuple[bytes, ...], seen: Snapshot) -> Origin:
    """Add patterns to the record of a clone, and return that."""
    origin, is_target = state.origins[clone], clone == seen.root[0]
    ignored = origin.ignored | {(is_target, pattern) for pattern in patterns}
    if sum(len(pattern) + 1 for side, pattern in ignored if side == is_target) > IGNORED_BYTES_MAX:
        message = "too many patterns"
        raise ResultTooLarge(message)
    state.origins[clone] = replace(origin, ignored=ignored)
    return state.origins[clone]


def _is_origin(step: Step, origin: Origin, snapshot: Snapshot) -> bool:
    directory = step.forest.inodes.get(snapshot.root)
    is_alike = directory is not None and (origin.first, origin.path) == (
        directory.first or directory.number,
        step.forest.path(directory),
    )
    return snapshot.identity == origin.identity or is_alike


# ---------------------------------------------------------------- checks


def _holds(seen: Snapshot, forest: Forest, check: Check) -> bool:
    key = check.view, check.inode
    then, now = seen.shown.inodes.get(key), forest.inodes.get(key)
    if then is None or now is None or not forest.is_shown(now):
        return False
    if check.aspects & Aspect.TREE and max(views.versions(forest, key).values()) > seen.version:
        return False
    return _checked(seen.shown, key, check) == _checked(forest, key, check)


def _checked(forest: Forest, key: Key, check: Check) -> tuple[object, ...]:
    """Return the parts of an inode that a check compares."""
    one = forest.inodes[key]
    attributes = one.mode, one.uid, one.gid, one.flags, one.access_acl, one.default_acl
    return (
        one.entries.get(check.name),
        check.aspects & Aspect.DATA and one.generation,
        check.aspects & Aspect.ATTRIBUTES and (attributes, one.xattrs),
    )


# ---------------------------------------------------------------- snapshots


def _evict(step: Step, spared: int) -> None:
    """Delete the snapshots of the oldest merges, first the caller's, to make room for one more."""
    snapshots, undos = step.state.snapshots, step.state.undos
    leased = {name for name, one in snapshots.items() if one.until_cluster_ns}
    names = {one: {f"{UNDO_PREFIX}{one}", f"{UNDO_PREFIX}{one}{BEFORE_SUFFIX}"} for one in undos}
    kept = [one for one in undos if names[one] & leased]
    own = [one for one in kept if undos[one].uid == step.caller.uid]
    retained = {record.version for d in step.forest.inodes.values() for record in logs.retained(d)}
    excess = max(0, len(own) - UNDOS_PER_USER_MAX + 1)
    ending = [one for one in own if one != spared][:excess]
    excess = max(0, len(kept) - len(ending) - UNDOS_MAX + 1)
    for one in ending + [one for one in kept if one not in (spared, *ending)][:excess]:
        result, base = snapshots.get(f"{UNDO_PREFIX}{one}"), snapshots.get(undos[one].base)
        has_record = one in retained or one not in step.choices.forgotten
        if has_record and result and base and result.until_cluster_ns == base.until_cluster_ns:
            names[one].add(base.name)
        for name in names[one] & leased:
            del snapshots[name]


def _restored(step: Step, undone: LogRecord) -> tuple[int | None, int]:
    """Return the clone and the base that an undo brings back; no clone if it cannot."""
    origin, (previous, left) = step.state.origins.get(undone.clone), undone.bases
    is_there = not previous or step.state.snapshot(f"{BASE_PREFIX}{previous}", step.cluster_ns)
    return undone.clone if origin and origin.base == left and is_there else None, previous


def _move_base(step: Step, clone: int, base: int, until: int) -> None:
    """Make a snapshot the clone's base, and give the previous one a lease."""
    state, origin = step.state, step.state.origins[clone]
    previous = state.snapshot(f"{BASE_PREFIX}{origin.base}", step.cluster_ns)
    if previous is not None:
        state.renewed(previous, until)
        state.undos[step.version] = Undo(step.caller.uid, previous.name)
    for snapshot in [one for one in state.snapshots.values() if one.number == base]:
        del state.snapshots[snapshot.name]
        state.renewed(replace(snapshot, name=f"{BASE_PREFIX}{base}", automatic=True), 0)
    state.origins[clone] = replace(origin, base=base, moved=step.version)
