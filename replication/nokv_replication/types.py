"""The values that a group exchanges with its owner: settings, outcomes, status and counters."""

from collections.abc import Callable
from enum import IntEnum, IntFlag

import msgspec

from nokv_replication.errors import ReplicationError
from nokv_replication.identity import Member

MS = 1_000_000
MIB = 1 << 20
NEVER_NS = 1 << 62
"""A deadline that is not set."""


class Role(IntEnum):
    """A node's role in its current term."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2


class Condition(IntFlag):
    """What is known of a replica's state. Numbers are never reused."""

    INTACT = 0
    DAMAGED = 1
    KEPT = 2
    """With DAMAGED: it asks for no image, until an operator orders one."""
    LOST = 4
    """With DAMAGED: it cannot be used at all, so not even its position is known."""


class Tie(IntEnum):
    """What the voters disagree about, without a majority. Numbers are never reused."""

    NONE = 0
    RECORDS = 1
    """Their states differ, but all results are equal."""
    RESULTS = 2


class Times(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The two clocks of an entry; neither decreases from one entry to the next.

    - `wall_ns`: nanoseconds since the epoch, for people.
    - `cluster_ns`: nanoseconds for which the group had a leader. Leases and retentions use only
      this clock.
    """

    wall_ns: int = 0
    cluster_ns: int = 0


class Skip(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An entry that every node applies as if it were empty, on an operator's order.

    `crc` is the CRC-32C of the entry's bytes: a different entry at that index is not skipped.
    """

    index: int
    term: int
    crc: int


class Applied(msgspec.Struct, frozen=True, array_like=True):
    """The position of a state machine, which it stores in the same transaction as the effects.

    - `index`, `term`: of the last applied entry; (0, 0) if there was none.
    - `config`: opaque bytes of the group's members as of `index`, b"" before the first such entry.
    - `times`: of the last applied entry.
    - `skips`: the skipped entries up to `index`, in order of index.

    A machine stores and returns the value unchanged.
    """

    index: int = 0
    term: int = 0
    config: bytes = b""
    times: Times = Times()
    skips: tuple[Skip, ...] = ()


class Committed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a proposal that was applied at `index` and is durable on a quorum."""

    index: int
    result: bytes


Outcome = Committed | ReplicationError
"""How a proposal ends: `Committed`, a `Refused` error (final), or `OutcomeUnknown`."""

ReadOutcome = int | ReplicationError
"""How a read ends: the read index, which is already applied, or an error."""

ChangeDone = Callable[[Outcome], None]
"""Called once with the outcome of a change of members or of a transfer."""

ProposeDone = Callable[[Outcome], None]
ReadDone = Callable[[ReadOutcome], None]


class GroupConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Limits and intervals of one group. All its nodes should use the same."""

    heartbeat_ns: int = 100 * MS
    election_min_ns: int = 600 * MS
    election_max_ns: int = 1200 * MS
    entry_max_bytes: int = 4 * MIB
    """Limit for one encoded log entry."""
    queue_max_proposals: int = 65_536
    """Limit for proposals that are queued, or in the log and not applied yet."""
    queue_max_bytes: int = 64 * MIB
    reads_max: int = 65_536
    """Limit for reads that wait for their confirmation or for apply."""
    apply_slice_ns: int = 20 * MS
    """How long apply may run before replication continues."""
    commit_interval_ns: int = 500 * MS
    commit_bytes: int = 32 * MIB
    """The machine commits after this many bytes of entries, or after the interval."""
    segment_bytes: int = 64 * MIB
    log_keep_bytes: int = 256 * MIB
    """Log kept for slow followers, behind the machine's durable commit."""
    cache_bytes: int = 32 * MIB
    """Recent entries kept in memory."""
    batch_bytes: int = MIB
    """Approximate size of the entries in an append frame; a larger entry is sent alone."""
    inflight_bytes: int = 16 * MIB
    """Limit for the unacknowledged entries sent to one follower."""
    quorum_first_bytes: int = 4096
    """An entry up to this size goes to just a quorum at once, and to the others a little later."""
    promote_lag_entries: int = 1024
    """A learner that lacks more committed entries than this can't become a voter."""
    handover_retry_ns: int = 10_000 * MS
    """Minimum interval at which an unfit leader tries to transfer leadership."""
    tick_interval_ns: int = 10_000 * MS
    """Interval of the empty entries that a leader appends while something waits for time."""
    image_bytes_per_second: int = 32 * MIB
    """Rate limit for all state images that a node sends."""
    image_window_bytes: int = 4 * MIB
    """Limit for the unacknowledged part of an image per receiver; held in memory."""
    image_log_bytes: int = 1024 * MIB
    """Log kept for the receivers of an image. If they need more, a new image is sent."""
    image_timeout_ns: int = 10_000 * MS
    """A receiver that acknowledges nothing for this long loses its connection."""
    image_hold_ns: int = 60_000 * MS
    """How long an image, and the part that a receiver has, is kept after the connection was lost.
    """
    comparing_format: int = 0
    """The first machine format whose nodes compare digests.

    An older node sends no digest, and exits when the leader reports a difference to it.
    """
    alerts_only: bool = False
    """If set, no difference between replicas makes clients or images wait."""
    add_advice: str = "run the `nokv member add` line that `nokv init --join` printed"
    """The status shows this advice while the node waits to be added."""
    removed_advice: str = (
        "Stop it; to use the machine again, initialise a new data directory with another node id"
        " (nokv member --help). With nokv start, mount its newer disk or empty this directory"
    )
    """The status shows this advice after the node was removed."""

    @property
    def quorum_first_ns(self) -> int:
        """How long a leader may postpone a frame that no quorum waits for: 5 ms by default."""
        return self.heartbeat_ns // 20


class ImageStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of one state image, at its sender (`outgoing`) or its receiver."""

    peer: int
    outgoing: bool
    index: int
    """The image's position."""
    done_bytes: int
    """Acknowledged or received."""
    size_bytes: int
    """Approximate size of the whole image."""
    failures: int = 0
    """Consecutive images that this peer refused."""
    reason: str = ""
    """The last refusal."""


class PeerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a peer; replication fields are 0 unless this node leads."""

    node: int
    connected: bool
    match_index: int
    lag_entries: int
    inflight_bytes: int
    applied_index: int
    free_bytes: int
    wall_skew_ns: int
    machine_format: int
    """From its last handshake; 0 before one."""
    sync_ns: int
    """How long its recent log syncs took, from its acknowledgements."""
    lost_index: int = 0
    """Largest index that it acknowledged to this leader and later lacked; 0: none."""
    differs: bool = False
    """Its last report has contradicted this leader's state."""


class DurationHistogram(msgspec.Struct, frozen=True, kw_only=True):
    """Durations since this process started, as counts per upper bound (as in Prometheus)."""

    bounds_ns: tuple[int, ...]
    counts: tuple[int, ...]
    """One per bound and one more for everything above; not cumulative."""
    total_ns: int


class Counters(msgspec.Struct, kw_only=True):
    """Monotonic counters since this process started."""

    steps: int = 0
    elections_started: int = 0
    elections_won: int = 0
    pre_votes_started: int = 0
    leader_changes: int = 0
    step_downs: int = 0
    transfers_started: int = 0
    transfers_done: int = 0
    handovers: int = 0
    """Transfers that a leader started by itself, because of its clock or disk."""
    members_changed: int = 0
    removed_told: int = 0
    """Notifications to nodes that were removed."""
    proposals: int = 0
    proposals_committed: int = 0
    failed_not_leader: int = 0
    failed_overloaded: int = 0
    failed_too_large: int = 0
    failed_unknown: int = 0
    reads: int = 0
    reads_failed: int = 0
    read_probes: int = 0
    entries_appended: int = 0
    entries_applied: int = 0
    entries_skipped: int = 0
    """Entries in appends that the follower already held."""
    appends_stale: int = 0
    acks_stale: int = 0
    resets_ignored: int = 0
    reset_hints: int = 0
    next_index_repairs: int = 0
    outvoted: int = 0
    """Verdicts that a majority of the voters has another state than this node."""
    peers_set_back: int = 0
    """Members that reconnected without entries they had acknowledged to this leader."""
    window_full: int = 0
    machine_commits: int = 0
    log_syncs: int = 0
    segments_dropped: int = 0
    wall_clamped: int = 0
    frames_received: int = 0
    frames_sent: int = 0
    images_sent: int = 0
    images_installed: int = 0
    images_refused: int = 0
    """Offers and transfers that this node refused."""
    images_failed: int = 0
    """Transfers from this node that were refused or given up."""
    images_resumed: int = 0
    image_bytes_sent: int = 0
    image_bytes_received: int = 0


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one group at one node, taken between steps."""

    cluster: str
    node: int
    role: Role
    ready: bool
    """The list of members is known and synced, so this node can vote and campaign."""
    leads: bool
    """This node leads and has committed an entry of its term: it serves proposals and reads."""
    term: int
    leader: int | None
    commit_index: int
    applied_index: int
    durable_index: int
    """Applied index of the machine's last durable commit."""
    first_index: int
    last_index: int
    log_bytes: int
    droppable_bytes: int
    """Log behind the durable commit, which compaction may remove."""
    free_bytes: int
    cluster_ns: int
    members: tuple[Member, ...]
    """The configuration in force, ordered by node id; empty until one is known."""
    highest: int = 0
    """The largest node id that an applied, and so committed, configuration has ever had."""
    removed: bool
    """This node was removed from the group: it neither campaigns nor serves."""
    transferring_to: int | None
    """Target of the leadership transfer in progress, or None."""
    peers: tuple[PeerStatus, ...]
    counters: Counters
    log_sync: DurationHistogram
    """Durations of writing and syncing the log."""
    commit_latency: DurationHistogram
    """Per proposal to this leader: from the oldest arrival in its entry until it is applied."""
    machine_commit: DurationHistogram
    """Durations of the machine's durable commits."""
    recent_sync_ns: int
    """Mean duration of the latest log syncs, 0 before the first."""
    slow_disk: bool
    """`recent_sync_ns` is above a quarter of the heartbeat: if it grows, leadership is lost."""
    only_slow_disk: bool
    """`problem` is about the slow disk, because there is no worse one."""
    uncommitted_ns: int
    """How long the oldest uncommitted entry has waited for the machine's commit, or 0."""
    skips: tuple[Skip, ...]
    """Entries that this node skips on an operator's order, applied or not."""
    images: tuple[ImageStatus, ...]
    """State images that this node sends or receives."""
    problem: str
    """A sentence for the operator, or "" if there is no problem."""
