"""The clock for the times of files."""

from __future__ import annotations

from collections.abc import Callable


class FileClock:
    """Follows the cluster's clock, which gives new names their times.

    Programs such as `make` compare these with the times of written files.

    Args:
        wall_ns: the clock of this machine.
    """

    def __init__(self, wall_ns: Callable[[], int]) -> None:
        self.wall_ns = wall_ns
        self._ahead_ns = 0

    def now_ns(self) -> int:
        """Return the current time of the cluster, as far as it is known."""
        return self.wall_ns() + self._ahead_ns

    def seen(self, sent_ns: int, cluster_ns: int) -> None:
        """Adjust the clock to the time of a command that was sent at `sent_ns` and just ended."""
        least_ns, most_ns = cluster_ns - self.wall_ns(), cluster_ns - sent_ns
        self._ahead_ns = min(max(self._ahead_ns, least_ns), most_ns)
