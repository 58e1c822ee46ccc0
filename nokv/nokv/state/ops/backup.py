"""Create, finish and release backups, and start restored volumes.

A backup pins every view at the last version of its log entry, which is the version that its image
shows. The record remains until the backup is released. An `ended` backup still has its pins, but no
later backup may build on it. The node's worker releases it when its objects are deleted and no
restored cluster reports that it still needs the pinned data (docs/reference/rules.md: Backups).

The state does not check who may do this: the node requires the admin secret (`OPERATOR_OPS`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import msgspec

from nokv.errors import AlreadyExists, InvalidArgument, NotFound, NotPermitted, ResultTooLarge
from nokv.state.context import JOB_BACKUP, JOB_UNPIN, Context, is_kept
from nokv.state.effects import BackupReached
from nokv.state.ops.admin_secrets import forget_admin_secrets
from nokv.state.ops.delegations.write_back import revoke
from nokv.state.ops.tokens import revoke_all
from nokv.state.store import keys
from nokv.state.store.backup_pins import BACKUP_PIN, pins_at
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows, Source
from nokv.state.store.records import (
    Backup,
    Job,
    Origin,
    decode_backup,
    decode_origin,
    decode_session,
)
from nokv.state.store.txn import Txn
from nokv.state.views import moments
from nokv.types.commands import (
    AdoptVolume,
    CreateBackup,
    EndBackup,
    FinishBackup,
    RestoreVolume,
)
from nokv.types.formats import BACKUP_PINS_FORMAT
from nokv.types.results import Done
from nokv.types.shards import SHARDS_MAX, shard_of
from nokv.types.streams import AfterCopy, SetKeep, SetStreaming, Switch

BACKUPS_MAX = 1024
"""Limit of backups in a volume. Each one pins every view."""
PINS_A_BACKUP_MAX = 65_536
"""Limit of pins that one backup may need. The log entry that creates it writes a row for each."""
_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,99}")
WHERE_CHARACTERS_MAX = 4096
KEEP_NS_MAX = 100 * 365 * 86_400 * 1_000_000_000
DIGEST_BYTES = 16


def backups_of(source: Rows) -> Iterator[tuple[int, Backup]]:
    """Yield (id, record) of every backup, oldest first."""
    start, end = keys.BACKUP_PREFIX, keys.after_prefix(keys.BACKUP_PREFIX)
    for key, value in source.scan(Family.META, start, end):
        yield int.from_bytes(key[len(keys.BACKUP_PREFIX) :], "big"), decode_backup(value)


def given_name(number: int, record: Backup) -> str:
    """Return the name that users know. On further shards, the record's has a random suffix."""
    return (shard_of(number) and record.name.rpartition("-")[0]) or record.name


def origin_of(source: Rows) -> Origin | None:
    """Return the origin of a restored volume, or None if the volume was never restored."""
    row = source.get(Family.META, keys.ORIGIN)
    return None if row is None else decode_origin(row)


def check_create(op: CreateBackup) -> None:
    """Raise InvalidArgument for an invalid name, place, cluster, retention, node or slot."""
    if _NAME.fullmatch(op.name) is None:
        message = "{!r} is not a valid name for a backup"
        hint = "use up to 100 letters, digits, '.', '_' and '-'; do not begin with a dot"
        raise InvalidArgument(message, op.name[:120], hint=hint)
    if len(op.where) > WHERE_CHARACTERS_MAX or not 0 < len(op.cluster) <= 64:
        raise InvalidArgument("a place or cluster that can't be one")
    if not 0 < op.keep_ns <= KEEP_NS_MAX:
        raise InvalidArgument(f"a retention of {op.keep_ns} ns", hint="up to a hundred years")
    if not (0 < op.node < 65_536 and 0 <= op.slot < 2**63):
        raise InvalidArgument("a node or a slot outside its range")


def create_backup(ctx: Context, op: CreateBackup) -> Done:
    """Record a new backup. Its pins are set at the end of the log entry (`seal`)."""
    found = list(backups_of(ctx.txn))
    if len(found) >= BACKUPS_MAX:
        message = f"the volume has {BACKUPS_MAX} backups"
        raise ResultTooLarge(message, hint="delete some: nokv backup delete")
    if any(one.name == op.name and not one.ended_cluster_ns for _, one in found):
        message = "backup {} already exists"
        hint = "choose another name, or delete the backup: nokv backup delete"
        raise AlreadyExists(message, op.name, hint=hint)
    if op.slot * 1_000_000 > ctx.wall_ns:
        # A slot in the future would block all scheduled backups before it.
        message = f"slot {op.slot} is {op.slot * 1_000_000 - ctx.wall_ns} ns in the future"
        raise InvalidArgument(message, hint="does NTP run where the leader's worker does?")
    made = (one for _, one in found if one.complete or not one.ended_cluster_ns)
    if op.slot and any(one.slot >= op.slot and one.cluster == op.cluster for one in made):
        raise AlreadyExists(f"the scheduled backup of slot {op.slot} was made")
    if len(ctx.txn.views()) + len(_held(ctx.txn)) > PINS_A_BACKUP_MAX:
        message = f"more than {PINS_A_BACKUP_MAX} views, and versions of them that are held"
        raise ResultTooLarge(message, hint="delete snapshots and clones")
    record = Backup(
        op.name,
        op.cluster,
        ctx.version,
        op.where,
        op.node,
        ctx.session_id,
        ctx.wall_ns,
        ctx.cluster_ns + op.keep_ns,
        slot=op.slot,
    )
    _save(ctx.txn, ctx.version, record)
    ctx.effects.append(BackupReached(ctx.version, op.node))
    return Done()


def seal(txn: Txn, number: int) -> None:
    """Pin every living view for a new backup, at the last version of its log entry.

    This also pins every version that is pinned already, because a restored volume has the snapshots
    and clones too. It runs after all commands of the entry, because the image shows all of them.

    Versions that only other backups pin are left out: backups that overlap would keep them for
    ever, as they do under format 1. See `is_inherited` for the consequence.
    """
    value = txn.get(Family.META, keys.backup(number))
    if value is None:
        return
    version = txn.counters.version
    _save(txn, number, msgspec.structs.replace(decode_backup(value), version=version))
    present = {(view, version) for view in txn.views() if is_kept(txn, view)}
    for view, at in sorted(present.union(_held(txn))):
        txn.put_pin(view, at, number, BACKUP_PIN)


def _held(txn: Txn) -> list[tuple[int, int]]:
    """Return each (view, version) of the past that a new backup pins."""
    repeats_backups = txn.counters.format < BACKUP_PINS_FORMAT
    return [
        (view, at)
        for view, at in txn.versions_held()
        if repeats_backups or any(pin != BACKUP_PIN for _, pin in pins_at(txn, view, at))
    ]


def finish_backup(ctx: Context, op: FinishBackup) -> Done:
    """Mark a backup as complete, after all its bytes are stored. Repeating this changes nothing.

    From then on the backup does not depend on the session that made it.
    """
    record = need_backup(ctx.txn, op.backup)
    if record.ended_cluster_ns:
        raise NotFound(f"backup {record.name} was given up")
    if len(op.digest) != DIGEST_BYTES or not 0 <= op.size_bytes < 2**63:
        raise InvalidArgument("a digest has 16 bytes, and a backup a length")
    done = msgspec.structs.replace(
        record, session=0, complete=True, size_bytes=op.size_bytes, digest=op.digest
    )
    _save(ctx.txn, op.backup, done)
    return Done()


def end_backup(ctx: Context, op: EndBackup) -> Done:
    """End a backup, or with `release` delete its record and pins. Does nothing if it is gone.

    A restored cluster that is not adopted may not end the backups of its original.
    """
    value = ctx.txn.get(Family.META, keys.backup(op.backup)) if 0 < op.backup < 2**64 else None
    if value is None:
        return Done()
    record = decode_backup(value)
    origin = origin_of(ctx.txn)
    if origin is not None and not origin.adopted and record.cluster != origin.cluster:
        message = f"backup {record.name} is of cluster {record.cluster}, which may still need it"
        raise NotPermitted(message, hint="if that cluster is gone for good: nokv volume adopt")
    if not op.release:
        give_up(ctx, op.backup, record)
        return Done()
    if not record.ended_cluster_ns:
        raise InvalidArgument(f"backup {record.name} is kept: end it first")
    ctx.txn.delete_row(Family.META, keys.backup(op.backup))
    ctx.add_job(JOB_BACKUP, 0, op.backup)
    return Done()


def unpin(ctx: Context, key: bytes, job: Job, limit: int) -> tuple[int, bool]:
    """Check `limit` more pins for a job, and delete those of its backup.

    Returns (pins checked, finished).
    """
    start = keys.pin(job.view, *job.pin)
    rows = list(islice(ctx.txn.scan(Family.PIN, start, b"\xff" * 9), limit))
    for found, _ in rows:
        view, version, pin_id = keys.pin_parts(found)
        if pin_id == job.a:
            ctx.txn.delete_pin(view, version, pin_id)
            ctx.add_job(JOB_UNPIN, view, version)
    if len(rows) < limit:
        return len(rows), True
    view, version, pin_id = keys.pin_parts(rows[-1][0])
    after = msgspec.structs.replace(job, view=view, pin=(version, pin_id + 1))
    ctx.txn.set_row(Family.META, key, ctx.txn.encode(after))
    return limit, False


def give_up(ctx: Context, number: int, record: Backup) -> None:
    """Mark a backup as ended, so that no later backup builds on it."""
    if not record.ended_cluster_ns:
        ended = msgspec.structs.replace(record, ended_cluster_ns=max(1, ctx.cluster_ns), session=0)
        _save(ctx.txn, number, ended)


def abandon_of(ctx: Context, session: int) -> None:
    """End the unfinished backups of a session that ends."""
    for number, record in list(backups_of(ctx.txn)):
        if record.session == session and not record.complete:
            give_up(ctx, number, record)


def need_backup(source: Source, number: int) -> Backup:
    """Return a backup's record. Raises NotFound."""
    value = source.get(Family.META, keys.backup(number)) if 0 < number < 2**64 else None
    if value is None:
        raise NotFound("backup {} does not exist", number)
    return decode_backup(value)


def _save(txn: Txn, number: int, record: Backup) -> None:
    txn.set_row(Family.META, keys.backup(number), txn.encode(record))


# ---------------------------------------------------------------- continuous backup


def switch_of(source: Rows) -> Switch:
    """Return the switch of continuous backup, which only shard 0 has."""
    row = source.get(Family.META, keys.STREAMING)
    return Switch() if row is None else msgspec.msgpack.decode(row, type=Switch)


def set_streaming(ctx: Context, op: SetStreaming) -> Done:
    """Set the switch. Its number is a time, so that a state that was set back does not reuse it."""
    if ctx.counters.shard:
        message = f"shard 0 keeps the switch of continuous backup, not shard {ctx.counters.shard}"
        raise InvalidArgument(message)
    before = switch_of(ctx.txn).number
    if not (op.if_unset and before):
        switch = Switch(max(before + 1, ctx.wall_ns), op.is_on)
        ctx.txn.set_row(Family.META, keys.STREAMING, ctx.txn.encode(switch))
    return Done()


def keep_of(source: Rows) -> int:
    """Return the ns of the last `SetKeep`, which only shard 0 has; or 0."""
    return int.from_bytes(source.get(Family.META, keys.KEEP) or b"")


def set_keep(ctx: Context, op: SetKeep) -> Done:
    """Store how far continuous backup reaches back."""
    if ctx.counters.shard or not 0 <= op.keep_ns <= KEEP_NS_MAX:
        raise InvalidArgument("only shard 0 takes a retention, of up to a hundred years")
    ctx.txn.set_row(Family.META, keys.KEEP, keys.pack(op.keep_ns))
    return Done()


def after_copy(ctx: Context, op: AfterCopy) -> Done:
    """Store the newest entry of another shard that this one relies on."""
    if not (0 <= op.shard <= SHARDS_MAX and 0 <= op.index < 2**63 and op.wall_ns >= 0):
        raise InvalidArgument("a shard, index or time outside its range")
    key = keys.AFTER_COPY_PREFIX + keys.pack(op.shard)
    entry = keys.pack2(min(op.wall_ns, ctx.wall_ns), op.index)
    ctx.txn.set_row(Family.META, key, max(entry, ctx.txn.get(Family.META, key) or b""))
    return Done()


def relied_on(source: Rows) -> Iterator[AfterCopy]:
    """Yield the newest entry of each other shard that a state relies on."""
    prefix = keys.AFTER_COPY_PREFIX
    for key, value in source.scan(Family.META, prefix, keys.after_prefix(prefix)):
        wall_ns, index = keys.U64X2.unpack(value)
        yield AfterCopy(int.from_bytes(key[-8:]), index, wall_ns)


# ---------------------------------------------------------------- restored states


def check_restore(op: RestoreVolume) -> None:
    """Raise InvalidArgument for an owner epoch outside its range."""
    if not 1 <= op.owner_epoch < 2**32:
        raise InvalidArgument("an owner epoch has 32 bits and is not zero")


def restore_volume(ctx: Context, op: RestoreVolume) -> Done:
    """Let a restored volume serve, with a new owner epoch, once all old sessions have ended."""
    origin = origin_of(ctx.txn)
    if origin is None or origin.ready:
        raise AlreadyExists("the volume serves already")
    if op.owner_epoch in (ctx.counters.owner_epoch, *origin.epochs):
        raise InvalidArgument("an owner epoch that was used before")
    for key, value in ctx.txn.scan(Family.SESSION, keys.pack(1), b"\xff" * 9):
        if key[8:] == keys.RECORD and not decode_session(value).died:
            raise NotPermitted("a session of the backup is not ended yet")
    epochs = (*origin.epochs, ctx.counters.owner_epoch)
    ready = msgspec.structs.replace(origin, ready=True, epochs=epochs)
    ctx.txn.set_row(Family.META, keys.ORIGIN, ctx.txn.encode(ready))
    ctx.counters.owner_epoch = op.owner_epoch
    for view in ctx.txn.writers:  # their holders work in the original
        revoke(ctx.txn, view)
    revoke_all(ctx)
    moments.end_all(ctx)  # no backup keeps their objects
    forget_admin_secrets(ctx.txn)
    return Done()


def adopt_volume(ctx: Context, _op: AdoptVolume) -> Done:
    """Record that all other clusters of this volume are gone, so that the collector may start."""
    origin = origin_of(ctx.txn)
    if origin is None:
        raise NotPermitted("the volume was never restored: it has no other original")
    if not origin.ready:
        raise NotPermitted("the restored volume does not serve yet")
    adopted = msgspec.structs.replace(origin, adopted=True, lineage=())
    ctx.txn.set_row(Family.META, keys.ORIGIN, ctx.txn.encode(adopted))
    return Done()


CHECKS: dict[type, Callable[[Any], None]] = {
    CreateBackup: check_create,
    RestoreVolume: check_restore,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    CreateBackup: create_backup,
    FinishBackup: finish_backup,
    EndBackup: end_backup,
    AdoptVolume: adopt_volume,
    RestoreVolume: restore_volume,
    SetStreaming: set_streaming,
    SetKeep: set_keep,
    AfterCopy: after_copy,
}
