"""Lets write(2) fail when a quota is full.

The mount publishes written bytes later. Many programs ignore the errors of close(2), shells for
example. So close to a limit each write is published before it returns.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.values import At
from nokv_fuse.cluster import Requests
from nokv_fuse.files.memory import Memory

VALID_S: Final = 1.0
"""How long the quota of a directory is cached."""

PATIENCE_S: Final = 0.1
"""How long a write waits for an answer. Without one, nothing limits it."""

DIRECTORIES_MAX: Final = 1024
"""Directories whose answers are remembered."""

NO_LIMIT: Final = sys.maxsize


class Limit(NamedTuple):
    """How many bytes the mount may have accepted in total before a quota is full."""

    until_s: float
    """When the limit expires (monotonic)."""
    n_bytes: int

    def allows(self, total_bytes: int) -> bool:
        """Return whether a total certainly fits now."""
        return total_bytes <= self.n_bytes and time.monotonic() <= self.until_s


UNKNOWN: Final = Limit(0.0, -1)


class Quotas:
    """The room below the quotas, for all files of a mount.

    Args:
        requests: asks the cluster.
        memory: knows what is not published yet.
    """

    def __init__(self, requests: Requests, memory: Memory) -> None:
        self._requests = requests
        self._memory = memory
        self._accepted_bytes = 0
        """Everything that programs have written so far."""
        self._own: dict[At, Limit] = {}
        """The limit of each directory's own quota."""
        self._limits: dict[int, Limit] = {}
        """By directory: what its own quota and all above it allow."""

    def accept_at_once(self, n_bytes: int, directory: int) -> bool:
        """Count bytes if they are known to fit. Otherwise do nothing, and return False."""
        fits = self._limits.get(directory, UNKNOWN).allows(self._accepted_bytes + n_bytes)
        if fits:
            self._accepted_bytes += n_bytes
        return fits

    async def accept(self, n_bytes: int, directory: int, above: Callable[[], Sequence[At]]) -> bool:
        """Count bytes that will be written now. Return whether they certainly fit.

        Args:
            n_bytes: their number.
            directory: the number of the file's directory.
            above: returns this directory and all above it.
        """
        if self.accept_at_once(n_bytes, directory):
            return True
        published_bytes = self._accepted_bytes - self._memory.written_bytes
        self._accepted_bytes += n_bytes
        unlimited = Limit(time.monotonic() + VALID_S, NO_LIMIT)
        known = {place: self._own.get(place, UNKNOWN) for place in above()}
        due = [place for place, own in known.items() if not own.allows(self._accepted_bytes)]
        try:
            async with asyncio.timeout(PATIENCE_S):
                free = await asyncio.gather(*map(self._free_bytes, due))
        except OSError, TimeoutError:
            limit = unlimited
        else:
            for place, free_bytes in zip(due, free, strict=True):
                own = Limit(unlimited.until_s, published_bytes + free_bytes)
                known[place] = self._own[place] = own
            all_of = [unlimited, *known.values()]
            limit = Limit(min(one.until_s for one in all_of), min(one.n_bytes for one in all_of))
        if max(len(self._own), len(self._limits)) >= DIRECTORIES_MAX:
            self._own.clear()
            self._limits.clear()
        self._limits[directory] = limit
        return self._accepted_bytes <= limit.n_bytes

    async def _free_bytes(self, place: At) -> int:
        quota = await self._requests.read(GetQuota(place), QuotaReply)
        return quota.size_bytes_max - quota.size_bytes if quota.size_bytes_max else NO_LIMIT
