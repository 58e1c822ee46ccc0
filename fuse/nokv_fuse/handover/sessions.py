"""Passes the sessions of a client, and the bodies that they retain, to another process."""

# ruff: noqa: SLF001 - the client itself has no use for this

from __future__ import annotations

from contextlib import suppress
from typing import Final

from nokv.client.inner import EAGER_CHUNKS, Core, OpenBody, Options, Session
from nokv.errors import SessionExpired, UnknownSession
from nokv.types.commands import ExpireSession
from nokv.types.limits import CHUNK_BYTES
from nokv.types.results import SessionOpened
from nokv_fuse.handover.rows import BodyRow, SessionRest, SessionRow

LAST_SEQ: Final = 1 << 60
"""Above the sequence numbers of all commands that a crashed process can have sent."""


def of(core: Core) -> list[Session]:
    """Return the last session with each shard."""
    return [one.session_now for one in core.shards._cores.values() if one.session_now]


def is_quiet(core: Core, session: Session) -> bool:
    """Return whether no command, upload or compaction of a session is in flight."""
    there = core.shards._cores[session.shard]
    is_busy = session.stream.open_count or session.uploads.in_flight or there.compacting
    return not (is_busy or there._opening.locked() or there._retired)


def session_row(session: Session, *, is_whole: bool) -> SessionRow:
    """Return the row of a session. A whole one needs a session that `is_quiet`."""
    row = SessionRow(session.shard, session.id, session.ttl_ns)
    if is_whole and session.valid:
        stream, floors, uploads = session.stream, session.read_versions, session.uploads
        assert stream._next_seq == stream.acked + 1
        row.rest = SessionRest(
            *(session._valid_until_ns, session._frame, stream.acked, stream.version),
            *(floors.floor, floors.seen, [*floors._sent.items()], [*floors._held]),
            *([*floors._left.items()], (uploads._next, uploads._end)),
        )
    return row


def _lapsed(core: Core, number: int, ttl_ns: int) -> Session:
    opened, long_ago_ns = SessionOpened(number, ttl_ns, 0), core.clock_ns() - 2 * ttl_ns
    return Session(core.router, opened, long_ago_ns, core.caller, core.rng, core.clock_ns)


def ended(core: Core) -> Session:
    """Return a session that represents all that have ended."""
    session = _lapsed(core, 0, 1)
    session._closing = True  # so it logs no warning
    return session


def adopt(core: Core, row: SessionRow) -> Session:
    """Continue a session, which its former process must never use again."""
    rest = row.rest
    assert rest is not None
    session = core.session_now = _lapsed(core, row.id, row.ttl_ns)
    stream, floors, uploads = session.stream, session.read_versions, session.uploads
    session._valid_until_ns, session._frame = rest.valid_until_ns, rest.frame
    stream.acked, stream._next_seq, stream.version = rest.acked, rest.acked + 1, rest.version
    floors.floor, floors.seen = rest.floor, rest.seen
    floors._sent, floors._held, floors._left = dict(rest.sent), set(rest.held), dict(rest.left)
    uploads._next, uploads._end = rest.uploads
    session.renew_soon()
    return session


async def end(core: Core, row: SessionRow, timeout_s: float) -> None:
    """End the session of a crashed process, so that none of its commands is applied later.

    That also releases its locks, and marks a directory whose write delegation it holds.

    Raises:
        NokvError: the cluster did not answer in time.
    """
    session = _lapsed(core, row.id, row.ttl_ns)
    session._closing = True
    session.stream.acked, session.stream._next_seq = LAST_SEQ - 1, LAST_SEQ
    try:
        with suppress(SessionExpired, UnknownSession):
            await session.stream.submit(ExpireSession(row.id), timeout_s=timeout_s)
    finally:
        await session.stream.close()


def body_row(body: OpenBody) -> BodyRow:
    """Return the row of a body."""
    held = body._session.id, body._hold.begun_ns
    return BodyRow(body.attr, body.version, body._chunks, body.outlives_session, *held)


def restore_body(core: Core, options: Options, session: Session, row: BodyRow) -> OpenBody:
    """Open a body in the session that retains it, or in one that has ended."""
    floors, attr = session.read_versions, row.attr
    hold = floors.begin(row.begun_ns)
    hold.version = row.version  # below the floor if it has a lease
    body = OpenBody(core, options, session, hold)
    body.attr, body.version, body._chunks = attr, row.version, row.chunks
    body._whole = not attr.body or attr.size <= EAGER_CHUNKS * CHUNK_BYTES
    body.is_inline = body._whole and all(one.is_inline for one in row.chunks.values())
    body.outlives_session = row.outlives_session
    if body.is_inline:
        floors.end(hold)
    else:
        floors.want_lease(hold, attr.view, attr.inode, attr.body)
    return body
