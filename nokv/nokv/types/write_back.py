"""Write-back: its read and its limits (docs/reference/rules.md: Write-back).

While the writes of a view are delegated, only the holder changes it. So the holder answers from
memory, and sends its changes in batches. The commands are in `commands.py`.
"""

from __future__ import annotations

from typing import Final

from nokv.types.limits import ATOMIC_MAX
from nokv.types.shards import SHARD_BITS
from nokv.types.values import At, Lenient, Strict

STEPS_MAX: Final = ATOMIC_MAX
"""Steps of one `Replay`."""

INODES_MAX: Final = 2**20
"""Inode numbers of one delegation. Unused ones are lost, so ask for few at first."""

GRANTED_INODES_MAX: Final = 2 ** (SHARD_BITS - 1)
"""A shard grants only from the first half of its inode numbers; other commands need the rest."""


class GetWriteBack(Strict, frozen=True, tag=66):
    """Return the write-back state of the view that an address lies in. Reply: WriteBackReply."""

    at: At


class WriteBackReply(Lenient, frozen=True, tag=42):
    """The write-back state of a view."""

    is_root: bool
    """The address leads to the root of a view other than the live tree."""
    is_held: bool
    """A session that has not ended holds the delegation."""
    is_incomplete: bool
    """Changes may be missing: the view is marked, or its holder's session has ended."""
    is_wanted: bool = False
    """A command waits for the delegation."""
