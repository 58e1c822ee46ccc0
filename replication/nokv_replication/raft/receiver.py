"""Handles the frames that arrive from peers, and passes what counts to the Raft library.

Terms are checked here in addition to the library's own checks. An answer of an older term does not
count, and a peer in an older term is sent the current one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

from nokv_replication.frames import (
    Ack,
    Append,
    Body,
    Compare,
    Compared,
    Mismatch,
    Order,
    PreVote,
    PreVoteGranted,
    Probe,
    ProbeOk,
    ReadAnswer,
    ReadAsk,
    Removed,
    RequestVote,
    Stale,
    TimeoutNow,
    TooFar,
    Vote,
)
from nokv_replication.members.configurations import Configurations
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.raft.agreement import Agreement
from nokv_replication.raft.appends import AppendFilter
from nokv_replication.raft.apply import Applier
from nokv_replication.raft.peers import Peers
from nokv_replication.raft.pre_vote import PreVotes
from nokv_replication.raft.quarantine import Quarantine
from nokv_replication.raft.reads import Reads, Send
from nokv_replication.raft.timekeeping import Timekeeper
from nokv_replication.storage.log import Log
from nokv_replication.types import Counters


@dataclass(eq=False, repr=False)
class Receiver:
    """Handles the frames of one replica; the caller has checked connection and order."""

    _core: Core
    _log: Log
    _peers: Peers
    _applier: Applier
    _quarantine: Quarantine
    _agreement: Agreement
    _pre_votes: PreVotes
    _reads: Reads
    _timekeeper: Timekeeper
    _configurations: Configurations
    _counters: Counters
    _send: Send

    def __post_init__(self) -> None:
        self._now_ns = 0
        self.filter = AppendFilter(self._core, self._log, self._counters)
        self.accept_entries = True
        """If False, this node stores no new entries as a follower."""
        self.campaign_term = 0
        """Term whose leader asked this node to start an election at once."""
        self.removal_notified = False
        """A member reported that this node was removed, and no leader has sent entries since."""
        self.too_far_base: int | None = None
        """Start of the leader's log, if this node lacks the entries before it."""

    def handle(self, peer: int, sequence: int, body: Body, now_ns: int) -> None:
        """Handle one frame in the step of `now_ns`.

        Raises:
            Fatal: the replicas of the group contradict each other.
        """
        self._now_ns = now_ns
        handler = self._HANDLERS[type(body)]
        handler(self, peer, sequence, body)

    def _on_append(self, peer: int, sequence: int, body: Append) -> None:
        if body.term < self._core.term():
            self._counters.appends_stale += 1
            self._send(peer, Stale(self._core.term()))
            return
        self._pre_votes.contact(self._now_ns)
        self.removal_notified = False  # leaders send entries to members only
        self.filter.handle(peer, sequence, body, accept_entries=self.accept_entries)

    def _on_ack(self, peer: int, _sequence: int, body: Ack) -> None:
        state = self._peers[peer]
        if not state.member or not self._peers.is_current(body):
            self._counters.acks_stale += 1
            return
        state.applied_index = max(state.applied_index, body.applied_index)
        state.free_bytes = body.free_bytes
        state.sync_ns = body.sync_ns
        if state.voter:
            self._timekeeper.record_clock(peer, body.wall_ns, self._now_ns)
        self._agreement.on_report(state, body.applied_index, body.fingerprint)
        self._peers.on_ack(state, body, self._now_ns)

    def _may_ask(self, peer: int) -> bool:
        """Return whether a node may ask for votes here; notify it if it was removed.

        Learners and non-members may ask, because this node may still lack the entry that makes them
        voters. But a joining node that knows no configuration does not vote.
        """
        if self._configurations.was_removed(peer):
            self._counters.removed_told += 1
            self._send(peer, Removed(self._configurations.index))
            return False
        return self._configurations.in_force is not None

    def _on_request_vote(self, peer: int, _sequence: int, body: RequestVote) -> None:
        if not self._may_ask(peer):
            return
        if body.term < self._core.term():
            self._send(peer, Stale(self._core.term()))
            return
        self._core.deliver(
            peer,
            {
                "type": "request_vote",
                "term": body.term,
                "last_log_index": body.last_index,
                "last_log_term": body.last_term,
            },
        )

    def _on_vote(self, peer: int, _sequence: int, body: Vote) -> None:
        state = self._peers[peer]
        if state.voter and body.term > state.vote_term:
            state.vote_term = body.term
            self._core.deliver(peer, {"type": "response_vote", "term": body.term})

    def _on_pre_vote(self, peer: int, _sequence: int, body: PreVote) -> None:
        if not self._may_ask(peer):
            return
        if body.term < self._core.term():
            self._send(peer, Stale(self._core.term()))
        elif self._pre_votes.grants(body, self._now_ns):
            self._send(peer, PreVoteGranted(body.term, body.round))

    def _on_pre_vote_granted(self, peer: int, _sequence: int, body: PreVoteGranted) -> None:
        if self._peers[peer].voter and body.term == self._core.term():
            self._pre_votes.granted(peer, body.round)

    def _on_probe(self, peer: int, _sequence: int, body: Probe) -> None:
        if self._confirms(body):
            self._send(peer, ProbeOk(body.term, body.nonce))

    def _confirms(self, probe: Probe) -> bool:
        """Check rule 3 of `reads`: confirm only the current term. The answer waits for the sync."""
        return probe.term == self._core.term() and not self._core.is_leader()

    def _on_probe_ok(self, peer: int, _sequence: int, body: ProbeOk) -> None:
        voter = self._peers[peer].voter
        if voter and self._core.is_leader() and body.term == self._core.term():
            self._reads.on_probe_ok(peer, body.term, body.nonce)

    def _on_read_ask(self, peer: int, _sequence: int, body: ReadAsk) -> None:
        leads = self._core.is_leader() and body.term == self._core.term()
        may_ask = leads and not self._agreement.holds_clients
        if not (may_ask and self._reads.add_remote(peer, body.nonce)):
            self._send(peer, ReadAnswer(body.term, body.nonce, ok=False, index=0))

    def _on_read_answer(self, peer: int, _sequence: int, body: ReadAnswer) -> None:
        self._reads.on_answer(peer, body)
        if body.ok and self.too_far_base is not None and body.index > self.too_far_base:
            self._reads.refuse_unreachable()

    def _on_stale(self, _peer: int, _sequence: int, body: Stale) -> None:
        if body.term > self._core.term():
            self._core.adopt_term(body.term)

    def _on_too_far(self, peer: int, _sequence: int, body: TooFar) -> None:
        if body.term < self._core.term():
            return
        self._pre_votes.contact(self._now_ns)
        log = self._log
        if body.base_index < log.base_index or peer != self._core.leader():
            return
        missing = body.base_index > log.last_index
        if missing or log.term_at(body.base_index) != body.base_term:
            self.too_far_base = body.base_index
            self._reads.refuse_unreachable()

    def _on_mismatch(self, peer: int, _sequence: int, body: Mismatch) -> None:
        if body.term == self._core.term():
            self._quarantine.on_mismatch(self._peers[peer], body)

    def _on_compare(self, peer: int, _sequence: int, body: Compare) -> None:
        if body.term == self._core.term():
            self._agreement.on_tie(body.tie)
            mine = self._applier.fingerprints.at(body.index)
            if mine is not None and not self._quarantine.condition:
                self._send(peer, Compared(body.term, body.index, mine))

    def _on_compared(self, peer: int, _sequence: int, body: Compared) -> None:
        if body.term == self._core.term():
            self._agreement.on_answer(peer, body.index, body.fingerprint)

    def _on_order(self, _peer: int, _sequence: int, body: Order) -> None:
        if body.term == self._core.term():
            self._quarantine.on_order(body)

    def _on_timeout_now(self, peer: int, _sequence: int, body: TimeoutNow) -> None:
        if body.term != self._core.term() or peer != self._core.leader():
            return
        if not self._configurations.is_voter:
            return
        self.campaign_term = body.term
        self._core.deliver(peer, {"type": "timeout_now", "term": body.term})

    def _on_removed(self, peer: int, _sequence: int, _body: Removed) -> None:
        self.removal_notified |= self._peers[peer].member

    _HANDLERS: ClassVar[dict[type, Callable[[Receiver, int, int, Any], None]]] = {
        Append: _on_append,
        Ack: _on_ack,
        RequestVote: _on_request_vote,
        Vote: _on_vote,
        PreVote: _on_pre_vote,
        PreVoteGranted: _on_pre_vote_granted,
        Probe: _on_probe,
        ProbeOk: _on_probe_ok,
        ReadAsk: _on_read_ask,
        ReadAnswer: _on_read_answer,
        Stale: _on_stale,
        TooFar: _on_too_far,
        Mismatch: _on_mismatch,
        TimeoutNow: _on_timeout_now,
        Removed: _on_removed,
        Compare: _on_compare,
        Compared: _on_compared,
        Order: _on_order,
    }
