"""Leadership transfer (Raft thesis, section 3.10), on request or because this leader is unfit.

The leader stops appending, waits until the target has its whole log, and asks it to start an
election at once. The target skips the pre-vote, because the leader itself asked for the election.
If the target does not lead within one election timeout, the leader resumes appending.
"""

from dataclasses import dataclass

from nokv_replication.errors import ReplicationError, TransferFailed
from nokv_replication.frames import TimeoutNow
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.raft.outbox import Outbox
from nokv_replication.raft.peers import Peer, Peers
from nokv_replication.raft.reads import Send
from nokv_replication.raft.timekeeping import Timekeeper
from nokv_replication.storage.log import Log
from nokv_replication.types import ChangeDone, Committed, Counters, GroupConfig, Outcome


@dataclass(eq=False, repr=False)
class Transfer:
    """The one transfer in progress at a node that leads or has just led."""

    _core: Core
    _log: Log
    _peers: Peers
    _outbox: Outbox
    _timekeeper: Timekeeper
    _config: GroupConfig
    _counters: Counters
    _send: Send

    def __post_init__(self) -> None:
        self.target: int | None = None
        """The node that is to lead, or None if there is no transfer."""
        self._done: ChangeDone | None = None
        self._deadline_ns = 0
        self._sent_ns: int | None = None
        self._retry_ns = 0
        # When this leader's clock went wrong; None while it is right.
        self._clamped_ns: int | None = None
        self.reason = ""
        """Why this node last gave up leadership by itself."""

    # ------------------------------------------------------------------ leader

    def begin(self, target: int | None, done: ChangeDone, now_ns: int) -> None:
        """Start a transfer; the caller has checked that this node leads. Raises TransferFailed."""
        if self.target is not None:
            message = f"leadership is being transferred to node {self.target} already"
            raise TransferFailed(message)
        chosen = self._most_caught_up(now_ns) if target is None else self._peers.all.get(target)
        if chosen is None or not self._may_lead(chosen, now_ns):
            who = "no other voter" if target is None else f"node {target} is not another voter that"
            message = f"{who} is connected, answers and is intact: leadership can't be transferred"
            raise TransferFailed(message)
        if target is not None and chosen.is_unchecked:
            message = f"node {target} has just started, and is still checking its state: retry"
            raise TransferFailed(message)
        self._start(chosen, done, now_ns)

    def _start(self, chosen: Peer, done: ChangeDone, now_ns: int) -> None:
        self._counters.transfers_started += 1
        self.target, self._done = chosen.node, done
        self._deadline_ns = now_ns + self._config.election_max_ns
        self._sent_ns = None

    def _may_lead(self, peer: Peer, now_ns: int) -> bool:
        return peer.voter and not peer.condition and self._peers.answers(peer, now_ns)

    def _most_caught_up(self, now_ns: int) -> Peer | None:
        able = [peer for peer in self._peers.all.values() if self._may_lead(peer, now_ns)]
        return max(able, key=self._fitness, default=None)

    def _fitness(self, peer: Peer) -> tuple[int, ...]:
        return not peer.is_unchecked, self._core.match_index(peer.node), -peer.sync_ns, -peer.node

    def pursue(self, now_ns: int) -> None:
        """Ask the target to start an election once it has the whole log.

        The request is repeated each heartbeat, because it may get lost.
        """
        target = self.target
        if target is None or self._core.match_index(target) != self._log.last_index:
            return
        if self._sent_ns is None or now_ns - self._sent_ns >= self._config.heartbeat_ns:
            self._sent_ns = now_ns
            self._send(target, TimeoutNow(self._core.term()))

    def deadline_ns(self) -> int | None:
        """Return when the transfer is given up, or None without a transfer."""
        return None if self.target is None else self._deadline_ns

    def note_leader(self, leader: int | None, me: int) -> None:
        """End the transfer when another node is known to lead."""
        if self.target is None or leader is None or leader == me:
            return
        if leader == self.target:
            self._counters.transfers_done += 1
            self._end(Committed(self._core.commit_index(), b""))
        else:
            self._end(TransferFailed(f"node {leader} was elected instead of node {self.target}"))

    def expire(self, now_ns: int) -> None:
        """Give the transfer up after one election timeout."""
        if self.target is not None and now_ns >= self._deadline_ns:
            self._end(TransferFailed(f"node {self.target} did not take over in time"))

    def fail(self, error: ReplicationError) -> None:
        """Fail the transfer, if there is one."""
        if self.target is not None:
            self._end(error)

    def _end(self, outcome: Outcome) -> None:
        done, self._done, self.target = self._done, None, None
        assert done is not None
        done(outcome)

    # ------------------------------------------------------------------ unfit leaders

    def hand_over_if_unfit(self, now_ns: int) -> None:
        """Transfer leadership to a fitter voter if this node is unfit to lead.

        It is unfit if its clock is wrong or its log's disk stalls.
        """
        if not self._timekeeper.clamped_now:
            self._clamped_ns = None
        elif self._clamped_ns is None:
            self._clamped_ns = now_ns
        if self.target is not None or now_ns < self._retry_ns:
            return
        clamped_ns = self._clamped_ns
        if clamped_ns is not None and now_ns - clamped_ns >= self._config.election_max_ns:
            self.hand_over(self._with_good_clock(now_ns), "its clock is off", now_ns)
        elif self._outbox.stalls(self._config):
            self.hand_over(self._with_faster_disk(now_ns), "its log's disk stalls", now_ns)

    def _with_good_clock(self, now_ns: int) -> list[Peer]:
        able = [peer for peer in self._peers.all.values() if self._may_lead(peer, now_ns)]
        return [peer for peer in able if self._timekeeper.is_near(peer.node, now_ns)]

    def _with_faster_disk(self, now_ns: int) -> list[Peer]:
        mine = self._outbox.recent_sync_ns()
        able = [peer for peer in self._peers.all.values() if self._may_lead(peer, now_ns)]
        return [peer for peer in able if 2 * peer.sync_ns < mine]

    def hand_over(self, fitter: list[Peer], reason: str, now_ns: int) -> None:
        """Transfer leadership to the best of these voters, unless a transfer is in progress."""
        if not fitter or self.target is not None:
            return
        self._retry_ns = now_ns + self._config.handover_retry_ns
        peer = max(fitter, key=self._fitness)
        self.reason = reason
        self._counters.handovers += 1
        self._start(peer, lambda _outcome: None, now_ns)
