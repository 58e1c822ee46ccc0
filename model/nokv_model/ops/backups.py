"""Backups. Each has a copy of everything that could be read at the end of its log entry."""

from __future__ import annotations

import re
from dataclasses import replace

from msgspec import structs

from nokv.errors import AlreadyExists, InvalidArgument, NotFound, NotPermitted
from nokv.types import commands as c
from nokv.types.reads import BackupRow, OriginReply
from nokv.types.results import Done
from nokv_model.core.state import Backup, Restored, State
from nokv_model.core.step import Step
from nokv_model.ops.tokens import revoke_all

CENTURY_NS = 36_500 * 86_400 * 10**9


def check_create(op: c.CreateBackup) -> None:
    """Raise InvalidArgument for an invalid name, place, cluster, retention, node or slot."""
    has_name = re.fullmatch(r"(?!\.)[\w.-]{1,100}", op.name, re.ASCII)
    has_texts = len(op.where) <= 4096 and 1 <= len(op.cluster) <= 64
    has_numbers = 0 < op.keep_ns <= CENTURY_NS and 0 < op.node < 2**16 and 0 <= op.slot < 2**63
    if not (has_name and has_texts and has_numbers):
        raise InvalidArgument("an invalid backup")


def create_backup(step: Step, op: c.CreateBackup) -> Done:
    """Begin a backup. `seal` gives it its contents."""
    rows = [one.row for one in step.state.backups.values()]
    if op.name in [one.name for one in rows if not one.ended_cluster_ns]:
        raise AlreadyExists("a backup has that name")
    if op.slot > step.wall_ns // 10**6:
        raise InvalidArgument("a slot in the future")
    made = [one for one in rows if one.complete or not one.ended_cluster_ns]
    if 0 < op.slot <= max((one.slot for one in made if one.cluster == op.cluster), default=0):
        raise AlreadyExists("that slot has its backup")
    row = BackupRow(
        *(step.version, op.name, op.cluster, step.version, op.where, op.node, step.wall_ns),
        until_cluster_ns=step.cluster_ns + op.keep_ns,
        complete=False,
        ended_cluster_ns=0,
        size_bytes=0,
        digest=b"",
        slot=op.slot,
    )
    step.state.backups[step.version] = Backup(row, step.session_number)
    return Done()


def seal(state: State, version: int, cluster_ns: int) -> None:
    """Let the new backups of an entry keep all live views, snapshots and pins."""
    for number, backup in state.backups.items():
        if not backup.copies:
            present = [(version, state.forest.of_view(one.number)) for one in state.live_views()]
            copies = (*present, *state.copies(cluster_ns))
            row = structs.replace(backup.row, version=version)
            state.backups[number] = replace(backup, row=row, copies=copies)


def finish_backup(step: Step, op: c.FinishBackup) -> Done:
    """Mark a backup as complete, so that it outlives its session."""
    backup = step.state.backups.get(op.backup)
    if backup is None or backup.row.ended_cluster_ns:
        raise NotFound("no such backup")
    if len(op.digest) != 16 or not 0 <= op.size_bytes < 2**63:
        raise InvalidArgument("an invalid digest or size")
    row = structs.replace(backup.row, complete=True, size_bytes=op.size_bytes, digest=op.digest)
    step.state.backups[op.backup] = replace(backup, row=row)
    return Done()


def end_backup(step: Step, op: c.EndBackup) -> Done:
    """End a backup, or release one that has ended."""
    backup = step.state.backups.get(op.backup)
    if backup is None:
        return Done()
    restored = step.state.restored
    if restored and not restored.is_adopted and backup.row.cluster != restored.cluster:
        raise NotPermitted("the original cluster may need its backup")
    if not op.release:
        _end(step, backup)
    elif backup.row.ended_cluster_ns:
        del step.state.backups[op.backup]
    else:
        raise InvalidArgument("the backup has not ended")
    return Done()


def end_unfinished(step: Step, session: int) -> None:
    """End the backups that a session has not finished."""
    for backup in step.state.backups.values():
        if backup.session == session and not backup.row.complete:
            _end(step, backup)


def _end(step: Step, backup: Backup) -> None:
    ended_ns = backup.row.ended_cluster_ns or step.cluster_ns
    row = structs.replace(backup.row, ended_cluster_ns=ended_ns)
    step.state.backups[row.backup] = replace(backup, row=row)


def restore_volume(step: Step, op: c.RestoreVolume) -> Done:
    """Let a restored volume serve under a new owner epoch, without its tokens and delegations."""
    state, restored = step.state, step.state.restored
    if restored is None or restored.is_ready:
        raise AlreadyExists("the volume serves")
    if op.owner_epoch in state.owner_epochs:
        raise InvalidArgument("that epoch was used")
    if not all(one.died for one in state.sessions.values()):
        raise NotPermitted("a session lives")
    state.restored = replace(restored, is_ready=True)
    state.owner_epochs += (op.owner_epoch,)
    state.incomplete.update(state.writers)
    state.writers.clear()
    revoke_all(step)
    state.moments.clear()
    state.secret_changes = ()
    return Done()


def adopt_volume(step: Step, _op: c.AdoptVolume) -> Done:
    """Declare that the original of a restored volume is gone."""
    restored = step.state.restored
    if restored is None or not restored.is_ready:
        raise NotPermitted("not a restored volume that serves")
    step.state.restored = replace(restored, is_adopted=True)
    return Done()


def get_origin(state: State) -> OriginReply:
    """Return whether the volume was restored. The model knows no other clusters."""
    one = state.restored or Restored("", 0, frozenset(), is_ready=True, is_adopted=True)
    return OriginReply(one is state.restored, one.is_ready, one.is_adopted, one.version, ())
