"""Which views a token's scopes cover, and which directories lead to them.

Rules: docs/reference/rules.md, Tokens. No rename or link crosses the border of a view, and a view
never moves into another one. So whether an inode is in a scope depends only on its view.
"""

from __future__ import annotations

from collections.abc import Container

from nokv.errors import PermissionDenied
from nokv.state.context import (
    is_directory,
    iter_ancestors,
    load_inode,
    names_inside,
    need_inode,
    view_of,
)
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Shard, Source, shard_of
from nokv.state.store.records import Inode, decode_session
from nokv.state.tree.permissions import X, as_owner, may
from nokv.types.values import ROOT_INODE, ROOT_VIEW, Caller, Grant, ScopeKind

Place = tuple[int, int]
"""(view, inode)."""

Way = list[tuple[Place, bytes, Place]]
"""(directory, name, what it leads to), from the root down."""

WALKS_MAX = 1024
"""Limit of the entries in `Txn.walks`."""

ROOT = ROOT_VIEW, ROOT_INODE

ANCESTOR = Inode(0o040555, 0, 0, 2, 0, 0, 0, 0, 0)
"""A token's view of a directory above its scopes."""


class Above(PermissionDenied):
    """The address ends at a directory above the token's scopes."""

    def __init__(self, place: Place, path: str) -> None:
        hint = "list the token's scopes: nokv token show"
        super().__init__("{}: permission denied: it is above the token's scopes", path, hint=hint)
        self.place = place


class Cover:
    """The active scopes of a token in one shard."""

    def __init__(self, shard: Shard, grant: Grant) -> None:
        self._shard = shard
        self.snapshots = {one.number for one in grant.scopes if one.kind == ScopeKind.SNAPSHOT}
        self.views: dict[int, int] = {}
        """Scope -> the view that it is now."""
        self.paths: dict[int, bytes] = {}
        """Scope -> its path in this shard."""
        self.ways: dict[Place, dict[bytes, Place]] = {} if shard.number else {ROOT: {}}
        """Ancestor -> the names in it that lead to scopes."""
        self.parents: dict[Place, Place] = {}
        self._writable: set[int] = set()
        for scope in grant.scopes:
            if scope.placed and not shard.number:
                self._add_placed(scope.placed)
            view = 0 if scope.kind == ScopeKind.SNAPSHOT else view_of_scope(shard, scope.number)
            way = way_to(shard, view)
            if way:
                self._add_way(way)
                self.views[scope.number], self.paths[scope.number] = view, path_along(way)
                if scope.kind in (ScopeKind.WRITE, ScopeKind.PRIVATE):
                    self._writable.add(scope.number)

    def _add_placed(self, number: int) -> None:
        record = self._shard.view(number)
        way = way_to(self._shard, number) if record is not None and record.shard else []
        if way:
            self._add_way(way)
            self.ways[number, ROOT_INODE] = {}

    def _add_way(self, way: Way) -> None:
        for directory, name, place in way:
            self.ways.setdefault(directory, {})[name] = place
            self.parents[place] = directory

    def has(self, view: int) -> bool:
        """Whether a view lies in a scope, or did until it was removed or replaced."""
        return self._is_in(view, self.views.keys())

    def may_write(self, view: int) -> bool:
        """Whether a view lies in a write scope."""
        return self._is_in(view, self._writable)

    def _is_in(self, view: int, scopes: Container[int]) -> bool:
        while (record := self._shard.view(view)) is not None and record.holder is not None:
            if record.scope in scopes:
                return True
            view = record.holder[0]
        return False

    def reaches(self, caller: Caller, view: int) -> bool:
        """Whether a view lies in a scope, and the caller may search the directories in between."""
        shard = self._shard
        while (record := shard.view(view)) is not None and record.holder is not None:
            if record.scope in self.views:
                return True
            view, directory, _ = record.holder
            outer = shard.view(view)
            if outer is None or not is_open_below(shard, caller, view, directory, outer.root):
                return False
        return False

    def has_path(self, path: bytes, *, to_write: bool = False) -> bool:
        """Whether a path of this shard is at or below that of a scope, or of a write scope."""
        scopes = self._writable if to_write else self.paths
        return any((path + b"/").startswith(self.paths[one] + b"/") for one in scopes)


def cover_of(source: Source, caller: Caller) -> Cover | None:
    """Return the cover of the caller's token in the current state, or None without a token."""
    grant = caller.grant
    if grant is None:
        return None
    shard = shard_of(source)
    cover = shard.walks.get(grant)
    if type(cover) is not Cover:
        if len(shard.walks) >= WALKS_MAX:
            shard.walks.clear()
        cover = shard.walks[grant] = Cover(shard, grant)
    return cover


def has_session(source: Source, caller: Caller, number: int) -> bool:
    """Whether the caller's token has opened a session."""
    row = source.get(Family.SESSION, keys.session(number)) if 0 < number < 2**64 else None
    return row is not None and decode_session(row).token == caller.token


def view_of_scope(source: Source, scope: int) -> int:
    """Return the view that a scope is now, which may be dead, or 0."""
    row = source.get(Family.META, keys.scope(scope)) if 0 < scope < 2**64 else None
    return 0 if row is None else int.from_bytes(row, "big")


def way_to(source: Source, view: int) -> Way:
    """Return the way to the root of a view; empty if no path leads there."""
    way: Way = []
    place = view, view_of(source, view).root if view else ROOT_INODE
    while place != ROOT:
        view, ino = place
        record = view_of(source, view)
        if record.dead:
            return []
        if view and ino == record.root:
            assert record.holder is not None, f"view {view} has no entry"
            view, ino, name = record.holder
            if source.view(view) is None:
                return []
        else:
            inode = need_inode(source, view, ino)
            ino, name = inode.parent, inode.name
        if not ino:
            return []
        way.append(((view, ino), name, place))
        place = view, ino
    return way[::-1]


def path_along(way: Way) -> bytes:
    """Return the path that a way spells."""
    return b"".join(b"/" + name for _, name, _ in way)


def is_open_below(source: Source, caller: Caller, view: int, directory: int, top: int) -> bool:
    """Whether a directory is at or below `top` or staged, and the caller may search the way.

    The caller's own directories count as open, so that chmod does not close its open files.
    """
    owner, inode = as_owner(caller), None
    for ino in iter_ancestors(source, view, directory):
        inode = load_inode(source, view, ino)
        if inode is None or not may(inode, owner, X):
            return False
        if ino == top:
            return True
    return inode is not None and inode.stage > 0 and source is shard_of(source)


def has_open_name(source: Source, caller: Caller, place: Place, inode: Inode, top: int) -> bool:
    """Whether an inode is `top`, or has a name in a directory that `is_open_below` it."""
    view, ino = place
    if ino == top:
        return True
    directories = [inode.parent] if inode.parent else []
    if inode.nlink > 1 and not is_directory(inode):
        directories += [one for one, _ in names_inside(source, view, ino)]
    return any(is_open_below(source, caller, view, one, top) for one in directories)
