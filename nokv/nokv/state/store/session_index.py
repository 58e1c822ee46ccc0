"""Indexes of the live sessions, so that no command or collection has to read them all.

Empty META rows list each session by its oldest read version, and each lease by its body. One more
row for each token counts its sessions. All exist from SESSION_INDEX_FORMAT on.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.records import Session
from nokv.state.store.txn import Txn
from nokv.types.formats import SESSION_INDEX_FORMAT
from nokv.types.limits import UINT63_MAX
from nokv.types.values import Lease

_LEASE = struct.Struct(">QQQQQ")
"""View, inode, body, version and session."""

_META = Family.META


def update(txn: Txn, number: int, old: Session | None, new: Session | None) -> None:
    """Index a change of a session. None is its state before it opens and after it ends."""
    if txn.counters.format < SESSION_INDEX_FORMAT:
        return
    has_same_leases = old is not None and new is not None and old.leases == new.leases
    before, after = (keys_of(number, one, leases=not has_same_leases) for one in (old, new))
    for key in sorted(before - after):
        txn.delete_row(_META, key)
    for key in sorted(after - before):
        txn.set_row(_META, key, b"")
    session = old or new
    if session is not None and session.token and None in (old, new):
        key = keys.token_count(session.token)
        if count := count_of(txn, session.token) + (1 if old is None else -1):
            txn.set_row(_META, key, keys.pack(count))
        else:
            txn.delete_row(_META, key)


def keys_of(number: int, session: Session | None, *, leases: bool = True) -> set[bytes]:
    """Return the keys that list a live session."""
    if session is None:
        return set()
    found = {keys.READING_PREFIX + keys.pack2(session.floor, number)}
    for one in session.leases if leases else ():
        if min(parts := (one.view, one.inode, one.body, one.version)) >= 0:
            found.add(keys.LEASED_PREFIX + _LEASE.pack(*parts, number))
    return found


def count_of(txn: Txn, token: int) -> int:
    """Return the number of a token's live sessions, in any format."""
    if txn.counters.format >= SESSION_INDEX_FORMAT:
        return int.from_bytes(txn.get(_META, keys.token_count(token)) or b"", "big")
    rows = txn.scan(_META, keys.token_session(token, 0), keys.token_session(token + 1, 0))
    return sum(1 for _ in rows)


def oldest_read_version(source: Rows) -> int:
    """Return the oldest read version of all live sessions; 2^63 - 1 without any."""
    for key, _ in source.scan(_META, keys.READING_PREFIX, keys.after_prefix(keys.READING_PREFIX)):
        return int.from_bytes(key[-16:-8], "big")
    return UINT63_MAX


def leases_in(source: Rows, what: tuple[int, ...]) -> Iterator[tuple[int, Lease]]:
    """Yield (session, lease) for the leases of a (view,) or (view, inode)."""
    prefix = _prefix(what)
    for key, _ in source.scan(_META, prefix, keys.after_prefix(prefix)):
        *lease, session = _LEASE.unpack_from(key, len(keys.LEASED_PREFIX))
        yield session, Lease(*lease)


def has_lease(source: Rows, what: tuple[int, ...], born: int, death: int) -> bool:
    """Whether a lease of a (view,) or (view, inode, body) has a version in [born, death)."""
    if len(what) == 1:
        return any(born <= one.version < death for _, one in leases_in(source, what))
    return any(source.scan(_META, _prefix((*what, born)), _prefix((*what, death))))


def _prefix(parts: tuple[int, ...]) -> bytes:
    return keys.LEASED_PREFIX + b"".join(map(keys.pack, parts))
