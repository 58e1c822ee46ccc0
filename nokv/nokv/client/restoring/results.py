"""The result of a restore."""

from __future__ import annotations

from typing import NamedTuple


class Restored(NamedTuple):
    """How many names a restore has changed. A directory that went to the trash counts once."""

    added: int = 0
    replaced: int = 0
    """Their previous contents are in the trash."""
    removed: int = 0
    """They did not exist then, and are in the trash."""
    adjusted: int = 0
    """Only their owner, mode, time or extended attributes differed."""
