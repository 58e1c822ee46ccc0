"""Scheduled snapshots: commands and replies (docs/reference/rules.md: Schedules)."""

from __future__ import annotations

from typing import ClassVar, Final

from nokv.types.formats import SCHEDULE_FORMAT
from nokv.types.values import At, Lenient, Strict, text_of

MINUTE_NS: Final = 60 * 10**9

PERIODS_NS: Final = {
    "minutely": MINUTE_NS,
    "hourly": 60 * MINUTE_NS,
    "daily": 24 * 60 * MINUTE_NS,
    "weekly": 7 * 24 * 60 * MINUTE_NS,
}

Counts = tuple[int, int, int, int]
"""How many snapshots are retained for each of PERIODS_NS."""

LATE_NS: Final = MINUTE_NS
"""A schedule that has been due for longer is reported as late."""

SCHEDULED_PREFIX: Final = "auto-"


def scheduled_name(wall_ns: int, snapshot: int) -> str:
    """Return a name such as `auto-20261230-1405-812`: the time in UTC, and the snapshot's id."""
    day, minute = divmod(max(0, wall_ns) // MINUTE_NS, 24 * 60)
    year, month = 1970, 0
    while True:  # the state machine must not import a module with a clock
        is_leap = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
        days = (31, 28 + is_leap, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)[month]
        if day < days:
            date = f"{year}{month + 1:02}{day + 1:02}"
            return f"{SCHEDULED_PREFIX}{date}-{minute // 60:02}{minute % 60:02}-{snapshot}"
        day -= days
        year, month = divmod(12 * year + month + 1, 12)


class SetSchedule(Strict, frozen=True, tag=120):
    """Create a directory's schedule with its first snapshot, or change its counts. Result: Done."""

    SINCE: ClassVar[int] = SCHEDULE_FORMAT

    at: At
    path: bytes
    """As in SnapshotCreate."""
    counts: Counts


class RemoveSchedule(Strict, frozen=True, tag=121):
    """Remove a schedule. Its snapshots remain. Result: Done."""

    SINCE: ClassVar[int] = SCHEDULE_FORMAT

    number: int


class RunSchedule(Strict, frozen=True, tag=122):
    """Take the snapshot that is due, if there is one; internal. Result: Done."""

    SINCE: ClassVar[int] = SCHEDULE_FORMAT

    number: int


class ListSchedules(Strict, frozen=True, tag=120):
    """List a page of schedules, sorted by number. Reply: SchedulesReply."""

    after: int = 0
    limit: int = 256


class ScheduleInfo(Lenient, frozen=True):
    """A schedule of snapshots."""

    number: int
    """The version that created it."""
    path: bytes
    """The present path of its directory, or the last known one."""
    view: int
    inode: int
    """The directory; 0 if it is gone, or closed to the caller."""
    maker: int
    """uid of the user who set it."""
    minutely: int
    hourly: int
    daily: int
    weekly: int
    state: str
    """`active`; `gone`: the directory was removed; `denied`: the maker does not own it any more;
    `late`: a limit or a full disk prevents the snapshot that is due."""
    snapshots: tuple[str, ...]
    """The names of its snapshots, oldest first."""

    @property
    def path_text(self) -> str:
        """The path as `str`."""
        return text_of(self.path)


class SchedulesReply(Lenient, frozen=True, tag=120):
    """A page."""

    rows: tuple[ScheduleInfo, ...]
    more: bool
