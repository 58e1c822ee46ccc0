"""Which directories the cluster has delegated to this mount, and when their memory may be used.

Nobody else changes a delegated directory until the mount has dropped it or has lost its lease.
These are step functions: callers pass the time of a clock that runs during suspend.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

from nokv.types.delegations import (
    BRIEF_LEASE_S,
    LEASE_S,
    NAME_LATE_S,
    NAME_LEASE_S,
    QUIET_S,
    REPORTED_NAMES_MAX,
    DelegationReply,
    Name,
)
from nokv.types.values import At, Attr
from nokv.wire.rpc import PollRecalls, RecallsReply

LEASE_NS: Final = int(LEASE_S * 1e9)
BRIEF_NS: Final = int(BRIEF_LEASE_S * 1e9)
NAME_LEASE_NS: Final = int(NAME_LEASE_S * 1e9)
LATE_NS: Final = int(NAME_LATE_S * 1e9)
QUIET_NS: Final = int(QUIET_S * 1e9)
REFUSED_MAX_NS: Final = 60_000_000_000

USE_NS: Final = 50_000_000
IDLE_NS: Final = 10_000_000_000
"""Each use lets the mount poll for USE_NS longer, up to IDLE_NS ahead. So polls cost the leader
about as much as the saved reads at worst, and an idle mount delays no writer."""

MISSES_MIN: Final = 2
"""Reads about a directory after which the mount asks for it."""

NOTED_MAX: Final = 4096
"""Directories whose misses are counted, and those that the mount does not ask for."""


class Grant(Struct, eq=False):
    """One delegation, from before the request until its recall."""

    at: At
    path: At
    """The address whose names it covers."""
    attr: Attr | None = None
    """None if the directory's permissions are unknown."""
    has_times: bool = True
    """Whether the times and counts in `attr` are current too."""
    since: int = 0
    """The version at which the cluster has confirmed the delegation; 0 until then."""
    emptied: int = 0
    """The tick of `HeldDirectories` from which replies may be kept."""
    missed: int = 0
    """A measure of the reads that its whole listing would have saved."""
    is_loading: bool = False


class Delegations:
    """The delegations of one holder.

    Args:
        holder: its random number.
        limit: of delegations. The oldest one makes room.
        drop: removes what is kept of a directory.
    """

    def __init__(self, holder: int, limit: int, drop: Callable[[At], None]) -> None:
        self.holder = holder
        self.cursor = 0
        """All recalls up to this version were dropped."""
        self._limit = limit
        self._drop = drop
        self._grants: dict[At, Grant] = {}
        self._by_path: dict[tuple[int, int, tuple[bytes, ...]], Grant] = {}
        self._misses: dict[At, tuple[int, int]] = {}
        """Of directories without a grant: the number of reads, and their sum for `Grant.missed`."""
        self._quiet: dict[At, tuple[int, int]] = {}
        """Directories that are being changed: until when the mount does not ask, and how long."""
        self._names: dict[Name, int] = {}
        """The names that the kernel has got from memory, in the order of their ends."""
        self._was_recalled = False
        """Whether the next poll acknowledges a recall."""
        self._lease_until_ns = 0
        self._length_ns = LEASE_NS
        """Of the lease that the last poll has asked for."""
        self._busy_until_ns = 0
        self._is_resumed = False
        """Whether the last poll has ended a pause, so that reads may be waiting for its lease."""
        self._polls = 0

    def __len__(self) -> int:
        """Return the number of delegations."""
        return len(self._grants)

    # ------------------------------------------------------------ using memory

    def granted(self, at: At) -> Grant | None:
        """Return the delegation of the directory at a handle or a whole path.

        Take it before a read is sent, and keep the reply only if `is_current`.
        """
        grant = self._by_path.get((at.view, at.inode, at.path)) if at.path else self._grants.get(at)
        return None if grant is None or not grant.since else grant

    def get(self, at: At) -> Grant | None:
        """Return the delegation of a handle, even if it is not confirmed yet."""
        return self._grants.get(at)

    def below(self, top: At) -> Iterator[At]:
        """Yield the directories at and below a whole path."""
        depth = len(top.path)
        return (at for at, grant in self._grants.items() if grant.path.path[:depth] == top.path)

    def is_current(self, grant: Grant) -> bool:
        """Return whether no recall has ended a delegation."""
        return self._grants.get(grant.at) is grant

    def has_lease(self, now_ns: int) -> bool:
        """Note a use, and return whether memory may answer now."""
        earned_ns = min(self._busy_until_ns + USE_NS, now_ns + IDLE_NS)
        self._busy_until_ns = max(earned_ns, now_ns + NAME_LEASE_NS + LATE_NS)
        return now_ns < self._lease_until_ns

    def is_leased(self, now_ns: int) -> bool:
        """Return what `has_lease` would, without counting a use."""
        return now_ns < self._lease_until_ns

    def lease_name(self, directory: At, name: bytes, now_ns: int) -> bool:
        """Return whether the kernel may keep a name. After a recall, `poll` reports it."""
        self._end_names(now_ns)
        key, until_ns = (directory.view, directory.inode, name), now_ns + NAME_LEASE_NS
        if until_ns + LATE_NS > self._lease_until_ns or len(self._names) >= REPORTED_NAMES_MAX:
            return False
        self._names.pop(key, None)
        self._names[key] = until_ns
        return True

    def _end_names(self, now_ns: int) -> None:
        while self._names and self._names[oldest := next(iter(self._names))] + LATE_NS <= now_ns:
            del self._names[oldest]

    # ------------------------------------------------------------ asking

    def missed(self, at: At, weight: int, now_ns: int) -> bool:
        """Count a read about a directory without a grant. Return whether to ask for one."""
        if self.is_quiet(at, now_ns) or (at in self._grants and not self._grants[at].since):
            return False
        reads, total = self._misses.pop(at, (0, 0))
        if len(self._misses) >= NOTED_MAX:
            self._misses.clear()
        self._misses[at] = reads + 1, total + weight
        return reads + 1 >= MISSES_MIN

    def is_quiet(self, at: At, now_ns: int) -> bool:
        """Return whether a directory was changed or refused a moment ago."""
        return now_ns < self._quiet.get(at, (0, 0))[0]

    def back_off(self, at: At, now_ns: int, *, doubles: bool = False) -> None:
        """Do not ask for a directory for a while, or for twice as long as the last time."""
        if len(self._quiet) >= NOTED_MAX and at not in self._quiet:
            self._quiet.clear()
        last_ns = self._quiet.get(at, (0, 0))[1] if doubles else 0
        length_ns = min(max(QUIET_NS, 2 * last_ns), REFUSED_MAX_NS)
        self._quiet[at] = now_ns + length_ns, length_ns

    def begin(self, at: At, path: At) -> Grant:
        """Note a directory before the cluster is asked, so that a recall can cross the reply."""
        self.end(at)
        if len(self._grants) >= self._limit:
            self.end(next(iter(self._grants)))
        grant = self._grants[at] = Grant(at, path, missed=self._misses.pop(at, (0, 0))[1])
        return grant

    def confirm(self, grant: Grant, reply: DelegationReply, version: int) -> bool:
        """Apply the cluster's reply about a delegation. Return whether the mount holds it."""
        attr, path = reply.attr, grant.path
        if not (reply.is_held and self.is_current(grant) and At(attr.view, attr.inode) == grant.at):
            return False
        grant.attr, grant.since = attr, version
        self._by_path[path.view, path.inode, path.path] = grant
        return True

    def end(self, at: At) -> bool:
        """Drop a delegation with its memory. Return whether there was one."""
        grant = self._grants.pop(at, None)
        if grant is not None:
            key = grant.path.view, grant.path.inode, grant.path.path
            if self._by_path.get(key) is grant:
                del self._by_path[key]
            self._drop(at)
        return grant is not None

    def restart(self, holder: int) -> None:
        """Become another holder, without delegations or lease."""
        self.holder, self._lease_until_ns = holder, 0
        for at in list(self._grants):
            self.end(at)

    # ------------------------------------------------------------ polls

    def poll(
        self, now_ns: int, *, is_last: bool = False, may_be_brief: bool = False
    ) -> PollRecalls:
        """Return the next poll. If the mount is idle, that is the last one, and the lease ends.

        With `may_be_brief`, a mount that is seldom used asks for a lease that needs no last poll.
        """
        self._polls += 1
        self._length_ns = LEASE_NS
        is_resumed, self._is_resumed = self._is_resumed, False
        if is_last or (now_ns > self._busy_until_ns and not is_resumed):
            self._lease_until_ns = 0
            return PollRecalls(self.holder, self._polls, self.cursor, is_last=True)
        is_sparse = self._lease_until_ns <= now_ns and self._busy_until_ns <= now_ns + BRIEF_NS
        if may_be_brief and is_sparse:
            self._length_ns = BRIEF_NS
            return PollRecalls(self.holder, self._polls, self.cursor, is_brief=True)
        waits = self._lease_until_ns - now_ns > LEASE_NS // 2
        self._end_names(now_ns)
        names = tuple(self._names) if self._was_recalled else ()
        return PollRecalls(self.holder, self._polls, self.cursor, waits, names=names)

    def polled(self, reply: RecallsReply, sent_ns: int) -> list[At]:
        """Drop what was recalled, and renew the lease. Return the dropped directories."""
        named = reply.directories
        self._was_recalled, self._is_resumed = named != (), self._lease_until_ns <= sent_ns
        recalled = list(self._grants) if named is None else [At(*place) for place in named]
        dropped = [at for at in recalled if self.end(at)]
        self.cursor, self._lease_until_ns = reply.version, sent_ns + self._length_ns
        return dropped
