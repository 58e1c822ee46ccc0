"""List snapshots and views, and what depends on them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from nokv.errors import PermissionDenied
from nokv.state.context import ended_at, load_usage
from nokv.state.ops.backup import given_name, need_backup
from nokv.state.ops.gc.collect_objects import counters_of
from nokv.state.store import keys
from nokv.state.store.backup_pins import pins_at
from nokv.state.store.exclusive_bytes import alone, last_shown_bytes
from nokv.state.store.families import Family
from nokv.state.store.paths import UNKNOWN, path_of
from nokv.state.store.pinned import Shard
from nokv.state.store.records import Snapshot, View, decode_view
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.snapshot_access import is_open, need_open
from nokv.state.tree.token_cover import cover_of
from nokv.state.views.lifecycle import depth_of, identity_of, incomplete_in, origin_at, shown_by
from nokv.state.views.merge_bases import load_cloned
from nokv.state.views.snapshots import is_over, made_by, need_snapshot, snapshots_of
from nokv.types.limits import (
    PAGE_MAX,
    SNAPSHOTS_MAX,
    SNAPSHOTS_PER_MAKER_MAX,
    SNAPSHOTS_PER_TOKEN_MAX,
)
from nokv.types.values import Caller
from nokv.types.views import (
    HOLDERS_MAX,
    GetSnapshot,
    ListSnapshots,
    ListViews,
    SnapshotReply,
    SnapshotsReply,
    ViewReply,
    ViewsReply,
)


def get_snapshot(source: Shard, caller: Caller, request: GetSnapshot) -> SnapshotReply:
    """Answer `GetSnapshot`.

    Raises NotFound if it does not exist or its lease has ended, and PermissionDenied.
    """
    cluster_ns = counters_of(source).cluster_ns
    snapshot = need_snapshot(source, request.name, cluster_ns)
    try:
        need_open(source, caller, snapshot, request.name)
    except PermissionDenied as error:
        hint = (
            "that also holds if it was removed, or a directory above it was replaced; root or the"
            " maker can clone the snapshot for you"
        )
        raise error.reworded(hint=hint) from None
    return _snapshot_reply(source, caller, request.name, snapshot, cluster_ns)


def list_snapshots(source: Shard, caller: Caller, request: ListSnapshots) -> SnapshotsReply:
    """Answer `ListSnapshots`: those that the caller may read and whose lease has not ended."""
    limit = max(1, min(request.limit, PAGE_MAX))
    cluster_ns = counters_of(source).cluster_ns
    found = snapshots_of(source, request.after)
    alive = ((name, one) for name, one in found if not is_over(one, cluster_ns))
    shown = ((name, one) for name, one in alive if is_open(source, caller, one))
    page = list(islice(shown, limit + 1))
    rows: list[SnapshotReply] = []
    views = 0
    for name, one in page[:limit]:
        if rows and views >= PAGE_MAX:
            break
        rows.append(_snapshot_reply(source, caller, name, one, cluster_ns))
        views += 1 + len(one.nested)
    return SnapshotsReply(tuple(rows), len(page) > len(rows), _is_half_full(source, caller))


def _is_half_full(source: Shard, caller: Caller) -> bool:
    if 2 * counters_of(source).snapshots >= SNAPSHOTS_MAX:
        return True
    if caller.token:
        return 2 * made_by(source, caller.token) >= SNAPSHOTS_PER_TOKEN_MAX
    return caller.uid != 0 and 2 * made_by(source, caller.uid) >= SNAPSHOTS_PER_MAKER_MAX


def _snapshot_reply(
    source: Shard, caller: Caller, name: str, s: Snapshot, cluster_ns: int
) -> SnapshotReply:
    clones, backups = _clones(source, s), _backups(source, s)
    named = backups[:HOLDERS_MAX] if caller.grant is None else []
    return SnapshotReply(
        s.snapshot,
        name,
        s.path,
        s.view,
        s.inode,
        s.version,
        s.created_wall_ns,
        s.until_cluster_ns,
        s.automatic,
        1 + len(s.nested),
        len(clones),
        cluster_ns,
        alone(source, s).size_bytes,
        len(backups),
        s.maker,
        tuple(_paths_of_views(source, caller, clones[:HOLDERS_MAX])),
        tuple(given_name(number, need_backup(source, number)) for number in named),
        s.identity,
        s.message,
        incomplete_in(source, shown_by(s)),
        last_shown_bytes(source, s),
    )


def _clones(source: Shard, snapshot: Snapshot) -> list[int]:
    """Return the views made since the snapshot that have its contents as their origin."""
    pins = pins_at(source, *origin_at(source, snapshot.view, snapshot.version))
    views = {pin.clone: source.view(pin.clone) for _, pin in pins if pin.clone}
    return [number for number, one in views.items() if not one or one.created > snapshot.version]


def _backups(source: Shard, snapshot: Snapshot) -> list[int]:
    """Return the backups that also pin the version of a snapshot, except released ones."""
    found: list[int] = []
    for number, pin in pins_at(source, snapshot.view, snapshot.version):
        others = pin.session or pin.snapshot or pin.clone
        if not others and source.get(Family.META, keys.backup(number)) is not None:
            found.append(number)
    return found


def _paths_of_views(source: Shard, caller: Caller, numbers: list[int]) -> Iterator[bytes]:
    """Yield the paths that the caller may know; b"" for a view that nothing leads to."""
    for number in numbers:
        record = source.view(number)
        if record is None or record.holder is None or ended_at(source, number):
            yield b""
        elif _shown(source, caller, number, record.holder):
            yield _path(source, number, record.root)


def _path(source: Shard, view: int, directory: int) -> bytes:
    path = path_of(source, view, directory)
    return b"" if path.startswith(UNKNOWN) else path


def list_views(source: Shard, caller: Caller, request: ListViews) -> ViewsReply:
    """Answer `ListViews`, including dead views that are not deleted yet.

    Views and origins below directories that the caller may not search have no names.
    """
    limit = max(1, min(request.limit, PAGE_MAX))
    start = keys.pack(min(max(0, request.after), 2**63) + 1)
    every, cover = source.scan(Family.VIEW, start, b"\xff" * 9), cover_of(source, caller)
    shown = (row for row in every if cover is None or cover.has(int.from_bytes(row[0], "big")))
    found = list(islice(shown, limit + 1))
    rows = [
        _view_reply(source, caller, int.from_bytes(key, "big"), decode_view(value))
        for key, value in found[:limit]
    ]
    return ViewsReply(tuple(rows), len(found) > limit)


def _view_reply(source: Shard, caller: Caller, number: int, v: View) -> ViewReply:
    usage = load_usage(source, number, v.root)
    ended = ended_at(source, number)
    cloned = None if caller.grant else load_cloned(source, number)
    entered = v.holder is not None and not ended and _shown(source, caller, number, v.holder)
    parent_view, parent, name = v.holder if v.holder is not None and entered else (-1, 0, b"")
    return ViewReply(
        number,
        v.root,
        v.created,
        v.created_wall_ns,
        -1 if v.origin is None else v.origin,
        v.origin_version,
        parent_view,
        parent,
        name,
        -1 if v.replaces is None else v.replaces,
        ended,
        depth_of(source, number),
        usage.entries,
        usage.size_bytes,
        path_of(source, number, v.root) if entered else b"",
        b"" if v.origin is None else _origin(source, caller, v.origin, v.root),
        v.identity if ended else identity_of(source, number, v.root),
        -1 if cloned is None else cloned.identity[0],
    )


def _origin(source: Shard, caller: Caller, view: int, directory: int) -> bytes:
    """Return the path of an origin; b"" once it is gone, since its name may be used again."""
    return _path(source, view, directory) if may_reach(source, caller, view, directory) else b""


def _shown(source: Shard, caller: Caller, view: int, holder: tuple[int, int, bytes]) -> bool:
    """Whether the caller may know the name of a view."""
    cover = cover_of(source, caller)
    if cover is not None and view in cover.views.values():
        return True
    return not caller.uid or may_reach(source, caller, *holder[:2])


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {
    GetSnapshot: get_snapshot,
    ListSnapshots: list_snapshots,
    ListViews: list_views,
}
