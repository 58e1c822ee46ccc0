"""Who may read a snapshot, and how far (docs/namespace.md: views)."""

from __future__ import annotations

from nokv.errors import NokvError, PermissionDenied, VersionNotPinned
from nokv.state.context import need_inode, view_of
from nokv.state.store.backup_pins import is_inherited
from nokv.state.store.pinned import PinnedSource, Shard, Top
from nokv.state.store.records import Snapshot
from nokv.state.tree.reach import may_reach
from nokv.state.tree.resolve import Found, resolve
from nokv.state.views.following import place_of
from nokv.state.views.lifecycle import first_number, identity_of
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Caller


def visit(shard: Shard, caller: Caller, view: int, version: int) -> PinnedSource:
    """Return the state at a version that is pinned in a view, as far as the caller may read it.

    Raises VersionNotPinned, and PermissionDenied for a snapshot of a directory that is closed to
    the caller.
    """
    source = PinnedSource(shard, version)
    source.enter(view)
    snapshot = shard.snapshot_at(version)
    if snapshot is None and is_inherited(shard, view, version):
        message = f"only a backup of the original volume kept version {version}"
        raise VersionNotPinned(message)
    if snapshot is not None:
        need_open(shard, caller, snapshot)
        source.top = Top((snapshot.view, snapshot.inode), _names(snapshot.path), caller.uid != 0)
    return source


def need_open(shard: Shard, caller: Caller, snapshot: Snapshot) -> None:
    """Raise PermissionDenied unless the caller may read the snapshot."""
    if not is_open(shard, caller, snapshot):
        message = "uid {} may not search the directory of this snapshot, or one above it"
        raise PermissionDenied(message, caller.uid)


def is_open(shard: Shard, caller: Caller, snapshot: Snapshot) -> bool:
    """Whether the caller made the snapshot, is root, or can reach its directory now."""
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
