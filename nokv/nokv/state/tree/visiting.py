"""Who may read a snapshot, and how far (docs/namespace.md: views)."""

from __future__ import annotations

from nokv.errors import NokvError, PermissionDenied, VersionNotPinned
from nokv.state.store.backup_pins import is_inherited
from nokv.state.store.pinned import PinnedSource, Shard, Source, Top
from nokv.state.store.records import Snapshot
from nokv.state.tree.reach import may_reach
from nokv.state.tree.resolve import resolve
from nokv.state.views.lifecycle import identity_of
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


def need_open(source: Source, caller: Caller, snapshot: Snapshot) -> None:
    """Raise PermissionDenied unless the caller may read the snapshot."""
    if not is_open(source, caller, snapshot):
        message = "uid {} may not search the directory of this snapshot, or one above it"
        raise PermissionDenied(message, caller.uid)


def is_open(source: Source, caller: Caller, snapshot: Snapshot) -> bool:
    """Whether the caller made the snapshot, is root, or can reach its directory now."""
    if caller.uid in (0, snapshot.maker):
        return True
    place = _place(source, snapshot)
    return place is not None and may_reach(source, caller, *place)


def _place(source: Source, snapshot: Snapshot) -> tuple[int, int] | None:
    """Return the snapshot's directory as it is now, or None if it cannot be found.

    After a rollback or a replacement of its contents, it is another inode, which is searched for at
    the directory's old path.
    """
    view, ino = snapshot.view, snapshot.inode
    if may_reach(source, Caller(), view, ino):
        return view, ino
    try:
        found = resolve(source, Caller(), 0, At(ROOT_VIEW, ROOT_INODE, _names(snapshot.path)))
    except NokvError:
        return None
    same = identity_of(source, found.view, found.ino) == snapshot.identity
    return (found.view, found.ino) if same else None


def _names(path: bytes) -> tuple[bytes, ...]:
    return tuple(name for name in path.split(b"/") if name)
