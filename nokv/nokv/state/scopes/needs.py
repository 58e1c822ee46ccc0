"""The table of what each command and read needs of a token. Anything else is refused.

Each address and snapshot of a request is confined where it is used: `tree/resolve.py` finds only
what lies in a scope, and `tree/snapshot_access.py` opens only the token's snapshots and pins. So
the table adds what a request needs beyond reading. Its steps, if it has any, are checked one by
one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.errors import Forbidden
from nokv.state.scopes.guard import Guard
from nokv.types import commands as c
from nokv.types import (
    copies,
    diffs,
    gc,
    locks,
    logs,
    merges,
    moments,
    runs,
    shards,
    sources,
    space,
    tokens,
    trash,
    views,
)
from nokv.types import reads as r
from nokv.types.clients import ListLocks
from nokv.types.damage import ListDamaged, MarkDamaged
from nokv.types.delegations import Delegate, GetDelegation
from nokv.types.inline import MoveClosed
from nokv.types.s3 import Prune
from nokv.types.schedules import ListSchedules, RemoveSchedule, SetSchedule
from nokv.types.streams import AfterCopy
from nokv.types.values import At
from nokv.types.write_back import GetWriteBack

Need = Callable[[Guard, Any], object]


def never(_guard: Guard, request: object) -> None:
    """Refuse a request that is only for operators, root or the cluster itself."""
    message = f"{type(request).__name__} is not allowed with a token"
    raise Forbidden(message)


def read(_guard: Guard, _request: object) -> None:
    """Need nothing but a scope at each address and snapshot."""


def filtered(_guard: Guard, _request: object) -> None:
    """Need nothing: the answer has only counters, and what lies in the scopes."""


def own(_guard: Guard, _request: object) -> None:
    """Need nothing: the command affects only its session, which belongs to the token."""


def steps(_guard: Guard, _request: object) -> None:
    """Need what each step needs."""


def _create(guard: Guard, op: Any) -> None:  # noqa: ANN401 - any command with these fields
    guard.create(op.parent, op.name)


def _remove(guard: Guard, op: Any) -> None:  # noqa: ANN401
    guard.remove(op.parent, op.name)


def _write_target(guard: Guard, op: Any) -> None:  # noqa: ANN401
    guard.write(op.target)


def _write_root(guard: Guard, op: Any) -> None:  # noqa: ANN401
    guard.write_root(op.root)


def _publish(guard: Guard, op: c.Publish | c.PublishPacked) -> None:
    if op.name:
        guard.create(op.parent, op.name)
    else:
        guard.write(op.parent)


def _stage(guard: Guard, op: c.StageBegin) -> None:
    guard.write(op.parent)
    guard.write_view(op.view)


def _lock(guard: Guard, op: locks.SetLock) -> None:
    if op.write and op.kind == locks.LockKind.RECORD:
        guard.write(op.at)


def _cache_lock(guard: Guard, op: locks.CacheLock) -> None:
    if op.write:
        guard.write(op.at)


def _rename(guard: Guard, op: c.Rename) -> None:
    guard.remove(op.source, op.source_name)
    guard.overwrite(op.target, op.target_name)


def _empty_trash(guard: Guard, op: trash.EmptyTrash) -> None:
    for view, _ in op.entries:
        guard.write_view(view)


def _roll_back(guard: Guard, op: views.Rollback | views.Accept) -> None:
    guard.replace(op.parent, op.name)
    guard.snapshot(op.since if isinstance(op, views.Accept) else op.snapshot)


def _merge(guard: Guard, op: c.Merge) -> None:
    guard.merge_target(op.seen)
    if op.source:
        guard.own_snapshot(op.source)


NEEDS: dict[type, Need] = {
    # names and files
    c.Mkdir: _create,
    c.Create: _create,
    c.BulkCreate: lambda guard, op: guard.write(op.parent),
    c.Mknod: _create,
    c.Symlink: _create,
    c.Link: _create,
    c.Unlink: _remove,
    c.Rmdir: _remove,
    c.RemoveTree: _remove,
    c.Rename: _rename,
    c.SetAttr: _write_target,
    Prune: _write_target,  # it never removes the root of a view
    c.SetEtag: _write_target,
    c.SetXattr: _write_target,
    c.RemoveXattr: _write_target,
    c.ClearRange: _write_target,
    c.Publish: _publish,
    c.PublishPacked: _publish,
    c.Pack: own,
    MoveClosed: lambda guard, op: guard.write_view(op.view),
    copies.Copy: _create,
    copies.CopyRange: _write_target,
    copies.SetQuota: never,
    sources.Import: never,  # it could name any object of a source, and then read it
    c.Atomic: lambda guard, op: guard.write(op.published),
    c.StageBegin: _stage,
    c.StageSwap: lambda guard, op: guard.write(op.parent),
    c.StageDrop: own,
    # trash
    trash.Trash: _remove,
    trash.RestoreTrash: lambda guard, op: guard.write_view(op.view),
    trash.EmptyTrash: _empty_trash,
    trash.KeepTrash: never,
    # sessions, locks and delegations
    c.OpenSession: own,
    c.ExpireSession: lambda guard, op: guard.session(op.target),
    tokens.ContinueToken: own,  # its handler needs the hashes of the other secrets
    c.LeaseUploads: own,
    c.PinView: filtered,
    c.UnpinView: own,
    locks.SetLock: _lock,
    locks.Unlock: own,
    locks.CancelLock: own,
    locks.CacheLock: _cache_lock,
    locks.ReturnLock: own,
    locks.ReclaimLocks: read,  # its handler needs a session of the same token that had the locks
    Delegate: read,
    c.DelegateWrites: _write_root,
    c.Replay: _write_root,
    c.ReturnWrites: _write_root,
    # views and merges
    views.SnapshotCreate: Guard.new_snapshot,
    views.SnapshotRenew: lambda guard, op: guard.keep_snapshot(op.name, op.ttl_ns),
    views.SnapshotDelete: lambda guard, op: guard.own_snapshot(op.name),
    SetSchedule: never,  # a schedule protects against the token, and outlives it
    MarkDamaged: never,
    RemoveSchedule: never,
    views.Clone: _create,
    views.CloneFirst: _create,
    views.WorkspaceCreate: _create,
    views.WorkspaceConvert: lambda guard, op: guard.replace(op.parent, op.name),
    views.Rollback: _roll_back,
    views.Accept: _roll_back,
    runs.BeginWork: _write_root,
    runs.EndWork: _write_root,
    AfterCopy: read,
    moments.HoldMoment: read,
    moments.ReleaseMoment: own,
    moments.ChangeHistory: never,  # history protects against the token
    c.Merge: _merge,
    c.MergeSteps: steps,
    merges.Bring: _create,
    merges.BringStaged: _create,
    merges.Refill: _write_target,
    **dict.fromkeys((*c.INTERNAL_OPS, *c.OPERATOR_OPS), never),
    # reads at addresses
    r.GetAttr: read,
    r.Lookup: read,
    r.Access: read,
    r.ReadLink: read,
    r.ReadDir: read,
    r.ScanDir: read,
    r.BodyMap: lambda guard, request: guard.session_if_any(request.session),
    r.BodyMaps: read,
    r.GetGenerations: read,
    r.GetXattr: read,
    r.ListXattr: read,
    r.GetUsage: read,
    copies.GetQuota: read,
    r.ReadEventsBelow: read,
    diffs.Diff: read,
    diffs.History: read,
    locks.TestLock: lambda guard, request: guard.session_if_any(request.session),
    ListLocks: read,
    GetDelegation: read,
    GetWriteBack: read,
    runs.GetWork: read,
    shards.Route: read,
    logs.ReadLog: read,
    logs.FindMerge: read,
    views.GetSnapshot: read,
    views.Compare: lambda guard, ask: (guard.snapshot(ask.since), guard.snapshot(ask.until)),
    merges.GetSides: read,
    merges.FindChanges: read,
    merges.ReadNodes: read,
    merges.ListNodes: read,
    merges.CompareFiles: read,
    sources.FindImported: read,
    moments.ListMoments: read,
    # reads of the shard
    r.StatFs: filtered,
    r.GetVolume: filtered,
    moments.GetHistorySetting: filtered,
    ListDamaged: filtered,
    r.ReadEvents: filtered,
    views.ListSnapshots: filtered,
    ListSchedules: filtered,
    views.ListViews: filtered,
    trash.ListTrash: filtered,
    shards.ListPlaced: filtered,
    tokens.FindScopes: filtered,
    r.GetSession: lambda guard, request: guard.session(request.session),
    locks.WaitLocks: lambda guard, request: guard.session(request.session),
    r.GetDrops: never,
    tokens.ListNamed: never,
    r.ListSessions: never,
    r.GetPending: never,
    r.ListBodies: never,
    r.ListBackups: never,
    r.GetOrigin: never,
    sources.ListSources: never,
    sources.FindForeign: never,
    gc.GetPendingDrops: never,
    space.ListHolds: never,
    space.ListPins: never,
    moments.ListRetained: never,
    gc.GetWaiting: never,
    gc.ListEndedPins: never,
    gc.ListWaitingSessions: never,
    **dict.fromkeys(r.OPERATOR_READS, never),
}

_HANDLES: dict[type, Callable[[Any], tuple[At, ...]]] = {
    c.Publish: lambda op: () if op.name else (op.parent,),
    MoveClosed: lambda op: tuple(At(op.view, one[0]) for one in op.files),
    c.SetAttr: lambda op: (op.target,),
    c.ClearRange: lambda op: (op.target,),
    copies.CopyRange: lambda op: (op.source, op.target),
    locks.SetLock: lambda op: (op.at,),
    locks.ReclaimLocks: lambda op: (op.at,),
    locks.TestLock: lambda request: (request.at,),
    r.BodyMap: lambda request: (request.at,),
}
"""The files that a request may use through open handles."""


def check(guard: Guard, request: object) -> None:
    """Raise a typed error unless the token has what a request needs."""
    NEEDS.get(type(request), never)(guard, request)


def is_by_handle(request: object) -> bool:
    """Whether a request uses open files, so that their mode does not restrict their owner."""
    handles = _HANDLES.get(type(request))
    files = () if handles is None else handles(request)
    return bool(files) and not any(at.path for at in files)
