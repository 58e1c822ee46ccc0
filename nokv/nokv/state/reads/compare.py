"""Compare two snapshots of a directory as a whole, even where the caller may not read."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.errors import InvalidArgument, NotPermitted
from nokv.state.context import view_of
from nokv.state.reads.diff import diff
from nokv.state.store.records import Snapshot
from nokv.state.store.txn import Txn
from nokv.state.views.snapshots import need_snapshot
from nokv.types.diffs import Diff, DiffKind
from nokv.types.limits import PAGE_MAX
from nokv.types.values import At, Caller
from nokv.types.views import Compare, Compared


def compare(txn: Txn, caller: Caller, request: Compare) -> Compared:
    """Answer `Compare` for the next part of one of the views below the directory.

    Raises NotFound for an unknown snapshot, and NotPermitted for others than the owner and root.
    """
    cluster_ns = txn.counters.cluster_ns
    since = need_snapshot(txn, request.since, cluster_ns)
    until = need_snapshot(txn, request.until, cluster_ns)
    if caller.uid and {since.owner, until.owner} != {caller.uid}:
        message = f"only the owner of the directory or root may do this, not uid {caller.uid}"
        raise NotPermitted(message)
    pairs = _pairs(txn, since, until)
    if pairs is None:
        return Compared(changed=True)
    place, after = request.after
    if not 0 <= place < len(pairs):
        message = "a cursor that no reply contained"
        raise InvalidArgument(message)
    versions = since.version, until.version
    # A short page can end at the name of a view, which may lie in a closed directory.
    limit = request.limit if caller.grant is None else PAGE_MAX
    page = diff(txn, Caller(), Diff(*pairs[place], *versions, after, limit=limit))
    if any(row.kind != DiffKind.ENTERED for row in page.rows):
        return Compared(changed=True)
    if page.more:
        return Compared(changed=False, more=True, after=(place, page.after))
    more = place + 1 < len(pairs)
    return Compared(changed=False, more=more, after=(place + 1, b"") if more else (0, b""))


def _pairs(txn: Txn, since: Snapshot, until: Snapshot) -> list[tuple[At, At]] | None:
    """Return the directory and the views below it in both snapshots, outer ones first.

    Return None if they are not at the same places, so that something has changed.
    """
    if since.inode != until.inode or len(since.nested) != len(until.nested):
        return None
    pairs = [(At(since.view, since.inode), At(until.view, until.inode))]
    then = {until.view: since.view}
    places = {(one.in_view, one.directory, one.name): one.view for one in since.nested}
    for one in until.nested:
        before = places.get((then[one.in_view], one.directory, one.name))
        if before is None:
            return None
        then[one.view] = before
        roots = view_of(txn, before).root, view_of(txn, one.view).root
        pairs.append((At(before, roots[0]), At(one.view, roots[1])))
    return pairs


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {Compare: compare}
