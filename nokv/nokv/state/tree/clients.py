"""The records of sessions' clients, and the list of evicted ones."""

from __future__ import annotations

import msgspec

from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.types.clients import ClientRecord

UNKNOWN = ClientRecord()

_decode = msgspec.msgpack.Decoder(ClientRecord).decode


def client_of(source: Rows, session_id: int) -> ClientRecord:
    """Return the client of a session. Its record remains as long as the session's tombstone."""
    row = source.get(Family.META, keys.client(session_id))
    return UNKNOWN if row is None else _decode(row)


def is_evicted(source: Rows, client_id: str) -> bool:
    """Return whether the operator has evicted a client."""
    return bool(client_id) and source.get(Family.META, keys.evicted(client_id)) is not None
