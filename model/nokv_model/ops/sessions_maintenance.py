"""Operations that do not concern names: sessions, uploads, pins, and the node's own commands."""

from __future__ import annotations

from nokv.errors import (
    AlreadyExists,
    GenerationMismatch,
    InvalidArgument,
    NotFound,
    NotPermitted,
    PredicateFailed,
    ResultTooLarge,
    Stale,
    TokenRefused,
    TooLarge,
)
from nokv.types import commands as c
from nokv.types.clients import EvictClient
from nokv.types.damage import DAMAGED_MAX, MarkDamaged
from nokv.types.encryption import SetKmsKey
from nokv.types.events import EventKind
from nokv.types.formats import RECLAIM_FORMAT
from nokv.types.gc import ForgetPins
from nokv.types.limits import PINS_PER_SESSION_MAX, PREDICATES_MAX
from nokv.types.mount_caches import SetMountCaches
from nokv.types.results import Checkpointed, Done, Leased, Pinned, Reaped, SessionOpened
from nokv.types.shards import SHARD_BITS, SHARDS_MAX
from nokv.types.streams import AfterCopy, SetKeep, SetStreaming
from nokv.types.values import ROOT_INODE, ROOT_VIEW, FileType
from nokv_model.core.access import check_at, reached
from nokv_model.core.sessions import Session, apply_progress
from nokv_model.core.state import View
from nokv_model.core.step import Step
from nokv_model.core.tree import RESERVED, ROOT, Inode
from nokv_model.ops.backups import end_unfinished
from nokv_model.ops.locking import end_locks
from nokv_model.ops.views import is_unchanged, require_pinnable

TOMBSTONE_NS = 24 * 3600 * 1_000_000_000
"""A dead session answers retries for a day."""


def check_predicates(step: Step, predicates: tuple[c.Predicate, ...]) -> None:
    """Check the predicates in order; raise TooLarge, PredicateFailed or GenerationMismatch."""
    if len(predicates) > PREDICATES_MAX:
        message = "too many predicates"
        raise TooLarge(message)
    for predicate in predicates:
        if isinstance(predicate, c.LeadsTo):
            _check_path(step, predicate)
            continue
        inode = step.source_resolver(predicate.at).exists(predicate.at)
        if isinstance(predicate, c.Absent):
            holds = inode is None
        elif inode is None:
            holds = False
        elif isinstance(predicate, c.VersionIs):
            holds = inode.version == predicate.version
        elif isinstance(predicate, c.GenerationIs):
            if inode.generation != predicate.generation:
                message = f"generation {inode.generation}, not {predicate.generation}"
                raise GenerationMismatch(message)
            holds = True
        elif isinstance(predicate, c.Unchanged):
            holds = is_unchanged(step, inode, predicate.snapshot)
        else:
            holds = True
        if not holds:
            message = f"{type(predicate).__name__} does not hold"
            raise PredicateFailed(message)


def _check_path(step: Step, predicate: c.LeadsTo) -> None:
    check_at(predicate.at)
    inode = reached(step.forest, predicate.at)
    if inode is None or inode.key != (predicate.view, predicate.inode):
        message = "LeadsTo does not hold"
        raise PredicateFailed(message)


# ---------------------------------------------------------------- sessions


def open_session(step: Step, op: c.OpenSession) -> SessionOpened:
    """Open a session, or repeat the answer for a nonce that is already known."""
    if op.client is not None and op.client.id in step.state.evicted:
        message = "an evicted client"
        raise TokenRefused(message)
    for known in step.state.sessions.values():
        if known.nonce == op.nonce:
            return SessionOpened(known.number, known.ttl_ns, known.opened)
    number = step.state.owner_epochs[-1] << 32 | step.state.next_session
    step.state.next_session += 1
    step.state.sessions[number] = Session(number, op.nonce, op.ttl_ns, step.version, step.version)
    if op.client is not None:
        step.state.clients[number] = op.client.id
    return SessionOpened(number, op.ttl_ns, step.version)


def evict_client(step: Step, op: EvictClient) -> Done:
    """End the sessions of a client without lost locks, and refuse its further ones."""
    state = step.state
    for session in [one for one, client in state.clients.items() if client == op.client]:
        _end_session(step, state.sessions[session], may_reclaim=False)
    state.evicted |= {op.client}
    return Done()


def expire_session(step: Step, op: c.ExpireSession) -> Done:
    """End a session and remove its pins, leases, locks and staged trees."""
    if step.session is not None and step.session.number != op.target:
        message = "a client may end only its own session"
        raise NotPermitted(message)
    session = step.state.sessions.get(op.target)
    if session is None:
        message = f"no session {op.target}"
        raise NotFound(message)
    if not session.died:
        may_reclaim = step.session is None and step.state.format >= RECLAIM_FORMAT
        _end_session(step, session, may_reclaim=may_reclaim)
    return Done()


def _end_session(step: Step, session: Session, *, may_reclaim: bool) -> None:
    number = session.number
    session.died, session.died_cluster_ns = step.version, step.cluster_ns
    session.leases = ()
    step.state.clients.pop(number, None)
    end_unfinished(step, number)
    holds = step.state.moment_holds
    step.state.moment_holds = {key: one for key, one in holds.items() if key[0] != number}
    end_locks(step, number, may_reclaim=may_reclaim)
    for pin, (owner, _) in list(step.state.pins.items()):
        if owner == number:
            del step.state.pins[pin]
    for key, owner in list(step.forest.staged.items()):
        if owner == number:
            step.drop(step.forest.inodes[key])


def lease_uploads(step: Step, op: c.LeaseUploads) -> Leased:
    """Lease upload numbers."""
    assert step.session is not None
    return Leased(step.session.lease_uploads(op.count), op.count)


def pin_view(step: Step, op: c.PinView) -> Pinned:
    """Keep a copy of the view from before this command."""
    if op.view not in step.state.views or step.state.views[op.view].dead:
        message = f"no view {op.view}"
        raise Stale(message)
    views = [op.view]
    if op.below:
        views = step.forest.views_below(step.forest.inodes[step.state.root_of(op.view)])
    require_pinnable(step.state, views)
    held = sum(owner == step.session_number for owner, _ in step.state.pins.values())
    if held + len(views) > PINS_PER_SESSION_MAX:
        message = "the session has too many pins"
        raise ResultTooLarge(message)
    for view in views:
        pin = (view, step.version - 1, step.version)
        step.state.pins[pin] = (step.session_number, step.forest.of_view(view))
    return Pinned(op.view, step.version - 1, step.version)


def unpin_view(step: Step, op: c.UnpinView) -> Done:
    """Remove a pin."""
    pin = (op.view, op.version, op.pin)
    if pin not in step.state.pins:
        message = "no such pin"
        raise NotFound(message)
    if step.state.pins[pin][0] != step.session_number:
        message = "the pin is another session's"
        raise NotPermitted(message)
    for other in list(step.state.pins):
        if other == pin or (op.below and other[1:] == pin[1:]):
            del step.state.pins[other]
    return Done()


# ---------------------------------------------------------------- the node's own commands


def set_streaming(step: Step, _op: SetStreaming) -> Done:
    """Switch continuous backup, on which no other command or read depends."""
    if step.forest.shard:
        message = "not shard 0"
        raise InvalidArgument(message)
    return Done()


def set_keep(step: Step, op: SetKeep) -> Done:
    """Set how far continuous backup reaches back, which only workers read."""
    if step.forest.shard or not 0 <= op.keep_ns <= 100 * 365 * 86_400 * 10**9:
        message = "not shard 0, or more than a hundred years"
        raise InvalidArgument(message)
    return Done()


def after_copy(_step: Step, op: AfterCopy) -> Done:
    """Rely on an entry of another shard, which only a restore reads."""
    if min(op.shard, op.index, op.wall_ns) < 0 or op.shard > SHARDS_MAX or op.index >= 2**63:
        message = "a number outside its range"
        raise InvalidArgument(message)
    return Done()


def forget_pins(_step: Step, _op: ForgetPins) -> Done:
    """Forget deleted pins, which no client sees."""
    return Done()


def set_mount_caches(step: Step, op: SetMountCaches) -> Done:
    """Set whether mounts without options use their caches."""
    if step.forest.shard:
        message = "not shard 0"
        raise InvalidArgument(message)
    step.state.mount_caches = op.is_on
    return Done()


def set_kms_key(step: Step, op: SetKmsKey) -> Done:
    """Name the key with which the store encrypts."""
    state = step.state
    is_name = len(op.key) <= 2048 and all("!" <= one <= "~" for one in op.key)
    lacks_kms = state.volume is not None and state.volume.volume.kind in ("local", "azure")
    if step.forest.shard or not is_name or (op.key and lacks_kms):
        message = "no name of a key, no bucket, or not shard 0"
        raise InvalidArgument(message)
    if state.kms_key is None or not op.if_unset:
        state.kms_key = op.key
    return Done()


def mark_damaged(step: Step, op: MarkDamaged) -> Done:
    """Change the list of damaged objects."""
    if len(op.added) > DAMAGED_MAX or len(op.removed) > DAMAGED_MAX:
        message = "too many entries"
        raise InvalidArgument(message)
    state = step.state
    state.damaged = tuple(one for one in state.damaged if one not in op.removed)
    for one in op.added:
        if one not in state.damaged and len(state.damaged) < DAMAGED_MAX:
            state.damaged += (one,)
    return Done()


def init_volume(step: Step, op: c.InitVolume) -> Done:
    """Create the volume and its root directory."""
    if step.state.volume is not None:
        message = "the volume exists"
        raise AlreadyExists(message)
    step.state.volume, step.state.owner_epochs = op, (op.owner_epoch,)
    step.forest.shard = op.shard
    step.state.next_inode += op.shard << SHARD_BITS
    step.state.next_view += op.shard << SHARD_BITS
    step.state.views[ROOT_VIEW] = View(ROOT_VIEW, ROOT_INODE, step.version, step.wall_ns, ROOT)
    step.forest.inodes[ROOT] = Inode(
        view=ROOT_VIEW,
        number=ROOT_INODE,
        mode=FileType.DIRECTORY << 12 | op.mode,
        uid=op.uid,
        gid=op.gid,
        atime_ns=step.wall_ns,
        mtime_ns=step.wall_ns,
        ctime_ns=step.wall_ns,
        version=step.version,
    )
    return Done()


def session_marks(step: Step, op: c.SessionMarks) -> Done:
    """Apply the progress reports of many sessions."""
    for frame in op.frames:
        apply_progress(step.state.sessions, frame, step.version, step.cluster_ns)
    return Done()


def swept(step: Step, op: c.Swept) -> Done:
    """Remove a session that has been dead for long enough."""
    session = step.state.sessions.get(op.target)
    if session is None:
        message = f"no session {op.target}"
        raise NotFound(message)
    if not session.died:
        message = "the session lives"
        raise NotPermitted(message)
    old = step.cluster_ns >= session.died_cluster_ns + TOMBSTONE_NS
    graced_ns = session.died_cluster_ns + max(0, op.grace_ns)
    if old and graced_ns <= op.begun_cluster_ns <= step.cluster_ns:
        del step.state.sessions[op.target]
        lost = step.state.lost_locks
        step.state.lost_locks = {key: one for key, one in lost.items() if key[0] != op.target}
    return Done()


def trim_events(step: Step, op: c.TrimEvents) -> Reaped:
    """Remove the oldest event records."""
    if not 0 <= op.below <= step.version:
        message = "events that are not yet"
        raise InvalidArgument(message)
    old = [key for key, _ in step.state.events if key < op.below]
    removed = old[: op.limit]
    step.state.events = step.state.events[len(removed) :]
    if removed:
        step.state.first_event = max(step.state.first_event, removed[-1])
    return Reaped(len(removed), len(removed) < len(old))


def checkpoint(step: Step, op: c.Checkpoint) -> Checkpointed:
    """Change nothing; the replicas commit their state here."""
    del step
    return Checkpointed(op.number)


def reap(step: Step, op: c.Reap | c.Collected) -> Reaped:
    """Touch the files whose link counts fall now. The model has removed their names already."""
    del op
    for key, version in step.choices.written.items():
        if version == step.version and key in step.forest.inodes:
            step.touch(step.forest.inodes[key])
    return Reaped(0, more=False)


def raise_format(step: Step, op: c.RaiseFormat) -> Done:
    """Raise the state format."""
    step.state.format = op.format
    return Done()


def reserve_names(step: Step, op: c.ReserveNames) -> Done:
    """Create the reserved directory, unless the root has an entry of its name."""
    del op
    root = step.forest.inodes[ROOT]
    if RESERVED in root.entries:
        return Done()
    inode = step.make(FileType.DIRECTORY << 12 | 0o1777, None)
    step.attach(root, RESERVED, inode)
    step.event(EventKind.CREATE, inode, (root, RESERVED))
    step.state.reserved = inode.number
    return Done()
