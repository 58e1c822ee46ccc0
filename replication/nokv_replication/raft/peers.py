"""The leader's side of replication: the window of each peer, and which acknowledgements count."""

from collections import deque
from collections.abc import Callable

import msgspec

from nokv_replication.frames import ENTRIES_MAX, ENTRIES_MAX_BYTES, Ack, Append, Body
from nokv_replication.members.configurations import Configurations
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.storage.log import Log
from nokv_replication.types import NEVER_NS, Condition, Counters, GroupConfig

_ENTRY_OVERHEAD_BYTES = 16


class Peer(msgspec.Struct):
    """This node's record of one peer. Sequence numbers last as long as the process."""

    node: int
    incarnation: int = 0
    """From its handshake; one that differs from the member's means another data directory."""
    member: bool = False
    """In the configuration in force, so it receives entries."""
    voter: bool = False
    """Its votes, confirmations, acknowledgements and clock count."""
    heard_ns: int = -(1 << 62)
    """When it last acknowledged anything in this node's current leadership."""
    epoch: int = 0
    """The current connection; 0 while disconnected."""
    sent_sequence: int = 0
    received_sequence: int = 0
    """On the current connection, where sequence numbers must increase."""
    reset_at: int = 0
    """Resets that answer frames up to this sequence number are outdated."""
    inflight: deque[tuple[int, int]] = msgspec.field(default_factory=deque)
    """(last index, bytes) of the append frames that are not acknowledged yet."""
    inflight_bytes: int = 0
    progress_ns: int = 0
    """When `inflight` last shrank, or began to fill."""
    held_index: int = 0
    """Next index to restore after a send pass in which the window was full; 0: none."""
    commit_sent: int = 0
    """Largest commit index sent on this connection in this term."""
    base_tried: int = -1
    """Base of this log last tried as the previous entry; -1 after the peer confirmed one."""
    applied_index: int = 0
    free_bytes: int = 0
    sync_ns: int = 0
    """How long its recent log syncs took."""
    vote_term: int = 0
    """Term of the last counted vote, so that a duplicate does not count twice."""
    owed_index: int = 0
    """Largest index acknowledged in this term before it reconnected, until it repeats that."""
    owed_sequence: int = 0
    """First append on this connection that it must accept if it still has that entry."""
    lost_index: int = 0
    """Largest index that it acknowledged and later lacked; 0: none. Never decreases."""
    useful_index: int = 0
    """Largest index that it acknowledged in this term before that index was committed."""
    compares: bool = False
    """Whether its build knows the verdicts of a majority (`GroupConfig.comparing_format`)."""
    condition: Condition = Condition.INTACT
    is_unchecked: bool = False
    """Both from its last acknowledgement."""
    lacks_log: bool = False
    """Whether it needs entries that this log has dropped."""

    def number(self, body: Body) -> int:
        """Return the sequence number of a frame that is sent now."""
        self.sent_sequence += 1
        seeks = self.owed_index and not self.owed_sequence
        if seeks and isinstance(body, Append) and body.prev_index <= self.owed_index:
            self.owed_sequence = self.sent_sequence
        return self.sent_sequence

    def forget_inflight(self) -> None:
        """Clear the window: its frames are lost, or a newer answer replaces theirs."""
        self.inflight.clear()
        self.inflight_bytes = 0


def set_back(node: int, index: int) -> str:
    """Return the operator's message about a peer that lost entries it had acknowledged."""
    return (
        f"node {node} came back without entries up to {index} that it had acknowledged: its data"
        " directory is an older copy, which may lack votes too. Add a new node, then remove node"
        f" {node}, whose promises can't be trusted any more (nokv member --help)"
    )


class Peers:
    """The peers of one leader, each with a window that limits its unacknowledged bytes."""

    def __init__(self, core: Core, log: Log, config: GroupConfig, counters: Counters) -> None:
        self._core = core
        self._log = log
        self._config = config
        self._counters = counters
        self.all: dict[int, Peer] = {}
        """All other members, and the non-members that are connected."""
        self.warn: Callable[[str], None] = lambda _text: None
        """Receives warnings for the operator's log."""
        self.announce_due_ns = NEVER_NS
        """When to send members the new commit index if no entry has carried it by then."""
        self._announced_index = 0
        """The commit index last sent that way, so that each is sent only once."""
        self.postponed_due_ns = NEVER_NS
        """When to send the entries that only `_first` have received to the other peers."""
        self._first: list[Peer] = []
        """The voters that receive a small entry at once; with this node they are a quorum."""

    def __getitem__(self, node: int) -> Peer:
        return self.all[node]

    def get(self, node: int) -> Peer | None:
        """Return a peer, or None if the node is neither a member nor connected."""
        return self.all.get(node)

    def admit(self, node: int, incarnation: int) -> Peer:
        """Return the peer of a connection that just passed its handshake."""
        peer = self.all.setdefault(node, Peer(node))
        peer.incarnation = incarnation
        return peer

    def configure(self, me: int, configurations: Configurations) -> None:
        """Update members and voters from the configuration in force."""
        members = configurations.in_force
        for member in members.members if members is not None else ():
            if member.node != me and member.node not in self.all:
                self.all[member.node] = Peer(member.node, incarnation=member.incarnation)
        for peer in self.all.values():
            peer.member = configurations.member(peer.node, peer.incarnation)
            peer.voter = peer.member and peer.node in configurations.voters

    def behind(self, commit_index: int) -> bool:
        """Return whether some connected member has not been sent that commit index."""
        peers = self.all.values()
        return any(p.member and p.epoch and p.commit_sent < commit_index for p in peers)

    def must_announce_commit(self, commit_index: int, now_ns: int) -> bool:
        """Return whether a member has waited long enough for the new commit index.

        The next entry usually carries it. If none follows, readers of that member's state, such as
        a watch, would have to wait for the heartbeat.
        """
        if commit_index <= self._announced_index or not self.behind(commit_index):
            self.announce_due_ns = NEVER_NS
        elif self.announce_due_ns == NEVER_NS:
            self.announce_due_ns = now_ns + self._config.quorum_first_ns
        elif now_ns >= self.announce_due_ns:
            self.announce_due_ns, self._announced_index = NEVER_NS, commit_index
            return True
        return False

    def sweep(self) -> None:
        """Remove disconnected non-members; call only while the inbox holds none of their frames."""
        for node, peer in tuple(self.all.items()):
            if not peer.member and not peer.epoch:
                del self.all[node]

    def non_members(self) -> int:
        """Return the number of connected non-members."""
        return sum(not peer.member and peer.epoch > 0 for peer in self.all.values())

    def voters(self) -> list[int]:
        """Return the ids of connected voters, in order of admission."""
        return [node for node, peer in self.all.items() if peer.epoch and peer.voter]

    def answers(self, peer: Peer, now_ns: int) -> bool:
        """Return whether a peer is connected, and has lately answered this leader."""
        return peer.epoch > 0 and now_ns - peer.heard_ns < self._config.election_max_ns

    def wanting_images(self, index: int, now_ns: int) -> list[int]:
        """Return the damaged members whose state an image after this entry can replace."""
        return [
            peer.node
            for peer in self.all.values()
            if peer.condition and Condition.KEPT not in peer.condition
            if peer.member and peer.applied_index <= index and self.answers(peer, now_ns)
        ]

    def begin_term(self, now_ns: int) -> None:
        """Reset the state of all peers when this node starts to lead."""
        self.announce_due_ns, self._announced_index = NEVER_NS, 0
        self.postponed_due_ns = NEVER_NS
        for peer in self.all.values():
            peer.useful_index = 0
            peer.forget_inflight()
            peer.commit_sent = 0
            peer.base_tried = -1
            peer.held_index = 0
            peer.progress_ns = now_ns
            peer.heard_ns = now_ns - self._config.election_max_ns
            peer.owed_index = peer.owed_sequence = 0

    def reconnected(self, peer: Peer, now_ns: int) -> None:
        """Prepare to resend what the broken connection may have lost.

        Earlier acknowledgements count only after the peer repeats them, because it may have
        restarted from an older copy of its directory.
        """
        peer.forget_inflight()
        peer.commit_sent = 0
        peer.base_tried = -1
        peer.progress_ns = now_ns
        peer.owed_sequence = 0
        if not self._core.is_leader() or not peer.member:
            peer.owed_index = 0
            return
        peer.owed_index = self._acknowledged(peer)
        if peer.owed_index:
            self._core.forget_match(peer.node)
            self._core.set_next_index(peer.node, peer.owed_index + 1)

    def matched(self, peer: Peer) -> tuple[int, int]:
        """Return (index, term) of the entry after which a heartbeat fits a peer's log."""
        index = max(self._acknowledged(peer), self._log.base_index)
        return index, self._log.term_at(index)

    def _acknowledged(self, peer: Peer) -> int:
        """Return the largest index a peer acknowledged in this term, on any connection."""
        return max(self._core.match_index(peer.node), peer.owed_index)

    # ------------------------------------------------------------------ sending

    def make_append(
        self,
        peer: Peer,
        prev: tuple[int, int] | None,
        entries: list[tuple[bytes, int, int]],
        now_ns: int,
    ) -> Append:
        """Return the frame for an append of the library, cut to the window and the frame size.

        `prev` is (index, term) of the previous entry, or None if the library's next index is beyond
        the log.
        """
        core, log = self._core, self._log
        if prev is None:
            # The library's next index is beyond this log, and the library never corrects that.
            self._counters.next_index_repairs += 1
            core.set_next_index(peer.node, log.last_index + 1)
            prev, entries = (log.last_index, log.last_term), []
        if entries and peer.inflight_bytes >= self._config.inflight_bytes:
            # The window is full, so send a plain heartbeat. Setting the next index to the end stops
            # the library's loop; `restore_held` puts it back after the pass.
            self._counters.window_full += 1
            peer.held_index = self._resume_index(peer, entries[0][1], now_ns)
            core.set_next_index(peer.node, log.last_index + 1)
            prev, entries = self.matched(peer), []
        if entries:
            entries = self._fit(entries)
            last = entries[-1][1]
            core.set_next_index(peer.node, last + 1)
            size = sum(len(command) for command, _, _ in entries)
            if not peer.inflight:
                peer.progress_ns = now_ns
            peer.inflight.append((last, size))
            peer.inflight_bytes += size
        # A single voter commits entries before it has synced them. Its learners may apply synced
        # ones only.
        commit_index = min(core.commit_index(), log.synced_index)
        peer.commit_sent = max(peer.commit_sent, commit_index)
        wire = [(term, command) for command, _, term in entries]
        return Append(core.term(), prev[0], prev[1], commit_index, wire)

    def appends_for_quorum(self, quorum: int, now_ns: int) -> list[tuple[Peer, Append]]:
        """Return frames with the newest entry for just enough voters to commit it.

        The other peers receive several entries in one frame at `postponed_due_ns`, which saves them
        a step and a sync for each. If the result is empty, nothing is postponed any longer.
        """
        log, delay_ns = self._log, self._config.quorum_first_ns
        index, due_ns = log.last_index, self.postponed_due_ns
        if due_ns == NEVER_NS:
            voters = [peer for peer in self.all.values() if peer.voter and peer.epoch]
            voters.sort(key=lambda peer: -peer.useful_index)
            self._first = voters[: quorum - 1]
            due_ns = now_ns + delay_ns
        command = log.entry(index)
        # Shortly before the deadline all peers receive this entry, and compete for `_first`.
        if (
            len(command) > self._config.quorum_first_bytes
            or now_ns + delay_ns // 5 >= due_ns
            or not 0 < sum(self._lacks_only(peer, index) for peer in self._first) == quorum - 1
        ):
            self.postponed_due_ns = NEVER_NS
            return []
        self.postponed_due_ns = due_ns
        prev, entries = (index - 1, log.term_at(index - 1)), [(command, index, log.last_term)]
        return [(peer, self.make_append(peer, prev, entries, now_ns)) for peer in self._first]

    def _lacks_only(self, peer: Peer, index: int) -> bool:
        """Return whether a voter was sent all entries before `index`, and can receive that one."""
        has_room = peer.voter and peer.epoch and peer.inflight_bytes < self._config.inflight_bytes
        return bool(has_room) and self._core.next_index(peer.node) == index

    def _resume_index(self, peer: Peer, next_index: int, now_ns: int) -> int:
        if now_ns - peer.progress_ns < self._config.election_max_ns:
            return next_index
        # There was no progress for an election timeout, so treat the frames in flight as lost.
        peer.forget_inflight()
        peer.progress_ns = now_ns
        match = self._acknowledged(peer)
        return match + 1 if match > 0 else next_index

    @staticmethod
    def _fit(entries: list[tuple[bytes, int, int]]) -> list[tuple[bytes, int, int]]:
        size = 0
        for count, (command, _, _) in enumerate(entries):
            size += len(command) + _ENTRY_OVERHEAD_BYTES
            if count and (size > ENTRIES_MAX_BYTES or count >= ENTRIES_MAX):
                return entries[:count]
        return entries

    def restore_held(self) -> None:
        """Restore the next index of peers whose window was full; call after each send pass."""
        for peer in self.all.values():
            if peer.held_index:
                if self._core.is_leader():
                    self._core.set_next_index(peer.node, peer.held_index)
                peer.held_index = 0

    def has_unsent(self) -> bool:
        """Return whether a connected member needs entries now and has room in its window."""
        core, last, limit = self._core, self._log.last_index, self._config.inflight_bytes
        for peer in self.all.values() if self.postponed_due_ns == NEVER_NS else self._first:
            reachable = peer.member and peer.epoch and peer.inflight_bytes < limit
            if reachable and core.next_index(peer.node) <= last:
                return True
        return False

    # ------------------------------------------------------------------ answers

    def is_current(self, ack: Ack) -> bool:
        """Return whether an acknowledgement belongs to this node's current leadership.

        The library's own message has no term. One from an older term would count entries as
        replicated that were overwritten since.
        """
        return self._core.is_leader() and ack.term == self._core.term()

    def on_ack(self, peer: Peer, ack: Ack, now_ns: int) -> None:
        """Pass a current acknowledgement to the library, corrected."""
        core, log = self._core, self._log
        peer.heard_ns = now_ns
        if ack.next_index > log.last_index + 1 and ack.success:
            self._counters.acks_stale += 1
            return
        if ack.reset and peer.owed_sequence and ack.sequence == peer.owed_sequence:
            self._set_back(peer)
        reset = ack.reset
        if reset and ack.sequence <= peer.reset_at:
            # This reset answers a frame from before the last accepted reset, and its entries were
            # already resent. Accepting every reset would resend the log many times.
            self._counters.resets_ignored += 1
            reset = False
        elif reset:
            peer.reset_at = peer.sent_sequence
            peer.forget_inflight()
        next_index = min(max(ack.next_index, 1), log.last_index + 1)
        if ack.success:
            if ack.next_index - 1 > core.commit_index():
                peer.useful_index = ack.next_index - 1
            peer.base_tried, peer.lacks_log = -1, False
            self._shrink_window(peer, ack.next_index - 1, now_ns)
            if ack.next_index > peer.owed_index:
                peer.owed_index = peer.owed_sequence = 0
        elif reset and next_index <= log.base_index and peer.base_tried != log.base_index:
            # The peer's hint lies before this log, but the peer may hold later entries. Try this
            # log's base once before sending `TooFar`.
            peer.base_tried = log.base_index
            next_index = log.base_index + 1
        before = core.next_index(peer.node)
        core.deliver(
            peer.node,
            {
                "type": "next_node_idx",
                "next_node_idx": next_index,
                "reset": reset,
                "success": ack.success,
            },
        )
        if ack.success and not reset and core.next_index(peer.node) < before:
            # The library moved back to the acknowledged index and would resend the frames in
            # flight.
            core.set_next_index(peer.node, before)

    def _set_back(self, peer: Peer) -> None:
        """Record that a peer lacks an entry that it had acknowledged in this term.

        It refused an append after that entry. A leader never replaces entries of its own term, and
        acknowledged entries are synced. So the peer runs on an older copy of its log, and may have
        forgotten votes as well.
        """
        peer.lost_index = max(peer.lost_index, peer.owed_index)
        peer.owed_index = peer.owed_sequence = 0
        self._counters.peers_set_back += 1
        self.warn(set_back(peer.node, peer.lost_index))

    @staticmethod
    def _shrink_window(peer: Peer, match_index: int, now_ns: int) -> None:
        inflight = peer.inflight
        while inflight and inflight[0][0] <= match_index:
            peer.inflight_bytes -= inflight.popleft()[1]
            peer.progress_ns = now_ns
