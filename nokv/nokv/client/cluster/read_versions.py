"""The versions that a session still reads, which protect their bodies from the collector.

The session reports its oldest read version, which the formats call `floor`. The collector retains
all bodies that were current at that version or later.

- A read in progress holds the newest version known when it began.
- An open file holds the version at which it was opened.
- The floor is the minimum of these, or the newest known version if nothing is held. It never
  decreases.

An old floor stops collection. After `lease_after_ns`, an open file therefore requests a lease on
its own body. Once the lease is applied, the file no longer counts towards the floor. Files open on
the same body and version share a lease.

The session reports floor and leases in numbered frames (`Marks`). The leader logs a frame only if
it differs from the applied one. A lease counts as held once a frame that carries it was applied,
and no frame since the first one omitted it. The end of a lease works in the same way. Until then
each frame differs from the applied one and is logged, so no lease waits forever:

    (no lease) -> sent: until a frame with it is applied -> held: while an open file needs it
               -> left out: until a frame without it is applied -> (no lease)
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from nokv.types.limits import LEASES_MAX
from nokv.types.values import Lease


class Hold:
    """One reader's claim: everything that was current at `version` or later remains readable."""

    __slots__ = ("begun_ns", "lease", "version")

    def __init__(self, version: int, begun_ns: int) -> None:
        self.version = version
        """Never below the reported floor while this hold counts towards it."""
        self.begun_ns = begun_ns
        self.lease: Lease | None = None
        """A lease that can replace this hold, of the same version; None until one exists."""


class ReadVersions:
    """The holds of one session.

    Args:
        floor: the version at which the session was opened.
        lease_after_ns: age at which an open file requests a lease.
    """

    def __init__(self, floor: int, lease_after_ns: int) -> None:
        self.floor = floor
        """The reported floor. It never decreases. Answers at an older version are discarded."""
        self.seen = floor
        """The newest version in any answer; never below `floor`."""
        self._lease_after_ns: Final = lease_after_ns
        self._holds: set[Hold] = set()
        self._sent: dict[Lease, int] = {}
        """Requested leases, with the first frame that carried each."""
        self._held: set[Lease] = set()
        """Leases in the applied frame and in all later ones."""
        self._left: dict[Lease, int] = {}
        """Released leases, with the first frame that omitted each."""

    def note(self, version: int) -> None:
        """Record the version of an answer."""
        self.seen = max(self.seen, version)

    def begin(self, now_ns: int) -> Hold:
        """Return a hold on the newest known version. The caller must `end` it."""
        hold = Hold(self.seen, now_ns)
        self._holds.add(hold)
        return hold

    def move(self, hold: Hold, version: int) -> bool:
        """Move a hold to an answer's version.

        Return False if the answer is older than the floor.
        """
        assert hold in self._holds
        if version < self.floor:
            return False
        self.note(version)
        hold.version = version
        return True

    def end(self, hold: Hold) -> None:
        """Release a hold and its lease."""
        self._holds.discard(hold)

    @contextmanager
    def reading(self, now_ns: int) -> Iterator[Hold]:
        """Hold the newest known version for the duration of a block."""
        hold = self.begin(now_ns)
        try:
            yield hold
        finally:
            self.end(hold)

    def want_lease(self, hold: Hold, view: int, inode: int, body: int) -> None:
        """Name the body of a long-lived hold, so that a lease can replace the hold."""
        assert hold in self._holds
        hold.lease = Lease(view, inode, body, hold.version)

    def marks(self, frame: int, now_ns: int) -> tuple[int, tuple[Lease, ...]]:
        """Return the floor and the leases to report in frame number `frame`."""
        for lease in self._held - {hold.lease for hold in self._holds}:
            self._held.remove(lease)
            self._left[lease] = frame
        room = LEASES_MAX - len(self._sent) - len(self._held)
        self._sent |= dict.fromkeys(self._due(now_ns)[:room], frame)
        leases = {*self._sent, *self._held}
        assert len(leases) <= LEASES_MAX, "more leases than the leader accepts"
        low = min(
            (hold.version for hold in self._holds if not self.leased(hold)), default=self.seen
        )
        assert low >= self.floor, "a hold below the reported floor"
        self.floor = low
        return low, tuple(sorted(leases, key=lambda at: (at.view, at.inode, at.body, at.version)))

    def _due(self, now_ns: int) -> list[Lease]:
        """Return the leases to request, each once, oldest holds first."""
        known = self._sent.keys() | self._held | self._left.keys()
        due = [
            hold
            for hold in self._holds
            if hold.lease is not None
            and hold.lease not in known
            and now_ns - hold.begun_ns >= self._lease_after_ns
        ]
        due.sort(key=lambda hold: hold.begun_ns)
        return list(dict.fromkeys(hold.lease for hold in due if hold.lease is not None))

    def applied(self, frame: int) -> None:
        """Record that frame number `frame` is the last applied one."""
        held = {lease for lease, first in self._sent.items() if first <= frame}
        self._sent = {lease: first for lease, first in self._sent.items() if lease not in held}
        self._held |= held
        self._left = {lease: first for lease, first in self._left.items() if first > frame}

    def leased(self, hold: Hold) -> bool:
        """Return whether the hold's lease is held. It then remains so until the hold ends."""
        return hold.lease in self._held

    @property
    def waiting_for_lease(self) -> bool:
        """Whether a hold waits for its lease, or for the end of an earlier one."""
        return any(hold.lease in self._sent or hold.lease in self._left for hold in self._holds)
