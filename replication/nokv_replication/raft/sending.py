"""Converts the Raft library's messages to frames: appends, acknowledgements and votes."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from nokv_replication.frames import Ack, Append, RequestVote, TooFar, Vote
from nokv_replication.ports import Clock
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.raft.apply import Applier
from nokv_replication.raft.outbox import Outbox
from nokv_replication.raft.peers import Peer, Peers
from nokv_replication.raft.quarantine import Quarantine
from nokv_replication.raft.reads import Send
from nokv_replication.raft.receiver import Receiver
from nokv_replication.storage.log import Log


@dataclass(eq=False, repr=False)
class Sending:
    """Sends the library's messages; the group sets `now_ns` at the start of each step."""

    _core: Core
    _log: Log
    _peers: Peers
    _receiver: Receiver
    _applier: Applier
    _quarantine: Quarantine
    _outbox: Outbox
    _clock: Clock
    _send: Send

    def __post_init__(self) -> None:
        self.now_ns = 0
        self.too_far: Callable[[int, int], None] = lambda _peer, _now_ns: None
        """Called with a peer that needs entries which this log dropped, and the step's time."""
        self.free_bytes = 0
        """Free disk space as last measured; acknowledgements report it."""

    def message(self, peer: int, message: dict[str, Any]) -> None:
        """Send one message of the library."""
        kind = message["type"]
        if kind == "append_entries":
            self._append(peer, message)
        elif kind == "next_node_idx":
            self._ack(peer, message)
        elif kind == "request_vote":
            body = RequestVote(message["term"], message["last_log_index"], message["last_log_term"])
            self._send(peer, body)
        elif kind == "response_vote":
            self._send(peer, Vote(message["term"]))
        else:
            message_text = f"the library sent {kind!r}"
            raise AssertionError(message_text)

    def keep_alive(self) -> None:
        """Send a leader's heartbeats, or a follower's answer that acknowledges nothing."""
        core, peers = self._core, self._peers
        for peer in peers.all.values():
            if peer.member and core.is_leader():
                commit_index = min(core.commit_index(), self._log.synced_index)
                heartbeat = Append(core.term(), *peers.matched(peer), commit_index, [])
                self._outbox.send_now(peer, heartbeat)
            elif peer.node == core.leader():
                answer = self._answer(peer, core.term(), 0, 1, success=False, reset=False)
                self._outbox.send_now(peer, answer)

    def _append(self, peer: int, message: dict[str, Any]) -> None:
        if "prevLogIdx" not in message:
            # The library would send a dump here: the peer needs entries that this log dropped.
            self._core.set_next_index(peer, self._log.last_index + 1)
            self._peers[peer].lacks_log = True
            self.too_far(peer, self.now_ns)
            self._send(peer, TooFar(self._core.term(), self._log.base_index, self._log.base_term))
            return
        assert "transmission" not in message
        prev_index = message["prevLogIdx"]
        prev = None if prev_index is None else (prev_index, message["prevLogTerm"])
        state = self._peers[peer]
        body = self._peers.make_append(state, prev, message["entries"], self.now_ns)
        self._send(peer, body)

    def _ack(self, peer: int, message: dict[str, Any]) -> None:
        answering = self._receiver.filter.answering
        assert answering is not None
        term, sequence = answering
        next_index, success, reset = self._receiver.filter.rewrite_answer(message)
        if success:
            self._receiver.too_far_base = None
        leader = self._peers[peer]
        ack = self._answer(leader, term, sequence, next_index, success=success, reset=reset)
        self._send(peer, ack)

    def _answer(
        self, leader: Peer, term: int, sequence: int, next_index: int, *, success: bool, reset: bool
    ) -> Ack:
        return Ack(
            term=term,
            sequence=sequence,
            success=success,
            reset=reset,
            next_index=next_index,
            applied_index=self._applier.applied.index,
            fingerprint=self._quarantine.report(leader),
            wall_ns=max(0, self._clock.wall_ns()),
            free_bytes=self.free_bytes,
            sync_ns=self._outbox.recent_sync_ns(),
        )
