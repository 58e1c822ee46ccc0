"""Advisory locks: commands, reads and replies.

Record locks are those of fcntl(2), for byte ranges; flocks are those of flock(2), for a whole file.
The two kinds do not conflict with each other, as on Linux. An owner is a pair of session and
number. For a record lock the number identifies the process (`lock_owner` in FUSE), for a flock the
open file. Locks belong to inodes, not to names (docs/reference/rules.md: Locks).
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, ClassVar

from nokv.types.formats import CACHED_LOCKS_FORMAT, CLIENTS_FORMAT, RECLAIM_FORMAT, since
from nokv.types.values import At, Lenient, Strict

TO_THE_END = 0
"""As the length of a range: up to the end of the file, even if it grows (`l_len` of fcntl(2))."""

CACHE_QUIET_S = 5.0
"""How long a file gets no cached lock after two clients have wanted it."""


class LockKind(IntEnum):
    """The two kinds of locks, which do not conflict with each other."""

    RECORD = 0
    FLOCK = 1


class SetLock(Strict, frozen=True, tag=52):
    """F_SETLK or F_SETLKW with a read or write lock; LOCK_SH or LOCK_EX. Result: LockSet.

    Converts, splits or merges the locks that the owner already holds in the range.
    """

    at: At
    kind: int
    """LockKind."""
    owner: int
    """0 to 2^64 - 1; the command's session makes it unique."""
    write: bool
    start: int = 0
    length: int = TO_THE_END
    wait: bool = False
    """If the lock is not free, join the queue instead of failing with LockHeld."""
    pid: int = 0
    """Reported to other clients by TestLock."""
    polls: Annotated[bool, since(CACHED_LOCKS_FORMAT)] = False
    """At a cached lock, fail with LockCached instead of waiting in the cluster."""
    uid: Annotated[int | None, since(CLIENTS_FORMAT)] = None
    """For `ListLocks`: the user for whom root sets the lock; None: the caller."""


class Unlock(Strict, frozen=True, tag=53):
    """F_UNLCK or LOCK_UN.

    Succeeds if nothing is locked or the inode no longer exists. Result: Done.
    """

    view: int
    inode: int
    kind: int
    owner: int
    start: int = 0
    length: int = TO_THE_END


class CancelLock(Strict, frozen=True, tag=54):
    """Leave the queue. Result: LockSet, with `granted` if the lock was granted first."""

    view: int
    inode: int
    kind: int
    ticket: int


class CacheLock(Strict, frozen=True, tag=205):
    """Get a lock on a whole file, under which the client grants record locks. Result: LockSet."""

    SINCE: ClassVar[int] = CACHED_LOCKS_FORMAT

    at: At
    """A handle: the leader cannot recall a lock that is renewed by path."""
    owner: int
    write: bool
    renews: bool = False
    """Only ask whether the lock may be kept."""
    replaces: bool = False
    """Release the session's ordinary record locks of the file, which continue under this one."""
    is_recalled: bool = False
    """Do not grant it. The leader sets this, because only a result settles a repeated command."""


class HeldRange(Strict, frozen=True):
    """A lock that a program of a client holds."""

    owner: int
    write: bool
    start: int = 0
    length: int = TO_THE_END
    pid: int = 0
    uid: Annotated[int | None, since(CLIENTS_FORMAT)] = None


class ReturnLock(Strict, frozen=True, tag=206):
    """Replace a cached lock with the locks that programs hold under it. Result: Done."""

    SINCE: ClassVar[int] = CACHED_LOCKS_FORMAT

    view: int
    inode: int
    owner: int
    held: tuple[HeldRange, ...] = ()


class ReclaimLocks(Strict, frozen=True, tag=220):
    """Continue a file's locks of an earlier session in this one, or fail with LockHeld.

    The other locks and waits that it has on the file end. Result: Done.
    """

    SINCE: ClassVar[int] = RECLAIM_FORMAT

    at: At
    session: int
    records: tuple[HeldRange, ...] = ()
    flocks: tuple[HeldRange, ...] = ()
    has_changes: bool = False
    """The client has unstored changes, so the file must be unchanged even without a write lock."""


class LockSet(Lenient, frozen=True, tag=15):
    """The lock is held, or queued under a ticket."""

    view: int
    inode: int
    granted: bool
    ticket: int = 0
    """The place in the queue, unless granted. `WaitLocks` reports when the wait is over."""


class TestLock(Strict, frozen=True, tag=49):
    """F_GETLK: find a conflicting lock without setting one. Reply: LockConflict."""

    __test__ = False  # a name that pytest would collect

    at: At
    session: int
    kind: int
    owner: int
    write: bool
    start: int = 0
    length: int = TO_THE_END
    polls: Annotated[bool, since(CACHED_LOCKS_FORMAT)] = False
    """At a cached lock, fail with LockCached instead of waiting in the cluster."""


class LockConflict(Lenient, frozen=True, tag=27):
    """The conflicting lock with the smallest start. Queued requests do not count."""

    held: bool
    """False if the lock is free; the other fields are then unused."""
    write: bool = False
    start: int = 0
    length: int = TO_THE_END
    session: int = 0
    owner: int = 0
    pid: int = 0


class LockWait(Strict, frozen=True):
    """A place in a queue, as returned in `LockSet`."""

    view: int
    inode: int
    owner: int
    ticket: int


class WaitLocks(Strict, frozen=True, tag=50):
    """Return which of a session's waits are over. Reply: LocksWaited.

    Over RPC, the answer comes when at least one wait is over, when the session asks again, or at
    the deadline (DeadlineExceeded). The read can be repeated safely, because it changes nothing.
    """

    session: int
    waits: tuple[LockWait, ...]
    """At most LOCKS_PER_SESSION_MAX."""


class LockOutcome(Lenient, frozen=True):
    """A wait that is over."""

    ticket: int
    granted: bool
    """False if the inode no longer exists; its locks are gone too."""


class LocksWaited(Lenient, frozen=True, tag=28):
    """The waits that are over."""

    over: tuple[LockOutcome, ...]
