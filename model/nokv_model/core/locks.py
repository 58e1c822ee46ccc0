"""Advisory locks by their definition: the last request of an owner for a byte decides its lock.

Ranges are never split or joined. A table stores every granted request and every unlock in order,
and examines single bytes. Only bytes at which some request begins or ends can differ from the byte
before them, so only those are examined.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

from nokv.errors import InvalidArgument
from nokv.types.limits import CACHED_RANGES_MAX, LOCK_OFFSET_END, LOCK_RANGES_MAX
from nokv.types.locks import (
    CacheLock,
    CancelLock,
    HeldRange,
    LockKind,
    ReclaimLocks,
    ReturnLock,
    SetLock,
    TestLock,
    Unlock,
)
from nokv.types.values import At
from nokv_model.core.access import check_at

Owner = tuple[int, int]
"""(session, number)."""

Place = tuple[int, int, int]
"""(view, inode, kind)."""

Run = tuple[int, int, bool, int]
"""(start, end, write, process) of adjacent bytes that one owner has locked in the same way."""


U64_MAX = 2**64 - 1
PID_MAX = 2**32 - 1


def check_lock(op: object) -> None:
    """Check the arguments of a lock command; accept all other commands."""
    if isinstance(op, SetLock):
        check_at(op.at)
    if isinstance(op, SetLock | Unlock):
        check_range(op)
    elif isinstance(op, CancelLock):
        check_cancel(op)
    elif isinstance(op, CacheLock):
        check_lock(SetLock(op.at, LockKind.RECORD, op.owner, op.write))
    elif isinstance(op, ReturnLock):
        _check_together(locks_of(op.held, LockKind.RECORD), CACHED_RANGES_MAX)
    elif isinstance(op, ReclaimLocks):
        check_at(op.at)
        _check_together(locks_of(op.records, LockKind.RECORD), LOCK_RANGES_MAX)
        _check_together(locks_of(op.flocks, LockKind.FLOCK), LOCK_RANGES_MAX)


def _check_together(locks: list[SetLock], limit: int) -> None:
    earlier: list[Request] = []
    for one in locks:
        check_range(one)
        request = request_of(one, 0, 0)
        if len(earlier) == limit or any(Table([other]).holders(request) for other in earlier):
            message = "too many ranges, or conflicting ones"
            raise InvalidArgument(message)
        earlier.append(request)


def locks_of(held: tuple[HeldRange, ...], kind: int) -> list[SetLock]:
    """Return the commands that would set the locks of programs."""
    return [
        SetLock(At(), kind, one.owner, one.write, one.start, one.length, pid=one.pid)
        for one in held
    ]


def request_of(op: SetLock | TestLock, session: int, ticket: int) -> Request:
    """Return the request of a command or read."""
    end = op.start + op.length if op.length else LOCK_OFFSET_END
    return Request(ticket, (session, op.owner), op.start, end, op.write, getattr(op, "pid", 0))


def check_range(op: SetLock | Unlock | TestLock) -> None:
    """Check kind, owner, range and process; raise InvalidArgument."""
    right = (
        op.kind in set(LockKind)
        and 0 <= op.owner <= U64_MAX
        and op.start >= 0
        and op.length >= 0
        and op.start < LOCK_OFFSET_END
        and op.start + op.length <= LOCK_OFFSET_END
        and not (op.kind == LockKind.FLOCK and (op.start or op.length))
        and 0 <= getattr(op, "pid", 0) <= PID_MAX
    )
    if not right:
        message = "a lock that can't be"
        raise InvalidArgument(message)


def check_cancel(op: CancelLock) -> None:
    """Check the kind; raise InvalidArgument."""
    if op.kind not in set(LockKind):
        message = "no such kind of lock"
        raise InvalidArgument(message)


@dataclass(frozen=True)
class Request:
    """A request for [start, end); `write` None unlocks it."""

    ticket: int
    owner: Owner
    start: int
    end: int
    write: bool | None
    pid: int = 0


@dataclass
class Table:
    """The locks of one inode and kind."""

    done: list[Request] = field(default_factory=list)
    """Granted requests and unlocks, in order."""
    queue: list[Request] = field(default_factory=list)
    cached: set[Owner] = field(default_factory=set)
    """The owners whose lock is a cached one."""

    def copy(self) -> Table:
        """Return an independent copy."""
        return Table(list(self.done), list(self.queue), set(self.cached))

    def is_held(self) -> bool:
        """Return whether any byte is locked."""
        edges = {byte for one in self.done for byte in (one.start, one.end)}
        return any(self.last(one.owner, byte) for one in self.done for byte in edges)

    def is_held_by_program(self) -> bool:
        """Return whether any lock is not a cached one."""
        return any(self.runs(owner) for owner in self.owners() if owner not in self.cached)

    def last(self, owner: Owner, byte: int) -> Request | None:
        """Return the request by which an owner has locked a byte, or None."""
        for one in reversed(self.done):
            if one.owner == owner and one.start <= byte < one.end:
                return one if one.write is not None else None
        return None

    def mode(self, owner: Owner, byte: int) -> bool | None:
        """Return whether an owner's lock on a byte is for writing, or None if it has no lock."""
        held = self.last(owner, byte)
        return None if held is None else held.write

    def owners(self) -> list[Owner]:
        """Return all owners that ever had a lock."""
        return sorted({one.owner for one in self.done})

    def points(self, start: int, end: int) -> list[int]:
        """Return the bytes in [start, end) at which the locks may change."""
        edges = {start} | {edge for one in self.done for edge in (one.start, one.end)}
        return sorted(edge for edge in edges if start <= edge < end)

    def in_conflict(self, owner: Owner, request: Request) -> bool:
        """Return whether an owner's locks conflict with a request."""
        if owner == request.owner:
            return False
        modes = [self.mode(owner, byte) for byte in self.points(request.start, request.end)]
        return any(mode is not None and (mode or request.write) for mode in modes)

    def holders(self, request: Request) -> list[Owner]:
        """Return the owners whose locks conflict with a request."""
        return [owner for owner in self.owners() if self.in_conflict(owner, request)]

    def before(self, request: Request) -> list[Owner]:
        """Return the owners of earlier requests for which a request has to wait."""
        return [
            one.owner
            for one in self.queue
            if one.ticket < request.ticket
            and one.owner != request.owner
            and (one.write or request.write)
            and max(one.start, request.start) < min(one.end, request.end)
            and not self.in_conflict(request.owner, one)
        ]

    def blockers(self, request: Request) -> list[Owner]:
        """Return all owners for which a request has to wait."""
        return self.holders(request) + self.before(request)

    def release(self, owner: Owner, start: int = 0, end: int = LOCK_OFFSET_END) -> None:
        """Unlock a range of an owner."""
        self.done.append(Request(0, owner, start, end, None))

    def grant(self) -> list[Request]:
        """Grant all requests that can be granted, and return them.

        The oldest comes first. After each one the search starts again at the front of the queue.
        """
        granted: list[Request] = []
        while True:
            free = next((one for one in self.queue if not self.blockers(one)), None)
            if free is None:
                return granted
            self.queue.remove(free)
            self.done.append(free)
            granted.append(free)

    def runs(self, owner: Owner) -> list[Run]:
        """Return an owner's locks as (start, end, write, pid), with equal neighbours joined."""
        found: list[Run] = []
        points = [*self.points(0, LOCK_OFFSET_END), LOCK_OFFSET_END]
        for byte, after in pairwise(points):
            held = self.last(owner, byte)
            if held is None or held.write is None:
                continue
            if found and found[-1][1] == byte and found[-1][2] == held.write:
                found[-1] = (found[-1][0], after, held.write, held.pid)
            else:
                found.append((byte, after, held.write, held.pid))
        return found

    def count(self, session: int | None = None) -> int:
        """Return the number of locked ranges and waiting requests, of one session or of all."""
        ours = [one for one in self.owners() if session in {None, one[0]}]
        waits = [one for one in self.queue if session in {None, one.owner[0]}]
        return sum(len(self.runs(owner)) for owner in ours) + len(waits)

    def end_session(self, session: int) -> None:
        """Remove everything of a session."""
        self.done = [one for one in self.done if one.owner[0] != session]
        self.queue = [one for one in self.queue if one.owner[0] != session]
        self.cached = {one for one in self.cached if one[0] != session}

    def has(self, session: int, request: Request) -> bool:
        """Return whether a session has locked all bytes of a request, for that owner or cached."""
        owners = [(session, request.owner[1]), *(one for one in self.cached if one[0] == session)]
        enough = {True} if request.write else {True, False}
        return all(
            any(self.mode(owner, byte) in enough for owner in owners)
            for byte in self.points(request.start, request.end)
        )


@dataclass(frozen=True)
class Lost:
    """The lock tables of an inode when a session expired, and what was granted since."""

    tables: tuple[Table, Table]
    """By kind."""
    granted: frozenset[bool] = frozenset()
    """The values of `write` of those grants."""


Tables = dict[Place, Table]


def copy_of(tables: Tables) -> Tables:
    """Return an independent copy of all tables."""
    return {place: table.copy() for place, table in tables.items()}


def would_deadlock(tables: Tables, place: Place, request: Request) -> bool:
    """Return whether a new request would deadlock.

    Its owner would wait for itself, through the record locks of others.
    """
    waiting = [(place, request)] + [
        (other, one)
        for other, table in tables.items()
        if other[2] == place[2]
        for one in table.queue
    ]
    reached: set[Owner] = set()
    todo = [(place, request)]
    while todo:
        where, one = todo.pop()
        for owner in tables[where].blockers(one):
            if owner == request.owner:
                return True
            if owner not in reached:
                reached.add(owner)
                todo += [(w, o) for w, o in waiting if o.owner == owner]
    return False


def first_conflict(table: Table, request: Request) -> tuple[Owner, Run] | None:
    """Return the conflicting range with the smallest start, and its owner."""
    found = [
        (run[0], owner, run)
        for owner in table.owners()
        if owner != request.owner and owner not in table.cached
        for run in table.runs(owner)
        if (run[2] or request.write) and run[0] < request.end and request.start < run[1]
    ]
    if not found:
        return None
    _, owner, run = min(found)
    return owner, run
