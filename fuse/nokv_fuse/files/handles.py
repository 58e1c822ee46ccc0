"""The handles of an open file and the locks of its programs: plain data with step functions.

A WRITE does not say which lock covers it. So the locks of a file cover all of it, and every write
to it counts as written under them.

| state | unpublished changes | ends with |
|---|---|---|
| free | continue in the next session of the mount | `grant`: locked |
| locked | belong to the session that holds the locks | `end`: free |

The locked state ends after the last `release`, or if the next session cannot reclaim the locks. In
the second case, the handles that locked or wrote the file are of no use any more: their programs
still believe that they hold a lock, which another machine may have.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable
from math import inf
from typing import Final

from msgspec import Struct

from nokv.types.locks import CACHE_QUIET_S, HeldRange, LockKind
from nokv_fuse.values import Lock

GUARD: Final = Lock(LockKind.RECORD, 0, 1 << 62, (1 << 62) + 1)
"""The lock with which a mount reserves a file for its own programs."""

USERS_MAX: Final = 1024

OFTEN_S: Final = 1.0
"""A file gets a cached lock at the third record lock within this time."""


class Handle(Struct, eq=False):
    """One open(2) of a file."""

    number: int
    node: int
    generation: int
    """The file's generation when it was opened."""
    reads: bool
    writes: bool
    """Whether its close publishes the file."""
    error: OSError | None = None
    """A failed publish, for the next calls that can report it."""
    was_reported: bool = False
    lost: OSError | None = None
    """The same, for the next fsync(2) or close(2): a program may take the error of a write(2) for
    one about its own bytes, and repeat it."""
    has_failed: bool = False
    """Whether it ever had such an error. A crash may swallow the reply that reports it."""
    lock_owners: set[int] = set()
    """Owners of record locks that were set through this handle. After its last close, only that of
    open file description locks is left."""
    lost_lock: bool = False
    """Whether one of its locks has expired. All further requests then fail."""
    is_overtaken: bool = False
    """Whether its file has lost a write lock. Its program may have set that through another handle,
    so it changes nothing until it gets a lock itself."""
    is_replaced: bool | None = None
    """Whether the file lost its name because a directory above was replaced; None: unknown."""
    top: tuple[int, int] | None = None
    """View and inode of the mount's root at the open, if the mount has another root by now."""
    checked_s: float = -inf
    """When a write last found the directory of the file, which has no name (monotonic)."""
    is_logged: bool = False
    """Whether the loss of its writes was logged."""
    executes: bool = False
    """Whether execve(2) has opened it."""
    uid: int = 0
    """The user who has opened it for writing."""

    def check_lock(self, *, writes: bool = False) -> None:
        """Raise EIO if it has lost a lock, which another machine may hold."""
        if self.lost_lock or (writes and self.is_overtaken):
            message = "the session that held the file's locks has ended: open the file again"
            raise OSError(errno.EIO, message)

    def check_write(self) -> None:
        """Raise the error of a failed publish, twice. `check` raises it again.

        If the request was a later part of a write(2), its program only gets a short count, and
        continues with another call.
        """
        error = self.error
        if error is not None:
            if self.was_reported:
                self.error = None
            self.was_reported = True
            raise error

    def fail(self, error: OSError) -> None:
        """Note a failed publish."""
        self.error = self.lost = error
        self.was_reported, self.has_failed = False, True

    def check(self) -> None:
        """Raise the error of a failed publish, once."""
        error, self.error, self.lost = self.lost, None, None
        if error is not None:
            raise error


class Locks(Struct):
    """The locks of one file. Ranges of one owner are disjoint, and joined if they touch."""

    held: list[Lock] = []
    users: set[int] = set()
    """The handles that locked or wrote the file since it was free."""
    guarded: bool = False
    """Whether the mount holds the cluster's GUARD lock, and so grants locks locally."""
    uids: dict[int, int] = {}
    """The user of each recent owner, for `nokv locks`."""

    def note_user(self, owner: int, uid: int) -> None:
        """Remember the user of an owner that asks for a lock."""
        if len(self.uids) >= USERS_MAX:
            del self.uids[next(iter(self.uids))]
        self.uids[owner] = uid

    def ranges(
        self, locks: Iterable[Lock], kind: LockKind, *, with_users: bool
    ) -> tuple[HeldRange, ...]:
        """Return the locks of a kind in the form that the cluster gets."""
        uids = self.uids if with_users else {}
        return tuple(
            HeldRange(one.owner, one.write, one.start, one.length, one.pid, uids.get(one.owner))
            for one in locks
            if one.kind == kind
        )

    def conflict(self, wanted: Lock) -> Lock | None:
        """Return a conflicting lock of another program of this mount, or None."""
        others = (one for one in self.held if one.overlaps(wanted) and one.owner != wanted.owner)
        return next((one for one in others if one.write or wanted.write), None)

    def owns(self, lock: Lock, *, write: bool = False) -> bool:
        """Return whether the owner holds a lock in the range; with `write`: an exclusive one."""
        own = (one for one in self.held if one.overlaps(lock) and one.owner == lock.owner)
        return any(one.write or not write for one in own)

    def is_last(self, lock: Lock) -> bool:
        """Return whether nobody holds a lock after the owner's release of a range."""
        own = (lock.kind, lock.owner)
        return all(
            (one.kind, one.owner) == own and lock.start <= one.start and one.end <= lock.end
            for one in self.held
        )

    def grant(self, lock: Lock, user: int) -> None:
        """Add a lock, or convert what its owner already holds in the range."""
        start, end = lock.start, lock.end
        for one in self.held:
            same = (one.kind, one.owner, one.write) == (lock.kind, lock.owner, lock.write)
            if same and one.start <= lock.end and lock.start <= one.end:
                start, end = min(start, one.start), max(end, one.end)
        joined = lock._replace(start=start, end=end)
        self.release(joined)
        self.held.append(joined)
        self.users.add(user)

    def release(self, lock: Lock) -> None:
        """Remove the owner's locks in a range."""
        left: list[Lock] = []
        for one in self.held:
            if one.owner != lock.owner or not one.overlaps(lock):
                left.append(one)
                continue
            if one.start < lock.start:
                left.append(one._replace(end=lock.start))
            if lock.end < one.end:
                left.append(one._replace(start=lock.end))
        self.held = left

    def end(self) -> set[int]:
        """Return to the free state, and return the handles that used the locks."""
        users, self.users = self.users, set()
        self.held.clear()
        self.guarded = False
        return users


class LockHistory(Struct):
    """The recent record locks of a file, which decide whether it gets a cached lock."""

    asked_s: tuple[float, float] = (-inf, -inf)
    """The times of the last two requests."""
    written_s: float = -inf
    """The time of the last request for a write lock."""
    quiet_until_s: float = -inf

    def note(self, now_s: float, *, write: bool) -> bool | None:
        """Note a request. Return whether a cached lock should be exclusive; None: get none."""
        first_s, second_s = self.asked_s
        self.asked_s = second_s, now_s
        if write:
            self.written_s = now_s
        if now_s - first_s > OFTEN_S or now_s < self.quiet_until_s:
            return None
        return now_s - self.written_s <= OFTEN_S

    def refused(self, now_s: float) -> None:
        """Note that another machine locks the file too."""
        self.quiet_until_s = now_s + CACHE_QUIET_S
