"""The frames that a step sends, and the log sync that most of them wait for."""

from collections import deque

from nokv_replication.frames import Append, Body, Frame, encode
from nokv_replication.ports import Clock, Network
from nokv_replication.raft.histogram import Histogram
from nokv_replication.raft.peers import Peer
from nokv_replication.storage.log import Log
from nokv_replication.types import Counters, DurationHistogram, GroupConfig

_RECENT_SYNCS = 8


class Outbox:
    """Holds the frames of one step and syncs the log.

    Appends are sent before the sync: they promise nothing about this node, whose own copy counts
    one step later. Votes, acknowledgements and confirmations are promises, so they are sent after
    the sync.
    """

    def __init__(
        self, node: int, log: Log, network: Network, clock: Clock, counters: Counters
    ) -> None:
        self._node = node
        self._log = log
        self._network = network
        self._clock = clock
        self._counters = counters
        self._early: list[tuple[Peer, Body]] = []
        self._late: list[tuple[Peer, Body]] = []
        self._syncs = Histogram()
        self._recent_syncs_ns: deque[int] = deque(maxlen=_RECENT_SYNCS)

    def put(self, peer: Peer, body: Body) -> None:
        """Hold a frame until it may be sent in this step."""
        (self._early if isinstance(body, Append) else self._late).append((peer, body))

    def send_now(self, peer: Peer, body: Body) -> None:
        """Send a frame that promises nothing but this node's term, if that is durable."""
        if self._log.term_is_durable:
            self._flush([(peer, body)])

    def release_appends(self) -> None:
        """Send the appends, or keep them until the sync if this term is not durable yet.

        That happens only to a single voter, which campaigns and leads in the same step. If it
        forgot the term in a crash, it would lead it again, with other entries than its learners
        received.
        """
        if self._log.term_is_durable:
            self._flush(self._early)

    def sync_and_release(self) -> None:
        """Make the log durable, then send all other frames.

        Raises:
            DiskFailed: the sync failed; no frame that depends on it was sent.
        """
        if self._log.dirty:
            self.sync()
        if self._early:
            self._flush(self._early)
        if self._late:
            self._flush(self._late)

    def sync(self) -> None:
        """Sync the log if it is dirty, and measure the duration."""
        if not self._log.dirty:
            return
        started_ns = self._clock.monotonic_ns()
        self._log.sync()
        took_ns = self._clock.monotonic_ns() - started_ns
        self._counters.log_syncs += 1
        self._syncs.observe(took_ns)
        self._recent_syncs_ns.append(took_ns)

    def recent_sync_ns(self) -> int:
        """Return the mean duration of the latest syncs, or 0 before the first."""
        recent = self._recent_syncs_ns
        return sum(recent) // len(recent) if recent else 0

    def stalls(self, config: GroupConfig) -> bool:
        """Return whether log syncs are so slow that this leader may lose its followers.

        That is so if one of the latest syncs took an election timeout, or half of them took a
        heartbeat. A leader syncs in its only thread, so it sends no heartbeats meanwhile.
        """
        recent = self._recent_syncs_ns
        if not recent:
            return False
        longest_ns = max(recent)
        if longest_ns >= config.election_min_ns or longest_ns < config.heartbeat_ns:
            return longest_ns >= config.election_min_ns
        slow = sum(took_ns >= config.heartbeat_ns for took_ns in recent)
        return 2 * slow >= _RECENT_SYNCS

    def _flush(self, frames: list[tuple[Peer, Body]]) -> None:
        for peer, body in frames:
            if peer.epoch:
                self._counters.frames_sent += 1
                frame = Frame(self._node, peer.epoch, peer.number(body), body)
                self._network.send(peer.node, encode(frame))
        frames.clear()

    def histogram(self) -> DurationHistogram:
        """Return the durations of the syncs so far."""
        return self._syncs.snapshot()
