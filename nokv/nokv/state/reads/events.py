"""Read the change feed: of the whole volume, or of one directory with what changed below it."""

from __future__ import annotations

from collections.abc import Iterator

from nokv.errors import CursorTooOld, InvalidArgument, PermissionDenied
from nokv.state.arguments import check_at
from nokv.state.context import above, is_directory, load_inode, make_attr, names_inside, need_inode
from nokv.state.reads.watching import Chain, Place, Scope, cut
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import EventRecord, Inode, StoredEvent, born_of, decode_events
from nokv.state.store.txn import Txn
from nokv.state.tree.permissions import R, X, need, permissions
from nokv.state.tree.reachability import is_below, is_hidden, may_reach
from nokv.state.tree.reserved import reserved_in
from nokv.state.tree.resolve import Found, resolve_parent
from nokv.types.events import EventKind, places
from nokv.types.limits import PAGE_MAX
from nokv.types.reads import Event, EventsReply, ReadEvents, ReadEventsBelow, SeenInode
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Caller

EVENTS_BYTES_MAX = 2 * 1024 * 1024
"""Approximate limit of the events in a reply. The rest follows with the next cursor."""

SCANNED_BYTES_MAX = 1024 * 1024
"""Stored events that a read of one directory looks at."""

_EVENT_BYTES = 128
_ID_BYTES = 9
_OF_INODES = (EventKind.PUBLISH, EventKind.SETATTR, EventKind.XATTR)
"""Events that change a file under all of its names."""


def read_events(txn: Txn, caller: Caller, request: ReadEvents | ReadEventsBelow) -> EventsReply:
    """Answer events above the cursor, in whole records. Only the size limit can cut the last one.

    Events of the volume contain names from the whole tree. So the caller needs the permission to
    list the root. For one directory, the caller needs the permissions of a watch.
    """
    source, root = txn.present, None
    if isinstance(request, ReadEventsBelow):
        root = _open_root(source, caller, request.root)
    elif caller.grant is None:
        need(need_inode(source, 0, ROOT_INODE), caller, R)
    present, cursor = txn.counters.version, request.cursor
    if cursor < txn.counters.first_event:
        raise too_old(cursor, txn.counters.first_event)
    if cursor > present:
        message = f"cursor {cursor} is above the present version, {present}"
        raise InvalidArgument(message)
    if not 1 <= request.limit <= PAGE_MAX:
        message = f"a page of {request.limit} records; 1 to {PAGE_MAX} are possible"
        raise InvalidArgument(message)
    part = _Part(source, caller, None if root is None else (root.view, root.ino))
    events: list[Event] = []
    size = scanned = 0
    more = False
    rows = txn.present.scan(Family.EVENT, keys.pack(cursor + 1), keys.pack(present + 1))
    for number, (key, value) in enumerate(rows):
        if number == request.limit or (root is not None and scanned >= SCANNED_BYTES_MAX):
            more = True
            break
        record = decode_events(value)
        scanned += len(value)
        for stored in record.events:
            if stored.version <= cursor:
                continue
            event = part.shown(stored, record)
            if event is None:
                continue
            size += _size_of(event)
            if events and size > EVENTS_BYTES_MAX:
                return _reply(part, root, events, events[-1].version, more=True)
            events.append(event)
        cursor = int.from_bytes(key, "big")
    return _reply(part, root, events, cursor if more else present, more=more)


def _reply(
    part: _Part, root: Found | None, events: list[Event], cursor: int, *, more: bool
) -> EventsReply:
    if root is None:
        return EventsReply(tuple(events), cursor, more)
    top = part.seen(root.view, root.ino, root.inode, root.version)
    return EventsReply(tuple(events), cursor, more, top, tuple(part.inodes(events)))


def _open_root(source: Source, caller: Caller, at: At) -> Found:
    check_at(at)
    found = resolve_parent(source, caller, 0, at)
    need(found.inode, caller, R | X)
    if caller.uid and not may_reach(source, caller, found.view, found.ino):
        message = "permission denied: uid {} may not search a directory above"
        raise PermissionDenied(message, caller.uid)
    return found


def too_old(cursor: int, oldest: int) -> CursorTooOld:
    """Return the error for a cursor below the last deleted event."""
    message = f"events after cursor {cursor} were trimmed: the oldest cursor that works is {oldest}"
    error = CursorTooOld(message)
    error.oldest = oldest
    return error


class _Part:
    """The part of the feed that a caller may see: of the volume, or below one directory."""

    def __init__(self, source: Source, caller: Caller, root: Place | None) -> None:
        self._source = source
        self._caller = caller
        self._root = root
        reserved = reserved_in(source, ROOT_VIEW, ROOT_INODE)
        inside = root is None or reserved is None or is_below(source, reserved, *root)
        self._reserved = None if inside else reserved
        """The directory `/.nokv`, which is left out unless the root is inside."""
        self._scope = None if root is None else Scope(frozenset((root,)), reserved=reserved)
        self._chains: dict[tuple[int, Chain], Chain] = {}
        self._inside: dict[Place, bool] = {}
        """Directories below the root that the caller may reach now."""

    def shown(self, stored: StoredEvent, record: EventRecord) -> Event | None:
        """Return an event without names that the caller may not see, or None without any."""
        chain = self._cut(stored.view, record.chains[stored.chain])
        moves = stored.to_chain >= 0
        to_chain = self._cut(stored.view, record.chains[stored.to_chain]) if moves else ()
        view = stored.view if stored.inode_view is None else stored.inode_view
        if not chain and not to_chain:
            changes_file = self._root is not None and stored.kind in _OF_INODES
            if not changes_file or self._named(view, stored.inode) is None:
                return None
        return Event(
            stored.version,
            stored.kind,
            stored.view,
            chain,
            stored.name if chain else b"",
            stored.inode,
            to_chain,
            stored.to_name if to_chain or not moves else b"",
            stored.size,
            stored.generation,
            stored.session,
            stored.seq,
            stored.names if chain else (),
            record.wall_ns,
            view,
            stored.other,
            stored.kept_bytes,
            stored.by,
        )

    def _cut(self, view: int, chain: Chain) -> Chain:
        """Return a directory's ancestors up to the root, or () if it is outside or hidden."""
        found = self._chains.get((view, chain))
        if found is None:
            found = chain if self._scope is None else cut(chain, view, self._scope)
            if found and is_hidden(self._source, self._caller, places(view, chain)):
                found = ()
            self._chains[view, chain] = found
        return found

    # ------------------------------------------------------------------ inodes

    def inodes(self, events: list[Event]) -> Iterator[SeenInode]:
        """Yield the inodes that the events name, if they have a name below the root now."""
        named: dict[Place, None] = {}
        for event in events:
            for number in range(max(1, len(event.names))):
                named[event.inode_view, event.inode + number] = None
            if event.other is not None:
                named[event.other] = None
        for view, ino in named:
            inode = self._named(view, ino)
            if inode is not None:
                value = self._source.get(Family.INODE, keys.inode(view, ino))
                assert value is not None
                yield self.seen(view, ino, inode, born_of(value))

    def seen(self, view: int, ino: int, inode: Inode, version: int) -> SeenInode:
        """Return an inode as the caller sees it."""
        attr = make_attr(view, ino, inode, version)
        return SeenInode(attr, permissions(inode, self._caller), inode.xattr_bytes)

    def _named(self, view: int, ino: int) -> Inode | None:
        """Return an inode that has a name below the root which the caller may reach, or None."""
        inode = load_inode(self._source, view, ino)
        if inode is None:
            return None
        record = self._source.view(view) if view else None
        if record is not None and record.dead:
            return None
        directories: list[Place] = [(view, inode.parent)]
        if record is not None and ino == record.root:
            holder = above(self._source, view)
            directories = [] if holder is None else [holder[:2]]
        elif inode.nlink > 1 and not is_directory(inode):
            directories = [(view, one) for one, _ in names_inside(self._source, view, ino)]
        return inode if any(map(self._is_inside, directories)) else None

    def _is_inside(self, directory: Place) -> bool:
        found = self._inside.get(directory)
        if found is None:
            assert self._root is not None
            found = may_reach(self._source, self._caller, *directory) and is_below(
                self._source, self._root, *directory
            )
            if found and self._reserved is not None:
                found = not is_below(self._source, self._reserved, *directory)
            self._inside[directory] = found
        return found


def _size_of(event: Event) -> int:
    ids = len(event.chain) + len(event.to_chain)
    names = len(event.name) + len(event.to_name) + sum(len(name) + 2 for name in event.names)
    return _EVENT_BYTES + _ID_BYTES * ids + names
