"""Lock tables as plain values: ranges that split and join as in fcntl(2), and a fair queue.

A table holds the locks of one inode and kind. Ranges are [start, end). Two requests conflict if
they overlap, have different owners, and at least one of them writes.

A request is granted if it conflicts with no held range and with no earlier request in the queue. So
later requests cannot starve an earlier one. One exception prevents a deadlock: an owner may pass an
earlier request that waits for a lock of this same owner.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from nokv.types.formats import CACHED_LOCKS_FORMAT, CLIENTS_FORMAT, since
from nokv.types.values import Strict

Owner = tuple[int, int]
"""(session, number)."""


class Hold(Strict, frozen=True):
    """A locked range."""

    start: int
    end: int
    session: int
    owner: int
    write: bool
    pid: int = 0
    is_cached: Annotated[bool, since(CACHED_LOCKS_FORMAT)] = False
    """It covers the file, and stands for locks that only its client knows. Its session has nothing
    else in the table."""
    uid: Annotated[int | None, since(CLIENTS_FORMAT)] = None
    since_ns: Annotated[int, since(CLIENTS_FORMAT)] = 0
    """The wall time of the request."""


class Wait(Strict, frozen=True):
    """A request in the queue."""

    ticket: int
    """Version of the request's command. Ascending along the queue."""
    start: int
    end: int
    session: int
    owner: int
    write: bool
    pid: int = 0
    uid: Annotated[int | None, since(CLIENTS_FORMAT)] = None
    since_ns: Annotated[int, since(CLIENTS_FORMAT)] = 0
    """The wall time of the request."""


class LockTable(Strict, frozen=True):
    """All locks of one inode and kind. Key LOCK (view, inode, kind)."""

    holds: tuple[Hold, ...] = ()
    """Ordered by start, session and owner. The ranges of one owner are disjoint. Adjacent ones of
    the same mode are joined."""
    waits: tuple[Wait, ...] = ()
    """Oldest first."""


EMPTY = LockTable()
decode_table = msgspec.msgpack.Decoder(LockTable).decode


class Settled(NamedTuple):
    """A table after all possible grants, and the requests that were granted."""

    table: LockTable
    granted: tuple[Wait, ...]


def owner_of(request: Hold | Wait) -> Owner:
    """Return the owner of a lock or request."""
    return request.session, request.owner


def conflict(one: Hold | Wait, other: Hold | Wait) -> bool:
    """Whether the two cannot be held at the same time."""
    return (
        (one.write or other.write)
        and one.start < other.end
        and other.start < one.end
        and (one.owner != other.owner or one.session != other.session)
    )


def with_range(holds: tuple[Hold, ...], request: Wait) -> tuple[Hold, ...]:
    """Return the holds after a request was granted.

    As in fcntl(2), this converts the owner's ranges there. Adjacent ranges of the same mode are
    joined; ranges of the other mode are cut.
    """
    session, owner, write = request.session, request.owner, request.write
    start, end = request.start, request.end
    lo, hi = start, end
    after: list[Hold] = []
    for hold in holds:
        if hold.owner != owner or hold.session != session or hold.end < start or hold.start > end:
            after.append(hold)
        elif hold.write != write:
            after += _outside(hold, start, end)
        else:
            lo, hi = min(lo, hold.start), max(hi, hold.end)
    after.append(
        Hold(lo, hi, session, owner, write, request.pid, uid=request.uid, since_ns=request.since_ns)
    )
    return ordered(after)


def without_range(holds: tuple[Hold, ...], owner: Owner, start: int, end: int) -> tuple[Hold, ...]:
    """Return the holds after the owner released [start, end)."""
    after: list[Hold] = []
    for hold in holds:
        if owner_of(hold) != owner or hold.is_cached:
            after.append(hold)
        else:
            after += _outside(hold, start, end)
    return ordered(after)


def without_session(table: LockTable, session: int) -> LockTable:
    """Return a table without the locks and waits of a session. It is not settled."""
    return LockTable(
        tuple(hold for hold in table.holds if hold.session != session),
        tuple(wait for wait in table.waits if wait.session != session),
    )


def _outside(hold: Hold, start: int, end: int) -> list[Hold]:
    """Return the parts of a hold outside [start, end)."""
    parts = ((hold.start, min(hold.end, start)), (max(hold.start, end), hold.end))
    return [replace(hold, start=lo, end=hi) for lo, hi in parts if lo < hi]


def ordered(holds: list[Hold]) -> tuple[Hold, ...]:
    """Return the holds in the order of a table."""
    holds.sort(key=_place)  # nearly in order, so this is cheap
    return tuple(holds)


def _place(hold: Hold) -> tuple[int, int, int]:
    return hold.start, hold.session, hold.owner


def first_conflict(table: LockTable, request: Wait) -> Hold | None:
    """Return the conflicting hold with the smallest start, as F_GETLK does. Skip cached ones."""
    return next((one for one in table.holds if not one.is_cached and conflict(one, request)), None)


def blockers(table: LockTable, request: Wait) -> set[Owner]:
    """Return the owners that a new request would wait for, both holders and earlier requests."""
    found = {owner_of(hold) for hold in table.holds if conflict(hold, request)}
    found.update(
        owner_of(wait) for wait in table.waits if _blocks_request(table.holds, wait, request)
    )
    return found


def waits_for(table: LockTable, wait: Wait, owner: Owner) -> bool:
    """Whether a queued request waits for an owner's lock, or behind an owner's earlier request."""
    if any(owner_of(hold) == owner and conflict(hold, wait) for hold in table.holds):
        return True
    return any(
        earlier.ticket < wait.ticket
        and owner_of(earlier) == owner
        and _blocks_request(table.holds, earlier, wait)
        for earlier in table.waits
    )


def is_free(table: LockTable, request: Wait) -> bool:
    """Whether a new request can be granted at once."""
    return not _is_blocked(table.holds, table.waits, request)


def _is_blocked(holds: Sequence[Hold], earlier: Sequence[Wait], request: Wait) -> bool:
    start, end, write = request.start, request.end, request.write
    for hold in holds:  # `conflict` inlined, because this can run a million times
        if (write or hold.write) and hold.start < end and start < hold.end:  # noqa: SIM102
            if hold.owner != request.owner or hold.session != request.session:
                return True
    return any(_blocks_request(holds, wait, request) for wait in earlier)


def _blocks_request(holds: Sequence[Hold], wait: Wait, request: Wait) -> bool:
    """Whether a request has to wait behind an earlier one that does not wait for its owner."""
    if not conflict(wait, request):
        return False
    own = owner_of(request)
    return not any(owner_of(hold) == own and conflict(hold, wait) for hold in holds)


def settle(table: LockTable) -> Settled:
    """Grant waiting requests, oldest first, until no more can be granted."""
    holds, waits = table.holds, list(table.waits)
    granted: list[Wait] = []
    counts = Counter(map(owner_of, waits))
    again = bool(waits)
    while again:
        again = False
        left: list[Wait] = []
        for number, wait in enumerate(waits):
            if _is_blocked(holds, left, wait):
                left.append(wait)
                continue
            own = owner_of(wait)
            granted.append(wait)
            # Granting can unblock an earlier request, by a conversion or if it has the same owner.
            again = counts[own] > 1 or (
                not wait.write and any(hold.write and owner_of(hold) == own for hold in holds)
            )
            counts[own] -= 1
            holds = with_range(holds, wait)
            if again:
                left += waits[number + 1 :]
                break
        waits = left
    return Settled(LockTable(holds, tuple(waits)) if granted else table, tuple(granted))
