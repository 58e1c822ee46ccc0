"""`Model` applies log entries and answers reads: the specification of `nokv.state`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from nokv.errors import Delegated, DryRunPassed, InvalidArgument, NokvError, TooLarge, WindowFull
from nokv.types import commands as c
from nokv.types import delegations as d
from nokv.types import locks as k
from nokv.types import moments as m
from nokv.types import shards as s
from nokv.types import trash as t
from nokv.types import views as v
from nokv.types.admin_secrets import BeginSecretChange, FinishSecretChange
from nokv.types.certificates import (
    RevokeCertificate,
)
from nokv.types.clients import EvictClient
from nokv.types.copies import Copy, CopyRange, SetQuota
from nokv.types.damage import MarkDamaged
from nokv.types.delegations import OWN_MAX
from nokv.types.encryption import SetKmsKey
from nokv.types.formats import NET_QUOTA_FORMAT
from nokv.types.gc import ForgetPins
from nokv.types.inline import MoveClosed, MoveInline
from nokv.types.limits import ATOMIC_MAX
from nokv.types.merges import Bring, BringStaged, Refill
from nokv.types.mount_caches import SetMountCaches
from nokv.types.reads import Event, Read, ReadValue
from nokv.types.results import AtomicDone, InnerValue, Result, ResultValue
from nokv.types.runs import BeginWork, EndWork
from nokv.types.s3 import REMOVALS_MAX, Prune
from nokv.types.schedules import RemoveSchedule, RunSchedule, SetSchedule
from nokv.types.sources import AddSource, Import, RemoveSource
from nokv.types.space import Repack
from nokv.types.streams import AfterCopy, SetKeep, SetStreaming
from nokv.types.tokens import ContinueToken, CreateToken, ExtendToken, MakeScope, RevokeToken
from nokv.types.values import Caller
from nokv.types.write_back import STEPS_MAX
from nokv_model import reads
from nokv_model.core import moment_access
from nokv_model.core.sessions import Results, admit
from nokv_model.core.state import Restored, State
from nokv_model.core.step import Choices, Step
from nokv_model.core.tree import Key
from nokv_model.ops import (
    admin_secrets,
    attributes,
    backups,
    certificates,
    copying,
    importing,
    locking,
    logs,
    merge_steps,
    merging,
    moments,
    names,
    place_on_shard,
    pruning,
    publishing,
    quotas,
    read_delegations,
    repacking,
    runs,
    schedules,
    scopes,
    sessions_maintenance,
    tokens,
    trash,
    views,
    write_back,
)
from nokv_model.ops.arguments import check_arguments, check_merge
from nokv_model.ops.sessions_maintenance import check_predicates

HANDLERS: dict[type, Callable[[Step, Any], Any]] = {
    c.Mkdir: names.mkdir,
    c.Create: names.create,
    c.BulkCreate: names.bulk_create,
    c.Mknod: names.mknod,
    c.Symlink: names.symlink,
    c.Link: names.link,
    c.Unlink: names.unlink,
    c.Rmdir: names.rmdir,
    c.RemoveTree: names.remove_tree,
    c.Rename: names.rename,
    c.SetAttr: attributes.set_attr,
    c.SetXattr: attributes.set_xattr,
    Prune: pruning.prune,
    c.SetEtag: attributes.set_etag,
    c.RemoveXattr: attributes.remove_xattr,
    c.Publish: publishing.publish,
    c.Pack: publishing.pack,
    Repack: repacking.repack,
    MarkDamaged: sessions_maintenance.mark_damaged,
    MoveClosed: repacking.move_closed,
    MoveInline: repacking.move_inline,
    c.PublishPacked: publishing.publish_packed,
    c.ClearRange: publishing.clear_range,
    Import: importing.import_files,
    AddSource: importing.add_source,
    SetKmsKey: sessions_maintenance.set_kms_key,
    SetMountCaches: sessions_maintenance.set_mount_caches,
    SetStreaming: sessions_maintenance.set_streaming,
    m.SetHistory: moments.set_history,
    m.RecordMoment: moments.record,
    m.TrimMoments: moments.trim,
    m.GiveUpBodies: moments.give_up,
    m.HoldMoment: moments.hold,
    m.ReleaseMoment: moments.release,
    m.ChangeHistory: moments.change,
    SetKeep: sessions_maintenance.set_keep,
    AfterCopy: sessions_maintenance.after_copy,
    ForgetPins: sessions_maintenance.forget_pins,
    RemoveSource: importing.remove_source,
    SetQuota: quotas.set_quota,
    Copy: copying.copy,
    CopyRange: copying.copy_range,
    Bring: merge_steps.bring,
    BringStaged: merge_steps.bring_staged,
    Refill: merge_steps.refill,
    c.StageBegin: publishing.stage_begin,
    c.StageSwap: publishing.stage_swap,
    c.StageDrop: publishing.stage_drop,
    c.OpenSession: sessions_maintenance.open_session,
    c.ExpireSession: sessions_maintenance.expire_session,
    EvictClient: sessions_maintenance.evict_client,
    c.LeaseUploads: sessions_maintenance.lease_uploads,
    c.PinView: sessions_maintenance.pin_view,
    c.UnpinView: sessions_maintenance.unpin_view,
    v.SnapshotCreate: views.snapshot_create,
    v.SnapshotRenew: views.snapshot_renew,
    v.SnapshotDelete: views.snapshot_delete,
    v.Clone: views.clone,
    v.CloneFirst: views.clone,
    v.WorkspaceCreate: views.workspace_create,
    v.WorkspaceConvert: views.workspace_convert,
    v.Rollback: views.rollback,
    v.Accept: views.accept,
    BeginWork: runs.begin_work,
    EndWork: runs.end_work,
    v.ExpireSnapshots: views.expire_snapshots,
    SetSchedule: schedules.set_schedule,
    RemoveSchedule: schedules.remove,
    RunSchedule: schedules.run,
    v.Flatten: views.flatten,
    t.Trash: trash.trash,
    t.RestoreTrash: trash.restore,
    t.EmptyTrash: trash.empty,
    t.KeepTrash: trash.keep,
    t.ExpireTrash: trash.expire,
    k.SetLock: locking.set_lock,
    k.Unlock: locking.unlock,
    k.CacheLock: locking.cache_lock,
    k.ReturnLock: locking.return_lock,
    k.ReclaimLocks: locking.reclaim_locks,
    k.CancelLock: locking.cancel_lock,
    s.AddShard: place_on_shard.add_shard,
    s.RemoveShard: place_on_shard.remove_shard,
    s.EndShard: place_on_shard.end_shard,
    s.JoinShard: place_on_shard.join_shard,
    s.LeaveShard: place_on_shard.leave_shard,
    s.Place: place_on_shard.place,
    s.Displace: place_on_shard.displace,
    s.MakeTree: place_on_shard.make_tree,
    s.EndTree: place_on_shard.end_tree,
    d.Delegate: read_delegations.delegate,
    d.EndRecalls: read_delegations.end_recalls,
    c.DelegateWrites: write_back.delegate_writes,
    c.ReturnWrites: write_back.return_writes,
    MakeScope: scopes.make_scope,
    CreateToken: tokens.create_token,
    ExtendToken: tokens.extend_token,
    ContinueToken: tokens.continue_token,
    BeginSecretChange: admin_secrets.begin,
    FinishSecretChange: admin_secrets.finish,
    RevokeCertificate: certificates.revoke,
    RevokeToken: tokens.revoke_token,
    c.CreateBackup: backups.create_backup,
    c.FinishBackup: backups.finish_backup,
    c.EndBackup: backups.end_backup,
    c.RestoreVolume: backups.restore_volume,
    c.AdoptVolume: backups.adopt_volume,
    c.InitVolume: sessions_maintenance.init_volume,
    c.SessionMarks: sessions_maintenance.session_marks,
    c.Reap: sessions_maintenance.reap,
    c.Collected: sessions_maintenance.reap,
    c.Swept: sessions_maintenance.swept,
    c.Checkpoint: sessions_maintenance.checkpoint,
    c.TrimEvents: sessions_maintenance.trim_events,
    c.RaiseFormat: sessions_maintenance.raise_format,
    c.ReserveNames: sessions_maintenance.reserve_names,
}

UNSTORED = (WindowFull, Delegated)
"""Errors that are not stored as results: the client may reuse the sequence number."""


class Model:
    """The namespace as docs/reference/rules.md defines it."""

    def __init__(self) -> None:
        self.state = State()
        self.results = Results()
        self.version = 0
        self.wall_ns = 0
        self.cluster_ns = 0
        self.also_recalled: dict[int, set[Key]] = {}
        """Version of a command that an implementation held back -> what it recalled.

        It may do that whenever a command writes their records, even without a visible change."""
        self.choices = Choices()

    def copy(self) -> Model:
        """Return a model on which commands can be tried, without the implementation's choices."""
        other = Model()
        other.state, other.results = self.state.copy(), Results(dict(self.results.kept))
        other.version, other.wall_ns, other.cluster_ns = self.version, self.wall_ns, self.cluster_ns
        return other

    def apply(self, wall_ns: int, cluster_ns: int, commands: list[c.Command]) -> list[Result]:
        """Apply one entry; return the result of each command, in order."""
        assert wall_ns >= self.wall_ns, "wall time fell"
        assert cluster_ns >= self.cluster_ns, "cluster time fell"
        self.wall_ns, self.cluster_ns = wall_ns, cluster_ns
        events: list[Event] = []
        results = [self._command(command, events) for command in commands]
        if events:
            self.state.events.append((self.version, tuple(events)))
        backups.seal(self.state, self.version, cluster_ns)
        return results

    def restore(self, cluster: str) -> None:
        """Become a new cluster that was restored from a backup of the present state."""
        self.state.restored = Restored(cluster, self.version, frozenset(self.state.objects))

    def read(self, caller: Caller, read: Read) -> ReadValue:
        """Answer a read; raises the errors that docs/reference/rules.md defines."""
        return reads.run(self.state, self.version, self.cluster_ns, caller, read)

    # ------------------------------------------------------------------ one command

    def _command(self, command: c.Command, events: list[Event]) -> Result:
        first = self.version = self.version + 1
        try:
            sender = admit(command, self.state.sessions, self.results)
        except NokvError as error:
            return Result(first, error.code)
        if isinstance(sender, Result):
            return sender
        op = command.op
        if isinstance(op, c.InitVolume) and self.state.volume is None:
            first = self.version = self.version + (op.shard << s.SHARD_BITS)
        if isinstance(op, c.Atomic) and 0 < len(op.ops) <= ATOMIC_MAX:
            self.version += len(op.ops) - 1
        if isinstance(op, c.Replay) and 0 < len(op.steps) <= STEPS_MAX:
            self.version += len(op.steps) - 1
        before = self.state.copy()
        step = Step(
            self.state,
            self.wall_ns,
            self.cluster_ns,
            command.caller,
            sender,
            command.seq,
            first,
            choices=self.choices,
        )
        recalled: set[Key] = set()
        wanted: set[int] = set()
        try:
            value = self._execute(step, command)
            self.version = scopes.follow(step, self.version)
            if wanted := write_back.fence(before, step, op):
                raise Delegated
            if not isinstance(op, MoveInline | MoveClosed):  # the inline bytes remain valid
                recalled = read_delegations.changed(before, self.state)
            if command.own is not None:
                recalled -= read_delegations.passed(before, self.state, command.own)
            if recalled or self.version in self.also_recalled:
                recalled |= self.also_recalled.get(self.version, set())
                raise Delegated
            if command.own is not None:
                value = read_delegations.finish(step, command.own, op, value)
        except NokvError as error:
            self.state = before
            read_delegations.recall(before, recalled, self.version)
            write_back.recall(before, wanted)
            result = Result(self.version, error.code)
            stored = not isinstance(error, UNSTORED)
        else:
            result = Result(self.version, value=value)
            stored = True
            events += step.events
            if isinstance(op, c.Swept) and op.target not in self.state.sessions:
                self.results.forget(before.sessions[op.target])
        if sender is not None:
            self.results.acknowledge(self.state.sessions[command.session], command.acked)
            if stored:
                self.results.kept[command.session, command.seq] = result
        self.state.forest.check()
        return result

    def _execute(self, step: Step, command: c.Command) -> ResultValue:
        op = command.op
        if command.own is not None and len(command.own.kept + command.own.returned) > OWN_MAX:
            message = "a command with too many directories of its holder"
            raise TooLarge(message)
        if isinstance(op, c.Replay):
            replayed = write_back.replay(step, op, command.predicates, _run)
            quotas.require_room(step, step.limited)
            return replayed
        if isinstance(op, c.Merge | c.MergeSteps):
            return self._merge(step, op, command.predicates)
        if not isinstance(op, c.Atomic):
            check_arguments(op)
            check_predicates(step, command.predicates)
            self.version += isinstance(op, v.Clone) and op.keep_base
            value: ResultValue = _run(step, op)
            self.version += isinstance(op, m.RecordMoment)
            quotas.require_room(step, step.limited)
            return value
        if not op.ops:
            message = "an Atomic without operations"
            raise InvalidArgument(message)
        if len(op.ops) > ATOMIC_MAX:
            message = "an Atomic over its limit"
            raise TooLarge(message)
        for number, inner in enumerate(op.ops):
            if number and isinstance(inner, v.CloneFirst):
                message = "a clone after another operation"
                raise InvalidArgument(message)
            check_arguments(inner)
        if sum(1 for one in op.ops if isinstance(one, Prune) and one.removal) > REMOVALS_MAX:
            message = "an Atomic that prunes too many directories"
            raise TooLarge(message)
        check_predicates(step, command.predicates)
        values: list[InnerValue] = []
        for number, inner in enumerate(op.ops):
            inner_step = replace(step, version=step.version + number, places=set(), continued={})
            values.append(_run(inner_step, inner))
        if op.published is not None:
            logs.add_atomic(inner_step, op.published, step.version)
        quotas.require_room(step, step.limited)
        return AtomicDone(step.version, tuple(values))

    def _merge(
        self, step: Step, op: c.Merge | c.MergeSteps, predicates: tuple[c.Predicate, ...]
    ) -> ResultValue:
        check_merge(op)
        check_predicates(step, predicates)
        self.version += len(op.steps) + 1 if isinstance(op, c.Merge) else max(0, len(op.steps) - 1)
        step.limited |= quotas.limited(step.forest)
        value: ResultValue
        if isinstance(op, c.Merge):
            value = merging.merge(step, op, _run)
        else:
            value = merging.merge_steps(step, op, _run)
        _note_inodes(step)
        step.check_depth()
        quotas.require_room(step, step.limited)
        if isinstance(op, c.Merge) and op.dry_run:
            raise DryRunPassed
        return value


def _run(step: Step, op: c.Op | c.InnerOp | c.MergeStep) -> Any:  # noqa: ANN401  its result
    before = quotas.limited(step.forest)
    step.limited |= before | step.limited
    value = HANDLERS[type(op)](step, op)
    step.limited |= {n: step.limited[o] for n, o in step.continued.items() if o in step.limited}
    if step.state.format < NET_QUOTA_FORMAT:
        quotas.require_room(step, before)
    _note_inodes(step)
    step.check_depth()
    return value


def _note_inodes(step: Step) -> None:
    new = step.forest.inodes.keys() - step.state.appeared.keys()
    step.state.appeared |= dict.fromkeys(new, step.version)
    moments.note_views(step.state)
    moment_access.remember(step.state)
