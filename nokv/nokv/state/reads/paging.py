"""Read a page of a directory's entries, with a cursor that the caller may see."""

from __future__ import annotations

from nokv.errors import ResultTooLarge
from nokv.state.store.branches import Row, page_at
from nokv.state.store.families import Family
from nokv.state.store.pinned import Shard
from nokv.state.tree.token_cover import cover_of
from nokv.types.limits import PAGE_MAX
from nokv.types.values import Caller

ROUNDS_MAX = 16
"""Reads of up to PAGE_MAX names for one page of a token."""


def page_of_entries(
    shard: Shard, caller: Caller, prefix: bytes, after: bytes, limit: int, version: int
) -> tuple[list[Row], bytes | None]:
    """Return what `page_at` returns for the entries of a directory. Raises ResultTooLarge.

    That page may be cut at a name which the directory has only at another version, outside a
    token's snapshot. So a token's page is cut at a name that it shows.
    """
    cover = cover_of(shard, caller)
    if cover is None:
        return page_at(shard, Family.DENTRY, prefix, after, limit, version)
    rows, size = list[Row](), limit + 1
    for _ in range(ROUNDS_MAX):
        more, cut = page_at(shard, Family.DENTRY, prefix, after, size, version)
        rows += more
        if len(rows) > limit:
            return rows[:limit], rows[limit - 1][0]
        if cut is None:
            return rows, None
        after, size = cut[len(prefix) :], PAGE_MAX
    if rows:
        return rows, rows[-1][0]
    if not cover.has(int.from_bytes(prefix[:8], "big")):
        message = "too many names of this directory have changed since that version"
        raise ResultTooLarge(message, hint="ask an operator for a clone of the snapshot")
    return rows, cut
