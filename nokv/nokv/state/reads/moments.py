"""List the moments of a path, and the history of each view."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from nokv.errors import (
    InvalidArgument,
    NokvError,
    NotADirectory,
    NotFound,
    NotSupported,
    PermissionDenied,
    Stale,
    VersionNotPinned,
)
from nokv.state.arguments import check_at
from nokv.state.context import is_directory, load_usage, make_attr, need_inode, view_of
from nokv.state.reads.moment_costs import ROWS_MAX, VIEW_COST, costs_of, describe
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Shard
from nokv.state.store.records import StoredMoment
from nokv.state.store.txn import Txn
from nokv.state.tree.moment_access import MomentSource
from nokv.state.tree.permissions import R, X, may
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.reserved import reserved_in
from nokv.state.tree.resolve import Found, resolve
from nokv.state.tree.token_cover import ANCESTOR, Above, Place, cover_of
from nokv.types.formats import HISTORY_FORMAT
from nokv.types.moments import (
    GetHistorySetting,
    HistorySetting,
    ListMoments,
    ListRetained,
    Moment,
    MomentsReply,
    Retained,
    RetainedReply,
)
from nokv.types.reads import AttrReply, DirEntry, DirPage
from nokv.types.values import At, Caller

NAMES_MAX = 256
"""Path components that one page of moments resolves."""

REPLACED_MAX = 16


def without_hashes[T](source: MomentSource, caller: Caller, reply: T) -> T:
    """Return a reply without the hashes of unreadable contents, which can reveal short secrets."""
    found: Any = reply
    if isinstance(reply, DirPage) and caller.uid:
        entries = tuple(without_hashes(source, caller, one) for one in reply.entries)
        found = replace(reply, entries=entries)
    elif isinstance(reply, AttrReply | DirEntry | Moment) and (attr := reply.attr):
        place, is_own = (attr.view, attr.inode), caller.uid in (0, attr.uid)
        if not is_own and (attr.sha256 or attr.etag) and not _may(source, caller, place, R):
            found = replace(reply, attr=replace(attr, sha256=b"", etag=""))
    return found  # type: ignore[no-any-return]


def _may(source: MomentSource, caller: Caller, place: Place, mask: int) -> bool:
    return may(need_inode(source, *place), caller, mask) and source.allows(place, mask)


def list_moments(txn: Txn, caller: Caller, request: ListMoments) -> MomentsReply:
    """Answer `ListMoments`."""
    check_at(request.at)
    shard, later = txn.present, [one for one in txn.history.kept if one.version > request.after]
    try:
        with suppress(NotFound, NotADirectory, Stale):
            resolve(shard, caller, 0, request.at)
    except Above as above:
        return _above_scopes(txn, caller, above.place, later)
    starts, cover = _starts(shard, caller, request.at), cover_of(shard, caller)
    starts = [one for one in starts if cover is None or cover.may_write(one.view)]
    page = later[: max(1, NAMES_MAX // (len(request.at.path) + 1))] if starts else later
    rows = tuple(filter(None, (_moment(shard, caller, starts, one) for one in page)))
    record = shard.view(starts[-1].view) if starts else None
    is_on = txn.history.is_on and record is not None and record.has_history
    more = len(page) < len(later)
    return MomentsReply(rows, more, page[-1].version if more else 0, is_on)


def _above_scopes(txn: Txn, caller: Caller, place: Place, kept: list[StoredMoment]) -> MomentsReply:
    """Return the moments at which a token can read any of its scopes."""
    cover = cover_of(txn.present, caller)
    assert cover is not None
    rows = tuple(
        Moment(one.version, one.wall_ns, make_attr(*place, ANCESTOR, 0))
        for one in kept
        if any(map(MomentSource(txn.present, caller, one.version).shows, cover.views.values()))
    )
    return MomentsReply(rows, more=False, after=0, is_on=txn.history.is_on)


def _starts(shard: Shard, caller: Caller, at: At) -> list[At]:
    """Return an address, and its rest in each view on its way: these may reach further back."""
    starts, view, ino, cover = [at], at.view, at.inode, cover_of(shard, caller)
    with suppress(NokvError):
        for used, name in enumerate(at.path, 1):
            if cover is not None and name in cover.ways.get((view, ino), ()):
                view, ino = cover.ways[view, ino][name]
            else:
                step = At(view, ino, (name,), at.follow or used < len(at.path))
                found = resolve(shard, caller, 0, step)
                view, ino = found.view, found.ino
            if view != starts[-1].view:
                top = -1 if at.top < 0 else max(0, at.top - used)
                places = *_replaced(shard, view, ino), (view, ino)
                starts += [At(*one, at.path[used:], at.follow, top) for one in places]
    return starts


def _replaced(shard: Shard, view: int, ino: int) -> list[Place]:
    """Return the roots that the last rollbacks of a view's root have replaced."""
    found: list[Place] = []
    number = view_of(shard, view).replaces if ino == view_of(shard, view).root else None
    while number and len(found) < REPLACED_MAX and (record := shard.view(number)) is not None:
        found.append((number, record.root))
        number = record.replaces
    return found


def _moment(shard: Shard, caller: Caller, starts: list[At], stored: StoredMoment) -> Moment | None:
    """Return what a path was at a moment, or None if the caller cannot know."""
    source, absent = (
        MomentSource(shard, caller, stored.version),
        Moment(stored.version, stored.wall_ns),
    )
    for at in (one for one in starts if source.shows(one.view)):
        try:
            found = _find(source, caller, at)
        except VersionNotPinned:
            continue
        except NotFound, NotADirectory, Stale:
            return absent
        except NokvError:
            return None
        attr = make_attr(found.view, found.ino, found.inode, found.version)
        entries, size_bytes = _size(source, caller, found)
        row = replace(absent, attr=attr, entries=entries, size_bytes=size_bytes)
        return without_hashes(source, caller, row)
    return None


def _find(source: MomentSource, caller: Caller, at: At) -> Found:
    """Resolve an address. Its end may be open to its owner, although its start is not."""
    try:
        return resolve(source, caller, 0, at)
    except PermissionDenied:
        if caller.grant is None:
            with suppress(NokvError):
                whole = MomentSource(source.shard, Caller(), source.at_version)
                found = resolve(whole, Caller(), 0, at)
                return resolve(source, caller, 0, At(found.view, found.ino))
        raise


def _size(source: MomentSource, caller: Caller, found: Found) -> tuple[int, int]:
    place = found.view, found.ino
    if not is_directory(found.inode) or not _may(source, caller, place, R | X):
        return 0, found.inode.size
    usage, hidden = load_usage(source, *place), reserved_in(source, *place)
    if hidden is None:
        return usage.entries, usage.size_bytes
    inside = load_usage(source, *hidden)
    return usage.entries - inside.entries - 1, usage.size_bytes - inside.size_bytes


def list_retained(txn: Txn, caller: Caller, request: ListRetained) -> RetainedReply:
    """Answer `ListRetained`. Views that the caller cannot reach have no path."""
    if len(request.after) not in (0, keys.VIEW_BYTES, keys.U64X3.size):
        raise InvalidArgument("a cursor that no reply contained")
    first, rows, cost = request.after[: keys.VIEW_BYTES], list[Retained](), 0
    for key, _ in txn.scan(Family.VIEW, first, b"\xff" * 9) if txn.history.is_on else ():
        if cost >= ROWS_MAX:
            return RetainedReply(tuple(rows), more=True, after=key)
        view = int.from_bytes(key)
        record = view_of(txn, view)
        part = costs_of(txn, view, request.after[keys.VIEW_BYTES :] if key == first else b"")
        cost += VIEW_COST + part.examined
        if not record.shard and (not record.dead or txn.moments(view) or part.found):
            size_bytes = sum(cost.kept.size_bytes for cost in part.found)
            row = describe(txn, view, size_bytes, sum(cost.kept.holds for cost in part.found))
            if caller.uid and record.holder and not may_reach(txn, caller, *record.holder[:2]):
                row = replace(row, path=b"")
            rows.append(row)
        if part.after:
            return RetainedReply(tuple(rows), more=True, after=key + part.after)
    return RetainedReply(tuple(rows), more=False, after=b"")


def get_setting(txn: Txn, _caller: Caller, _request: GetHistorySetting) -> HistorySetting:
    """Answer `GetHistorySetting`."""
    if txn.counters.format < HISTORY_FORMAT:
        raise NotSupported("this cluster is too old to keep a history")
    return HistorySetting(txn.history.is_on, txn.history.minute_ns, txn.history.hour_ns)


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {
    ListMoments: list_moments,
    ListRetained: list_retained,
    GetHistorySetting: get_setting,
}
