"""Reports the status of one replica, without changing it."""

from dataclasses import dataclass

import msgspec

from nokv_replication.identity import Identity
from nokv_replication.images.exchange import Images
from nokv_replication.members.membership import Membership
from nokv_replication.ports import Clock
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.raft.agreement import Agreement
from nokv_replication.raft.apply import Applier
from nokv_replication.raft.leader_transfer import Transfer
from nokv_replication.raft.leadership import Leadership
from nokv_replication.raft.outbox import Outbox
from nokv_replication.raft.peers import Peers, set_back
from nokv_replication.raft.receiver import Receiver
from nokv_replication.storage.log import Log
from nokv_replication.types import Counters, GroupConfig, PeerStatus, Role, Status

_SLOW_DISK_SHARE = 4


@dataclass(eq=False, repr=False, kw_only=True)
class StatusReporter:
    """Collects the `Status` of a group between its steps."""

    images: Images
    agreement: Agreement
    transfer: Transfer
    identity: Identity
    config: GroupConfig
    core: Core
    log: Log
    membership: Membership
    applier: Applier
    peers: Peers
    receiver: Receiver
    leadership: Leadership
    outbox: Outbox
    clock: Clock
    counters: Counters

    def __post_init__(self) -> None:
        self.lost_quorum_term = 0
        """Last term that this node led, if it lost its quorum then and no leader followed."""

    def take(
        self,
        *,
        removed: bool,
        role: Role,
        leads: bool,
        leader: int | None,
        cluster_ns: int,
        free_bytes: int,
        now_ns: int,
    ) -> Status:
        """Return the status; the arguments are the values that only the group knows."""
        core, log, applier = self.core, self.log, self.applier
        members = self.membership.members
        recent_sync_ns = self.outbox.recent_sync_ns()
        self.counters.wall_clamped = self.leadership.timekeeper.clamped
        problem, slow_disk = self.problem(role, now_ns), self._slow_disk()
        return Status(
            cluster=self.identity.cluster,
            node=self.identity.node,
            role=role,
            ready=members is not None,
            leads=leads and self.leadership.members_applied,
            term=core.term(),
            leader=leader,
            commit_index=core.commit_index(),
            applied_index=applier.applied.index,
            durable_index=applier.durable_index,
            first_index=log.first_index,
            last_index=log.last_index,
            log_bytes=log.size_bytes,
            droppable_bytes=log.droppable_bytes(applier.durable_index),
            free_bytes=free_bytes,
            cluster_ns=cluster_ns,
            members=members.members if members is not None else (),
            highest=self.membership.highest,
            removed=removed,
            transferring_to=self.transfer.target,
            peers=tuple(
                self._peer(node, role, now_ns)
                for node, peer in sorted(self.peers.all.items())
                if peer.member
            ),
            counters=msgspec.structs.replace(self.counters),
            log_sync=self.outbox.histogram(),
            commit_latency=applier.latency.snapshot(),
            machine_commit=applier.commits.snapshot(),
            recent_sync_ns=recent_sync_ns,
            slow_disk=bool(slow_disk),
            only_slow_disk=bool(slow_disk) and problem == slow_disk,
            uncommitted_ns=applier.uncommitted_ns(),
            skips=applier.skips.all,
            images=self.images.statuses(),
            problem=problem,
        )

    def _peer(self, node: int, role: Role, now_ns: int) -> PeerStatus:
        peer, leads = self.peers[node], role == Role.LEADER
        match = self.core.match_index(node) if leads else 0
        wall_ns = self.clock.wall_ns()
        skew_ns = self.leadership.timekeeper.skew_ns(node, wall_ns, now_ns)
        return PeerStatus(
            node=node,
            connected=peer.epoch > 0,
            match_index=match,
            lag_entries=self.log.last_index - match if leads else 0,
            inflight_bytes=peer.inflight_bytes,
            applied_index=peer.applied_index if leads else 0,
            free_bytes=peer.free_bytes if leads else 0,
            wall_skew_ns=skew_ns if leads else 0,
            machine_format=self.membership.machine_format(node),
            sync_ns=peer.sync_ns if leads else 0,
            lost_index=peer.lost_index,
            differs=leads and self.agreement.differs(node),
        )

    def problem(self, role: Role, now_ns: int) -> str:
        """Return a sentence for the operator, or "" if there is no problem."""
        refusal = self.membership.refusal(now_ns)
        if self.receiver.removal_notified or self.membership.removed:
            return (
                "this node was removed from the group: it takes part in no election, and serves"
                f" nothing new. {self.config.removed_advice}"
            )
        if self.receiver.too_far_base is not None:
            return self._behind(self.receiver.too_far_base)
        if self.membership.awaits_addition:
            advice = self.config.add_advice
            return f"this node waits to be added to the group: {advice}. {refusal}".rstrip()
        if self.membership.bootstrapping:
            return "waiting for the other initial members: " + (
                refusal or "not all have been reached yet"
            )
        if self.lost_quorum_term and self.core.leader() is None:
            return (
                f"this node led term {self.lost_quorum_term} and stepped down: no quorum answered"
                " it in time. Check the network between the members, and whether they run"
            )
        if role == Role.LEADER and self.leadership.timekeeper.clamped_now:
            return "this node's clock is more than 10 s from its peers': check time synchronisation"
        return self._set_back() or refusal or self._slow_disk()

    def _set_back(self) -> str:
        """Return the message about a member that lost acknowledged entries, or ""."""
        for node, peer in sorted(self.peers.all.items()):
            if peer.member and peer.lost_index:
                return set_back(node, peer.lost_index)
        return ""

    def _slow_disk(self) -> str:
        sync_ns = self.outbox.recent_sync_ns()
        if sync_ns <= self.config.heartbeat_ns // _SLOW_DISK_SHARE:
            return ""
        return (
            f"the log's disk is slow: its latest syncs took {sync_ns / 1e6:.0f} ms, heartbeats are"
            f" due every {self.config.heartbeat_ns / 1e6:.0f} ms; move what shares that disk"
        )

    def _behind(self, base_index: int) -> str:
        progress = "waits for a state image"
        for image in self.images.receiver.statuses():
            progress = (
                f"receives a state image of node {image.peer}"
                f" ({image.done_bytes} of about {image.size_bytes} bytes)"
            )
        return (
            f"this node needs the entries after {self.log.last_index}, its peers hold those"
            f" after {base_index} only: it {progress}, and serves nothing until then"
        )


def reason_of(was: Role, role: Role, *, newer_term: bool, leader: int | None) -> str:
    """Return why `was` became `role`; `leader` leads the term now, as far as is known."""
    assert was != role
    if role == Role.LEADER:
        return "a quorum voted for this node"
    if role == Role.CANDIDATE:
        return "no leader was heard from in time, or the leader asked this node to take over"
    if leader is not None:
        return f"node {leader} leads"
    if newer_term:
        return "a newer term was seen"
    return "a quorum did not answer in time" if was == Role.LEADER else "the election was not won"
