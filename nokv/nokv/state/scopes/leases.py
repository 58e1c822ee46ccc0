"""Decide which leases a token's session may take (docs/reference/rules.md: Tokens)."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import NokvError
from nokv.state.store.pinned import Shard
from nokv.state.tree.permissions import R, as_owner, may
from nokv.state.tree.resolve import resolve
from nokv.state.tree.token_cover import Cover
from nokv.types.values import At, Caller, Lease, Marks


def allowed(
    shard: Shard, caller: Caller, cover: Cover, marks: Marks, held: tuple[Lease, ...]
) -> Marks:
    """Return a session's progress without leases outside the scopes.

    A lease opens a body after its file is gone, when no permission can be checked any more. So a
    new one is blind unless the token can read that very body now.
    """
    known = {replace(one, is_blind=False): one for one in held}
    leases = (
        known.get(one) or replace(one, is_blind=not _is_readable(shard, caller, marks.session, one))
        for one in marks.leases
        if cover.has(one.view)
    )
    return replace(marks, leases=tuple(leases))


def _is_readable(shard: Shard, caller: Caller, session_id: int, lease: Lease) -> bool:
    try:
        inode = resolve(shard, caller, session_id, At(lease.view, lease.inode)).inode
    except NokvError:
        return False
    return inode.body == lease.body and may(inode, as_owner(caller), R)
