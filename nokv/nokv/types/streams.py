"""Continuous backup: its switch, and the log entries that it writes to the bucket."""

from __future__ import annotations

from typing import ClassVar, Final

from nokv.types.formats import RETENTION_FORMAT, STREAM_FORMAT
from nokv.types.values import Strict

BEHIND_S: Final = 30.0
"""From this lag on, the node reports a problem."""
CLOCKS_APART_NS: Final = 30 * 10**9
"""Replication keeps the times of two leaders within 20 seconds, if most clocks are right."""
NEWEST: Final = 2**63 - 1
"""As the moment of a restore: all that the bucket has."""
COMPLETE: Final = -1
"""As the moment of a restore: the newest one for which the bucket has everything."""


class SetStreaming(Strict, frozen=True, tag=115):
    """End the present stream of continuous backup, in shard 0. Result: Done."""

    SINCE: ClassVar[int] = STREAM_FORMAT

    is_on: bool
    """Whether a new stream begins."""
    if_unset: bool = False
    """Do nothing if an earlier command has set the switch."""


class SetKeep(Strict, frozen=True, tag=136):
    """Set how far continuous backup reaches back, in shard 0. Result: Done."""

    SINCE: ClassVar[int] = RETENTION_FORMAT

    keep_ns: int
    """It reaches back for the grace period if that is longer."""


class AfterCopy(Strict, frozen=True, tag=137):
    """Record that later commands rely on an entry of another shard, as a move does. Result: Done.

    The leader first raises the time of its log to that of the entry, within CLOCKS_APART_NS.
    """

    SINCE: ClassVar[int] = RETENTION_FORMAT

    shard: int
    index: int
    wall_ns: int


class Retention(Strict, frozen=True):
    """The earlier states of a shard whose objects must remain."""

    keep_ns: int = 0
    """All states of this much cluster time."""
    versions: tuple[int, ...] = ()
    """Those that other clusters were restored from."""


class Switch(Strict, frozen=True):
    """Whether continuous backup is on."""

    number: int = 0
    """Increases with each `SetStreaming`, and names the stream; 0 before the first one."""
    is_on: bool = False


class LogEntry(Strict, frozen=True):
    """An applied entry of the log. One that an operator had skipped has the times 0."""

    term: int
    wall_ns: int
    cluster_ns: int
    commands: tuple[bytes, ...]


def held_for(copies: tuple[str, ...], *, is_stopped: bool = False) -> str:
    """Return what these clusters retain, and how that ends."""
    effect = "nothing is collected" if is_stopped else "deleted files may remain in the bucket"
    return (
        f"{effect}, because cluster {', '.join(copies)} was restored from the"
        f" continuous backup. Once it is gone: nokv backup release --gone {copies[0]}"
    )
