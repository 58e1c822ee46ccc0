"""Continuous backup: its switch, and the log entries that it writes to the bucket."""

from __future__ import annotations

from typing import ClassVar, Final

from nokv.types.formats import STREAM_FORMAT
from nokv.types.values import Strict

BEHIND_S: Final = 30.0
"""From this lag on, the node reports a problem."""


class SetStreaming(Strict, frozen=True, tag=115):
    """End the present stream of continuous backup, in shard 0. Result: Done."""

    SINCE: ClassVar[int] = STREAM_FORMAT

    is_on: bool
    """Whether a new stream begins."""
    if_unset: bool = False
    """Do nothing if an earlier command has set the switch."""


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


def held_for(copies: tuple[str, ...]) -> str:
    """Return why nothing is collected while these clusters exist, and how that ends."""
    return (
        f"nothing is collected, because cluster {', '.join(copies)} was restored from the"
        f" continuous backup. Once it is gone: nokv backup release --gone {copies[0]}"
    )
