"""Reads for `nokv gc`: what waits for garbage collection, and why."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, ClassVar

from nokv.types.formats import RETENTION_FORMAT, since
from nokv.types.streams import Retention
from nokv.types.values import Lenient, Strict

ROWS_COUNTED_MAX = 8_192
"""Maximum number of rows counted for one answer. A count with this value means "at least"."""


class Why(IntEnum):
    """Why a row of the drop queue cannot be collected yet. `by`, `at` and `name` give details."""

    SNAPSHOT = 1
    """Snapshot `name` holds version `at`."""
    CLONE = 2
    """View `by` was cloned from version `at`."""
    SESSION_PIN = 3
    """Session `by` has pinned version `at`."""
    BACKUP = 4
    """Backup `name` holds version `at`, or ended less than the grace period ago."""
    LEASE = 5
    """Session `by` has leased the body as of version `at`."""
    FLOOR = 6
    """Session `by` may still read versions from `at` on."""
    GRACE = 7
    """The grace period ends at cluster time `at`, in ns."""
    FOREIGN = 8
    """The restored volume is not adopted, so the original may need data created up to version `at`.
    """
    SHARED = 9
    """Other files share `at` of its objects. An object is deleted with its last hold."""
    DRILL = 10
    """A cluster was restored from the continuous backup at version `at`. The client adds the text
    as `name`."""
    HISTORY = 11
    """Continuous backup reaches back to a state that needs it, until cluster time `at`."""
    WORKSPACE_HISTORY = 12
    """View `by` has the moment `at`."""


class Reason(Lenient, frozen=True):
    """One reason why a row must wait. A row without reasons is collected in the next round."""

    why: int
    """Why."""
    by: int = 0
    at: int = 0
    name: str = ""
    is_ended: bool = False
    """The backup was deleted, so its pins end by themselves."""


class GetPendingDrops(Strict, frozen=True, tag=53):
    """Return a page of the drop queue with the reasons for each row. Reply: PendingDropsReply."""

    after: int = 0
    """The last row of the previous page."""
    limit: int = 256
    grace_ns: int = 0
    """The collector's grace period (`worker.grace_ms`), which is not part of the state."""
    retention: Annotated[Retention, since(RETENTION_FORMAT)] = Retention()


class PendingDrop(Lenient, frozen=True):
    """Released holds of a whole body, or of the parts that one chunk lost."""

    drop: int
    view: int
    inode: int
    body: int
    """0 means all bodies of the view."""
    chunk: int
    """-1 means the whole body."""
    born: int
    death: int
    cluster_ns: int
    """Cluster time at which the holds were released."""
    objects: int
    """Number of objects; for a whole body, only those of its first chunks."""
    size_bytes: int
    """Total size of these objects."""
    reasons: tuple[Reason, ...]


class PendingDropsReply(Lenient, frozen=True, tag=31):
    """A page, oldest first."""

    rows: tuple[PendingDrop, ...]
    more: bool
    after: int
    cluster_ns: int


class ListEndedPins(Strict, frozen=True, tag=138):
    """List a page of the deleted pins that no retained state has. Reply: EndedPinsReply."""

    after: bytes
    retention: Retention


class EndedPinsReply(Lenient, frozen=True, tag=138):
    """A page."""

    pins: tuple[bytes, ...]
    more: bool
    after: bytes


class ForgetPins(Strict, frozen=True, tag=139):
    """Delete the records that `ListEndedPins` has returned; internal. Result: Done."""

    SINCE: ClassVar[int] = RETENTION_FORMAT

    pins: tuple[bytes, ...]


class GetWaiting(Strict, frozen=True, tag=54):
    """Return how much work is pending, by kind. Reply: WaitingReply.

    Counts at most ROWS_COUNTED_MAX jobs.
    """


class WaitingReply(Lenient, frozen=True, tag=32):
    """Numbers of pending rows. All are exact and O(1), except `jobs_by_kind` and `views_dead`."""

    drops: int
    history: int
    jobs: int
    sessions: int
    """Live sessions and tombstones."""
    snapshots: int
    jobs_by_kind: dict[str, int]
    """Keys: tree, unpin, session, view."""
    views_dead: int
    """Removed views that still have dependents."""
    cluster_ns: int


class WhySession(IntEnum):
    """Why a session or its tombstone is still stored."""

    ALIVE = 1
    """Alive, without abandoned uploads."""
    ABANDONED = 2
    """Alive, with abandoned uploads that wait for the grace period or the sweep after it. The time
    is that of the newest abandoned upload; older ones are collected earlier."""
    GRACE = 3
    """Dead, but one of its PUTs may still arrive."""
    ANSWERS = 4
    """Dead, but its tombstone answers retries until `until_cluster_ns`."""
    SWEEP = 5
    """Dead and old enough. It is removed once a full listing finds none of its objects."""


class ListWaitingSessions(Strict, frozen=True, tag=55):
    """List a page of sessions and tombstones with their reasons. Reply: WaitingSessionsReply."""

    after: int = 0
    limit: int = 256
    grace_ns: int = 0


class WaitingSession(Lenient, frozen=True):
    """A session or tombstone."""

    session: int
    why: int
    """WhySession."""
    until_cluster_ns: int
    """When the wait ends; 0 if that does not depend on time."""
    abandoned: int
    """Number of uploads that were never published, including those whose objects are already
    deleted."""
    pins: int
    leases: int
    stages: int
    floor: int
    """The oldest read version of a live session. Data deleted after it is retained."""


class WaitingSessionsReply(Lenient, frozen=True, tag=33):
    """A page."""

    rows: tuple[WaitingSession, ...]
    more: bool
    cluster_ns: int


class GcTotals(Lenient, frozen=True):
    """Totals of one worker since its start."""

    rounds: int = 0
    """Completed rounds of collection."""
    failures: int = 0
    """Failed rounds."""
    rows: int = 0
    """Collected rows of the drop queue; a large row counts once per step."""
    objects: int = 0
    """Deleted objects of released holds."""
    size_bytes: int = 0
    """Their total size."""
    orphans: int = 0
    """Deleted objects of abandoned uploads."""
    orphan_bytes: int = 0
    sessions: int = 0
    """Removed session tombstones."""
    packs: int = 0
    """Rewritten packs."""
