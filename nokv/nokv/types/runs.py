"""The commands that work in a clone, and their outcome (docs/reference/rules.md: Runs)."""

from __future__ import annotations

from typing import ClassVar

from nokv.types.formats import WORK_FORMAT
from nokv.types.values import At, Lenient, Strict


class BeginWork(Strict, frozen=True, tag=133):
    """Record that a command, which holds a shared flock of a clone, has begun. Result: Done."""

    SINCE: ClassVar[int] = WORK_FORMAT

    root: At
    command: bytes = b""
    is_sandboxed: bool = False
    """Mark the clone for ever."""


class EndWork(Strict, frozen=True, tag=134):
    """Record the exit code of a command that has worked in a clone. Result: Done."""

    SINCE: ClassVar[int] = WORK_FORMAT

    root: At
    exit_code: int


class GetWork(Strict, frozen=True, tag=135):
    """Return what a clone has recorded about its commands. Reply: WorkReply."""

    at: At


class WorkReply(Lenient, frozen=True, tag=135):
    """The commands of a clone."""

    is_running: bool
    """A session holds a shared flock of its root."""
    begun: int = 0
    exit_code: int | None = None
    """Of the command that ended last; None if a command has not ended."""
    is_sandboxed: bool = False
    is_merged: bool = False
    command: bytes = b""
    """The newest command line; only for the user who ran it, and root."""
