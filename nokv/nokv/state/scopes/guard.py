"""The checks that `needs.py` combines for the requests of a token.

See docs/reference/rules.md: Tokens.
"""

from __future__ import annotations

import re

from nokv.errors import (
    AlreadyExists,
    NotFound,
    NotPermitted,
    PermissionDenied,
    Stale,
    UnknownSession,
)
from nokv.state.context import enter, load_dentry, view_of
from nokv.state.store.pinned import Shard
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Snapshot
from nokv.state.tree.merge_sides import open_snapshot
from nokv.state.tree.resolve import resolve
from nokv.state.tree.token_cover import Above, Place, cover_of, has_session
from nokv.state.views.snapshot_roots import place_of
from nokv.types.tokens import label_of
from nokv.types.values import At, Caller
from nokv.types.views import HELD, SnapshotCreate

_HINT = "list the token's scopes: nokv token show"
_OF_RUNS = re.compile(r"run-(\d+|[0-9a-f]{12})-")


class Guard:
    """Checks one request. Each method raises a typed error if the token lacks what it names."""

    def __init__(self, shard: Shard, caller: Caller, session_id: int, cluster_ns: int) -> None:
        cover = cover_of(shard, caller)
        assert cover is not None, "a guard for a caller without a token"
        self._shard, self._caller, self._cover = shard, caller, cover
        self._session_id, self._cluster_ns = session_id, cluster_ns

    # ------------------------------------------------------------------ addresses

    def write(self, at: At | None) -> None:
        """Need a write scope at an address, if there is one."""
        if at is not None:
            self._need_writable(self._find(at)[0], at)

    def create(self, parent: At, name: bytes) -> None:
        """Need a write scope at the directory of a new name."""
        try:
            self._need_writable(self._find(parent)[0], parent, name)
        except Above as above:
            if name in self._cover.ways[above.place]:
                raise AlreadyExists("{}: file exists", printable_at(parent, name)) from None
            raise outside(parent, name) from None

    def remove(self, parent: At, name: bytes) -> None:
        """Need a write scope at the directory of an existing name."""
        try:
            self.overwrite(parent, name)
        except Above as above:
            self._entry(above.place, parent, name)
            raise _fixed(parent, name) from None

    def overwrite(self, parent: At, name: bytes) -> None:
        """Need a write scope at the directory of a name, which must not lead to a scope."""
        place = self._find(parent)
        self._need_writable(place[0], parent, name)
        entry = self._cover.ways.get(place, {}).get(name)
        if entry is not None and entry[0] != place[0] and entry[0] in self._cover.views.values():
            raise _fixed(parent, name)

    def replace(self, parent: At, name: bytes) -> None:
        """Need a write scope at a directory whose contents are replaced, not at its parent."""
        try:
            view, ino = self._find(parent)
            dentry = load_dentry(self._shard, view, ino, name)
            view = view if dentry is None else enter(view, dentry)[0]
        except Above as above:
            view, _ = self._entry(above.place, parent, name)
        self._need_writable(view, parent, name)

    def write_view(self, view: int) -> None:
        """Need a write scope at a view, which may be dead."""
        self.read_view(view)
        if not self._cover.may_write(view) or view_of(self._shard, view).shard:
            message = f"permission denied: the token may only read view {view}"
            raise PermissionDenied(message, hint=_HINT)

    def read_view(self, view: int) -> None:
        """Need any scope at a view."""
        if not self._cover.has(view):
            message = f"no view {view}"
            raise Stale(message)

    def write_root(self, root: At) -> None:
        """Need a write scope at the root of a view. Without a path, the view may be dead."""
        if root.path:
            self.write(root)
        else:
            self.write_view(root.view)

    def _find(self, at: At) -> Place:
        found = resolve(self._shard, self._caller, self._session_id, at)
        return found.view, found.ino

    def _entry(self, ancestor: Place, parent: At, name: bytes) -> Place:
        place = self._cover.ways[ancestor].get(name)
        if place is None:
            raise NotFound("{}: no such file or directory", printable_at(parent, name))
        return place

    def _need_writable(self, view: int, at: At, name: bytes = b"") -> None:
        if not self._cover.may_write(view):
            raise outside(at, name)

    # ------------------------------------------------------------------ snapshots

    def snapshot(self, name: str) -> Snapshot:
        """Need a snapshot that the token may read."""
        return open_snapshot(self._shard, self._caller, name, self._cluster_ns)

    def own_snapshot(self, name: str) -> None:
        """Need a snapshot that the token made, or that its user made in a write scope."""
        found, caller = self.snapshot(name), self._caller
        is_users = found.maker == caller.uid
        is_writable = self._cover.may_write(place_of(self._shard, found)[0])
        if found.token != caller.token and not (is_users and is_writable):
            raise NotPermitted("snapshot {!r} was not made with this token", name)

    def keep_snapshot(self, name: str, ttl_ns: int) -> None:
        """Need the token's own snapshot, and a write scope to hold it."""
        self.own_snapshot(name)
        if ttl_ns == HELD:
            self.write_view(place_of(self._shard, self.snapshot(name))[0])

    def new_snapshot(self, op: SnapshotCreate) -> None:
        """Need a write scope, unless the snapshot is temporary, and a name that is not reserved."""
        if not op.is_temporary or op.ttl_ns == HELD:
            self.write(op.at)
        own = f"run-{label_of(self._caller.token)}-"
        if _OF_RUNS.match(op.name) and not op.name.startswith(own):
            raise NotPermitted("the name {!r} is reserved for a private copy", op.name)

    def merge_target(self, name: str) -> None:
        """Need a write scope at the directory of a snapshot."""
        found = self.snapshot(name)
        if not self._cover.may_write(found.view):
            raise outside(At(path=tuple(found.path.split(b"/")[1:])), b"")

    # ------------------------------------------------------------------ sessions

    def session(self, number: int) -> None:
        """Need a session that the token has opened."""
        if not has_session(self._shard, self._caller, number):
            message = f"no session {number:016x}"
            raise UnknownSession(message)

    def session_if_any(self, number: int) -> None:
        """Need a session that the token has opened, unless the number is 0."""
        if number:
            self.session(number)


def _fixed(at: At, name: bytes) -> PermissionDenied:
    message = "{}: permission denied: a token cannot remove or rename its scopes"
    return PermissionDenied(message, printable_at(at, name), hint=_HINT)


def outside(at: At, name: bytes = b"") -> PermissionDenied:
    """Return the error for a change outside the write scopes."""
    message = "{}: permission denied: the token may not write there"
    return PermissionDenied(message, printable_at(at, name), hint=_HINT)
