"""The history of a shard: commands and replies (docs/reference/rules.md: Recent states).

A *moment* is a version of a whole shard that remains readable for a while without a snapshot. Reads
and copies name it as `at_version`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import ClassVar, Final

from nokv.types.formats import GIVE_UP_FORMAT, HISTORY_FORMAT
from nokv.types.values import At, Attr, Lenient, Strict

MINUTE_NS: Final = 60 * 10**9
HOUR_NS: Final = 60 * MINUTE_NS
PERIOD_NS_MIN: Final = 10**8

MINUTES: Final = 15
HOURS: Final = 24
"""A shard keeps the moments that were current in so many minutes, and at so many full hours."""

BUDGET_BYTES_MIN: Final = 1 << 30
BUDGET_FILES_MIN: Final = 100_000
"""The least budget of a view. Its moments without large bodies get this much in addition."""

HELD_MOMENTS_MAX: Final = 64
HOLDS_MAX: Final = 4096
HOLDS_PER_SESSION_MAX: Final = 256

FLOORS_MAX: Final = 32
"""Limit of views in one `TrimMoments`."""

GIVEN_UP_MAX: Final = 128
"""Limit of bodies in one `GiveUpBodies`."""


class SetHistory(Strict, frozen=True, tag=211):
    """Set whether a shard records moments. Turning it off ends all of them. Result: Done."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    is_on: bool
    minute_ns: int = MINUTE_NS
    hour_ns: int = HOUR_NS
    """Tests shorten both."""


class RecordMoment(Strict, frozen=True, tag=212):
    """Keep the current state as a moment, and end the expired ones. Result: Done.

    It takes two versions. The moment has the first one, which therefore no pin can have.
    """

    SINCE: ClassVar[int] = HISTORY_FORMAT


class TrimMoments(Strict, frozen=True, tag=213):
    """End the expired moments, and the oldest ones of some views; internal. Result: Done."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    floors: tuple[tuple[int, int], ...] = ()
    """(view, version below which it gives up its moments). Recent and held ones stop that."""
    end_oldest: bool = False
    """A disk is nearly full: end the oldest moment, even if it is recent or held."""


class RemovedBody(Strict, frozen=True):
    """The former contents of a file, which wait for the collector."""

    SINCE: ClassVar[int] = GIVE_UP_FORMAT

    drop: int
    """The number of its row in the collector's queue."""
    view: int
    inode: int
    body: int


class GiveUpBodies(Strict, frozen=True, tag=226):
    """Let old moments list these files without their contents; internal. Result: Done.

    It skips a body that a pin shows, or a moment that `TrimMoments` could not end.
    """

    SINCE: ClassVar[int] = GIVE_UP_FORMAT

    bodies: tuple[RemovedBody, ...]


class HoldMoment(Strict, frozen=True, tag=214):
    """Keep a moment for an address and the views below it while the session lives. Result: Done."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    at: At
    version: int


class ReleaseMoment(Strict, frozen=True, tag=215):
    """End a hold of this session, if it still exists. Result: Done."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    hold: int
    """The version of its `HoldMoment`."""


class HistoryChange(IntEnum):
    """What `ChangeHistory` does."""

    FORGET = 0
    OFF = 1
    """Forget, and keep no further moments."""
    ON = 2


class ChangeHistory(Strict, frozen=True, tag=216):
    """End the moments of a view, even held ones, or switch them off or on. Result: Done."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    root: At
    change: int
    """HistoryChange."""
    version: int = 0
    """For a removed view: its newest moment, at which `root` is resolved."""


class ListMoments(Strict, frozen=True, tag=217):
    """List what a path was at each moment that the caller may read. Reply: MomentsReply."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    at: At
    after: int = 0


class Moment(Lenient, frozen=True):
    """A path at one time of its history."""

    version: int
    wall_ns: int
    attr: Attr | None = None
    """None if the path did not exist."""
    entries: int = 0
    size_bytes: int = 0
    """The size of a file; for a directory, the usage below it if the caller may list it."""


class MomentsReply(Lenient, frozen=True, tag=217):
    """A page, oldest first."""

    rows: tuple[Moment, ...]
    more: bool
    after: int
    is_on: bool
    """Whether the shard and the path's workspace keep further moments."""


class ListRetained(Strict, frozen=True, tag=218):
    """List how far the history of each view reaches, and what it retains. Reply: RetainedReply."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    after: bytes = b""


class Retained(Lenient, frozen=True):
    """The history of one workspace. If it spans pages, add up its bytes and files."""

    view: int
    path: bytes
    is_removed: bool
    is_on: bool
    oldest_wall_ns: int
    """0 without history."""
    size_bytes: int = 0
    files: int = 0
    """Removed and overwritten contents that only history retains. Shared ones count in full."""


class RetainedReply(Lenient, frozen=True, tag=218):
    """A page."""

    rows: tuple[Retained, ...]
    more: bool
    after: bytes


class GetHistorySetting(Strict, frozen=True, tag=219):
    """Return the last `SetHistory` of a shard. Reply: HistorySetting."""

    SINCE: ClassVar[int] = HISTORY_FORMAT


class HistorySetting(Lenient, frozen=True, tag=219):
    """As in `SetHistory`."""

    is_on: bool
    minute_ns: int
    hour_ns: int
