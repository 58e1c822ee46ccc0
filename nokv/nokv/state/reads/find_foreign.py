"""Find the files that use foreign objects, by a scan of the chunk records that a view shows."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from nokv.errors import InvalidArgument
from nokv.state.context import (
    ended_at,
    iter_ancestors,
    load_inode,
    names_inside,
    need_inode,
    root_of,
)
from nokv.state.store import keys
from nokv.state.store.branches import page_at
from nokv.state.store.families import Family
from nokv.state.store.paths import UNKNOWN, path_of
from nokv.state.store.pinned import PinnedSource, Source
from nokv.state.store.records import Snapshot, body_of, decode_chunk
from nokv.state.store.txn import Txn
from nokv.state.tree.merge_sides import open_snapshot
from nokv.state.tree.permissions import R, X, may
from nokv.state.tree.reachability import may_reach
from nokv.types.limits import PAGE_MAX, UINT63_MAX
from nokv.types.sources import FindForeign, ForeignReply, ForeignRow, decode_foreign
from nokv.types.values import FOREIGN, ROOT_INODE, Caller

REPLY_BYTES = 1024 * 1024
"""A page ends at the chunk record with which its rows exceed this."""

Locate = Callable[[int, int], bytes | None]
"""Returns the path of (view, directory), or None if the caller cannot reach it."""


def find_foreign(txn: Txn, caller: Caller, request: FindForeign) -> ForeignReply:
    """Answer `FindForeign`. The cursor is the key of a chunk record, or a view."""
    after = request.after
    if not 1 <= request.limit <= PAGE_MAX or len(after) not in (0, keys.VIEW_BYTES, 32):
        message = f"a page needs a limit of 1 to {PAGE_MAX}, and the cursor of the previous one"
        raise InvalidArgument(message)
    source, tops, locate = tops_of(txn, caller, request)
    first = int.from_bytes(after[: keys.VIEW_BYTES], "big")
    views = sorted(view for view in tops if view >= first)
    if not views:
        return ForeignReply((), b"")
    view, rest = views[0], after[keys.VIEW_BYTES :] if views[0] == first else b""
    records, cut = page_at(
        txn.present, Family.CHUNK, keys.pack(view), rest, request.limit, source.at_version
    )
    rows: dict[tuple[int, bytes], ForeignRow] = {}
    n_bytes = 0
    for key, value in records:
        _, ino, body, _ = keys.chunk_parts(key)
        extents = decode_chunk(body_of(value)).extents
        new = [one.data for one in extents if one.object == FOREIGN and (ino, one.data) not in rows]
        place = place_of(source, caller, (view, ino, body), tops[view], locate) if new else None
        if place is None:
            continue
        for data in dict.fromkeys(new):
            rows[ino, data] = ForeignRow(view, ino, decode_foreign(data), *place)
            n_bytes += len(data) + len(place[0])
        if n_bytes >= REPLY_BYTES:
            cut = key
            break
    if cut is None:
        cut = keys.pack(views[1]) if views[1:] else b""
    return ForeignReply(tuple(rows.values()), cut)


def tops_of(
    txn: Txn, caller: Caller, request: FindForeign
) -> tuple[Source, dict[int, tuple[int, int]], Locate]:
    """Return the state to read, each view's (top directory, trash) or 0, and how to find paths."""
    shard = txn.present
    if request.snapshot:
        snapshot = open_snapshot(shard, caller, request.snapshot, txn.counters.cluster_ns)
        nested = {one.view: shard.view(one.view) for one in snapshot.nested}
        tops = {number: (view.root, 0) for number, view in nested.items() if view is not None}
        source = PinnedSource(shard, snapshot.version)
        grafts = {one.view: (one.in_view, one.directory, one.name) for one in snapshot.nested}
        in_snapshot = partial(_path_then, source, caller, snapshot, grafts)
        return source, tops | {snapshot.view: (snapshot.inode, 0)}, in_snapshot
    locate = partial(_path_now, shard, caller)
    view = shard.view(request.view) if 0 <= request.view <= UINT63_MAX else None
    if view is None:
        return shard, {} if request.view else {0: (ROOT_INODE, 0)}, locate
    top = 0 if ended_at(shard, request.view) else view.root
    return shard, {request.view: (top, view.trash)} if top or view.trash else {}, locate


def _path_now(source: Source, caller: Caller, view: int, directory: int) -> bytes | None:
    if caller.uid and not may_reach(source, caller, view, directory):
        return None
    return path_of(source, view, directory)


def _path_then(
    source: Source,
    caller: Caller,
    snapshot: Snapshot,
    grafts: dict[int, tuple[int, int, bytes]],
    view: int,
    directory: int,
) -> bytes | None:
    """Walk up to the snapshot's directory. Its views may have been moved or removed since."""
    names: list[bytes] = []
    while True:
        inode = need_inode(source, view, directory)
        if not may(inode, caller, X):
            return None
        if (view, directory) == (snapshot.view, snapshot.inode):
            return b"/".join([snapshot.path.rstrip(b"/"), *reversed(names)])
        if directory == root_of(source, view):
            view, directory, name = grafts[view]
        else:
            directory, name = inode.parent, inode.name
        names.append(name)


def place_of(
    source: Source,
    caller: Caller,
    file: tuple[int, int, int],
    tops: tuple[int, int],
    locate: Locate,
) -> tuple[bytes, bool] | None:
    """Return the path of (view, inode, body), and whether it is in the trash.

    Return None if no name below the tops has this body, or if the caller may not read it.
    """
    view, ino, body = file
    inode = load_inode(source, view, ino)
    if inode is None or inode.body != body or not inode.parent or not may(inode, caller, R):
        return None
    others = [one for one, _ in names_inside(source, view, ino)] if inode.nlink > 1 else []
    in_trash = False
    for directory in others or [inode.parent]:
        above = set(iter_ancestors(source, view, directory))
        if tops[0] in above and (path := locate(view, directory)) is not None:
            path = path.rstrip(b"/") + b"/" + inode.name
            return b"" if path.startswith(UNKNOWN) else path, False
        in_trash |= tops[1] in above
    return (b"", True) if in_trash and caller.uid in (0, inode.uid) else None
