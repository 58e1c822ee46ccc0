"""The leader's part of cached locks: it refuses to renew those that a request has met.

The holder then returns its lock. Nothing here is replicated: after an election, the requests come
again and meet the lock again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

from nokv.errors import LockCached, NokvError, NotReady
from nokv.server.shard.lock_waits import Caller
from nokv.state.machine import StateMachine
from nokv.types.locks import CACHE_QUIET_S, CacheLock

WANTED_MAX: Final = 65_536
"""Files whose cached locks are recalled. The oldest one is forgotten first."""

Met = tuple[tuple[int, int, int], ...]
"""View, inode and session of the cached locks that a request has met."""


class Waiter(Protocol):
    """A request of a client (`nokv.server.net.rpc.Call`)."""

    @property
    def open(self) -> bool:
        """Whether the client still waits for the answer."""
        ...


class Reader(Waiter, Caller, Protocol):
    """An open read."""


class LockRecalls:
    """The files whose cached locks must end, and the requests that wait for that.

    Args:
        machine: has the locks.
        leads: returns whether this node leads.
        now_s: the monotonic clock.
    """

    def __init__(
        self, machine: StateMachine, leads: Callable[[], bool], now_s: Callable[[], float]
    ) -> None:
        self._machine = machine
        self._leads = leads
        self._now_s = now_s
        self._wanted: OrderedDict[tuple[int, int], float] = OrderedDict()
        """View and inode -> until when it gets no cached lock."""
        self._held: list[tuple[Waiter, Met, Callable[[], None]]] = []

    def is_recalled(self, op: CacheLock) -> bool:
        """Return whether another request has just met a cached lock of the file."""
        until_s = self._wanted.get((op.at.view, op.at.inode))
        return until_s is not None and self._now_s() < until_s

    def recall(self, met: Met) -> None:
        """Refuse the next renewals of these locks."""
        for view, inode, _ in met:
            self._wanted[view, inode] = self._now_s() + CACHE_QUIET_S
            self._wanted.move_to_end((view, inode))

    def hold(self, call: Waiter, met: Met, again: Callable[[], None]) -> None:
        """Recall locks. Call `again` when one of them has ended, or this node does not lead."""
        self.recall(met)
        self._held.append((call, met, again))

    def fail_read(self, call: Reader, error: NokvError, again: Callable[[], None]) -> None:
        """Answer a read with its error, unless it has to wait for a cached lock."""
        if not error.cached_locks:
            call.fail(error)
        elif not self._leads():
            call.fail(NotReady("only the leader can recall a cached lock"))
        elif isinstance(error, LockCached):
            self.recall(error.cached_locks)
            call.fail(error)
        else:
            self.hold(call, error.cached_locks, again)

    def tick(self) -> None:
        """Resume requests, and forget what has expired. Call it between entries."""
        held, self._held, due = self._held, [], []
        for call, met, again in held:
            if not call.open:
                continue
            if self._leads() and all(self._machine.caches_lock(*one) for one in met):
                self.hold(call, met, again)
            else:
                due.append(again)
        for again in due:
            again()
        wanted, now_s = self._wanted, self._now_s()
        while wanted and (len(wanted) > WANTED_MAX or next(iter(wanted.values())) <= now_s):
            wanted.popitem(last=False)
