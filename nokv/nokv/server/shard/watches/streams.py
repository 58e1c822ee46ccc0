"""Watches: stream events to the clients that watch a directory, right after each entry.

A watch is *live* if it received every event that this node applied; otherwise it *lags*. Live
watches with the same scope form a group, so each frame is encoded once and sent to all members.

If a client reads too slowly, its watch leaves the group. The node then keeps only the watch's
cursor and replays the stored events from there. Memory is therefore bounded by the number of
watches, and resumed, slow and late watches all use the same mechanism.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from itertools import chain, islice
from typing import Final

import msgspec

from nokv.errors import (
    CursorTooOld,
    Internal,
    InvalidArgument,
    NokvError,
    NotReady,
    Overloaded,
    Stale,
)
from nokv.kv.errors import RecordDamaged, StoreFailed
from nokv.server.net.fair_share import Shares
from nokv.server.net.rpc import Call, Connection
from nokv.server.net.token_auth import DEFAULT_LIMITS, LimitsOf
from nokv.server.shard.watches.frames import Frames
from nokv.server.shard.watches.roots import Roots
from nokv.state.machine import StateMachine
from nokv.state.reads.events import too_old
from nokv.state.reads.watching import (
    Chain,
    Look,
    Place,
    Scope,
    continued,
    inodes_of,
    reported_events,
)
from nokv.state.store.records import EventRecord, decode_events
from nokv.types.events import EventKind
from nokv.types.limits import UINT63_MAX
from nokv.types.values import At, Caller
from nokv.types.watch import (
    BOOKMARK_MS_MAX,
    BOOKMARK_MS_MIN,
    SINCE_NOW,
    WATCH_KINDS_MAX,
    WATCH_WINDOW_BYTES_MAX,
    WATCH_WINDOW_BYTES_MIN,
    WatchEvent,
)
from nokv.wire.rpc import OpenWatch, WatchFrame, WatchOpened

log = logging.getLogger("nokv.watch")

WATCHES_MAX: Final = 4096
"""Maximum number of open watches on a node."""

WATCHES_PER_TOKEN_MAX: Final = 64
"""Those of one token; or one for two of its clients, up to half of the node's watches."""

TOKEN_BOOKMARK_S: Final = 1.0
"""Longest time between two bookmarks of a token's watch, so that it ends soon after its scope."""

PUSH_S: Final = 20e-6
"""Approximate time to send a frame, including the write to its socket."""

REST_PUSHES: Final = 64
"""After this many frames in one turn, the loop serves other work for as long as they took."""

DUE_MAX: Final = 256
"""Maximum number of bookmarks per tick. Even WATCHES_MAX watches get one every two seconds."""

SLICE_BYTES: Final = 128 * 1024
"""Stored events that are replayed before replication and requests get their turn."""

LOOK_BYTES: Final = 1024
"""A read of the state, or one watch's turn, takes about as long as replaying this many bytes."""

DECODED_BYTES: Final = 1024 * 1024
"""Size limit of the cache of decoded records, for watches that lag slightly."""

SEARCH_BYTES: Final = 1024 * 1024
"""Stored events searched for the replacement of a watched directory while a client was away."""

SEARCH_ENTRIES: Final = 4096
"""Directory entries that one slice reads to find the names of files with hard links."""

REPLACED_MAX: Final = 1024
"""Maximum number of replacements of a watched directory since a client's cursor."""

_REPLACING: Final = (EventKind.ROLLBACK, EventKind.MOVE_IN)
_encode: Final = msgspec.msgpack.Encoder().encode


def _decode(data: bytes) -> EventRecord:
    try:
        return decode_events(data)
    except msgspec.DecodeError as error:
        raise RecordDamaged(f"a stored record of events does not decode ({error})") from error


def _unknown_before(cursor: int, since: int) -> CursorTooOld:
    message = (
        f"the watched inode came with the rollback of version {since}, and its place at"
        f" cursor {cursor} is unknown: the oldest valid cursor is {since}"
    )
    error = CursorTooOld(message)
    error.oldest = since
    return error


class Watch:
    """One watch of one connection (`nokv.server.net.rpc.Stream`)."""

    __slots__ = ("_hub", "bookmark_s", "caller", "connection", "credit", "cursor", "due_s", "live",
                 "number", "opened", "root", "scope")  # fmt: skip

    def __init__(
        self,
        hub: Watches,
        call: Call,
        body: OpenWatch,
        roots: Sequence[Place],
        cursor: int,
        now_s: float,
    ) -> None:
        self._hub = hub
        self.connection: Connection = call.connection
        self.number = call.id
        """The id of the client's request."""
        self.caller = body.caller
        self.root = roots[0]
        """Where the watched inode is now. A rollback changes it."""
        kinds = frozenset(body.kinds)
        reserved = hub.reserved()
        self.scope = Scope(frozenset(roots), body.recursive, kinds, body.caller, reserved)
        self.cursor = cursor
        """A lagging watch received everything up to here; a live one everything up to
        `Watches.head`."""
        self.credit = body.window_bytes
        """Bytes that may still be sent. One frame may exceed it."""
        self.live = False
        self.opened = hub.version
        """The version at which its path was resolved. It lags at least until then."""
        self.bookmark_s = body.bookmark_ms / 1000
        if body.caller.token:
            self.bookmark_s = min(self.bookmark_s, TOKEN_BOOKMARK_S)
        self.due_s = now_s + self.bookmark_s
        """When to send the next bookmark and check the caller's permission again."""

    @property
    def ready(self) -> bool:
        """Whether a frame may be sent now."""
        return self.credit > 0 and self.connection.writable

    def push(self, payload: bytes) -> None:
        """Send a frame."""
        self.credit -= len(payload)
        self.connection.push(self.number, payload)

    # nokv.server.net.rpc.Stream

    def grant(self, n_bytes: int) -> None:
        """Allow the server to send `n_bytes` more."""
        if n_bytes < 1 or self.credit + n_bytes > WATCH_WINDOW_BYTES_MAX:
            self._hub.end(self, InvalidArgument(f"cannot grant {n_bytes} bytes"))
            return
        self.credit += n_bytes
        self._hub.resumed(self)

    def writable(self) -> None:
        """Continue after the connection's send buffer has drained."""
        self._hub.resumed(self)

    def ended(self) -> None:
        """Forget the watch."""
        self._hub.forget(self)


class _Group:
    """The live watches with the same scope."""

    __slots__ = ("members", "scope")

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.members: dict[Watch, None] = {}


class Watches:
    """All watches of one node. Use it only on the event loop that applies entries.

    Args:
        machine: the state machine.
        between_entries: returns whether the state can be read now.
    """

    def __init__(
        self,
        machine: StateMachine,
        between_entries: Callable[[], bool],
        *,
        limit: int = WATCHES_MAX,
        limits_of: LimitsOf = lambda _: DEFAULT_LIMITS,
    ) -> None:
        self._machine = machine
        self._roots = Roots(machine)
        self._between_entries = between_entries
        self._limit = limit
        self._limits_of = limits_of
        self._of_token = Counter[int]()
        self.shares: Shares | None = None
        """Decides when the watches of tokens may catch up."""
        self.on_damage: Callable[[RecordDamaged], NokvError] = lambda error: Internal(str(error))
        """Returns the error that ends the watches."""
        self._loop = asyncio.get_running_loop()
        self._all: dict[Watch, None] = {}
        self._groups: dict[Scope, _Group] = {}
        self._by_inode: dict[int, dict[_Group, None]] = {}
        self._ready: dict[Watch, None] = {}
        """Lagging watches that can receive frames, longest waiting first."""
        self.head = machine.version
        """Live watches received everything up to this version."""
        self._decoded: dict[int, tuple[int, EventRecord]] = {}
        """Key -> (stored bytes, record), oldest first."""
        self._decoded_bytes = 0
        self._names: dict[tuple[Place, Place], bytes] = {}
        """Cache of `_name_in` for one slice, during which the state does not change."""
        self._hidden: dict[tuple[Caller, int, Chain], bool] = {}
        """The same of `_is_hidden`."""
        self._searched: dict[Place, dict[int, bytes]] = {}
        """The same of `_search`."""
        self._search_left = SEARCH_ENTRIES
        self._pump_due = False
        self._pushes = 0
        """Frames sent in this turn."""
        self._rest_until_s = 0.0
        """Loop time before which no frame is sent."""
        self._closed = False
        self.opened_total = 0
        self.events_total = 0
        """Events put into frames, counted once per group or lagging watch."""

    @property
    def count(self) -> int:
        """Number of open watches."""
        return len(self._all)

    @property
    def version(self) -> int:
        """The present version of the state."""
        return self._machine.version

    @property
    def lagging(self) -> int:
        """Number of watches that have not received every applied event."""
        return sum(not watch.live for watch in self._all)

    # ------------------------------------------------------------ opening and ending

    @staticmethod
    def check(body: OpenWatch) -> None:
        """Raise InvalidArgument if an argument is out of range."""
        if not WATCH_WINDOW_BYTES_MIN <= body.window_bytes <= WATCH_WINDOW_BYTES_MAX:
            raise InvalidArgument(f"window_bytes is out of range: {body.window_bytes}")
        if not BOOKMARK_MS_MIN <= body.bookmark_ms <= BOOKMARK_MS_MAX:
            raise InvalidArgument(f"bookmark_ms is out of range: {body.bookmark_ms}")
        if not SINCE_NOW <= body.since <= UINT63_MAX:
            raise InvalidArgument(f"the cursor is out of range: {body.since}")
        if len(body.kinds) > WATCH_KINDS_MAX:
            raise InvalidArgument(f"{len(body.kinds)} kinds; the limit is {WATCH_KINDS_MAX}")

    def open(self, call: Call, body: OpenWatch) -> None:
        """Open a checked watch and answer the request.

        The state must be at least as new as the request. Raises Overloaded, CursorTooOld,
        InvalidArgument if the cursor is in the future, and the errors of resolving and reading the
        root.
        """
        if len(self._all) >= self._limit:
            message = f"{self._limit} watches are open at this node"
            raise Overloaded(message, hint="close some, or watch one directory above them")
        token = body.caller.token
        for_clients = min(self._limits_of(body.caller).clients, self._limit) // 2
        if token and self._of_token[token] >= max(WATCHES_PER_TOKEN_MAX, for_clients):
            message = f"this token has {self._of_token[token]} open watches at this node"
            raise Overloaded(message, hint="close some, or watch one directory above them")
        try:
            attr = self._roots.find(body.caller, body.root)
        except Stale:
            place = self._continued_since(body)
            if place is None or not self._roots.is_open(body.caller, place):
                raise
            attr = self._roots.find(body.caller, At(*place))
        counters = self._machine.counters
        cursor = counters.version if body.since == SINCE_NOW else body.since
        if cursor > counters.version:
            message = f"cursor {cursor} is above the present version, {counters.version}"
            raise InvalidArgument(message, hint="a cursor is valid for one volume and shard only")
        if cursor < counters.first_event:
            raise too_old(cursor, counters.first_event)
        place = attr.view, attr.inode
        before, since = self._roots.before(place)
        if cursor < since:
            raise _unknown_before(cursor, since)
        roots = [place, *before, *self._replaced_since(place, cursor)]
        watch = Watch(self, call, body, roots, cursor, self._loop.time())
        if cursor < counters.version and body.root.path:
            watch.scope = msgspec.structs.replace(watch.scope, way=self._roots.way(body.root))
        call.connection.open_stream(call, watch)
        self._all[watch] = None
        self._of_token[token] += 1
        self.opened_total += 1
        call.answer(WatchOpened(attr.view, attr.inode, attr.mode >> 12, cursor))
        self.resumed(watch)

    def _continued_since(self, body: OpenWatch) -> Place | None:
        """Return the inode that replaced a watched directory, if the client named it by number.

        Searches at most SEARCH_BYTES of the events since the client's cursor.
        """
        root = place = body.root.view, body.root.inode
        left_bytes = 0 if body.root.path or body.since == SINCE_NOW else SEARCH_BYTES
        for _, size_bytes, record in self._rows(max(0, body.since)):
            if left_bytes <= 0:
                break
            left_bytes -= size_bytes
            for event in record.events:
                place = continued(event, place) or place
        return None if place == root else place

    def _replaced_since(self, place: Place, cursor: int) -> list[Place]:
        """Return the inodes that this directory had after `cursor`. Raises CursorTooOld."""
        found: list[Place] = []
        version = self._machine.replaced_at(place)
        while version > cursor:
            if len(found) == REPLACED_MAX:
                raise _unknown_before(cursor, version)
            _, _, record = next(self._rows(version - 1))
            event = next(event for event in record.events if event.version == version)
            if event.replaces is None:
                break  # a rollback in state format 1, which `Roots.before` handles
            found.append(event.replaces[:2])
            version = event.replaces[2]
        return found

    def end(self, watch: Watch, error: NokvError) -> None:
        """End a watch and send the client the reason."""
        self.forget(watch)
        watch.connection.end_stream(watch.number, error)

    def forget(self, watch: Watch) -> None:
        """Remove a watch."""
        self._leave(watch, self.head)
        self._ready.pop(watch, None)
        if watch in self._all:
            del self._all[watch]
            self._of_token[token := watch.caller.token] -= 1
            if not self._of_token[token]:
                del self._of_token[token]

    def end_all(self, error: NokvError) -> None:
        """End all watches; their clients resume at another node."""
        for watch in list(self._all):
            self.end(watch, error)

    def close(self) -> None:
        """End all watches and send nothing more, because the node is stopping."""
        self._closed = True
        self.end_all(NotReady("this node is stopping"))

    # ------------------------------------------------------------ groups

    def has_root(self, inode: int) -> bool:
        """Return whether an inode with this number is watched, in any view."""
        return inode in self._by_inode or any(one.root[1] == inode for one in self._ready)

    def _join(self, watch: Watch) -> None:
        """Make a watch live. It must have received everything up to the head."""
        assert watch.cursor == self.head, "a live watch with a gap"
        if len(watch.scope.roots) > 1 and self._roots.is_alive(watch.root):
            # The client received all events from the former places, so drop them.
            watch.scope = msgspec.structs.replace(watch.scope, roots=frozenset({watch.root}))
        watch.scope = msgspec.structs.replace(watch.scope, way=frozenset())
        group = self._groups.get(watch.scope)
        if group is None:
            group = self._groups[watch.scope] = _Group(watch.scope)
            for _, inode in watch.scope.roots:
                self._by_inode.setdefault(inode, {})[group] = None
        group.members[watch] = None
        watch.live = True
        self._ready.pop(watch, None)

    def _leave(self, watch: Watch, cursor: int) -> None:
        """Make a live watch lag from `cursor` on."""
        if not watch.live:
            return
        watch.live, watch.cursor = False, cursor
        group = self._groups[watch.scope]
        del group.members[watch]
        if not group.members:
            del self._groups[watch.scope]
            for inode in {inode for _, inode in watch.scope.roots}:
                mine = self._by_inode[inode]
                del mine[group]
                if not mine:
                    del self._by_inode[inode]

    def resumed(self, watch: Watch) -> None:
        """Queue a lagging watch if it can receive frames again."""
        if self._can_catch_up(watch):
            self._queue(watch)
            self._wake()

    def _queue(self, watch: Watch) -> None:
        if share := self.shares and self.shares.of(watch.caller):
            share.read_later(watch, partial(self._catch_up, watch))
        else:
            self._ready[watch] = None

    def _can_catch_up(self, watch: Watch) -> bool:
        return not watch.live and watch in self._all and watch.ready

    def _catch_up(self, watch: Watch) -> None:
        if self._can_catch_up(watch):
            self._send_slice(watch)

    # ------------------------------------------------------------ rollbacks

    def _follow(self, watch: Watch, record: EventRecord) -> None:
        """Update a lagging watch's root after rollbacks and replacements."""
        for event in record.events:
            if event.version <= watch.cursor:
                continue
            place = continued(event, watch.root)
            if place is None and event.kind == EventKind.ROLLBACK:
                place = self._roots.rolled_back(watch.root, event)
            if place is not None:
                watch.root = place
                view = event.view if event.inode_view is None else event.inode_view
                roots = watch.scope.roots | {place, (view, place[1])}
                watch.scope = msgspec.structs.replace(watch.scope, roots=roots)

    def _let_lag(self, record: EventRecord, start: int) -> list[_Group]:
        """Make watches lag if a record may have moved their root, so that they follow it."""
        found: list[_Group] = []
        for event in record.events:
            is_rollback = event.kind == EventKind.ROLLBACK
            if not is_rollback and event.replaces is None:
                continue
            for group in list(self._groups.values()):
                watches = list(group.members)
                root = watches[0].root
                if continued(event, root) or (is_rollback and self._roots.may_concern(root, event)):
                    found.append(group)
                    for watch in watches:
                        self._leave(watch, start)
                        self.resumed(watch)
        return found

    # ------------------------------------------------------------ pumping

    def applied(self) -> None:
        """Schedule the delivery of new events after an entry was applied."""
        if self._all:
            self._wake()
        else:
            self.head = self._machine.version

    def state_replaced(self) -> None:
        """Drop the cached records after an image replaced the state."""
        self._decoded.clear()
        self._decoded_bytes = 0
        self.applied()

    def _wake(self) -> None:
        if self._pump_due or self._closed:
            return
        self._pump_due = True
        wait_s = self._rest_until_s - self._loop.time()
        if wait_s > 0:
            # Pause after many frames, so that watches of one busy directory do not occupy the whole
            # loop.
            self._loop.call_later(wait_s, self._pump)
        else:
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_due = False
        self._send_slice()

    def _send_slice(self, only: Watch | None = None) -> None:
        """Send a slice of new events to live watches and of stored events to lagging ones."""
        if self._closed or not self._between_entries():
            return  # `applied` schedules it again
        self._names.clear()
        self._hidden.clear()
        self._searched.clear()
        self._search_left = SEARCH_ENTRIES
        self._pushes = 0
        try:
            more = self._broadcast()
            left_bytes = SLICE_BYTES
            for watch in list(self._ready) if only is None else [only]:
                looks = self._roots.looks
                left_bytes -= self._replay(watch, left_bytes)
                left_bytes -= (1 + self._roots.looks - looks) * LOOK_BYTES
                if left_bytes <= 0:
                    break
        except RecordDamaged as error:
            self.end_all(self.on_damage(error))
            return
        except StoreFailed, MemoryError, AssertionError:
            raise
        except Exception as error:
            # An unexpected error ends the watches but not the node; their clients receive it.
            log.exception("events could not be reported")
            self.end_all(Internal(repr(error)[:500]))
            return
        if self._pushes > REST_PUSHES:
            self._rest_until_s = self._loop.time() + 2 * self._pushes * PUSH_S
        if more or self._ready:
            self._wake()

    def _look(self) -> Look:
        machine = self._machine
        return Look(self._name_in, self._is_hidden, machine.ancestors, cache(machine.client_of))

    def _name_in(self, place: Place, directory: Place) -> bytes:
        key = (place, directory)
        name = self._names.get(key)
        if name is None:
            name = self._machine.name_in(place, directory)
            if name is None:
                name = self._search(directory).get(place[1], b"")
            self._names[key] = name
        return name

    def _search(self, directory: Place) -> dict[int, bytes]:
        names = self._searched.get(directory)
        if names is None:
            entries = self._machine.entries_of(directory, self._search_left)
            names = self._searched[directory] = dict(entries)
            self._search_left -= len(entries)
        return names

    def reserved(self) -> Place | None:
        """Return the directory that watches of `/` leave out."""
        return self._machine.reserved()

    def _is_hidden(self, caller: Caller, view: int, chain: Chain) -> bool:
        key = (caller, view, chain)
        hidden = self._hidden.get(key)
        if hidden is None:
            hidden = self._hidden[key] = self._machine.is_hidden(caller, view, chain)
        return hidden

    def _reported_events(
        self, record: EventRecord, scope: Scope, after: int, look: Look
    ) -> list[WatchEvent]:
        """Return the reported events. A token gets none from a former place outside its scopes.

        A rollback above, or new contents, concern its scope even though they begin outside.
        """
        events, caller = reported_events(record, scope, after, look), scope.caller
        if caller.grant is None:
            return events
        return [
            one
            for one in events
            if one.chain or one.kind in _REPLACING or self._machine.covers(caller, one.inode_view)
        ]

    def _rows(self, after: int) -> Iterator[tuple[int, int, EventRecord]]:
        """Yield (key, stored bytes, record). New records are decoded once and cached."""
        decoded, trimmed = self._decoded, self._machine.counters.first_event
        while decoded and (oldest := next(iter(decoded))) <= trimmed:
            self._decoded_bytes -= decoded.pop(oldest)[0]
        for key, data in self._machine.event_rows(after):
            known = decoded.get(key)
            if known is None:
                known = decoded[key] = (len(data), _decode(data))
                self._decoded_bytes += len(data)
                while self._decoded_bytes > DECODED_BYTES and len(decoded) > 1:
                    self._decoded_bytes -= decoded.pop(next(iter(decoded)))[0]
            yield key, len(data), known[1]

    def _broadcast(self) -> bool:
        """Send new events to the live watches. Return whether there are more."""
        counters, start = self._machine.counters, self.head
        if start == counters.version:
            return False
        if start < counters.first_event:
            # The events between are gone, for example after an image of a much newer state.
            for watch in [watch for group in self._groups.values() for watch in group.members]:
                self._leave(watch, start)
                self.resumed(watch)
        if not self._groups:
            self.head = counters.version
            return False
        frames: dict[_Group, Frames] = {}
        look = self._look()
        end, seen_bytes = counters.version, 0
        for key, size_bytes, record in self._rows(start):
            for group in self._let_lag(record, start):
                frames.pop(group, None)
            for group in self._touched(record):
                events = self._reported_events(record, group.scope, start, look)
                if events:
                    self.events_total += len(events)
                    frames.setdefault(group, Frames()).add(events, counters)
            seen_bytes += size_bytes
            if seen_bytes >= SLICE_BYTES:
                end = key
                break
        self.head = end
        for group, built in frames.items():
            built.cut(end, counters)
            for watch in list(group.members):
                self._send(watch, start, built.done)
                if built.removed:
                    watch.due_s = 0.0
        return end < counters.version

    def _touched(self, record: EventRecord) -> dict[_Group, None]:
        by_inode = self._by_inode
        touched = by_inode.keys() & set(inodes_of(record))
        return dict.fromkeys(chain.from_iterable(by_inode[inode] for inode in touched))

    def _send(self, watch: Watch, start: int, frames: list[tuple[int, bytes]]) -> None:
        """Send frames to a live watch; if it cannot take them all, it lags."""
        reported = start
        for cursor, payload in frames:
            if not watch.ready:
                self._leave(watch, reported)
                return
            watch.push(payload)
            self._pushes += 1
            reported = cursor

    def _replay(self, watch: Watch, limit_bytes: int) -> int:
        """Replay a slice of the stored events to a lagging watch.

        Returns the number of bytes read.
        """
        counters, head = self._machine.counters, self.head
        self._ready.pop(watch, None)
        if watch.cursor < counters.first_event:
            self.end(watch, too_old(watch.cursor, counters.first_event))
            return 0
        built, end, seen_bytes = Frames(), head, 0
        look = self._look()
        for key, size_bytes, record in self._rows(watch.cursor) if watch.cursor < head else ():
            if key > head:
                break
            root = watch.root
            self._follow(watch, record)
            if watch.root != root and not self._machine.covers(watch.caller, watch.root[0]):
                self.end(watch, Stale("the watched inode has left the token's scopes"))
                return seen_bytes
            events = self._reported_events(record, watch.scope, watch.cursor, look)
            self.events_total += len(events)
            built.add(events, counters)
            seen_bytes += size_bytes
            if seen_bytes >= limit_bytes or built.done:
                end = key
                break
        built.cut(end, counters)
        for cursor, payload in built.done:
            if not watch.ready:
                return seen_bytes
            watch.push(payload)
            self._pushes += 1
            watch.cursor = cursor
        # A watch opened at a version above the head becomes live when the head reaches it.
        watch.cursor = max(watch.cursor, end)
        if watch.cursor == self.head >= watch.opened:
            self._join(watch)
        elif watch.ready:
            self._queue(watch)
        return seen_bytes

    # ------------------------------------------------------------ bookmarks

    def tick(self, now_s: float, not_ready: str = "") -> None:
        """Send the bookmarks that are due and check that the callers may still read their roots.

        If `not_ready` names a reason why this node may be out of date, all watches end.
        """
        if not_ready and self._all:
            self.end_all(NotReady(f"this node is not ready: {not_ready}"))
        if not self._between_entries():
            return
        settled = self.head == self._machine.version
        shared: dict[int, bytes] = {}
        due = (watch for watch in self._all if watch.due_s <= now_s)
        for watch in list(islice(due, DUE_MAX)):
            try:
                self._roots.root(watch.caller, At(*watch.root))
            except NokvError as error:
                # Deliver the events up to the removal of the directory before the watch ends.
                if not isinstance(error, Stale) or (watch.live and settled):
                    self.end(watch, error)
                    continue
            watch.due_s = now_s + watch.bookmark_s
            cursor = self.head if watch.live else watch.cursor
            payload = shared.get(cursor)
            if payload is None:
                counters = self._machine.counters
                frame = WatchFrame(cursor, counters.version, counters.first_event)
                payload = shared[cursor] = _encode(frame)
            # Ignore the window: a bookmark shows a slow client how far it lags.
            if watch.connection.writable:
                watch.connection.push(watch.number, payload)
