"""Commands that only the leader and the worker send: init, sweep, checkpoint, trim, format."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.errors import AlreadyExists, InvalidArgument, NotFound, NotPermitted
from nokv.state.arguments import ID_MAX, PERMISSIONS
from nokv.state.context import DIRECTORY, JOB_FLAGS, JOB_TRIM, Context, load_dentry
from nokv.state.effects import CheckpointReached
from nokv.state.ops.gc.collect_objects import collected, live_sessions_of
from nokv.state.ops.gc.reap import reap
from nokv.state.ops.names.create import add_entry, count_entries
from nokv.state.ops.session import load_session
from nokv.state.store import flag_index, keys, session_index
from nokv.state.store.families import Family
from nokv.state.store.records import Inode, View
from nokv.state.tree.lost_locks import delete_all_lost
from nokv.state.tree.reserved import MODE, NAME
from nokv.types.commands import (
    Checkpoint,
    Collected,
    InitVolume,
    RaiseFormat,
    Reap,
    ReserveNames,
    Swept,
    TrimEvents,
)
from nokv.types.events import EventKind
from nokv.types.formats import (
    FLAGS_BELOW_FORMAT,
    MERGE_FORMAT,
    SAFE_MERGE_FORMAT,
    SESSION_INDEX_FORMAT,
    STATE_FORMAT,
)
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, INLINE_BYTES_CAP
from nokv.types.results import Checkpointed, Done, Reaped
from nokv.types.shards import SHARD_BITS, SHARDS_MAX
from nokv.types.values import ROOT_INODE, ROOT_VIEW

SCAN_AT_ONCE = 16_384
"""Records whose flags `RaiseFormat` itself indexes. A background job continues with the others."""

TOMBSTONE_NS = 24 * 3600 * 1_000_000_000
"""How long a session's tombstone answers retries, in cluster time."""

STEP_MAX = 65_536
"""Limit of records that one internal command may remove."""


def check_init(op: InitVolume) -> None:
    """Raise InvalidArgument for an invalid volume record, epoch, mode or owner."""
    volume = op.volume
    if len(volume.volume) != 32 or set(volume.volume) - set("0123456789abcdef"):
        message = "a volume id is 32 lower-case hex digits"
        raise InvalidArgument(message)
    if not 0 <= volume.inline_max <= INLINE_BYTES_CAP:
        message = f"inline_max {volume.inline_max}; 0 to {INLINE_BYTES_CAP}"
        raise InvalidArgument(message)
    if volume.chunk_bytes != CHUNK_BYTES or volume.block_bytes != BLOCK_BYTES:
        message = f"this build has chunks of {CHUNK_BYTES} and blocks of {BLOCK_BYTES} bytes"
        raise InvalidArgument(message)
    if not 1 <= op.owner_epoch < 2**32:
        message = "an owner epoch has 32 bits and is not zero"
        raise InvalidArgument(message)
    if not 0 <= op.mode <= PERMISSIONS:
        message = f"mode {op.mode:o}"
        raise InvalidArgument(message)
    if not (0 <= op.uid <= ID_MAX and 0 <= op.gid <= ID_MAX):
        message = f"an owner {op.uid}:{op.gid}"
        raise InvalidArgument(message)
    if not 0 <= op.shard <= SHARDS_MAX:
        message = f"shard {op.shard}; 0 to {SHARDS_MAX}"
        raise InvalidArgument(message)


def init_volume(ctx: Context, op: InitVolume) -> Done:
    """Create the volume record, view 0 and the root directory.

    Raises AlreadyExists if they exist.
    """
    if ctx.txn.get(Family.META, keys.VOLUME) is not None:
        message = "the volume is initialised"
        raise AlreadyExists(message)
    if op.shard:
        ctx.counters.shard = op.shard
        first = op.shard << SHARD_BITS
        ctx.counters.next_inode += first
        ctx.counters.next_view += first
        ctx.counters.version = ctx.txn.version = ctx.version + first
    now = ctx.wall_ns
    root = Inode(DIRECTORY | op.mode, op.uid, op.gid, 2, 0, now, now, now, 0)
    ctx.txn.set_row(Family.META, keys.VOLUME, ctx.txn.encode(op.volume))
    view = View(ROOT_INODE, ctx.version)
    ctx.store_view(ROOT_VIEW, view)
    ctx.store_inode(ROOT_VIEW, ROOT_INODE, root)
    ctx.counters.files += 1
    ctx.counters.owner_epoch = op.owner_epoch
    return Done()


def swept(ctx: Context, op: Swept) -> Done:
    """Forget an ended session, after a full listing showed that its uploads are gone.

    The listing must have begun after the grace period.
    """
    session = load_session(ctx.txn, op.target)
    if session is None:
        message = f"no session {op.target:016x}"
        raise NotFound(message)
    if not session.died:
        message = f"session {op.target:016x} is alive"
        raise NotPermitted(message)
    old = ctx.cluster_ns - session.died_cluster_ns >= TOMBSTONE_NS
    graced_ns = session.died_cluster_ns + max(0, op.grace_ns)
    if not old or not graced_ns <= op.begun_cluster_ns <= ctx.cluster_ns:
        return Done()
    ctx.txn.delete_row(Family.SESSION, keys.session(op.target))
    ctx.txn.delete_row(Family.SESSION, keys.nonce(session.nonce))
    delete_all_lost(ctx, op.target)
    if ctx.txn.get(Family.META, keys.client(op.target)) is not None:
        ctx.txn.delete_row(Family.META, keys.client(op.target))
    ctx.counters.sessions -= 1
    ctx.add_job(JOB_TRIM, ROOT_VIEW, op.target)
    return Done()


def checkpoint(ctx: Context, op: Checkpoint) -> Checkpointed:
    """Make every replica commit exactly after this entry and digest the committed state."""
    ctx.effects.append(CheckpointReached(op.number))
    return Checkpointed(op.number)


def check_step(op: Reap | TrimEvents) -> None:
    """Raise InvalidArgument for a step outside its limits."""
    if not 1 <= op.limit <= STEP_MAX:
        message = f"a step of {op.limit} records; 1 to {STEP_MAX}"
        raise InvalidArgument(message)


def trim_events(ctx: Context, op: TrimEvents) -> Reaped:
    """Delete the event records below a version. Cursors below it are too old from now on."""
    if not 0 <= op.below <= ctx.version:
        message = f"events below {op.below}, which is not yet"
        raise InvalidArgument(message)
    rows = ctx.txn.scan(Family.EVENT, keys.pack(0), keys.pack(op.below))
    removed = 0
    last = 0
    for key, value in rows:
        if removed == op.limit:
            break
        ctx.txn.delete_row(Family.EVENT, key)
        ctx.counters.event_bytes -= len(value)
        last = int.from_bytes(key, "big")
        removed += 1
    assert ctx.counters.event_bytes >= 0, "fewer than no bytes of events"
    ctx.counters.first_event = max(ctx.counters.first_event, last)
    return Reaped(removed, removed == op.limit)


def raise_format(ctx: Context, op: RaiseFormat) -> Done:
    """Raise the state format, which is never lowered.

    The commands after this one in the same entry use the new format.
    """
    assert op.format <= STATE_FORMAT, "the machine refuses an entry with an unknown format"
    if op.format < ctx.counters.format:
        message = f"state format {op.format}; it is {ctx.counters.format} already"
        raise InvalidArgument(message)
    before, ctx.counters.format = ctx.counters.format, op.format
    if before < FLAGS_BELOW_FORMAT <= op.format and not flag_index.scan(ctx.txn, SCAN_AT_ONCE)[1]:
        ctx.add_job(JOB_FLAGS, ROOT_VIEW, 0)
    if MERGE_FORMAT <= before < SAFE_MERGE_FORMAT <= op.format:
        ctx.counters.first_noted_inode = ctx.counters.next_inode
    if before < SESSION_INDEX_FORMAT <= op.format:
        for number, session in live_sessions_of(ctx.txn):
            session_index.update(ctx.txn, number, None, session)
            ctx.txn.on_work()
    return Done()


def reserve_names(ctx: Context, op: ReserveNames) -> Done:
    """Create the reserved directory, unless `/` has an entry of its name."""
    del op
    if load_dentry(ctx.txn, ROOT_VIEW, ROOT_INODE, NAME) is not None:
        return Done()
    now = ctx.wall_ns
    inode = Inode(DIRECTORY | MODE, 0, 0, 2, 0, now, now, now, ROOT_INODE, name=NAME)
    made = add_entry(ctx, ROOT_VIEW, ROOT_INODE, inode).attr.inode
    count_entries(ctx, ROOT_VIEW, ROOT_INODE, 1, nlink=1)
    ctx.emit(EventKind.CREATE, ROOT_VIEW, ROOT_INODE, NAME, made)
    ctx.txn.set_row(Family.META, keys.RESERVED, ctx.txn.encode(made))
    return Done()


CHECKS: dict[type, Callable[[Any], None]] = {
    InitVolume: check_init,
    Reap: check_step,
    TrimEvents: check_step,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    InitVolume: init_volume,
    Reap: reap,
    Collected: collected,
    Swept: swept,
    Checkpoint: checkpoint,
    TrimEvents: trim_events,
    RaiseFormat: raise_format,
    ReserveNames: reserve_names,
}
