"""Remember the locks of expired sessions, and the grants that have followed on their inodes."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.tree.locks import Hold
from nokv.types.formats import RECLAIM_FORMAT
from nokv.types.values import Strict

_META = Family.META

LostLocks = tuple[tuple[Hold, ...], tuple[Hold, ...]]
"""The locks of one inode that a session held when it expired, by LockKind."""


class LaterGrants(Strict, frozen=True):
    """The last grants on an inode with lost locks. One row serves all of its sessions."""

    sessions: int = 0
    """How many sessions have lost locks of the inode."""
    last: int = 0
    """The version of the last grant."""
    last_write: int = 0
    """The version of the last grant of a write lock."""


decode_lost = msgspec.msgpack.Decoder(LostLocks).decode
decode_grants = msgspec.msgpack.Decoder(LaterGrants).decode


def load_lost(source: Source, session_id: int, view: int, ino: int) -> LostLocks | None:
    """Return the locks of an inode that a session has lost, or None."""
    row = source.get(_META, keys.lost_locks(session_id, view, ino))
    return None if row is None else decode_lost(row)


def load_grants(source: Source, view: int, ino: int) -> LaterGrants:
    """Return the grants on an inode since it has had lost locks."""
    row = source.get(_META, keys.later_grants(view, ino))
    return LaterGrants() if row is None else decode_grants(row)


def add_lost(ctx: Context, session_id: int, view: int, ino: int, lost: LostLocks) -> None:
    """Remember the locks of an expiring session. Call it before they are granted to others."""
    ctx.txn.set_row(_META, keys.lost_locks(session_id, view, ino), ctx.txn.encode(lost))
    grants = load_grants(ctx.txn, view, ino)
    _save_grants(ctx, view, ino, replace(grants, sessions=grants.sessions + 1))


def delete_lost(ctx: Context, session_id: int, view: int, ino: int) -> None:
    """Forget the lost locks of one inode, which must exist."""
    ctx.txn.delete_row(_META, keys.lost_locks(session_id, view, ino))
    grants = load_grants(ctx.txn, view, ino)
    _save_grants(ctx, view, ino, replace(grants, sessions=grants.sessions - 1))


def delete_all_lost(ctx: Context, session_id: int) -> None:
    """Forget all locks that a session has lost."""
    prefix = keys.lost_locks_of(session_id)
    for key, _ in list(ctx.txn.scan(_META, prefix, keys.after_prefix(prefix))):
        delete_lost(ctx, *keys.lost_locks_parts(key))


def note_grant(ctx: Context, view: int, ino: int, *, write: bool) -> None:
    """Record that a lock was granted, if the inode has lost locks."""
    if ctx.counters.format < RECLAIM_FORMAT:
        return
    grants = load_grants(ctx.txn, view, ino)
    if grants.sessions:
        last_write = ctx.version if write else grants.last_write
        _save_grants(ctx, view, ino, LaterGrants(grants.sessions, ctx.version, last_write))


def _save_grants(ctx: Context, view: int, ino: int, grants: LaterGrants) -> None:
    assert grants.sessions >= 0, f"inode {view}:{ino}: fewer than no sessions with lost locks"
    if grants.sessions:
        ctx.txn.set_row(_META, keys.later_grants(view, ino), ctx.txn.encode(grants))
    else:
        ctx.txn.delete_row(_META, keys.later_grants(view, ino))
