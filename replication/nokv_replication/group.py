"""`Group`: one replica of one Raft group, advanced by its owner step by step.

The owner calls `step` when input arrived (the group calls `wake`) and when `next_deadline_ns` is
due. A step handles the received frames, ticks the Raft library, appends all waiting proposals as
one entry, applies committed entries, syncs the log once, and sends the answers that depend on the
sync. If only reads have work, a step does only that work.
"""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from nokv_replication.errors import (
    HandshakeRefused,
    MembershipRefused,
    NotLeader,
    OutcomeUnknown,
    ProtocolError,
    Quarantined,
    Refused,
    RemovedFromGroup,
    ReplicationError,
    Stopped,
    TransferFailed,
)
from nokv_replication.frames import (
    Body,
    Greeting,
    Probe,
    ProbeOk,
    Purpose,
    ReadAnswer,
    ReadAsk,
    Removed,
    decode_frame,
    decode_hello,
    encode,
)
from nokv_replication.identity import MEMBERS_MAX, Identity, Member
from nokv_replication.images.exchange import Images
from nokv_replication.log_compaction import LogCompaction
from nokv_replication.members.configurations import Configurations
from nokv_replication.members.membership import Membership, check_start
from nokv_replication.ports import Clock, Disk, Machine, Network
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.raft.agreement import Agreement
from nokv_replication.raft.apply import Applier
from nokv_replication.raft.fingerprints import results_of
from nokv_replication.raft.leader_transfer import Transfer
from nokv_replication.raft.leadership import Leadership
from nokv_replication.raft.member_changes import Changes
from nokv_replication.raft.outbox import Outbox
from nokv_replication.raft.peers import Peers
from nokv_replication.raft.pre_vote import PreVotes
from nokv_replication.raft.quarantine import Outvoted, Quarantine
from nokv_replication.raft.reads import Reads
from nokv_replication.raft.receiver import Receiver
from nokv_replication.raft.sending import Sending
from nokv_replication.status import StatusReporter, reason_of
from nokv_replication.storage.log import Log
from nokv_replication.storage.skipped_entries import Skips
from nokv_replication.types import (
    NEVER_NS,
    Applied,
    ChangeDone,
    Condition,
    Counters,
    GroupConfig,
    ProposeDone,
    ReadDone,
    Role,
    Status,
    Tie,
    Times,
)

INBOX_MAX_BYTES = 64 << 20
"""Limit for the queued frames of one peer: a few windows of entries."""
# Added to each frame's size, because a short frame takes more memory once it is decoded.
_FRAME_BYTES = 512
_FREE_BYTES_PERIOD_NS = 1_000_000_000
# Finding a member of an enum is slow in Python 3.11, and each step compares it several times.
_LEADER = Role.LEADER
# These frames change neither term, role nor log.
_READ_FRAMES = frozenset({Probe, ProbeOk, ReadAsk, ReadAnswer})

RoleChange = Callable[[Role, int, str], None]
"""Called inside `step` with the new role, the term and the reason."""


class Group:
    """One replica of a Raft group.

    Call all methods on one thread. Callbacks run inside `step` and must not call it. The owner sets
    `wake`; the group calls it when new input needs a step.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        addresses: dict[int, str],
        config: GroupConfig,
        machine: Machine,
        disk: Disk,
        network: Network,
        clock: Clock,
        rng: Random,
        machine_format: int = 0,
        needed_machine_format: Callable[[], int] = lambda: 0,
        on_role_change: RoleChange | None = None,
        free_bytes: Callable[[], int] | None = None,
        condition: Condition = Condition.INTACT,
        on_outvoted: Outvoted = lambda _reason, _is_ordered: Condition.DAMAGED,
    ) -> None:
        """Open log and machine, and check that they belong together.

        The peers receive `machine_format` (`PeerStatus.machine_format`). A peer whose own format is
        lower than `needed_machine_format` is refused.

        The owner remembers the `condition` of the state from one process to the next. It learns of
        a verdict through `on_outvoted`, and of its end through `Machine.install`.

        Raises:
            ConfigurationError: the addresses do not fit the identity.
            StartRefused: log, machine and identity do not belong together.
            LogDamaged: the log lost synced records.
            DiskFailed: the disk failed.
        """
        self._identity = identity
        self._config = config
        self._disk = disk
        self.clock = clock
        self._rng = rng
        self._on_role_change = on_role_change
        self._free_bytes_source = free_bytes
        self._zero_ns = clock.monotonic_ns()
        self._now_ns = 0
        self.counters = Counters()
        self.warnings: deque[str] = deque(maxlen=16)
        """The latest warnings for the operator; the owner logs and removes them."""
        self._log = Log.open(disk, config, identity, rng)
        skips = Skips(disk, identity.cluster)
        self._configurations = Configurations(identity, skips)
        self._membership = Membership(
            identity,
            addresses,
            self._log.members,
            machine_format,
            skips,
            self._configurations,
        )
        self._membership.needed_machine_format = needed_machine_format
        is_lost = Condition.LOST in condition
        self._applier = Applier(machine, self._log, config, clock, self.counters, skips, is_lost)
        check_start(self._log, self._applier.applied, self._membership)
        self._membership.open(self._log, self._applier.applied, is_lost=is_lost)
        self._network = network
        Core.enter(self._now_ns, rng)
        self._core = Core(identity.node, config, self._log, self)
        self._core.start_at(self._applier.applied.index)
        self._peers = Peers(self._core, self._log, config, self.counters)
        self._make_comparisons(condition, on_outvoted)
        self._make_consensus()
        self._make_surroundings(machine)
        self.wake: Callable[[], None] = lambda: None
        self._inbox: deque[tuple[int, int, int, Body | None]] = deque()
        self._inbox_bytes: dict[int, int] = {}
        # `Core.election_state` at the last `_note_role`.
        self._election_state: tuple[object, ...] = ()
        self._role = Role.FOLLOWER
        self._term = self._core.term()
        self._leader: int | None = None
        self._send_now = False
        self._kept_alive_ns = 0
        # When anything other than reads needs a step; 0 after such input.
        self._full_step_ns = 0
        self._free_bytes_ns = -_FREE_BYTES_PERIOD_NS
        # Applied index up to which `_apply` has updated configuration, proposals and changes.
        self._applied_index = -1
        self._more_to_prepare = False
        self._compaction = LogCompaction(self._log, config)
        self._stopped = self._failed = self._is_closed = False
        self._reconfigure()

    def _make_comparisons(self, condition: Condition, on_outvoted: Outvoted) -> None:
        """Create the parts that find a damaged replica, and keep it from doing harm."""
        self._quarantine = Quarantine(
            condition,
            on_outvoted,
            self._core,
            self._log,
            self._peers,
            self._applier,
            self._configurations,
            self._config,
            self.counters,
            self._send,
        )
        self._agreement = Agreement(
            self._identity.node,
            self._core,
            self._peers,
            self._applier,
            self._quarantine,
            self._configurations,
            self._config,
            self._send,
        )

    def _make_consensus(self) -> None:
        """Create the parts that decide: elections, replication, reads and member changes."""
        identity, config, clock = self._identity, self._config, self.clock
        core, log, counters = self._core, self._log, self.counters
        self._peers.warn = self.warnings.append
        self._pre_votes = PreVotes(core, log, config, counters)
        self._reads = Reads(config, counters, self._send)
        self._changes = Changes(identity.node, self._configurations, core, log, self._peers, config)
        self._leadership = Leadership(
            core,
            log,
            self._applier,
            self._membership,
            clock,
            config,
            counters,
            self._configurations,
            self._changes,
        )
        self._timekeeper = self._leadership.timekeeper
        self._proposals = self._leadership.proposals
        self._receiver = Receiver(
            core,
            log,
            self._peers,
            self._applier,
            self._quarantine,
            self._agreement,
            self._pre_votes,
            self._reads,
            self._timekeeper,
            self._configurations,
            counters,
            self._send,
        )

    def _make_surroundings(self, machine: Machine) -> None:
        """Create the parts that send frames and state images, and the status reporter."""
        identity, config, clock = self._identity, self._config, self.clock
        core, log, counters, network = self._core, self._log, self.counters, self._network
        self._outbox = Outbox(identity.node, log, network, clock, counters)
        self._transfer = Transfer(
            core,
            log,
            self._peers,
            self._outbox,
            self._timekeeper,
            config,
            counters,
            self._send,
        )
        self._sending = Sending(
            core,
            log,
            self._peers,
            self._receiver,
            self._applier,
            self._quarantine,
            self._outbox,
            clock,
            self._send,
        )
        self._images = Images(
            node=identity.node,
            core=core,
            log=log,
            machine=machine,
            applier=self._applier,
            receiver=self._receiver,
            quarantine=self._quarantine,
            agreement=self._agreement,
            network=network,
            clock=clock,
            config=config,
            counters=counters,
            rng=self._rng,
            on_installed=self._image_installed,
        )
        self._sending.too_far = self._images.sender.need
        self._status = StatusReporter(
            transfer=self._transfer,
            images=self._images,
            agreement=self._agreement,
            identity=identity,
            config=config,
            core=core,
            log=log,
            membership=self._membership,
            applier=self._applier,
            peers=self._peers,
            receiver=self._receiver,
            leadership=self._leadership,
            outbox=self._outbox,
            clock=clock,
            counters=counters,
        )

    # ------------------------------------------------------------------ connections, frames in

    def hello(self, epoch: int, purpose: Purpose = Purpose.RAFT) -> bytes:
        """Return this node's first frame for a connection with that epoch."""
        return encode(self._membership.hello(epoch, purpose))

    def greet(self, data: bytes) -> Greeting:
        """Check a peer's first frame; return its node id, the connection's epoch and its purpose.

        Raises:
            HandshakeRefused: the peer does not belong here; send it the reason and close.
            ProtocolError: the frame is not a hello.
        """
        try:
            hello = decode_hello(data)
        except HandshakeRefused as refusal:
            self._membership.note_refusal(refusal, None, self._now_ns)
            self._receiver.removal_notified |= isinstance(refusal, RemovedFromGroup)
            raise
        if hello.node not in self._peers.all and self._peers.non_members() >= MEMBERS_MAX:
            message = "too many non-members are connected already"
            raise HandshakeRefused(message)
        node = self._membership.greet(hello, self._now_ns)
        if self._membership.bootstrapping:
            self._wake_for_all()
        return Greeting(node, hello.epoch, hello.purpose)

    def connected(self, peer: int, epoch: int) -> None:
        """Report a connection after its handshake; its `epoch` was never used before."""
        state = self._peers.admit(peer, self._membership.greeted(peer))
        assert epoch > 0
        assert state.epoch == 0, "the old connection must be reported as lost first"
        state.epoch = epoch
        state.received_sequence = 0
        state.compares = self._membership.machine_format(peer) >= self._config.comparing_format
        self._peers.configure(self._identity.node, self._configurations)
        self._inbox.append((peer, epoch, 1, None))
        self._wake_for_all()

    def disconnected(self, peer: int) -> None:
        """Report that the connection was lost."""
        self._peers[peer].epoch = 0
        self._inbox.append((peer, 0, 0, None))
        self._wake_for_all()

    def receive(self, peer: int, data: bytes) -> None:
        """Queue one frame of a peer's current connection for the next step.

        Raises:
            ProtocolError: close the connection; the frame had no effect.
        """
        frame = decode_frame(data)
        state = self._peers[peer]
        if (frame.sender, frame.epoch) != (peer, state.epoch):
            message = f"a frame of node {frame.sender}, epoch {frame.epoch}, came from node {peer}"
            raise ProtocolError(message)
        if frame.sequence <= state.received_sequence:
            message = f"node {peer} repeats frame {frame.sequence}"
            raise ProtocolError(message)
        waiting = self._inbox_bytes.get(peer, 0) + len(data) + _FRAME_BYTES
        if waiting > INBOX_MAX_BYTES:
            message = f"node {peer} sends faster than its frames are handled"
            raise ProtocolError(message)
        self._inbox_bytes[peer] = waiting
        state.received_sequence = frame.sequence
        self.counters.frames_received += 1
        self._inbox.append((peer, frame.epoch, frame.sequence, frame.body))
        if type(frame.body) not in _READ_FRAMES:
            self._full_step_ns = 0
        self.wake()

    def _wake_for_all(self) -> None:
        """Request a step that does more than serve reads."""
        self._full_step_ns = 0
        self.wake()

    def image_connected(self, peer: int, epoch: int, *, outgoing: bool) -> None:
        """Report an image connection after its handshake, dialed by this node or by the peer.

        Its `epoch` was never used before, and an older connection in that direction was reported as
        lost.
        """
        self._images.connected(peer, epoch, outgoing=outgoing)
        self._wake_for_all()

    def image_disconnected(self, peer: int, *, outgoing: bool) -> None:
        """Report that an image connection was lost, or that dialing it failed."""
        self._images.disconnected(peer, outgoing=outgoing)
        self._wake_for_all()

    def receive_image(self, peer: int, data: bytes, *, outgoing: bool) -> None:
        """Queue one frame of an image connection for a later step.

        Raises:
            ProtocolError: close the connection; the frame had no effect.
        """
        self._images.receive(peer, data, outgoing=outgoing)
        self._wake_for_all()

    # ------------------------------------------------------------------ requests

    def propose(self, payload: bytes, done: ProposeDone) -> None:
        """Propose a payload; `done` is called exactly once.

        It is called in a step, or before this method returns if the proposal is refused at once.
        """
        self.counters.proposals += 1
        refusal = self._refusal(len(payload))
        if refusal is not None:
            done(refusal)
            return
        self._proposals.add(payload, done)
        self._wake_for_all()

    def _refusal(self, size_bytes: int) -> ReplicationError | None:
        if self._stopped:
            return Stopped("this group was stopped")
        if self._role != Role.LEADER:
            self.counters.failed_not_leader += 1
            return NotLeader(self._likely_leader())
        return self._doubt() or self._proposals.refusal(size_bytes, self._applier.waiting)

    def _doubt(self) -> Quarantined | None:
        """Return why this node's state may answer no request, or None."""
        if self._role == _LEADER and self._agreement.holds_clients:
            return Quarantined("the nodes have different results, and none has a majority")
        return self._quarantine.refusal()

    def read_index(self, done: ReadDone) -> None:
        """Call `done(index)` once the machine holds everything acknowledged before this call.

        The callback runs in a step, between two entries, on leaders and followers alike. A read of
        the machine inside the callback is linearizable. On failure the callback receives a
        `Refused` error.
        """
        refusal = Stopped("this group was stopped") if self._stopped else self._doubt()
        if refusal is not None:
            done(refusal)
            return
        self._reads.add(done)
        self.wake()

    def set_waiting(self, waiting: bool) -> None:  # noqa: FBT001 - a switch with one meaning
        """Set whether the machine waits for `cluster_ns`; if so, the leader appends ticks."""
        if waiting and not self._leadership.waiting_for_time:
            self._full_step_ns = 0
        self._leadership.waiting_for_time = waiting

    def set_accepting(self, accepting: bool) -> None:  # noqa: FBT001
        """Set whether this follower stores new entries; turned off when disk space runs low."""
        self._receiver.accept_entries = accepting

    def set_keeping_log(self, keeping: bool) -> None:  # noqa: FBT001
        """Set whether to keep log for slow followers; turned off when disk space runs low."""
        self._compaction.is_keeping = keeping

    def cluster_ns(self) -> int:
        """Return cluster time: on the leader as of this step, elsewhere as last applied."""
        if self._role == Role.LEADER:
            return self._timekeeper.cluster_ns
        return self._applier.applied.times.cluster_ns

    def applied_entry(self, index: int) -> tuple[int, Times, list[bytes]] | None:
        """Return term, times and payloads of an applied entry; None if the log has no such entry.

        A skipped entry has the times 0. Raises LogDamaged, DiskFailed.
        """
        return self._applier.entry(index)

    def raise_wall(self, wall_ns: int, ahead_max_ns: int) -> None:
        """Give further entries at least this time, unless it is so far ahead of the clocks."""
        self._leadership.timekeeper.raise_wall(wall_ns, ahead_max_ns)

    def fingerprint_at(self, index: int) -> bytes | None:
        """Return the hash of all results after a recent entry if a majority has it, or None."""
        found = self._applier.fingerprints.at(index)
        return results_of(found) if found and self._agreement.has_agreed_results(index) else None

    @property
    def apply_ns(self) -> int:
        """The time that this process has spent on applying entries."""
        return self._applier.busy_ns

    def stop(self) -> None:
        """Commit the machine, fail everything that waits, and close the log.

        The group can't be used afterwards.
        """
        if self._stopped:
            return
        self._stopped = True
        self._fail_proposals(Stopped("this group was stopped"))
        self._reads.stop(Stopped("this group was stopped"))
        self._transfer.fail(Stopped("this group was stopped"))
        self._images.stop()
        self._applier.deliver()
        if not self._failed:
            applier = self._applier
            if applier.between_entries and applier.applied.index and not self.is_quarantined:
                self._applier.commit()
            self._outbox.sync()
        self._log.close()

    # ------------------------------------------------------------------ damage

    def set_condition(self, condition: Condition) -> None:
        """Report what the owner has found out about the state. A lost state remains lost."""
        self._quarantine.condition = condition | (self._quarantine.condition & Condition.LOST)
        self._wake_for_all()

    def set_unchecked(self, unchecked: bool) -> None:  # noqa: FBT001
        """Set whether the first check of the state still runs, so that others should lead."""
        self._quarantine.is_unchecked = unchecked

    def digest_changed(self) -> None:
        """Report that the machine has corrected its digest; call between entries only."""
        self._applier.forget_fingerprints()
        self._agreement.forget()

    def trust(self) -> None:
        """Let the other replicas take this one's state when it leads, unless they outvote it."""
        self._agreement.trust()

    def may_copy(self, index: int) -> bool:
        """Return whether an image of the state after an entry may be stored elsewhere."""
        return self._agreement.may_copy(index)

    @property
    def is_quarantined(self) -> bool:
        """Whether this replica applies and serves nothing, because its state is damaged."""
        return self._quarantine.is_closed

    @property
    def condition(self) -> Condition:
        """What is known of this replica's state."""
        return self._quarantine.condition

    @property
    def is_doubted(self) -> bool:
        """Whether a leader of an older build has other results than this replica."""
        return self._quarantine.is_doubted

    @property
    def tie(self) -> Tie:
        """What the voters disagree about, without a majority for either side."""
        return self._agreement.tie

    @property
    def has_compared(self) -> bool:
        """Whether this leader knows of each voter if its state is equal, different or damaged."""
        return self._agreement.has_compared

    def _mind_damage(self, *, leads: bool) -> None:
        """Judge the replicas as their leader, and stop serving if this one is quarantined."""
        quarantine, now_ns = self._quarantine, self._now_ns
        if leads:
            self._agreement.step()
        if leads and (quarantine.condition or quarantine.is_unchecked):
            heirs = quarantine.lead(has_committed=self._leads())
            self._transfer.hand_over(heirs, "its state is damaged or not checked yet", now_ns)
        if leads and not quarantine.condition:
            for peer in self._peers.wanting_images(self._applier.durable_index, now_ns):
                self._images.sender.need(peer, now_ns)
        was_closed, self._is_closed = self._is_closed, quarantine.is_closed
        if self._is_closed and not was_closed:
            self._fail_proposals(NotLeader(None))
            self._reads.step_down(None)
            self._reads.stop(Quarantined("this node's state is damaged: ask another node"))

    def _apply_limit(self, commit_index: int) -> int:
        """Return the last entry that may be applied."""
        return 0 if self._quarantine.is_closed else min(commit_index, self._log.synced_index)

    # ------------------------------------------------------------------ members and leadership

    def add_member(self, member: Member, done: ChangeDone) -> None:
        """Add a learner; its node id must be larger than any used before.

        `done` is called once, with `Committed`, `MembershipRefused` or another `Refused`, or
        `OutcomeUnknown`.
        """
        self._change(lambda: self._changes.add(member, done), done)

    def promote_member(self, node: int, done: ChangeDone) -> None:
        """Make a learner that has caught up a voter; `done` works as in `add_member`."""
        self._change(lambda: self._changes.promote(node, done, self._now_ns), done)

    def remove_member(self, node: int, done: ChangeDone) -> None:
        """Remove a member other than the leader; `done` works as in `add_member`."""
        self._change(lambda: self._changes.remove(node, done, self._now_ns), done)

    def transfer(self, target: int | None, done: ChangeDone) -> None:
        """Transfer leadership to a voter; None chooses the most caught-up one.

        `done` is called once: with `Committed` when that node leads, otherwise with
        `TransferFailed` or another `Refused`.
        """
        self._change(lambda: self._transfer.begin(target, done, self._now_ns), done)

    def _change(self, change: Callable[[], None], done: ChangeDone) -> None:
        """Start a change of members or leader, or pass the refusal to `done`."""
        try:
            if self._stopped:
                raise Stopped("this group was stopped")
            if self._role != Role.LEADER:
                raise NotLeader(self._leader)
            if self._transfer.target is not None:
                message = (
                    f"leadership is being transferred to node {self._transfer.target}: retry there"
                )
                raise TransferFailed(message)
            if (refusal := self._quarantine.refusal()) is not None:
                raise refusal
            if not (self._leads() and self._leadership.members_applied):
                message = "this leader has not committed an entry of its own term yet: retry"
                raise MembershipRefused(message)
            change()
        except Refused as error:
            done(error)
            return
        self._wake_for_all()

    @property
    def members(self) -> tuple[Member, ...]:
        """The configuration in force, ordered by node id; empty until one is known."""
        members = self._membership.members
        return () if members is None else members.members

    def _reconfigure(self) -> None:
        """Apply the configuration in force to peers, Raft library, clocks and network."""
        configurations, me = self._configurations, self._identity.node
        self._peers.configure(me, configurations)
        others = [member for member in self.members if member.node != me]
        voters = [member.node for member in others if member.voter]
        self._core.configure(voters, [member.node for member in others if not member.voter])
        self._timekeeper.keep(configurations.voters)
        self._network.set_peers(self._membership.peers())
        self._images.sender.keep_only({member.node for member in others})
        self._send_now = True

    def core_members_appended(self, index: int, command: bytes) -> None:
        """Put the configuration that was just appended in force (`CoreOwner`)."""
        self._configurations.appended(index, command)
        self._membership.record_group(self._log)
        self._reconfigure()

    def core_truncated(self, index: int) -> None:
        """Restore the configuration from before entry `index` (`CoreOwner`)."""
        if self._configurations.truncated(index):
            self._reconfigure()

    def _may_campaign(self) -> bool:
        """Return whether this node may start elections: it is a voter and was not removed."""
        return self._configurations.is_voter and not self._removed()

    def _removed(self) -> bool:
        return self._receiver.removal_notified or self._membership.removed

    def _notify_removed(self) -> None:
        """Notify the connected nodes that a committed change removed.

        They would otherwise keep asking for votes.
        """
        if self._role == Role.LEADER:
            for peer in self._peers.all.values():
                if peer.epoch and self._configurations.was_removed(peer.node):
                    self._send(peer.node, Removed(self._configurations.index))

    # ------------------------------------------------------------------ the step

    def step(self) -> None:
        """Do everything that is due. After an exception the process must exit.

        Raises:
            Fatal: see its subclasses. An `OSError` and the machine's own exceptions pass through.
        """
        assert not self._stopped
        assert not self._failed, "this group has failed; the process must exit"
        self._failed = True
        now_ns = self.clock.monotonic_ns() - self._zero_ns
        assert now_ns >= self._now_ns
        self._now_ns = self._sending.now_ns = self._quarantine.now_ns = now_ns
        self.counters.steps += 1
        is_short = now_ns < self._full_step_ns and self._has_only_reads()
        if is_short:
            self._serve_reads()
        if not is_short or not self._full_step_ns:
            self._do_everything()
        self._failed = False

    def keep_alive(self) -> None:
        """Show the peers that this node is busy, not dead. The machine calls it often in `apply`.

        One command can take longer than an election timeout. This reads nothing, and changes
        neither log nor role.
        """
        now_ns = self.clock.monotonic_ns() - self._zero_ns
        if now_ns - max(self._now_ns, self._kept_alive_ns) >= self._config.heartbeat_ns:
            self._kept_alive_ns = now_ns
            self._sending.keep_alive()

    def _has_only_reads(self) -> bool:
        """Return whether reads have work; other input would have reset `_full_step_ns`."""
        return bool(self._inbox or self._reads.arrived) and not self._membership.bootstrapping

    def _serve_reads(self) -> None:
        """Do the reads' part of a step. Role, term, log and applied index remain as they are."""
        reads = self._reads
        self._drain()
        if not reads.idle:
            if self._role == _LEADER:
                self._timekeeper.advance(self._now_ns)
            self._route_reads()
            if self._send_now and self._role == _LEADER:
                self._full_step_ns = 0  # a follower's read needs entries or the commit index
        self._outbox.sync_and_release()
        assert self._applier.between_entries
        reads.finish(self._applier.applied.index)

    def _do_everything(self) -> None:
        self._full_step_ns = NEVER_NS
        Core.enter(self._now_ns, self._rng)
        self._applier.skips.keep()
        self._drain()
        self._peers.sweep()
        if self._membership.bootstrapping:
            self._bootstrap()
        else:
            self._replicate()
        # A callback may have requested the next step already.
        self._full_step_ns = min(self._full_step_ns, self._next_full_step_ns())

    def _bootstrap(self) -> None:
        """Sync the list of initial members once it is complete; until then do nothing else."""
        members = self._membership.candidate()
        if members is None:
            return
        self._log.set_members(msgspec.msgpack.encode(members))
        self._outbox.sync()
        self._membership.bootstrapped(members)
        self._configurations.begin(self._log.members, self._applier.applied.index, self._log)
        self._reconfigure()

    def _replicate(self) -> None:
        core, log, applier, now_ns = self._core, self._log, self._applier, self._now_ns
        if now_ns - self._free_bytes_ns >= _FREE_BYTES_PERIOD_NS:
            self._measure_free_bytes()
        self._note_role()
        core.tick()
        if self._receiver.campaign_term:
            self._receiver.campaign_term = 0
            core.clear_timeout_now()
        self._peers.restore_held()
        self._note_role()
        leads = self._role == _LEADER
        self._transfer.expire(now_ns)
        self._mind_damage(leads=leads)
        if leads and not self._agreement.holds_clients:  # no session may expire meanwhile
            self._timekeeper.advance(now_ns)
        # Read before this step appends anything, so that every entry counted as held by this node
        # was synced by an earlier step.
        commit_index, last_index = core.commit_index(), log.last_index
        if leads and self._leads():
            self._transfer.hand_over_if_unfit(now_ns)
            if self._transfer.target is None and not self._is_closed:
                self._leadership.append(now_ns)
            self._transfer.pursue(now_ns)
        if not self._reads.idle:
            self._route_reads()
        if leads:
            self._send_appends(commit_index, appended=log.last_index > last_index)
        self._outbox.release_appends()
        if not leads:
            # Acknowledge before applying, because the leader waits for the acknowledgement.
            self._outbox.sync_and_release()
        self._apply(self._apply_limit(commit_index))
        self._outbox.sync_and_release()
        if applier.between_entries:
            self._reads.finish(applier.applied.index)
        self.counters.segments_dropped += self._compaction.step(
            applier, self._images.sender, committed=applier.commit_if_due()
        )
        self._more_to_prepare = log.prepare()
        sends = leads and not self._quarantine.condition
        if leads and not sends:
            self._images.step_down()
        # Send images even before an entry of this term is committed: a quorum may need one first.
        self._images.step(now_ns, leads=sends, log_bytes_max=self._compaction.image_log_bytes_max)

    def _send_appends(self, commit_index: int, *, appended: bool) -> None:
        """Send a new entry to just a quorum if that suffices, or else what is due to all peers."""
        peers, now_ns = self._peers, self._now_ns
        if peers.must_announce_commit(commit_index, now_ns) or now_ns >= peers.postponed_due_ns:
            self._send_now = True
        if appended and not self._send_now:
            for peer, append in peers.appends_for_quorum(self._configurations.quorum, now_ns):
                self._outbox.put(peer, append)
        if self._send_now or peers.has_unsent():
            self._send_now = False
            self._core.send_appends()
            peers.restore_held()
            peers.postponed_due_ns = NEVER_NS

    def _apply(self, limit_index: int) -> None:
        """Apply committed and synced entries for one time slice, and deliver the results."""
        applier = self._applier
        applier.run(limit_index, self._on_entry)
        index = applier.applied.index
        moved = index != self._applied_index
        if moved:
            self._applied_index = index
            self._core.set_applied(index)
            self._proposals.applied(index)
            if self._configurations.applied(index):
                self._notify_removed()
        applier.deliver()
        if moved:
            self._changes.applied(index)

    def _image_installed(self, applied: Applied) -> None:
        """Continue from an installed image, which includes the configuration in force."""
        self._quarantine.condition = Condition.INTACT
        self._agreement.forget()
        self._proposals.applied(applied.index)
        self._membership.open(self._log, applied)
        self._reconfigure()
        self._on_entry(applied.index)

    def _on_entry(self, applied_index: int) -> None:
        if self._reads.waiting_for_apply:
            self._reads.finish(applied_index)

    def next_deadline_ns(self) -> int:
        """Return when the next `step` is due, on the clock's monotonic time."""
        due_ns = 0 if self._inbox else min(self._full_step_ns, self._reads.next_deadline_ns())
        return self._zero_ns + max(due_ns, self._now_ns)

    def _next_full_step_ns(self) -> int:
        now, core, applier = self._now_ns, self._core, self._applier
        if self._membership.bootstrapping:
            return now + self._config.heartbeat_ns
        quorum, transfer_ns = self._configurations.quorum, self._transfer.deadline_ns()
        # The leader appends nothing during a transfer, nor before it knows a quorum's clocks. The
        # acknowledgement that completes the quorum calls `wake`.
        may_append = transfer_ns is None and self._leads() and self._timekeeper.has_clocks(quorum)
        may_append &= not self._is_closed
        if may_append and (self._proposals or self._changes) and self._leadership.members_applied:
            return now
        commit_index, synced_index = core.commit_index(), self._log.synced_index
        if not applier.between_entries or applier.applied.index < self._apply_limit(commit_index):
            return now
        if quorum == 1 and commit_index < synced_index and core.is_leader():
            return now
        if self._more_to_prepare:
            return now + self._config.heartbeat_ns // 10
        first_ns = now + self._config.election_max_ns
        tick_ns = None
        if core.is_leader():
            first_ns = min(first_ns, core.heartbeat_deadline_ns(), self._peers.announce_due_ns)
            first_ns = min(first_ns, self._peers.postponed_due_ns)
            if may_append:
                tick_ns = self._leadership.tick_due_ns()
        elif self._may_campaign():
            deadline = max(core.election_deadline_ns(), self._pre_votes.retry_at_ns() or 0)
            first_ns = min(first_ns, max(deadline, self._campaign_due_ns()))
        images_ns = self._images.next_deadline_ns(now)
        for due_ns in (tick_ns, self._commit_due_ns(), images_ns, transfer_ns):
            if due_ns is not None and due_ns < first_ns:
                first_ns = due_ns
        return first_ns

    def _campaign_due_ns(self) -> int:
        return self._pre_votes.silent_at_ns(self._quarantine.campaign_delay_ns)

    def _commit_due_ns(self) -> int | None:
        due = self._applier.commit_due_ns()
        return None if due is None else due - self._zero_ns

    # ------------------------------------------------------------------ frames in

    def _drain(self) -> None:
        inbox = self._inbox
        while inbox:
            peer, epoch, sequence, body = inbox.popleft()
            if body is not None:
                # Drop frames of an older connection. Before the bootstrap drop all frames, because
                # this node must not answer yet.
                if epoch == self._peers[peer].epoch and not self._membership.bootstrapping:
                    self._receiver.handle(peer, sequence, body, self._now_ns)
                continue
            self._peers.postponed_due_ns = NEVER_NS  # another quorum may be needed, or be faster
            if sequence:
                self._core.connected(peer)
                self._peers.reconnected(self._peers[peer], self._now_ns)
            else:
                self._core.disconnected(peer)
                self._peers[peer].forget_inflight()
                self._reads.forget(peer)
                self._agreement.withdraw(peer)
        self._inbox_bytes.clear()

    # ------------------------------------------------------------------ frames out

    def core_send(self, peer: int, message: dict[str, Any]) -> None:
        """Send a message of the Raft library to a peer (`CoreOwner`)."""
        self._sending.message(peer, message)

    def _measure_free_bytes(self) -> None:
        self._free_bytes_ns = self._now_ns
        if self._free_bytes_source is not None:
            self._sending.free_bytes = self._free_bytes_source()
        else:
            droppable = self._log.droppable_bytes(self._applier.durable_index)
            self._sending.free_bytes = self._disk.free_bytes() + droppable

    # ------------------------------------------------------------------ leading

    def _leads(self) -> bool:
        """Return whether this node leads and has committed an entry of its own term."""
        return self._role == _LEADER and self._core.commit_index() >= self._core.noop_index()

    def _send(self, peer: int, body: Body) -> None:
        state = self._peers.get(peer)
        if state is not None:
            self._outbox.put(state, body)

    def core_may_campaign(self) -> bool:
        """Decide, after the election timer fired, whether to start an election (`CoreOwner`)."""
        if not self._may_campaign():
            return False
        voters, quorum = self._configurations.voters, self._configurations.quorum
        # The leader itself asked for this election (`TimeoutNow`), so it needs no pre-vote.
        asked_term = self._receiver.campaign_term
        asked_by_leader = asked_term > 0 and asked_term == self._core.term()
        if asked_by_leader or quorum == 1:
            self.counters.elections_started += 1
            return True
        if self._now_ns < self._campaign_due_ns():
            return False
        if self._pre_votes.won(voters, quorum, self._now_ns):
            return True
        question = self._pre_votes.next_round(self._now_ns)
        if question is not None:
            for peer in self._peers.voters():
                self._send(peer, question)
        return False

    def core_make_noop(self) -> bytes:
        """Return this node's first entry as leader (`CoreOwner`)."""
        return self._leadership.make_noop(self._now_ns)

    def _may_confirm_reads(self) -> bool:
        """Check rule 1 of `reads`: a leader first commits an entry of its own term."""
        return self._leads()

    def _likely_leader(self) -> int | None:
        """Return the leader, or the target of a transfer while no leader is known."""
        return self._leader if self._leader is not None else self._transfer.target

    def _note_role(self) -> None:
        core = self._core
        election_state = core.election_state()
        if election_state == self._election_state:
            return
        self._election_state = election_state
        role, term, leader = core.role(), core.term(), core.leader()
        if leader != self._leader:
            self._leader = leader
            self.counters.leader_changes += leader is not None
            self._transfer.note_leader(leader, self._identity.node)
        if role == self._role and term == self._term:
            return
        was, newer_term = self._role, term > self._term
        self._role, self._term = role, term
        lost_quorum = was == Role.LEADER and not newer_term and leader is None
        self._status.lost_quorum_term = term if lost_quorum else 0
        if was == Role.LEADER:
            self.counters.step_downs += 1
            # The target of a transfer most likely leads next.
            self._fail_proposals(NotLeader(leader or self._transfer.target))
            self._reads.step_down(leader)
            self._images.step_down()
        if role == Role.LEADER:
            self.counters.elections_won += 1
            self._peers.begin_term(self._now_ns)
            self._agreement.forget()
            self._send_now = True
        if self._on_role_change is not None and role != was:
            reason = reason_of(was, role, newer_term=newer_term, leader=leader)
            self._on_role_change(role, term, reason)

    def _fail_proposals(self, error: ReplicationError) -> None:
        """Fail all proposals and member changes after leadership was lost.

        The outcome of appended entries is unknown. Queued proposals never entered the log, so
        `error` is final for them.
        """
        self._applier.abandon(
            OutcomeUnknown("leadership was lost before the entry was committed; ask the new leader")
        )
        self._proposals.fail(error)
        self._changes.fail(error)

    def _route_reads(self) -> None:
        reads, core = self._reads, self._core
        if self._may_confirm_reads():
            if reads.arrived:
                commit = core.commit_index()
                reads.start_round(core.term(), commit, self._peers.voters(), self._now_ns)
            answered = reads.confirm(
                core.term(), self._configurations.voters, self._configurations.quorum
            )
            self._send_now |= answered > 0 and self._peers.behind(answered)
            reads.repeat_overdue(self._peers.voters, self._now_ns)
        elif self._role != Role.LEADER and reads.arrived:
            peer = None if self._leader is None else self._peers.get(self._leader)
            if self._leader is None or peer is None or not peer.epoch:
                reads.refuse_arrived(self._leader, core.term())
            else:
                reads.refuse_remote(core.term())
                reads.ask(core.term(), self._leader, self._now_ns)
        reads.expire(self._now_ns)

    # ------------------------------------------------------------------ status

    def status(self) -> Status:
        """Return the status of this replica; call between steps."""
        return self._status.take(
            removed=self._removed(),
            role=self._role,
            leads=self._leads(),
            leader=self._leader,
            cluster_ns=self.cluster_ns(),
            free_bytes=self._sending.free_bytes,
            now_ns=self._now_ns,
        )
