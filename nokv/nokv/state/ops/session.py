"""Open and end sessions, and manage their uploads, progress reports, leases and pins."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from nokv.errors import (
    InvalidArgument,
    NotFound,
    NotPermitted,
    Remedy,
    ResultTooLarge,
    Stale,
    TokenRefused,
    UnknownSession,
    UploadRefused,
    WindowFull,
)
from nokv.state.context import JOB_UNPIN, Context, is_alive, need_inode, root_of
from nokv.state.effects import SessionDead, SessionLive
from nokv.state.ops.backup import abandon_of
from nokv.state.store import keys, session_index
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Pin, Session, decode_pin, decode_session
from nokv.state.store.txn import Txn
from nokv.state.tree.clients import is_evicted
from nokv.state.tree.lock_tables import end_session_locks
from nokv.state.tree.token_cover import cover_of
from nokv.state.views.lifecycle import detach_tree, nested_below
from nokv.state.views.moments import holds_of_session
from nokv.state.views.pins import share_of, too_many_pins
from nokv.types.clients import TEXT_CHARACTERS_MAX
from nokv.types.commands import (
    ExpireSession,
    LeaseUploads,
    OpenSession,
    PinView,
    SessionMarks,
    UnpinView,
)
from nokv.types.formats import RECLAIM_FORMAT
from nokv.types.limits import (
    LEASES_MAX,
    PINS_MAX,
    PINS_PER_SESSION_MAX,
    SESSION_TTL_NS_MAX,
    SESSION_TTL_NS_MIN,
    SESSIONS_PER_TOKEN_MAX,
    TOKEN_SESSION_TTL_NS_MAX,
    UPLOAD_WINDOW,
)
from nokv.types.results import Done, Leased, Pinned, SessionOpened
from nokv.types.values import Marks

NONCE_BYTES = 16
LEASE_COUNT_MAX = 4096


def load_session(txn: Txn, session_id: int) -> Session | None:
    """Return a session or its tombstone, or None if the number is unknown."""
    if not 0 < session_id < 2**64:
        return None
    row = txn.get(Family.SESSION, keys.session(session_id))
    return None if row is None else decode_session(row)


def save_session(ctx: Context, session_id: int, session: Session) -> None:
    """Write a session's record. The running command's own session is written with the result."""
    if session_id == ctx.session_id:
        ctx.session = session
    else:
        ctx.txn.set_row(Family.SESSION, keys.session(session_id), ctx.txn.encode(session))


# ---------------------------------------------------------------- opening and ending


def check_open(op: OpenSession) -> None:
    """Raise InvalidArgument for an invalid nonce or time to live."""
    if len(op.nonce) != NONCE_BYTES:
        message = f"a nonce of {len(op.nonce)} bytes; it has {NONCE_BYTES}"
        raise InvalidArgument(message)
    if not SESSION_TTL_NS_MIN <= op.ttl_ns <= SESSION_TTL_NS_MAX:
        message = f"a time to live of {op.ttl_ns} ns"
        raise InvalidArgument(message, hint="between a second and an hour")
    if op.client and max(map(len, msgspec.structs.astuple(op.client))) > TEXT_CHARACTERS_MAX:
        message = f"a client's names have at most {TEXT_CHARACTERS_MAX} characters"
        raise InvalidArgument(message)


def open_session(ctx: Context, op: OpenSession) -> SessionOpened:
    """Open a session, or return the session that the same nonce opened before."""
    if op.client is not None and is_evicted(ctx.txn, op.client.id):
        raise TokenRefused("the operator has evicted this client", hint=Remedy.RESTART)
    row, token = ctx.txn.get(Family.SESSION, keys.nonce(op.nonce)), ctx.caller.token
    if row is not None:
        session_id = int.from_bytes(row, "big")
        known = load_session(ctx.txn, session_id)
        assert known is not None, "a nonce without its session"
        if token not in (0, known.token):
            message = "another session has this nonce"
            raise InvalidArgument(message)
        if not known.died:
            ctx.effects.append(SessionLive(session_id, known.ttl_ns))
        return SessionOpened(session_id, known.ttl_ns, known.opened)
    counters = ctx.counters
    assert counters.next_session < 2**32, "session numbers of this owner epoch are used up"
    session_id = counters.owner_epoch << 32 | counters.next_session
    counters.next_session += 1
    counters.sessions += 1
    ttl_ns = op.ttl_ns
    if token:
        ttl_ns = min(ttl_ns, TOKEN_SESSION_TTL_NS_MAX)
        _list_by_token(ctx.txn, token, session_id, op.sessions_max or SESSIONS_PER_TOKEN_MAX)
    session = Session(op.nonce, ttl_ns, ctx.version, floor=ctx.version, token=token)
    ctx.txn.set_row(Family.SESSION, keys.session(session_id), ctx.txn.encode(session))
    ctx.txn.set_row(Family.SESSION, keys.nonce(op.nonce), keys.pack(session_id))
    ctx.txn.set_row(Family.META, keys.live(session_id), b"")
    if op.client is not None:
        ctx.txn.set_row(Family.META, keys.client(session_id), ctx.txn.encode(op.client))
    session_index.update(ctx.txn, session_id, None, session)
    ctx.effects.append(SessionLive(session_id, ttl_ns))
    return SessionOpened(session_id, ttl_ns, ctx.version)


def _list_by_token(txn: Txn, token: int, session_id: int, limit: int) -> None:
    """List a new session by its token. Raises ResultTooLarge."""
    if session_index.count_of(txn, token) >= limit:
        message = f"this token has {limit} sessions"
        hint = "close some clients, or use a token for more: nokv token create --clients N"
        raise ResultTooLarge(message, hint=hint)
    txn.set_row(Family.META, keys.token_session(token, session_id), b"")


def expire_session(ctx: Context, op: ExpireSession) -> Done:
    """End a session, with its unpublished uploads, pins, leases, staged trees and locks."""
    if ctx.session_id and op.target != ctx.session_id:
        message = "a session ends itself only"
        raise NotPermitted(message)
    may_reclaim = not ctx.session_id and ctx.counters.format >= RECLAIM_FORMAT
    end_session(ctx, op.target, may_reclaim=may_reclaim)
    return Done()


def end_session(ctx: Context, session_id: int, *, may_reclaim: bool) -> None:
    """End a session unless it has ended. Raises NotFound."""
    session = ctx.session if session_id == ctx.session_id else load_session(ctx.txn, session_id)
    if session is None:
        message = f"no session {session_id:016x}"
        raise NotFound(message)
    if session.died:
        return
    for view, ino in session.stages:
        if is_alive(ctx.txn, view):  # the others ended with their view
            detach_tree(ctx, view, ino, need_inode(ctx.txn, view, ino))
    for pin in _pins_of(ctx, session_id):
        _remove_pin(ctx, *pin)
    for key in holds_of_session(ctx.txn, session_id):
        ctx.txn.delete_row(Family.META, key)
    abandon_of(ctx, session_id)
    # First this, or a waiting client would take the end of its wait for the removal of the file.
    ctx.effects.append(SessionDead(session_id))
    end_session_locks(ctx, session_id, may_reclaim=may_reclaim)
    ended = msgspec.structs.replace(
        session,
        died=ctx.version,
        died_cluster_ns=ctx.cluster_ns,
        leases=(),
        stages=(),
        locks=0,
        pins=0,
    )
    save_session(ctx, session_id, ended)
    ctx.txn.delete_row(Family.META, keys.live(session_id))
    session_index.update(ctx.txn, session_id, session, None)
    if session.token:
        ctx.txn.delete_row(Family.META, keys.token_session(session.token, session_id))


# ---------------------------------------------------------------- uploads


def check_lease(op: LeaseUploads) -> None:
    """Raise InvalidArgument for a count outside its limits."""
    if not 1 <= op.count <= LEASE_COUNT_MAX:
        message = f"{op.count} uploads; 1 to {LEASE_COUNT_MAX} are leased at a time"
        raise InvalidArgument(message)


def lease_uploads(ctx: Context, op: LeaseUploads) -> Leased:
    """Lease the next upload numbers to the session."""
    session = ctx.session
    assert session is not None
    first = session.next_upload
    if first + op.count - session.watermark > UPLOAD_WINDOW:
        message = f"uploads from {session.watermark} to {first + op.count} in flight"
        raise WindowFull(message, hint="finish uploads and send the marks")
    ctx.session = msgspec.structs.replace(session, next_upload=first + op.count)
    return Leased(first, op.count)


def consumed_ranges(source: Source, session_id: int) -> list[tuple[int, int]]:
    """Return the [first, last] ranges of a session's published uploads, ascending."""
    return list(consumed_above(source, session_id, 0))


def consumed_above(source: Source, session_id: int, above: int) -> Iterator[tuple[int, int]]:
    """Yield the [first, last] ranges of a session's published uploads above `above`, ascending.

    A range that contains `above` is cut, because it may have grown since the previous page.
    """
    if above >= 2**64 - 1:
        return
    first, end = keys.consumed(session_id, above + 1), keys.consumed(session_id, 2**64 - 1)
    start = keys.consumed(session_id, 0)
    for _, value in source.scan(Family.SESSION, start, first, reverse=True):
        last = int.from_bytes(value, "big")
        if last > above:
            yield above + 1, last
        break
    for key, value in source.scan(Family.SESSION, first, end):
        yield int.from_bytes(key[-8:], "big"), int.from_bytes(value, "big")


def _range_at(ctx: Context, upload: int) -> tuple[int, int] | None:
    """Return the last range of published uploads that begins at or below `upload`, or None."""
    newest = ctx.newest_range
    if newest is not None and newest[1] == upload - 1:
        return newest  # a range with `upload` would have been merged with it
    start = keys.consumed(ctx.session_id, 0)
    end = keys.consumed(ctx.session_id, upload + 1)
    for key, value in ctx.txn.scan(Family.SESSION, start, end, reverse=True):
        return int.from_bytes(key[-8:], "big"), int.from_bytes(value, "big")
    return None


def check_upload(ctx: Context, upload: int) -> None:
    """Raise UploadRefused unless this session may publish the upload now."""
    session = ctx.session
    assert session is not None
    if not 0 < upload < session.next_upload:
        message = f"upload {upload} was not leased"
        raise UploadRefused(message)
    below = _range_at(ctx, upload)
    if below is not None and below[1] >= upload:
        message = f"upload {upload} is published already"
        raise UploadRefused(message)
    if upload < session.watermark:
        message = f"upload {upload} was abandoned: the watermark is {session.watermark}"
        raise UploadRefused(message)


def consume_upload(ctx: Context, upload: int) -> None:
    """Record that the upload is published, and merge adjacent ranges into one row."""
    first = last = upload
    below = _range_at(ctx, upload)
    if below is not None:
        assert below[1] < upload, "an upload is published once"
        if below[1] == upload - 1:
            first = below[0]
    above = keys.consumed(ctx.session_id, upload + 1)
    value = ctx.txn.get(Family.SESSION, above)
    if value is not None:
        last = int.from_bytes(value, "big")
        ctx.txn.delete_row(Family.SESSION, above)
    ctx.txn.set_row(Family.SESSION, keys.consumed(ctx.session_id, first), keys.pack(last))
    ctx.newest_range = (first, last)


# ---------------------------------------------------------------- session progress


def session_marks(ctx: Context, op: SessionMarks) -> Done:
    """Apply the progress reports that are newer than the last applied one of their session."""
    for frame in op.frames:
        session = load_session(ctx.txn, frame.session)
        if session is None or session.died or frame.number <= session.number:
            continue
        marked = _marked(ctx, session, frame)
        save_session(ctx, frame.session, marked)
        session_index.update(ctx.txn, frame.session, session, marked)
    return Done()


def _marked(ctx: Context, session: Session, frame: Marks) -> Session:
    held = set(session.leases)
    leases = tuple(
        lease
        for lease in frame.leases[:LEASES_MAX]
        if lease in held or (session.floor <= lease.version <= ctx.version)
    )
    watermark = max(session.watermark, min(frame.watermark, session.next_upload))
    rose = watermark > session.watermark
    return msgspec.structs.replace(
        session,
        number=frame.number,
        floor=max(session.floor, min(frame.floor, ctx.version)),
        watermark=watermark,
        leases=leases,
        abandoned_cluster_ns=ctx.cluster_ns if rose else session.abandoned_cluster_ns,
    )


# ---------------------------------------------------------------- pins


def pin_view(ctx: Context, op: PinView) -> Pinned:
    """Pin the view at the version before this command, and the views below it if asked to."""
    views = dict.fromkeys(_tops_to_pin(ctx, op))
    for top in list(views):
        root = root_of(ctx.txn, top)
        nested = nested_below(ctx, top, root, limit=PINS_PER_SESSION_MAX) if op.below else ()
        views |= dict.fromkeys(one.view for one in nested)
    for view in views:
        if ctx.txn.limited_pins(view) >= share_of(ctx, PINS_MAX):
            raise too_many_pins(ctx, view, "let some of them go")
    session = need_session(ctx)
    if session.pins + len(views) > PINS_PER_SESSION_MAX:
        message = f"the session has {PINS_PER_SESSION_MAX} pins"
        raise ResultTooLarge(message, hint="let some of them go")
    ctx.session = msgspec.structs.replace(session, pins=session.pins + len(views))
    version = ctx.version - 1
    for view in views:
        ctx.txn.put_pin(view, version, ctx.version, Pin(ctx.session_id))
    return Pinned(op.view, version, ctx.version)


def _tops_to_pin(ctx: Context, op: PinView) -> list[int]:
    """Return the view; for a token above its scopes, these. Raises Stale for any other."""
    cover = cover_of(ctx.txn, ctx.caller)
    if cover is None or cover.has(op.view):
        return [op.view]
    if not op.below or all(view != op.view for view, _ in cover.ways):
        message = f"no view {op.view}"
        raise Stale(message)
    return list(cover.views.values())


def unpin_view(ctx: Context, op: UnpinView) -> Done:
    """Delete a pin of this session."""
    possible = all(0 <= number < 2**64 for number in (op.view, op.version, op.pin))
    key = keys.pin(op.view, op.version, op.pin) if possible else b""
    row = ctx.txn.get(Family.PIN, key) if key else None
    own = _pins_of(ctx, ctx.session_id) if op.below else []
    views = [view for view, *made in own if made == [op.version, op.pin]]
    if ctx.caller.grant is not None and views:  # `op.view` may be above its scopes
        row = ctx.txn.get(Family.PIN, keys.pin(views[0], op.version, op.pin))
    is_of_other_session = row is not None and decode_pin(row).session != ctx.session_id
    if row is None or (is_of_other_session and ctx.caller.grant is not None):
        message = f"no pin {op.pin} of view {op.view} at version {op.version}"
        raise NotFound(message)
    if is_of_other_session:
        message = f"pin {op.pin} is another session's"
        raise NotPermitted(message)
    views = views or [op.view]
    for view in views:
        _remove_pin(ctx, view, op.version, op.pin)
    session = need_session(ctx)
    ctx.session = msgspec.structs.replace(session, pins=session.pins - len(views))
    return Done()


def _pins_of(ctx: Context, session_id: int) -> list[tuple[int, int, int]]:
    """Return (view, version, pin id) of each pin of a session."""
    prefix = keys.session_pin(session_id)
    rows = ctx.txn.scan(Family.META, prefix, keys.after_prefix(prefix))
    return [keys.pin_parts(key[len(prefix) :]) for key, _ in rows]


def _remove_pin(ctx: Context, view: int, version: int, pin_id: int) -> None:
    ctx.txn.delete_pin(view, version, pin_id)
    ctx.add_job(JOB_UNPIN, view, version)


def need_session(ctx: Context) -> Session:
    """Return the command's session. Raises UnknownSession if it has none."""
    if ctx.session is None:
        message = "this command needs a session"
        raise UnknownSession(message)
    return ctx.session


CHECKS: dict[type, Callable[[Any], None]] = {
    OpenSession: check_open,
    LeaseUploads: check_lease,
}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    OpenSession: open_session,
    ExpireSession: expire_session,
    LeaseUploads: lease_uploads,
    SessionMarks: session_marks,
    PinView: pin_view,
    UnpinView: unpin_view,
}
