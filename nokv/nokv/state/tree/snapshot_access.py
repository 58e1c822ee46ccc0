"""Who may read a snapshot, and how far (docs/reference/rules.md: views)."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from nokv.errors import NokvError, PermissionDenied, VersionNotPinned
from nokv.state.context import need_inode, view_of
from nokv.state.store.backup_pins import is_inherited, pins_at
from nokv.state.store.pinned import PinnedSource, Shard, Top
from nokv.state.store.records import Snapshot
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.resolve import Found, resolve
from nokv.state.tree.token_cover import Cover, cover_of, has_session, is_open_below
from nokv.state.views.lifecycle import first_number, identity_of
from nokv.state.views.merge_bases import load_cloned
from nokv.state.views.snapshot_roots import place_of
from nokv.state.views.snapshots import no_snapshot
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Caller


def visit(shard: Shard, caller: Caller, view: int, version: int) -> PinnedSource:
    """Return the state at a version that is pinned in a view, as far as the caller may read it.

    Raises VersionNotPinned, and PermissionDenied for a snapshot of a directory that is closed to
    the caller. For a token, `resolve` raises instead, at each address.
    """
    source, snapshot = PinnedSource(shard, version), shard.snapshot_at(version)
    cover = cover_of(shard, caller)
    if cover is not None:
        if snapshot is not None and is_open(shard, caller, snapshot):
            source.top = Top((snapshot.view, snapshot.inode), _names(snapshot.path))
        source.tops = partial(_tops, source, caller, cover)
        return source
    source.enter(view)
    if snapshot is None and is_inherited(shard, view, version):
        message = f"only a backup of the original volume kept version {version}"
        raise VersionNotPinned(message)
    if snapshot is not None:
        need_open(shard, caller, snapshot)
        source.top = Top((snapshot.view, snapshot.inode), _names(snapshot.path), caller.uid != 0)
    return source


def _tops(source: PinnedSource, caller: Caller, cover: Cover, view: int) -> Iterator[int]:
    """Yield the directories of a view below which a token may read a pinned version."""
    shard = source.shard
    if not shard.readable(view, source.at_version):
        return
    if source.top is not None:
        snapshot = shard.snapshot_at(source.at_version)
        assert snapshot is not None
        yield from _top_in(source, caller, snapshot, view)
    for _, pin in pins_at(shard, view, source.at_version):
        if pin.session and cover.reaches(caller, view) and has_session(shard, caller, pin.session):
            yield view_of(shard, view).root
        elif pin.clone and _knows_origin(shard, caller, cover, pin.clone):
            yield view_of(shard, pin.clone).root


def _top_in(source: PinnedSource, caller: Caller, snapshot: Snapshot, view: int) -> Iterator[int]:
    """Yield a snapshot's top directory in one of its views, unless a closed one lies above."""
    nested = {one.view: one for one in snapshot.nested}
    tops = {number: view_of(source, number).root for number in nested}
    tops[snapshot.view] = snapshot.inode
    top = tops.get(view)
    while (entry := nested.get(view)) is not None:
        view = entry.in_view
        if not is_open_below(source, caller, view, entry.directory, tops[view]):
            return
    if top is not None:
        yield top


def _knows_origin(shard: Shard, caller: Caller, cover: Cover, clone: int) -> bool:
    """Whether a token may read what a clone in its scopes began with.

    Another user may have removed secrets from the clone before giving it to the token.
    """
    if not cover.reaches(caller, clone):
        return False
    record, cloned = view_of(shard, clone), load_cloned(shard, clone)
    assert record.origin is not None, f"view {clone} pins an origin that it does not have"
    if record.token == caller.token or may_reach(shard, caller, record.origin, record.root):
        return True
    sources = (identity_of(shard, one, view_of(shard, one).root) for one in cover.views.values())
    return cloned is not None and cloned.identity in sources


def need_open(shard: Shard, caller: Caller, snapshot: Snapshot, name: str = "") -> None:
    """Raise PermissionDenied unless the caller may read the snapshot; for a token, NotFound."""
    if not is_open(shard, caller, snapshot):
        if caller.grant is not None:
            raise no_snapshot(name)
        message = "uid {} may not search the directory of this snapshot, or one above it"
        raise PermissionDenied(message, caller.uid)


def is_open(shard: Shard, caller: Caller, snapshot: Snapshot) -> bool:
    """Whether the caller made the snapshot, is root, or can reach its directory now."""
    cover = cover_of(shard, caller)
    if cover is not None:
        if snapshot.snapshot in cover.snapshots:
            return True
        if not cover.has(place_of(shard, snapshot)[0]):
            return False
    if caller.uid in (0, snapshot.maker):
        return True
    place = place_of(shard, snapshot)
    if may_reach(shard, Caller(), *place):
        return may_reach(shard, caller, *place)
    try:
        found = resolve(shard, Caller(), 0, At(ROOT_VIEW, ROOT_INODE, _names(snapshot.path)))
    except NokvError:
        return False
    same = identity_of(shard, found.view, found.ino) == snapshot.identity
    counts = same or _is_restored(shard, caller, snapshot, found)
    return counts and may_reach(shard, caller, found.view, found.ino)


def _is_restored(shard: Shard, caller: Caller, snapshot: Snapshot, found: Found) -> bool:
    """Whether a rollback of a directory above made `found` from the snapshot's directory.

    A rollback also brings back old modes. So that of a stranger counts only for the owner: it would
    open the snapshots that were made while a directory in between was closed.
    """
    restorer = view_of(shard, found.view).restorer
    if restorer is None:
        return False
    if restorer not in (0, snapshot.maker, snapshot.owner) and caller.uid != snapshot.owner:
        return False
    then = need_inode(PinnedSource(shard, snapshot.version), snapshot.view, snapshot.inode)
    return first_number(found.ino, found.inode) == first_number(snapshot.inode, then)


def _names(path: bytes) -> tuple[bytes, ...]:
    return tuple(name for name in path.split(b"/") if name)
