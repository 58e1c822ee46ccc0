"""Apply each command at most once: the results that a session keeps, and which retries they answer.

Rules: docs/reference/rules.md, sessions.
"""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import (
    InvalidArgument,
    SequenceReused,
    SessionExpired,
    UnknownSession,
    WindowFull,
)
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import Session, decode_session
from nokv.state.store.txn import Txn
from nokv.types.commands import Command
from nokv.types.limits import RESULT_WINDOW

_SESSION = Family.SESSION


def load_session(txn: Txn, session_id: int) -> Session:
    """Return a session's record, even if the session has ended. Raises UnknownSession."""
    known = 0 < session_id < 2**64
    row = txn.own(_SESSION, keys.session(session_id)) if known else None
    if row is None:
        message = f"no session {session_id:016x}"
        raise UnknownSession(message)
    return decode_session(row)


def store_session(txn: Txn, session_id: int, session: Session) -> None:
    """Write a session's record."""
    txn.set_row(_SESSION, keys.session(session_id), txn.encode(session))


def find_result(txn: Txn, command: Command, session: Session) -> bytes | None:
    """Return the stored result if the command is a retry, or None if it has to be applied.

    Raises SessionExpired, SequenceReused, InvalidArgument or WindowFull if it may not be applied,
    and UnknownSession if the session does not belong to the caller's token.
    """
    grant = command.caller.grant
    if grant is not None and grant.token != session.token:
        message = f"no session {command.session:016x}"
        raise UnknownSession(message)
    seq, acked = command.seq, session.acked
    if seq > acked:
        stored = txn.own(_SESSION, keys.result(command.session, seq))
        if stored is not None:
            return stored
    if session.died:
        message = f"session {command.session:016x} ended at version {session.died}"
        raise SessionExpired(message)
    if seq <= acked:
        message = f"sequence number {seq} was acknowledged ({acked})"
        raise SequenceReused(message)
    if not 0 <= command.acked < seq:
        message = f"command {seq} acknowledges {command.acked}"
        raise InvalidArgument(message)
    if seq > acked + RESULT_WINDOW and seq > command.acked + RESULT_WINDOW:
        message = f"command {seq} with results kept from {max(acked, command.acked) + 1}"
        raise WindowFull(message)
    return None


def keep_result(txn: Txn, command: Command, session: Session, result: bytes) -> Session:
    """Store a command's result, unless it is empty, and delete those that the client acknowledges.

    Return the session's new record, which the caller writes.
    """
    session_id, results, acked = command.session, session.results, session.acked
    if command.acked > acked:
        for seq in range(acked + 1, min(command.acked, acked + RESULT_WINDOW) + 1):
            key = keys.result(session_id, seq)
            if txn.own(_SESSION, key) is not None:
                txn.delete_row(_SESSION, key)
                results -= 1
        acked = command.acked
    if result:
        txn.set_row(_SESSION, keys.result(session_id, command.seq), result)
        results += 1
    assert 0 <= results <= RESULT_WINDOW, f"{results} results are kept"
    return replace(session, acked=acked, results=results)
