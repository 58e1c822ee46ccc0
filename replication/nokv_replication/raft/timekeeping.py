"""The two clocks with which a leader stamps its entries.

- Wall time is the leader's clock, kept within ten seconds of the lower median of a quorum's clocks,
  because no single clock is trusted.
- Cluster time counts how long the group was led. It advances with the leader's monotonic clock, by
  one second a step at most. So leases do not expire for the time in which a leader was suspended.
"""

from nokv_replication.types import Times

WALL_CLAMP_NS = 10_000_000_000
STEP_MAX_NS = 1_000_000_000


class Timekeeper:
    """Stamps the entries of one leader. Monotonic times are those of the step."""

    def __init__(self) -> None:
        # Times of the last entry in this node's log; later stamps are never lower.
        self.last = Times()
        self._cluster_ns = 0
        self._advanced_ns = 0
        # By peer: (its wall clock, our monotonic clock on arrival), in this term only.
        self._clocks: dict[int, tuple[int, int]] = {}
        # Median of the clocks at the last stamp.
        self._median_ns = 0
        self._wanted = (0, 0)
        self.clamped = 0
        """Number of stamps whose wall time differed from this node's own clock."""
        self.clamped_now = False

    def begin_term(self, last: Times, now_ns: int) -> None:
        """Start leading after an entry with times `last`."""
        self.last = last
        self._cluster_ns = last.cluster_ns
        self._advanced_ns = now_ns
        self._clocks.clear()
        self.clamped_now = False

    def advance(self, now_ns: int) -> None:
        """Advance cluster time; called once a step, after the received frames were handled."""
        assert now_ns >= self._advanced_ns
        self._cluster_ns += min(now_ns - self._advanced_ns, STEP_MAX_NS)
        self._advanced_ns = now_ns

    @property
    def cluster_ns(self) -> int:
        """Return cluster time as of the last `advance`."""
        return self._cluster_ns

    def raise_wall(self, wall_ns: int, ahead_max_ns: int) -> None:
        """Stamp no earlier time from now on, unless it is so far ahead of all members."""
        self._wanted = max(self._wanted[0], wall_ns), max(self._wanted[1], ahead_max_ns)

    def record_clock(self, peer: int, wall_ns: int, now_ns: int) -> None:
        """Store a peer's wall clock from an acknowledgement of this term."""
        self._clocks[peer] = (wall_ns, now_ns)

    def keep(self, nodes: frozenset[int]) -> None:
        """Drop the clocks of all other nodes, because those no longer count."""
        for node in [node for node in self._clocks if node not in nodes]:
            del self._clocks[node]

    def is_near(self, peer: int, now_ns: int) -> bool:
        """Return whether a peer's clock is within ten seconds of the median at the last stamp."""
        heard = self._clocks.get(peer)
        if heard is None:
            return False
        clock_ns = heard[0] + now_ns - heard[1]
        return abs(clock_ns - self._median_ns) <= WALL_CLAMP_NS

    def skew_ns(self, peer: int, wall_ns: int, now_ns: int) -> int:
        """Return a peer's wall clock minus this node's, or 0 while it is unknown."""
        heard = self._clocks.get(peer)
        return 0 if heard is None else heard[0] + now_ns - heard[1] - wall_ns

    def has_clocks(self, quorum: int) -> bool:
        """Return whether the clocks of `quorum` nodes are known, including this node's."""
        return len(self._clocks) + 1 >= quorum

    def stamp(self, wall_ns: int, now_ns: int, quorum: int) -> Times | None:
        """Return the times of a new entry, or None if fewer than `quorum` clocks are known."""
        if not self.has_clocks(quorum):
            return None
        clocks = [wall_ns]
        clocks.extend(wall + now_ns - at for wall, at in self._clocks.values())
        median = sorted(clocks)[(len(clocks) - 1) // 2]
        self._median_ns = median
        clamped = min(max(wall_ns, median - WALL_CLAMP_NS), median + WALL_CLAMP_NS)
        self.clamped_now = clamped != wall_ns
        self.clamped += self.clamped_now
        assert self._cluster_ns >= self.last.cluster_ns
        fastest = min(max(clocks), median + WALL_CLAMP_NS)
        wanted, self._wanted = min(self._wanted[0], fastest + self._wanted[1]), (0, 0)
        self.last = Times(max(self.last.wall_ns, clamped, wanted, 0), self._cluster_ns)
        return self.last
