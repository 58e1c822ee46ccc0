"""The permissions at a moment: those of then, and those that each inode has now or had last."""

from __future__ import annotations

from nokv.errors import NotSupported, PermissionDenied
from nokv.types.values import Caller
from nokv_model.core.access import STICKY, R, W, X, allowed, is_root
from nokv_model.core.state import State
from nokv_model.core.tree import ROOT, Forest, Inode, Key, file_type


def remember(state: State) -> None:
    """Copy each inode of a view's own tree, with its last names outside of a trash."""
    forest = state.forest
    for key, inode in forest.inodes.items() if state.moments else ():
        if not forest.owner_session(inode):
            last = inode.copy()
            last.names = {
                one for one in inode.names if not forest.owner_session(forest.inodes[one[0]])
            }
            if not last.names and key in state.last:
                last.names = state.last[key].names
            state.last[key] = last


def require(state: State, caller: Caller, version: int, inode: Inode, mask: int) -> None:
    """Raise PermissionDenied if the version is a moment, at which the caller lacks permissions."""
    if version in state.moments and not may(state, caller, version, inode.key, mask):
        raise PermissionDenied("it was closed then, or has been closed since")


def require_content(inode: Inode) -> None:
    """Raise NotSupported for a file of a moment that has lost its content."""
    if inode.is_given_up:
        raise NotSupported("the content was given up")


def may(state: State, caller: Caller, version: int, key: Key, mask: int) -> bool:
    """Return whether the caller has permissions for an inode of a moment."""
    if is_root(caller):
        return True
    if not _could(state, caller, state.moments[version].shown, key, mask):
        return False
    last = state.last[key]
    if not (last.is_regular and mask & R) or last.uid == caller.uid:
        return True
    return any(
        _can(state, caller, one, X) and _changes(state, caller, one) for one, _ in last.names
    )


def _could(state: State, caller: Caller, then: Forest, key: Key, mask: int) -> bool:
    inode = then.inodes[key]
    if not (allowed(caller, inode, mask) and _can(state, caller, key, mask)):
        return False
    return key == ROOT or any(_could(state, caller, then, one, X) for one, _ in inode.names)


def _can(state: State, caller: Caller, key: Key, mask: int) -> bool:
    last = state.last.get(key)
    if last is None:
        return False
    for one in (last, _successor(state, key)) if last.uid != caller.uid else ():
        if one is not None and one.uid != caller.uid and not allowed(caller, one, mask):
            return False
    return key == ROOT or any(_can(state, caller, one, X) for one, _ in last.names)


def _successor(state: State, key: Key) -> Inode | None:
    """Return the inode itself while it is in the tree; later, a like one with its last path."""
    forest, last = state.forest, state.last.get(key)
    if key in forest.inodes and forest.is_shown(forest.inodes[key]):
        return forest.inodes[key]
    if last is None or len(last.names) != 1:
        return None
    [(above, name)] = last.names
    directory = _successor(state, above)
    if directory is None or name not in directory.entries:
        return None
    found = forest.inodes[directory.entries[name]]
    return found if file_type(found.mode) == file_type(last.mode) else None


def _changes(state: State, caller: Caller, key: Key) -> bool:
    """Return whether the caller could replace others' files in the nearest surviving directory."""
    last, now = state.last[key], _successor(state, key)
    if now is None or now.uid != last.uid:
        return any(_changes(state, caller, one) for one, _ in last.names)
    return now.uid == caller.uid or (allowed(caller, now, W | X) and not now.mode & STICKY)
