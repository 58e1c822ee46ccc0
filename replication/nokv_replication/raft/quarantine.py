"""What a replica may do while its own state is damaged or in doubt.

A quarantined replica applies and serves nothing. It still votes and stores entries, so the quorum
remains. It may even have to win an election, if it has the longest log: then it passes the log and
the leadership on. If no intact voter can take them, the damaged replicas serve as a last resort.

A leader whose state is not checked yet passes the leadership on too, but only to a checked voter.
"""

from collections.abc import Callable
from dataclasses import dataclass

from nokv_replication.errors import Quarantined
from nokv_replication.frames import Mismatch, Order, OrderKind
from nokv_replication.members.configurations import Configurations
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.raft.apply import Applier
from nokv_replication.raft.fingerprints import UNCHECKED, contradict, results_of
from nokv_replication.raft.peers import Peer, Peers
from nokv_replication.raft.reads import Send
from nokv_replication.storage.log import Log
from nokv_replication.types import Condition, Counters, GroupConfig

CAMPAIGN_TIMEOUTS = 3
"""A damaged voter campaigns only after so many election timeouts without a leader."""
LAST_RESORT_TIMEOUTS = 2
"""A damaged leader waits so many for an intact voter. Without a quorum it steps down after one."""

Outvoted = Callable[[str, bool], Condition]
"""Gets the reason, and whether an operator has ordered it. Returns the replica's new condition."""


@dataclass(eq=False, repr=False)
class Quarantine:
    """The condition of one replica. The group sets `now_ns` at the start of each step."""

    condition: Condition
    _on_outvoted: Outvoted
    _core: Core
    _log: Log
    _peers: Peers
    _applier: Applier
    _configurations: Configurations
    _config: GroupConfig
    _counters: Counters
    _send: Send

    def __post_init__(self) -> None:
        self.now_ns = 0
        self.is_unchecked = False
        """Whether the owner is still checking the state for the first time."""
        self._gives_way = False
        self._serves_until_ns = 0
        """Until then, no intact voter is believed to remain."""
        self._doubted_until_ns = 0
        self._alone_ns: int | None = None
        """Since when this node leads without an intact voter."""
        self._ordered_ns = 0

    @property
    def is_closed(self) -> bool:
        """Whether this replica applies and serves nothing."""
        if not self.condition:
            return False
        is_only_voter = self._configurations.is_voter and self._configurations.quorum == 1
        is_last_resort = is_only_voter or self.now_ns < self._serves_until_ns
        return Condition.LOST in self.condition or not is_last_resort

    @property
    def is_doubted(self) -> bool:
        """Whether a leader of an older build, which asks no majority, has other results."""
        return self.now_ns < self._doubted_until_ns

    @property
    def wants_image(self) -> bool:
        """Whether an image may replace the state, even if the log has all of its entries."""
        return bool(self.condition) and Condition.KEPT not in self.condition

    @property
    def campaign_delay_ns(self) -> int:
        """How long the leader must have been silent, so that intact voters campaign first."""
        waits = self.condition and self._configurations.quorum > 1
        return CAMPAIGN_TIMEOUTS * self._config.election_max_ns if waits else 0

    def refusal(self) -> Quarantined | None:
        """Return why this replica serves no request, or None."""
        if self.is_closed:
            return Quarantined("this node's state is damaged: ask another node")
        if self.is_unchecked and self._gives_way and self._core.is_leader():
            return Quarantined("this node's state is not checked yet: ask another node")
        if self.is_doubted and not self._config.alerts_only:
            return Quarantined("this node's results differ from the leader's: ask another node")
        return None

    # ------------------------------------------------------------------ follower

    def report(self, leader: Peer) -> bytes:
        """Return the fingerprint for an acknowledgement. One byte stands for a condition."""
        fingerprint = self._applier.fingerprint()
        if not leader.compares:
            return results_of(fingerprint)
        if self.condition:
            return bytes([self.condition])
        return results_of(fingerprint) + UNCHECKED if self.is_unchecked else fingerprint

    def on_mismatch(self, leader: Peer, mismatch: Mismatch) -> None:
        """Handle the leader's word that this replica differs."""
        if self.condition or not self._contradicts(mismatch):
            return
        if leader.compares:
            self.outvote(mismatch.index)
        else:
            self._doubted_until_ns = self.now_ns + self._config.election_max_ns

    def on_order(self, order: Order) -> None:
        """Handle an order of the leader."""
        if order.kind == OrderKind.SERVE:
            self._serves_until_ns = self.now_ns + self._config.election_max_ns
        elif Condition.KEPT in self.condition or (not self.condition and self._contradicts(order)):
            reason = f"an operator trusts the state of node {self._core.leader()} instead"
            self.condition = self._on_outvoted(reason, True)  # noqa: FBT003 - a callback

    def _contradicts(self, verdict: Mismatch | Order) -> bool:
        """Return whether a verdict still holds. An image may have replaced the state since."""
        mine = self._applier.fingerprints.at(verdict.index)
        return mine is not None and contradict(mine, verdict.fingerprint)

    def outvote(self, index: int) -> None:
        """Tell the owner that a majority of the voters has another state."""
        self._counters.outvoted += 1
        reason = f"a majority of the voters has another state at entry {index}"
        self.condition = self._on_outvoted(reason, False)  # noqa: FBT003 - a callback

    # ------------------------------------------------------------------ leader

    def lead(self, *, has_committed: bool) -> list[Peer]:
        """Return the voters that should lead instead. Without any, begin the last resort."""
        voters = [peer for peer in self._peers.all.values() if peer.voter]
        heard = [peer for peer in voters if self._peers.answers(peer, self.now_ns)]
        heirs = self._heirs(heard)
        self._gives_way = bool(heirs)
        if heirs:
            self._serves_until_ns = 0
        if heirs or not has_committed or not self.condition:
            self._alone_ns = None
            return heirs
        if self._alone_ns is None:
            self._alone_ns = self.now_ns
        waited_ns = self.now_ns - self._alone_ns
        are_all_damaged = heard == voters and all(peer.condition for peer in voters)
        if are_all_damaged or waited_ns >= LAST_RESORT_TIMEOUTS * self._config.election_max_ns:
            self._serve_anyway()
        return []

    def _heirs(self, heard: list[Peer]) -> list[Peer]:
        """Return the voters with a better state that the log can soon bring up to date."""
        core = self._core
        first = max(1, self._log.base_index, core.commit_index() - self._config.promote_lag_entries)
        near = [peer for peer in heard if core.match_index(peer.node) >= first]
        intact = [peer for peer in near if not peer.condition]
        checked = [peer for peer in intact if not peer.is_unchecked]
        if checked or not self.condition:
            return checked
        if intact or Condition.LOST not in self.condition:
            return intact
        return [peer for peer in near if Condition.LOST not in peer.condition]

    def _serve_anyway(self) -> None:
        self._serves_until_ns = self.now_ns + self._config.election_max_ns
        if self.now_ns - self._ordered_ns >= self._config.heartbeat_ns:
            self._ordered_ns = self.now_ns
            for peer in self._peers.all.values():
                if peer.member and peer.condition:
                    self._send(peer.node, Order(self._core.term(), OrderKind.SERVE))
