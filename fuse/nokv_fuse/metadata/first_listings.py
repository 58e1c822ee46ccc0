"""Postpones the requests for delegations while a program lists directories for the first time.

Each delegation costs a commit and some reads, and saves `ls -lR` or `find` nothing in its first
run. These are step functions: callers pass the time.
"""

from __future__ import annotations

from typing import Final

from nokv.types.values import At
from nokv_fuse.metadata.delegations import NOTED_MAX

WALK_NS: Final = 250_000_000
"""A walk has ended if no directory has had its first listing for so long."""

POSTPONED_MAX: Final = 256
"""Directories that the mount asks for after a walk. The others wait for their next use."""


class FirstListings:
    """The listed directories, and those that wait for the end of a walk."""

    def __init__(self) -> None:
        self.until_ns = 0
        """The end of the last walk."""
        self.postponed: Final[dict[At, None]] = {}
        self._listed: set[At] = set()

    def listed(self, at: At, now_ns: int) -> None:
        """Note the start of a listing."""
        if at not in self._listed:
            if len(self._listed) >= NOTED_MAX:
                self._listed.clear()
            self._listed.add(at)
            self.until_ns = now_ns + WALK_NS

    def postpone(self, at: At, now_ns: int) -> bool:
        """Return whether the request for a directory has to wait, and note it if so."""
        if now_ns >= self.until_ns:
            return False
        if len(self.postponed) < POSTPONED_MAX:
            self.postponed[at] = None
        return True
