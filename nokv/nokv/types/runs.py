"""The commands that work in a clone, and their outcome (docs/reference/rules.md: Runs)."""

from __future__ import annotations

from typing import ClassVar, Final

from nokv.types.formats import WORK_FORMAT
from nokv.types.values import At, Lenient, Strict

COPY_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,49}"

START_PREFIX: Final = "start+"
"""With the view of an expired private copy, the name of the snapshot with which it began."""

SWEEP_NS: Final = 86_400 * 10**9
"""The time that the worker has to move an expired copy to the trash."""

RESTORED_NS: Final = 7 * 86_400 * 10**9
"""The lease of a copy that has returned from the trash."""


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
