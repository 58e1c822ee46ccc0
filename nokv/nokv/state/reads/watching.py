"""Select the events that a watch reports, and convert them.

These are pure functions of a stored record and the watched directory. A record lists the ancestors
that its directories had at the time. So whether an event lies below a directory can be decided
without other state, even long afterwards (docs/reference/rules.md: Watches).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import NamedTuple

import msgspec

from nokv.state.store.records import EventRecord, StoredEvent
from nokv.state.tree.clients import UNKNOWN
from nokv.types.clients import ClientRecord
from nokv.types.events import EventKind, places
from nokv.types.values import Caller
from nokv.types.watch import Moved, WatchEvent

Chain = tuple[int, ...]

Place = tuple[int, int]
"""(view, inode)."""

NameIn = Callable[[Place, Place], bytes]
"""Returns the name of an inode in a directory; b"" if it has none there now, or it is unknown."""

IsHidden = Callable[[Caller, int, Chain], bool]
"""Returns whether the caller may not learn of events with these ancestors from a view up."""

Ancestors = Callable[[Place], Chain]
"""Returns a directory and its present ancestors; () if it is gone."""


class Look(NamedTuple):
    """The part of the present state that a watch needs."""

    name_in: NameIn
    is_hidden: IsHidden
    ancestors: Ancestors
    client_of: Callable[[int], ClientRecord] = lambda _: UNKNOWN
    """By session."""


_MOVES = (EventKind.RENAME, EventKind.EXCHANGE)


class Scope(msgspec.Struct, frozen=True):
    """The events that a watch covers. Watches with equal scopes receive the same bytes."""

    roots: frozenset[tuple[int, int]]
    """(view, inode) of the watched inode. Rollbacks can give it several views."""
    recursive: bool = True
    kinds: frozenset[int] = frozenset()
    """Empty for all kinds."""
    caller: Caller = Caller()
    """Sees nothing of what happens below directories that he may not search."""
    reserved: Place | None = None
    """The directory `/.nokv`. A watch of `/` leaves out what happens in it."""
    way: frozenset[Place] = frozenset()
    """For a watch that was resumed by its path: the directories and links that lead to the root."""


class EventAge(msgspec.Struct, array_like=True, frozen=True):
    """An `EventRecord` of which only the times are decoded."""

    wall_ns: int
    chains: msgspec.Raw
    events: msgspec.Raw
    cluster_ns: int


decode_age = msgspec.msgpack.Decoder(EventAge).decode


def inodes_of(record: EventRecord) -> Iterator[int]:
    """Yield the inodes whose watches may have to report the record. Some appear several times."""
    for chain in record.chains:
        yield from chain
    for event in record.events:
        yield event.inode


def continued(event: StoredEvent, root: Place) -> Place | None:
    """Return the inode that replaced `root` as the contents of its directory, or None."""
    if event.replaces is None or event.replaces[:2] != root:
        return None
    return event.view if event.inode_view is None else event.inode_view, event.inode


def reported_events(record: EventRecord, scope: Scope, after: int, look: Look) -> list[WatchEvent]:
    """Return the events of a record that a watch reports, with versions above `after`."""
    reported: list[WatchEvent] = []
    kinds = scope.kinds
    # Events of a record often share their ancestors.
    found: dict[tuple[int, int], _Spot] = {}
    for event in record.events:
        if event.version <= after:
            continue
        key = (event.view, event.chain)
        at = found.get(key) or found.setdefault(key, _spot(record, scope, key, look))
        to = _OUTSIDE
        if event.to_chain >= 0:
            key = (event.view, event.to_chain)
            to = found.get(key) or found.setdefault(key, _spot(record, scope, key, look))
        if not (at.chain or to.chain) and not _is_root(event, scope):
            if not (scope.way and _brings_root(event, scope)):
                continue
            view, inode = max(scope.roots)
            kind, wall_ns = EventKind.MOVE_IN.value, record.wall_ns
            one = WatchEvent(event.version, kind, view, (), b"", b"", view, inode, wall_ns=wall_ns)
        else:
            one = _as_reported(event, at, to, record.wall_ns, look)
        if not kinds or one.kind in kinds:
            reported.append(one)
    return reported


def _is_root(event: StoredEvent, scope: Scope) -> bool:
    view = event.view if event.inode_view is None else event.inode_view
    inode = event.inode
    if event.replaces is not None and event.replaces[:2] in scope.roots:
        return True
    if event.kind == EventKind.ROLLBACK:
        # The rollback can be of a directory above. Its new view then contains the watched inode
        # too.
        inode = min(scope.roots)[1]
    return (view, inode) in scope.roots


def _brings_root(event: StoredEvent, scope: Scope) -> bool:
    """Return whether the watched path may have led to another inode before this event."""
    view = event.view if event.inode_view is None else event.inode_view
    is_placed = event.kind in (*_MOVES, EventKind.MOVE_IN, EventKind.CLONE)
    is_on_way = (view, event.inode) in scope.way or event.other in scope.way
    return (is_placed and is_on_way) or event.other in scope.roots


class _Spot(NamedTuple):
    """Where a directory lies relative to the watched one."""

    chain: Chain
    """Empty if it lies outside."""
    path: bytes | None
    is_hidden: bool = False
    """Whether the names in it are hidden from the caller."""


_OUTSIDE = _Spot((), b"")
_HIDDEN = _Spot((), b"", is_hidden=True)


def _spot(record: EventRecord, scope: Scope, key: tuple[int, int], look: Look) -> _Spot:
    view, number = key
    above = record.chains[number]
    if scope.caller.uid and look.is_hidden(scope.caller, view, above):
        return _HIDDEN
    chain = cut(above, view, scope)
    if not chain:
        return _OUTSIDE
    path = path_below(chain, view, look.name_in)
    if path is None:  # a directory on the way may have moved to another parent
        now = cut(look.ancestors((view, above[0])), view, scope)
        path = path_below(now, view, look.name_in) if now else None
    return _Spot(chain, path)


def cut(chain: Chain, view: int, scope: Scope) -> Chain:
    """Return a directory's ancestors up to the watched one, or () if the watch does not cover it.

    The list begins in `view`. A number `-1 - v` in it means that the following directories are in
    view v.
    """
    roots = scope.roots
    for position, step in enumerate(chain):
        if step < 0:
            view = -1 - step
        elif (view, step) in roots:
            return chain[: position + 1]
        elif not scope.recursive or (view, step) == scope.reserved:
            break
    return ()


def path_below(chain: Chain, view: int, name_in: NameIn) -> bytes | None:
    """Return the path from the last directory of such a list to the first, or None if unknown."""
    names: list[bytes] = []
    for directory, above in pairwise(places(view, chain)):
        name = name_in(directory, above)
        if not name:
            return None
        names.append(name)
    names.reverse()
    return b"/".join(names)


def _as_reported(event: StoredEvent, at: _Spot, to: _Spot, wall_ns: int, look: Look) -> WatchEvent:
    """Return the event as the watch reports it, without anything outside the watched directory."""
    kind: int = event.kind
    name = b"" if at.is_hidden else event.name
    to_name = b"" if to.is_hidden else event.to_name
    view = event.view if event.inode_view is None else event.inode_view
    if at.chain and not name and not event.names:
        name = look.name_in((view, event.inode), (event.view, at.chain[0]))
    if kind in _MOVES and bool(at.chain) != bool(to.chain):
        if kind == EventKind.RENAME and at.chain:
            kind, to_name = Moved.OUT.value, b""
        elif kind == EventKind.RENAME:
            kind, at, name, to, to_name = Moved.IN.value, to, to_name, _OUTSIDE, b""
        elif at.chain:
            to_name = b""
        else:
            name = b""
    client = look.client_of(event.session)
    return WatchEvent(
        event.version,
        kind,
        event.view,
        at.chain,
        at.path,
        name,
        view,
        event.inode,
        to.chain,
        to.path,
        to_name,
        event.size,
        event.generation,
        event.session,
        event.seq,
        event.names,
        wall_ns,
        event.by,
        event.uid,
        client.id,
        client.host,
    )
