"""The access of callers to snapshots and to directories that they may not read."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from nokv.errors import (
    NokvError,
    PermissionDenied,
    VersionNotPinned,
)
from nokv.types import reads as r
from nokv.types.events import EventKind, places
from nokv.types.reads import PRESENT, Event
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Caller
from nokv_model.core import access
from nokv_model.core.access import Resolver, X
from nokv_model.core.state import Snapshot, State
from nokv_model.core.tree import Forest, Inode, Key


def may_reach(forest: Forest, caller: Caller, directory: Key) -> bool:
    """Return whether a directory is in the live tree and the caller may search all down to it.

    One that is too deep in its view, or whose view is, can't be reached.
    """
    inode = forest.inodes.get(directory)
    if inode is None or not forest.is_shown(inode):
        return False
    above = [forest.inodes[key] for key in forest.all_ancestors(inode)]
    lowest = {one.view: one for one in reversed(above)}.values()
    if any(forest.is_too_deep(one) for one in lowest):
        return False
    return all(access.allowed(caller, one, X) for one in above)


def require_open(state: State, caller: Caller, snapshot: Snapshot) -> None:
    """Raise PermissionDenied unless the caller may read the snapshot."""
    if not is_open(state, caller, snapshot):
        message = "the snapshot's directory is closed"
        raise PermissionDenied(message)


def is_open(state: State, caller: Caller, snapshot: Snapshot) -> bool:
    """Return whether the caller is root, made the snapshot, or can reach its directory now."""
    if access.is_root(caller) or caller.uid == snapshot.maker:
        return True
    directory = snapshot.place or snapshot.root
    if not may_reach(state.forest, Caller(), directory):
        try:
            at = At(ROOT_VIEW, ROOT_INODE, _names(snapshot.path))
            found = Resolver(state.forest, Caller()).resolve(at)
        except NokvError:
            return False
        if not found.is_directory or not _counts(state, caller, snapshot, found):
            return False
        directory = found.key
    return may_reach(state.forest, caller, directory)


def _counts(state: State, caller: Caller, snapshot: Snapshot, found: Inode) -> bool:
    """Return whether what has the snapshot's path is its directory, or a restored copy of it."""
    if state.identity(found) == snapshot.identity:
        return True
    then = snapshot.shown.inodes[snapshot.root]
    restorer = state.views[found.view].restorer
    trusted = restorer in (0, snapshot.maker, then.uid) or caller.uid == then.uid
    is_copy = (found.first or found.number) == (then.first or then.number)
    return restorer is not None and trusted and is_copy


def resolver_for(
    state: State, caller: Caller, forest: Forest, version: int, session: int = 0
) -> Resolver:
    """Return what resolves addresses in the forest of a version, as far as the caller may read."""
    resolver = Resolver(forest, caller, session)
    if version == PRESENT and not session:
        resolver.trash = {key: entry.uid for key, entry in state.trash.items()}
    if version != PRESENT:
        for snapshot in state.snapshots.values():
            if snapshot.version == version:
                require_open(state, caller, snapshot)
                resolver.top = (snapshot.root, _names(snapshot.path))
    return resolver


def confined_to(snapshot: Snapshot, forest: Forest, caller: Caller) -> Resolver:
    """Return a resolver for addresses in a snapshot."""
    return Resolver(forest, caller, top=(snapshot.root, _names(snapshot.path)))


def _names(path: bytes) -> tuple[bytes, ...]:
    return tuple(name for name in path.split(b"/") if name)


def shown_events(forest: Forest, caller: Caller, events: Iterable[Event]) -> tuple[Event, ...]:
    """Return events without what happened in directories that the caller can't reach."""
    if access.is_root(caller):
        return tuple(events)
    found = []
    for event in events:
        changes: dict[str, object] = {}
        if _is_hidden(forest, caller, event.view, event.chain):
            changes |= {"chain": (), "name": b"", "names": ()}
        if _is_hidden(forest, caller, event.view, event.to_chain):
            changes |= {"to_chain": (), "to_name": b""}
        one = replace(event, **changes)
        if one.chain or one.to_chain:
            found.append(one)
    return tuple(found)


def events_below(
    forest: Forest, caller: Caller, root: Inode, reserved: Key | None, events: Iterable[Event]
) -> tuple[Event, ...]:
    """Return the events below a directory, without names outside of it or in the reserved one.

    A changed file with a name inside counts, wherever the name is that changed it.
    """
    found = []
    for event in events:
        chain = _ancestors_below(root, reserved, event.view, event.chain)
        to_chain = _ancestors_below(root, reserved, event.view, event.to_chain)
        if _is_hidden(forest, caller, event.view, event.chain):
            chain = ()
        if _is_hidden(forest, caller, event.view, event.to_chain):
            to_chain = ()
        changes: dict[str, object] = {"chain": chain, "to_chain": to_chain}
        if not chain:
            changes |= {"name": b"", "names": ()}
        if event.to_chain and not to_chain:
            changes |= {"to_name": b""}
        of_file = event.kind in {EventKind.PUBLISH, EventKind.SETATTR, EventKind.XATTR}
        key = event.inode_view, event.inode
        if chain or to_chain or (of_file and has_name_below(forest, caller, root, reserved, key)):
            found.append(replace(event, **changes))
    return tuple(found)


def _ancestors_below(
    root: Inode, reserved: Key | None, view: int, chain: Sequence[int]
) -> tuple[int, ...]:
    for length, number in enumerate(chain, 1):
        if number < 0:
            view = ~number
        elif (view, number) == root.key:
            return tuple(chain[:length])
        elif (view, number) == reserved:
            break
    return ()


def has_name_below(
    forest: Forest, caller: Caller, root: Inode, reserved: Key | None, key: Key
) -> bool:
    """Return whether an inode exists and the caller can reach it by a name below a directory."""
    inode = forest.inodes.get(key)
    if inode is None:
        return False
    hidden = reserved is not None and reserved not in forest.all_ancestors(root)
    for directory, _ in inode.names:
        above = forest.all_ancestors(forest.inodes[directory])
        left_out = hidden and reserved in above
        if may_reach(forest, caller, directory) and root.key in above and not left_out:
            return True
    return False


def _is_hidden(forest: Forest, caller: Caller, view: int, chain: Sequence[int]) -> bool:
    there = [key for key in places(view, chain) if may_reach(forest, Caller(), key)]
    return bool(there) and not may_reach(forest, caller, there[0])


def forest_at(state: State, cluster_ns: int, view: int, at_version: int) -> Forest:
    """Return the current namespace, or all views that are pinned at a version.

    Raises VersionNotPinned if `view` is not pinned there.
    """
    if at_version == r.PRESENT:
        return state.forest
    forest = state.forest_at(at_version, cluster_ns)
    assert forest.pinned is not None
    if view not in forest.pinned:
        message = f"no pin of view {view} at version {at_version}"
        raise VersionNotPinned(message)
    return forest
