"""Pre-vote (Raft thesis, section 9.6): ask for votes before starting an election.

When the election timer fires, the node first asks whether a majority would vote for it in a newer
term. A peer that receives heartbeats from a leader refuses. So a node that was merely cut off
returns without deposing the leader. Only answers to the latest round count, and only for a short
time.
"""

from nokv_replication.frames import PreVote
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.storage.log import Log
from nokv_replication.types import Counters, GroupConfig


class PreVotes:
    """The pre-vote rounds of one node, as candidate and as voter."""

    def __init__(self, core: Core, log: Log, config: GroupConfig, counters: Counters) -> None:
        self._core = core
        self._log = log
        self._counters = counters
        self._retry_ns = 2 * config.heartbeat_ns
        self._quiet_ns = config.election_min_ns
        # When a leader of this or a newer term last sent anything.
        self._contact_ns = -self._quiet_ns
        self._round = 0
        self._started_ns: int | None = None
        self._granted: set[int] = set()

    def contact(self, now_ns: int) -> None:
        """Record a message from the leader; it ends any round."""
        self._contact_ns = now_ns
        self._started_ns = None

    def leader_is_silent(self, now_ns: int) -> bool:
        """Return whether no leader was heard from for the shortest election timeout."""
        return now_ns - self._contact_ns >= self._quiet_ns

    def silent_at_ns(self, silence_ns: int) -> int:
        """Return when the leader will have been silent for so long."""
        return self._contact_ns + silence_ns

    def grants(self, request: PreVote, now_ns: int) -> bool:
        """Return whether this node would vote for that log in a newer term; changes nothing."""
        mine = (self._log.last_term, self._log.last_index)
        return (
            request.term >= self._core.term()
            and (request.last_term, request.last_index) >= mine
            and not self._core.is_leader()
            and self.leader_is_silent(now_ns)
        )

    def granted(self, peer: int, round_number: int) -> None:
        """Count a pre-vote if it is for the latest round."""
        if round_number == self._round:
            self._granted.add(peer)

    def won(self, voters: frozenset[int], quorum: int, now_ns: int) -> bool:
        """Return whether the latest round has a majority and is recent; a win counts once."""
        if self._started_ns is None or now_ns - self._started_ns >= self._quiet_ns:
            return False
        if len(self._granted & voters) + 1 < quorum:
            return False
        self._started_ns = None
        self._counters.elections_started += 1
        return True

    def next_round(self, now_ns: int) -> PreVote | None:
        """Return the request of a new round, or None while answers to the latest may still come."""
        if self._started_ns is not None and now_ns - self._started_ns < self._retry_ns:
            return None
        self._round += 1
        self._started_ns = now_ns
        self._granted.clear()
        self._counters.pre_votes_started += 1
        return PreVote(self._core.term(), self._log.last_index, self._log.last_term, self._round)

    def retry_at_ns(self) -> int | None:
        """Return when a new round may start, or None if no round is open."""
        return None if self._started_ns is None else self._started_ns + self._retry_ns
